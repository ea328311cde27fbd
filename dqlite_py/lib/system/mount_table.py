"""Reads tables of mounts, such as /etc/fstab and /proc/self/mounts."""

from __future__ import annotations

import os
import re
from collections.abc import Container
from contextlib import suppress
from pathlib import Path


def mount_points(table: str) -> set[Path]:
    """Return the mount points in a table, except the root; none if the table cannot be read."""
    rows: list[list[str]] = []
    with suppress(OSError):
        rows = [line.split() for line in os.fsdecode(Path(table).read_bytes()).splitlines()]
    places = (row[1] for row in rows if len(row) > 1 and not row[0].startswith("#") and row[1].startswith("/"))
    points = {Path(re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), place)) for place in places}
    return {point for point in points if point.name}


def innermost(points: Container[Path], path: Path) -> Path | None:
    """Return the nearest of ``points`` at or above ``path``. The file system is not accessed."""
    return next((parent for parent in (path, *path.parents) if parent in points), None)
