"""The encoding of log entries: SQLite transactions, and changes to the list of databases.

An empty entry is a new leader's no-op. All numbers are big endian. Version 1::

    frames:  u8 kind=1 | u8 version | u64 database | u64 term | u64 previous |
             u16 metadata length | metadata | encoded frame batch (see vfs.frames)
    create:  u8 kind=2 | u8 version | u32 page size | u8 name length | name | first page |
             u64 quota, if there is one
    drop:    u8 kind=3 | u8 version | u64 database
    quota:   u8 kind=4 | u8 version | u64 database | u64 quota

Version 2, for a transaction that spans several entries::

    part:    header of frames | u32 part number, from 0 | u32 number of parts | metadata |
             encoded frame batch

The transaction takes effect with its last part, which is the only one with metadata. No other
frames of the same database lie between its parts. It is aborted by a leader's no-op, by the start
of another transaction of that database, or by an explicit abort entry, which is encoded as part 0
of 0.

Version 3::

    frames:  as in version 1, but the batch contains deltas (invariant "exact delta base")

Version 4, any of the above with its commit time (invariant "monotonic commit time")::

    stamped: u8 kind=5 | u8 version | u8 flags: 1 reliable, 2 stepped | u64 Unix microseconds |
             entry

``database`` is the index of the entry that created the database, and ``previous`` is the index of
its previous transaction. ``term`` and ``previous`` tie the page images to the log prefix on which
they were produced (invariant "exact prefix"). Applying them after any other prefix would corrupt
the database.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from typing import NamedTuple

from dqlite_py.errors import InvariantBroken, NewerFormat

_FRAMES_KIND = 1
_CREATE_KIND = 2
_DROP_KIND = 3
_QUOTA_KIND = 4
_STAMPED_KIND = 5
_VERSION = 1
_PART_VERSION = 2
_DELTAS_VERSION = 3
_STAMPED_VERSION = 4
_STAMPED = bytes((_STAMPED_KIND, _STAMPED_VERSION))
_STAMP_HEAD = struct.Struct(">2sBQ")
_RELIABLE = 1
_STEPPED = 2
_FRAMES_HEAD = struct.Struct(">BBQQQH")
_PART = struct.Struct(">II")
_CREATE_HEAD = struct.Struct(">BBIB")
_DROP = struct.Struct(">BBQ")
_QUOTA = struct.Struct(">Q")
_NEW_QUOTA = struct.Struct(">BBQQ")


class CommitStamp(NamedTuple):
    """The wall-clock time, as agreed by a majority of the voters, at which a leader proposed an entry.

    Attributes:
        unix_s: the Unix time. It is not less than that of the previous stamp, unless ``follows_clock_step``.
        is_reliable: whether a majority of the clocks agreed. If not, ``unix_s`` repeats the previous stamp, or
            is 0 if there is none.
        follows_clock_step: whether the agreed time jumped, in either direction, since the previous reliable stamp.
    """

    unix_s: float
    is_reliable: bool
    follows_clock_step: bool


class FramesEntry(NamedTuple):
    """A log entry with the page images of one SQLite transaction."""

    database_id: int
    term: int
    previous_index: int
    metadata: bytes
    frames: bytes


class TransactionPartEntry(NamedTuple):
    """A log entry with part ``number`` (from 0) of a transaction that spans ``total`` entries."""

    number: int
    total: int
    content: FramesEntry


@dataclass(frozen=True, slots=True)
class CreateDatabaseEntry:
    """A log entry that creates a database, and contains its first page."""

    name: str
    page_size: int
    first_page: bytes
    quota_bytes: int = 0


@dataclass(frozen=True, slots=True)
class DropDatabaseEntry:
    """A log entry that drops a database."""

    database_id: int


@dataclass(frozen=True, slots=True)
class QuotaEntry:
    """A log entry that changes the size quota of a database."""

    database_id: int
    quota_bytes: int  # 0 means no quota


EntryContent = FramesEntry | TransactionPartEntry | CreateDatabaseEntry | DropDatabaseEntry | QuotaEntry


def encode_frames(
    database: int, term: int, previous: int, metadata: bytes, frames: bytes, *, deltas: bool = False
) -> bytes:
    """Serialize one SQLite transaction as the data of a log entry.

    ``frames`` holds its encoded pages.

    ``deltas`` says that some pages are encoded as differences from their previous content. Older
    releases refuse such an entry.
    """
    version = _DELTAS_VERSION if deltas else _VERSION
    head = _FRAMES_HEAD.pack(_FRAMES_KIND, version, database, term, previous, len(metadata))
    return b"".join((head, metadata, frames))


def encode_transaction_part(content: FramesEntry, number: int, total: int) -> bytes:
    """Serialize one part of a transaction that spans several log entries, as the data of one entry."""
    database, term, previous, metadata, frames = content
    head = _FRAMES_HEAD.pack(_FRAMES_KIND, _PART_VERSION, database, term, previous, len(metadata))
    return b"".join((head, _PART.pack(number, total), metadata, frames))


def encode_transaction_abort(database: int, term: int) -> bytes:
    """Return the data of a log entry that aborts a transaction of which only some entries (parts) were logged."""
    return encode_transaction_part(FramesEntry(database, term, 0, b"", b""), 0, 0)


def encode_create_database(name: str, page_size: int, genesis: bytes, quota_bytes: int = 0) -> bytes:
    """Return the entry data that creates a database."""
    encoded_name = name.encode()
    head = _CREATE_HEAD.pack(_CREATE_KIND, _VERSION, page_size, len(encoded_name))
    quota = _QUOTA.pack(quota_bytes) if quota_bytes else b""
    return b"".join((head, encoded_name, genesis, quota))


def encode_drop_database(database: int) -> bytes:
    """Return the data of a log entry that drops a database.

    ``database`` is the log index that created it.
    """
    return _DROP.pack(_DROP_KIND, _VERSION, database)


def encode_quota(database: int, quota_bytes: int) -> bytes:
    """Return the data of a log entry that sets a database's quota.

    ``database`` is the log index that created it.
    """
    return _NEW_QUOTA.pack(_QUOTA_KIND, _VERSION, database, quota_bytes)


def with_stamp(data: bytes, unix_us: int, is_reliable: bool, is_stepped: bool) -> bytes:
    """Prepend a commit timestamp to the data of a log entry, which must be non-empty and have no timestamp yet."""
    flags = is_reliable * _RELIABLE | is_stepped * _STEPPED
    return _STAMP_HEAD.pack(_STAMPED, flags, unix_us) + data


def stamp_of(data: bytes) -> CommitStamp | None:
    """Return the commit timestamp in the data of a normal log entry, or None if the entry has none."""
    if not data.startswith(_STAMPED) or len(data) < _STAMP_HEAD.size:
        return None
    _, flags, unix_us = _STAMP_HEAD.unpack_from(data)
    return CommitStamp(unix_us / 1e6, bool(flags & _RELIABLE), bool(flags & _STEPPED))


def decode(data: bytes) -> EntryContent | None:
    """Parse the data of a normal entry. Returns None for a new leader's no-op.

    Raises NewerFormat for an unknown version. Any other malformed data raises InvariantBroken: it
    passed the log's checksum, so a member must have written it that way.
    """
    if not data:
        return None
    try:
        return _decode(data, _content_start(data))
    except (struct.error, IndexError, UnicodeDecodeError) as error:
        raise InvariantBroken(detail=f"malformed Raft entry: {error}") from error


def database_id_of(data: bytes) -> int:
    """Return the id of the database to which a log entry writes pages, or 0 if the entry writes none.

    A database's id is the log index of the entry that created it.
    """
    at = _content_start(data)
    if len(data) < at + _FRAMES_HEAD.size or data[at] != _FRAMES_KIND:
        return 0
    return int.from_bytes(data[at + 2 : at + 10], "big")


def is_whole_transaction(data: bytes) -> bool:
    """Return whether the data of a normal log entry has all pages of one transaction."""
    at = _content_start(data)
    return len(data) > at + 1 and data[at] == _FRAMES_KIND and data[at + 1] != _PART_VERSION


def _content_start(data: bytes) -> int:
    return _STAMP_HEAD.size if data.startswith(_STAMPED) else 0


def _decode(data: bytes, at: int) -> EntryContent:
    kind, version = data[at], data[at + 1]
    if kind == _FRAMES_KIND and version == _PART_VERSION:
        _, _, database, term, previous, metadata_length = _FRAMES_HEAD.unpack_from(data, at)
        number, count = _PART.unpack_from(data, at + _FRAMES_HEAD.size)
        start = at + _FRAMES_HEAD.size + _PART.size
        body = start + metadata_length
        content = FramesEntry(database, term, previous, data[start:body], data[body:])
        return TransactionPartEntry(number, count, content)
    if version != _VERSION and (kind, version) != (_FRAMES_KIND, _DELTAS_VERSION):
        newest = {_FRAMES_KIND: _DELTAS_VERSION, _STAMPED_KIND: _STAMPED_VERSION}
        raise NewerFormat(path="raft entry", found=version, supported=newest.get(kind, _VERSION))
    if kind == _FRAMES_KIND:
        _, _, database, term, previous, metadata_length = _FRAMES_HEAD.unpack_from(data, at)
        start = at + _FRAMES_HEAD.size
        body = start + metadata_length
        return FramesEntry(database, term, previous, data[start:body], data[body:])
    if kind == _CREATE_KIND:
        _, _, page_size, name_length = _CREATE_HEAD.unpack_from(data, at)
        start = at + _CREATE_HEAD.size
        body = start + name_length
        end = body + page_size
        (quota_bytes,) = _QUOTA.unpack(data[end:]) if data[end:] else (0,)
        return CreateDatabaseEntry(data[start:body].decode(), page_size, data[body:end], quota_bytes)
    if kind == _DROP_KIND:
        return DropDatabaseEntry(_DROP.unpack(data[at:])[2])
    if kind == _QUOTA_KIND:
        return QuotaEntry(*_NEW_QUOTA.unpack(data[at:])[2:])
    raise InvariantBroken(detail=f"raft entry of unknown kind {kind}")
