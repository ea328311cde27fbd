"""Servers that lose their data when they stop, and restore it with ``--auto-restore``."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

from dqlite_py.backup.newest import TimelineCopy
from dqlite_py.lib.config import load
from dqlite_py.server.auto_restore import AutoRestore
from harness.processes import ServerProcess
from harness.products import Options

SETTINGS = {"auto-restore": "true", "snapshot-schedule": "@daily"}


def options(location: object, *more: str) -> Options:
    return Options(extra=("--auto-restore", f"--snapshot-dir={location}", "--snapshot-changes=1s", *more))


def find_newest(flags: dict[str, str]) -> list[TimelineCopy]:
    return asyncio.run(AutoRestore(load(SETTINGS | flags, {}, {})).find_newest())


def stop_and_lose_data(*servers: ServerProcess) -> None:
    """Stop servers in order, which archives their last changes, and delete everything that they stored."""
    for server in servers:
        assert server.terminate() == 0
        shutil.rmtree(server.address.directory)


def forget_markers(location: Path) -> None:
    """Delete the markers of running servers, so that a test need not wait for those of killed ones to expire."""
    for marker in location.glob(".running-*"):
        marker.unlink(missing_ok=True)
