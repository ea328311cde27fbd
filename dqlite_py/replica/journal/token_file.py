"""The format of the token file: the cluster token on one line, then a version and checksum line.

Without the checksum, one changed byte would produce a different but well-formed secret, and all
other members would reject this one.
"""

from __future__ import annotations

import re
from typing import Final
from zlib import crc32

from dqlite_py.errors import CorruptFile, NewerFormat

VERSION: Final = 1
_TRAILER: Final = re.compile(r"format ([1-9][0-9]*) check [0-9a-f]{8}")


def encode(token: str, version: int = VERSION) -> bytes:
    """Return the content of a token file for ``token``."""
    check = crc32(f"{version} {token}".encode())
    return f"{token}\nformat {version} check {check:08x}\n".encode()


def decode(path: str, data: bytes) -> str:
    """Return the token in ``data``, the content of the token file ``path``.

    Raises CorruptFile if any byte differs from what was stored, and NewerFormat if the file is
    intact but has a later format version.
    """
    token, _, trailer = data.decode(errors="replace").partition("\n")
    match = _TRAILER.fullmatch(trailer.removesuffix("\n"))
    version = int(match[1]) if match is not None else VERSION
    if data != encode(token, version):
        raise CorruptFile(path=path, detail="its content does not match its checksum")
    if version > VERSION:
        raise NewerFormat(path=path, found=version, supported=VERSION)
    return token
