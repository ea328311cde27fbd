"""Tells from the mount table whether a path is on another disk or share. The path itself may hang, and is not read."""

from __future__ import annotations

import os
import re
from pathlib import Path


def other_disk_of(path: str) -> str:
    """Return the mount point of an absolute path that is not on the root's file system; otherwise ""."""
    rows = (line.split(" ") for line in os.fsdecode(Path("/proc/self/mountinfo").read_bytes()).splitlines())
    devices = {unescape_mount_point(row[4]): row[2] for row in rows}
    point = next((str(one) for one in (Path(path), *Path(path).parents) if str(one) in devices), "/")
    return "" if devices.get(point) == devices.get("/") else point


def unescape_mount_point(text: str) -> str:
    """Return the path in a field of /etc/fstab or of the kernel's mount tables."""
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), text)
