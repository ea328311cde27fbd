"""Reads the digest of a package's contents from its file, on a control node that may have neither dpkg nor rpm."""

from __future__ import annotations

import hashlib
import io
import struct
import tarfile
from typing import BinaryIO

_AR_MAGIC = b"!<arch>\n"
_AR_HEADER = struct.Struct("16s32x10s2x")  # a member's name and size
_RPM_LEAD_BYTES = 96
_RPM_MAGIC = b"\x8e\xad\xe8"
_RPM_HEADER = struct.Struct(">3s5xII")  # the magic, the number of index entries, and the size of their data
_RPM_ENTRY_BYTES = 16


def contents_sha256(path: str) -> str:
    """Return the digest that ``package.contents_sha256`` yields after the file's installation, or "" if unknown."""
    with open(path, "rb") as file:
        try:
            content = _checksums_of_deb(file) if path.endswith(".deb") else _header_of_rpm(file)
        except (struct.error, tarfile.TarError, KeyError, ValueError):  # the package manager judges the file
            return ""
    return hashlib.sha256(content).hexdigest()


def _checksums_of_deb(file: BinaryIO) -> bytes:
    file.seek(len(_AR_MAGIC))
    name = content = b""
    while not name.startswith(b"control.tar"):
        name, size = _AR_HEADER.unpack(file.read(_AR_HEADER.size))
        content = file.read(int(size) + int(size) % 2)
    with tarfile.open(fileobj=io.BytesIO(content)) as control:
        return control.extractfile("./md5sums").read()


def _header_of_rpm(file: BinaryIO) -> bytes:
    """The main header has the checksums of all files. It follows the signature, which is padded to eight bytes."""
    file.seek(_RPM_LEAD_BYTES)
    file.read(-len(_next_rpm_header(file)) % 8)
    return _next_rpm_header(file)


def _next_rpm_header(file: BinaryIO) -> bytes:
    start = file.read(_RPM_HEADER.size)
    magic, entries, data_bytes = _RPM_HEADER.unpack(start)
    if magic != _RPM_MAGIC:
        raise ValueError(magic)
    return start + file.read(entries * _RPM_ENTRY_BYTES + data_bytes)
