"""The wire format of a snapshot transfer between members.

Every message is ``u8 version | u32 crc32 of the body, seeded with the version | msgpack array``,
big endian. Control messages are checksummed like the pages, because they determine the receiver's
log position and Raft configuration.
"""

from __future__ import annotations

import struct
from dataclasses import astuple, dataclass
from typing import Any, Final
from zlib import crc32

import msgpack

from dqlite_py.errors import NewerFormat, SnapshotDamaged
from dqlite_py.raft import ConfState
from dqlite_py.replica.core.catalog import DatabaseRecord

SNAPSHOT_OFFER_CALL: Final = "snapshot.offer"  # its payload is a header without digests

_VERSION = 1
_SEAL = struct.Struct(">BI")


@dataclass(frozen=True, slots=True)
class SnapshotFile:
    """The description of one database file in a snapshot. The fields are in wire order."""

    name: str
    creation_index: int
    page_size: int
    last_write_index: int
    size_bytes: int
    sha256: bytes
    metadata: bytes = b""  # of the last write; empty if the sender does not provide it

    @property
    def record(self) -> DatabaseRecord:
        """The name, creation index and page size of this file's database, as a ``DatabaseRecord``."""
        return DatabaseRecord(self.name, self.creation_index, self.page_size)


@dataclass(frozen=True, slots=True)
class SnapshotHeader:
    """The description of a snapshot without its pages.

    ``catalog`` is the serialized list of members and databases.
    """

    index: int
    term: int
    conf_state: ConfState
    catalog: bytes
    files: tuple[SnapshotFile, ...]

    @property
    def size_bytes(self) -> int:
        """The total size of the files."""
        return sum(file.size_bytes for file in self.files)


@dataclass(frozen=True, slots=True)
class SnapshotChunk:
    """A byte range of one file of the snapshot at (index, term), starting at ``offset``."""

    index: int
    term: int
    file_number: int
    offset: int
    data: bytes


def encode_header(header: SnapshotHeader) -> bytes:
    """Serialize a snapshot header as the payload of a ``snapshot.begin`` call."""
    files = [astuple(file) for file in header.files]
    return _seal([header.index, header.term, header.conf_state, header.catalog, files])


def decode_header(data: bytes) -> SnapshotHeader:
    """Parse the payload of a ``snapshot.begin`` call. Raises SnapshotDamaged or NewerFormat."""
    index, term, conf, catalog, files = _unseal(data)
    voters, outgoing, learners, learners_next, auto_leave = conf
    conf_state = ConfState(tuple(voters), tuple(outgoing), tuple(learners), tuple(learners_next), auto_leave)
    return SnapshotHeader(index, term, conf_state, catalog, tuple(SnapshotFile(*f) for f in files))


def encode_chunk(chunk: SnapshotChunk) -> bytes:
    """Return the payload of a ``snapshot.chunk`` call."""
    return _seal([chunk.index, chunk.term, chunk.file_number, chunk.offset, chunk.data])


def decode_chunk(data: bytes) -> SnapshotChunk:
    """Parse the payload of a ``snapshot.chunk`` call. Raises SnapshotDamaged or NewerFormat."""
    return SnapshotChunk(*_unseal(data))


def encode_int_pair(first: int, second: int) -> bytes:
    """Serialize a snapshot's (index, term), or the (file number, offset) at which to resume."""
    return _seal([first, second])


def decode_int_pair(data: bytes) -> tuple[int, int]:
    """Parse a snapshot's (index, term), or the (file number, offset) at which to resume.

    This reverses ``encode_int_pair``. Raises SnapshotDamaged or NewerFormat.
    """
    first, second = _unseal(data)
    return first, second


def _seal(fields: list[Any]) -> bytes:
    body: bytes = msgpack.packb(fields)
    return _SEAL.pack(_VERSION, crc32(body, _VERSION)) + body


def _unseal(data: bytes) -> list[Any]:
    """Verify a message's checksum and version, and return its fields."""
    if len(data) < _SEAL.size:
        raise SnapshotDamaged(detail="a snapshot message is truncated")
    version, checksum = _SEAL.unpack_from(data)
    body = data[_SEAL.size :]
    if crc32(body, version) != checksum:
        raise SnapshotDamaged(detail="a snapshot message does not match its checksum")
    if version != _VERSION:
        raise NewerFormat(path="snapshot stream", found=version, supported=_VERSION)
    fields: list[Any] = msgpack.unpackb(body)
    return fields
