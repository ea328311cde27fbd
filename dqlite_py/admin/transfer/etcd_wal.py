"""Replays the end of a stopped etcd member's write-ahead log (WAL) on its imported database.

etcd acknowledges a write once the WAL has it, and commits its database file up to 100 ms later. The WAL is
a series of files ``SEQUENCE-FIRST_INDEX.wal``. Each frame in them has eight bytes for its size and padding, and
then a protobuf record with a type, a checksum and data. The checksum is the CRC-32C of all data so far.

Source: the formats of go.etcd.io/etcd/server/v3/storage/wal and raftpb.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple

import apsw
from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import DecodeError
from google.protobuf.unknown_fields import UnknownFieldSet

from dqlite_py.admin.transfer.bolt import BoltReader
from dqlite_py.admin.transfer.keyspace import TransferRefused
from dqlite_py.errors import RequestRefused
from dqlite_py.etcd.kv import leases, store, txn
from dqlite_py.etcd.kv.store import RevisionView
from dqlite_py.pb import rpc_pb2

_FRAME: Final = struct.Struct("<Q")
_SECTOR_BYTES: Final = 512
_ENTRY_RECORD, _CHECKSUM_RECORD = 2, 4
# The fields of etcd's InternalRaftRequest. A request of its old API has the first, and other meanings for the rest.
_OLD_API, _PUT, _DELETE_RANGE, _TXN, _LEASE_GRANT, _LEASE_REVOKE, _ALARM = 2, 4, 5, 6, 8, 9, 10


class _Entry(NamedTuple):
    log_index: int
    request: bytes  # empty for an entry that changes no key


def replay(directory: str, bolt: BoltReader, session: apsw.Connection) -> None:
    """Apply the changes of keys and leases that only the WAL in ``directory`` has to a finished import of ``bolt``.

    This includes entries that the member did not know to be committed, because the leader may have acknowledged
    them. Raises TransferRefused if the WAL is damaged or does not continue the database.
    """
    applied_index = int.from_bytes(dict(bolt.bucket(b"meta")).get(b"consistent_index", b""), "big")
    try:
        requests = _requests_after(Path(directory), applied_index)
    except (OSError, ValueError) as error:
        raise TransferRefused(reason=f"cannot read etcd's last writes from {directory}: {error}") from error
    writer = store.KeyWriter()
    writer.reset(store.current_revision(session))
    stored = (rpc_pb2.AlarmMember.FromString(key) for key, _ in bolt.bucket(b"alarm"))
    alarms = {(one.memberID, one.alarm) for one in stored}
    with session:
        for request in map(_fields, requests):
            if _ALARM in request and _OLD_API not in request:
                _change_alarms(rpc_pb2.AlarmRequest.FromString(request[_ALARM]), alarms)
            elif _OLD_API not in request and not _is_barred(request, {alarm for _, alarm in alarms}):
                with suppress(RequestRefused):  # etcd has refused it too, for example because its lease had expired
                    _apply(request, session, writer)


def _change_alarms(request: rpc_pb2.AlarmRequest, alarms: set[tuple[int, rpc_pb2.AlarmType.ValueType]]) -> None:
    if request.action == request.ACTIVATE:
        alarms.add((request.memberID, request.alarm))
    elif request.action == request.DEACTIVATE:
        alarms.discard((request.memberID, request.alarm))


def _is_barred(request: dict[int, Any], alarms: set[rpc_pb2.AlarmType.ValueType]) -> bool:
    """Return whether an alarm made etcd refuse a request, which it logs first. It overlooks puts in nested ones."""
    if rpc_pb2.NOSPACE not in alarms or rpc_pb2.CORRUPT in alarms:
        return rpc_pb2.CORRUPT in alarms
    transaction = rpc_pb2.TxnRequest.FromString(request.get(_TXN, b""))
    has_put = any(one.HasField("request_put") for one in (*transaction.success, *transaction.failure))
    return has_put or _PUT in request or _LEASE_GRANT in request


def _apply(request: dict[int, Any], session: apsw.Connection, writer: store.KeyWriter) -> None:
    writer.begin_request()
    if _PUT in request:
        writer.put(session, rpc_pb2.PutRequest.FromString(request[_PUT]))
    elif _DELETE_RANGE in request:
        writer.delete_range(session, rpc_pb2.DeleteRangeRequest.FromString(request[_DELETE_RANGE]))
    elif _TXN in request:
        compacted = store.get_meta(session, store.META_COMPACT_REVISION, store.NEVER_COMPACTED)
        view = RevisionView(session, store.UNBOUNDED_ID, writer.revision, compacted, writer.latest_rows)
        txn.execute_txn(rpc_pb2.TxnRequest.FromString(request[_TXN]), view, writer)
    elif _LEASE_GRANT in request:
        grant = rpc_pb2.LeaseGrantRequest.FromString(request[_LEASE_GRANT])
        if not leases.lease_exists(session, grant.ID):
            leases.insert_lease(session, grant.ID, grant.TTL)
    elif _LEASE_REVOKE in request:
        writer.revoke_lease(session, rpc_pb2.LeaseRevokeRequest.FromString(request[_LEASE_REVOKE]).ID)


def _requests_after(directory: Path, applied_index: int) -> list[bytes]:
    """A new leader may overwrite the end of the log, so a later entry replaces those from its index on."""
    files = sorted(directory.glob("*-*.wal"))
    starts = [number for number, file in enumerate(files) if int(file.stem[-16:], 16) <= applied_index + 1]
    if not starts:
        raise ValueError(f"no file has entry {applied_index + 1}")
    requests: list[bytes] = []
    for file in files[starts[-1] :]:
        for entry in _entries(file, applied_index, may_be_torn=file == files[-1]):
            if entry.log_index > applied_index + len(requests) + 1:
                raise ValueError(f"entry {applied_index + len(requests) + 1} is missing")
            del requests[max(0, entry.log_index - applied_index - 1) :]
            requests += [entry.request] if entry.log_index > applied_index else []
    return requests


def _entries(file: Path, applied_index: int, *, may_be_torn: bool) -> Iterator[_Entry]:
    """Yield the entries of a file. A checksum is slow to compute, so those up to ``applied_index`` are not verified."""
    checksum = 0
    for offset, data, is_whole in _frames(file):
        try:
            record = _fields(data)
            kind, content = record[1], record.get(3, b"")
            entry = _fields(content) if kind == _ENTRY_RECORD else {}
            is_needed = kind != _CHECKSUM_RECORD and entry.get(3, applied_index + 1) > applied_index
            if not is_whole or (is_needed and _crc32c(content, checksum) != record[2]):
                raise DecodeError
        except (DecodeError, KeyError, TypeError):
            if may_be_torn and (not is_whole or _has_blank_sector(offset, data)):
                return  # a power failure has interrupted this write, so it was never acknowledged
            raise ValueError(f"{file.name} is damaged at byte {offset}") from None
        checksum = record[2]
        if entry:
            yield _Entry(entry[3], b"" if entry.get(1) else entry.get(4, b""))  # any other type changes the members


def _frames(file: Path) -> Iterator[tuple[int, bytes, bool]]:
    """Yield each record's offset and bytes, and whether the file has all of them. Zeros follow the last one."""
    file_bytes = file.stat().st_size
    with file.open("rb") as source:
        while len(header := source.read(_FRAME.size)) == _FRAME.size and any(header):
            (field,), offset = _FRAME.unpack(header), source.tell()
            size_bytes, padding_bytes = field & (1 << 56) - 1, field >> 56 & 7
            data = source.read(min(size_bytes + padding_bytes, file_bytes))[:size_bytes]
            yield offset, data, len(data) == size_bytes


def _has_blank_sector(offset: int, data: bytes) -> bool:
    starts = range(-(offset % _SECTOR_BYTES), len(data), _SECTOR_BYTES)
    return not all(any(data[max(0, start) : start + _SECTOR_BYTES]) for start in starts)


def _fields(message: bytes) -> dict[int, Any]:
    """Return the fields of any protobuf message by their numbers. Raises DecodeError."""
    fields = UnknownFieldSet(Empty.FromString(message))
    return {fields[number].field_number: fields[number].data for number in range(len(fields))}


def _crc32c(data: bytes, previous: int) -> int:
    table, crc = _crc32c_table(), previous ^ 0xFFFFFFFF
    for byte in data:
        crc = table[(crc ^ byte) & 0xFF] ^ crc >> 8
    return crc ^ 0xFFFFFFFF


@cache  # it is a constant
def _crc32c_table() -> list[int]:
    table = list(range(256))
    for _ in range(8):
        table = [crc >> 1 ^ (0x82F63B78 if crc & 1 else 0) for crc in table]
    return table
