"""Makes the work of other programs durable: pip, rpm, systemctl, k3s and its installer synchronize few files."""

from __future__ import annotations

import ctypes
import os
import sys
from pathlib import Path

from dqlite_py.cli.installer.layout import FALLBACK_COMMAND_DIRECTORY, SCRIPT_PREFIX


def sync_installation(*further_paths: Path) -> dict[Path, OSError]:
    """Write out the file systems with the programs, the units, k3s's default directory and ``further_paths``.

    Return the error of each one that has failed. ``os.sync`` would also wait for every other file
    system, such as an unreachable network volume of a pod.
    """
    k3s_directory = os.environ.get("INSTALL_K3S_BIN_DIR") or "/usr/local/bin"
    programs = (Path(sys.prefix), SCRIPT_PREFIX, FALLBACK_COMMAND_DIRECTORY, Path(k3s_directory))
    devices: set[int] = set()
    errors: dict[Path, OSError] = {}
    for path in (Path("/etc"), *programs, Path("/var/lib/rancher/k3s"), *further_paths):
        try:
            if os.access(path, os.R_OK) and (device := path.stat().st_dev) not in devices:
                devices.add(device)
                _sync_file_system(path)
        except OSError as error:
            errors[path] = error
    return errors


def _sync_file_system(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        if ctypes.CDLL(None, use_errno=True).syncfs(descriptor):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    finally:
        os.close(descriptor)
