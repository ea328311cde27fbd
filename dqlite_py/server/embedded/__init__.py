"""A cluster member embedded in an application's process. See server/DESIGN.md."""

from __future__ import annotations

from dqlite_py.server.embedded.node import Node

__all__ = ["Node"]
