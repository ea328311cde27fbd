"""Lets root write into another user's directory without leaving files that belong to root."""

from __future__ import annotations

import ctypes
import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

_CAPABILITY_VERSION_3: Final = 0x20080522
_EFFECTIVE, _PERMITTED = 0, 1  # positions in a ``cap_user_data_t``
_SETS: Final = 3  # effective, permitted, inheritable; version 3 has two such structures


@contextmanager
def as_owner_of(path: str) -> Iterator[None]:
    """Make a root process create files as the owner of the directory ``path``, within the block.

    Does nothing if the process is not root, if ``path`` is not a directory, or if root owns it. The
    effective user and group change, so every file has the right owner from its creation, and an
    interrupted command leaves nothing to repair. On Linux the process keeps root's capabilities, so
    it can still read snapshots, keys and its own program. A thread inherits capabilities from the
    thread that starts it, so enter the block before starting threads that need them.
    """
    status = os.stat(path) if os.geteuid() == 0 and os.path.isdir(path) else None
    if status is None or status.st_uid == 0:
        yield
        return
    group = os.getegid()
    os.setegid(status.st_gid)
    try:
        os.seteuid(status.st_uid)
        _regain_capabilities()
        yield
    finally:
        os.seteuid(0)
        os.setegid(group)


def _regain_capabilities() -> None:
    """Restore root's Linux capabilities after the effective user id has changed.

    This copies the permitted set to the effective set; see capabilities(7). Raises OSError.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    if not hasattr(libc, "capset"):
        return  # not Linux: the process has the rights of the owner
    header = (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION_3, 0)
    sets = (ctypes.c_uint32 * (2 * _SETS))()
    failed = libc.capget(header, sets)
    for start in (0, _SETS):
        sets[start + _EFFECTIVE] = sets[start + _PERMITTED]
    if failed or libc.capset(header, sets):
        raise OSError(ctypes.get_errno(), "cannot keep the capabilities of root")
