"""Control of real server processes and clusters, shared by ``tests/``, ``jepsen/`` and ``bench/``."""

from __future__ import annotations

from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[1]
