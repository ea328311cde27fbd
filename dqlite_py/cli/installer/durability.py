"""Makes the work of other programs durable: pip, rpm, systemctl, k3s and its installer synchronize few files."""

from __future__ import annotations

import ctypes
import os
import sys
from pathlib import Path

from dqlite_py.cli.installer.layout import FALLBACK_COMMAND_DIRECTORY, SCRIPT_PREFIX


def sync_installation() -> None:
    """Write out the file systems with the programs, the units and k3s's default directory. Raises OSError.

    ``os.sync`` would also wait for every other one, such as an unreachable network volume of a pod.
    """
    k3s_directory = Path(os.environ.get("INSTALL_K3S_BIN_DIR") or "/usr/local/bin")
    programs = (Path(sys.prefix), SCRIPT_PREFIX, FALLBACK_COMMAND_DIRECTORY, k3s_directory)
    paths = (*programs, Path("/var/lib/rancher/k3s"), Path("/etc"))
    for path in {path.stat().st_dev: path for path in paths if os.access(path, os.R_OK)}.values():
        descriptor = os.open(path, os.O_RDONLY)
        try:
            if ctypes.CDLL(None, use_errno=True).syncfs(descriptor):
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), str(path))
        finally:
            os.close(descriptor)
