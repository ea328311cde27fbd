"""A cluster member embedded in an application's process. See server/DESIGN.md."""

from __future__ import annotations

from dqlite_py.embedded.node import Node

__all__ = ["Node"]
