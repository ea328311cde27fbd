"""Servers that lose their data when they stop, and restore it with ``--auto-restore``."""

from __future__ import annotations

import shutil

from harness.processes import ServerProcess
from harness.products import Options

SETTINGS = {"auto-restore": "true", "snapshot-schedule": "@daily"}


def options(location: object, *more: str) -> Options:
    return Options(extra=("--auto-restore", f"--snapshot-dir={location}", "--snapshot-changes=1s", *more))


def stop_and_lose_data(*servers: ServerProcess) -> None:
    """Stop servers in order, which archives their last changes, and delete everything that they stored."""
    for server in servers:
        assert server.terminate() == 0
        shutil.rmtree(server.address.directory)
