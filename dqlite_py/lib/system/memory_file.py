"""Anonymous files for secrets that a library or another process must read from a file."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import BinaryIO, Final

# linux/memfd.h: hardened kernels require it, kernels before 6.3 reject it.
_NOEXEC_SEAL: Final = 0x8
_SHARED_MEMORY: Final = "/dev/shm"  # noqa: S108 - the file has no name there


def memory_file(content: bytes) -> BinaryIO:
    """Return an open file that holds ``content`` and has no name, positioned at its start.

    The file lives in memory. Only a system with neither memfd_create nor a writable /dev/shm gets
    an unlinked file in the temporary directory, which its owner alone can read. Raises OSError.
    """
    file = _create()
    try:
        file.write(content)
        file.flush()
        file.seek(0)
    except OSError:
        file.close()
        raise
    return file


def _create() -> BinaryIO:
    # A Python built against an old C library, such as conda-forge's, lacks the function.
    if hasattr(os, "memfd_create"):
        for flags in (os.MFD_CLOEXEC | _NOEXEC_SEAL, os.MFD_CLOEXEC):
            with suppress(OSError):
                return open(os.memfd_create("dqlite-py", flags), "w+b")
    import tempfile  # most servers never need it

    with suppress(OSError):
        return tempfile.TemporaryFile(dir=_SHARED_MEMORY)
    return tempfile.TemporaryFile()
