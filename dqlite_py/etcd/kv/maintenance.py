"""The Maintenance calls that concern the whole keyspace database: Defragment, Downgrade, Hash."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from typing import Any

import google_crc32c

from dqlite_py import errors
from dqlite_py.etcd.kv.commands import KvCommand, KvCommandKind
from dqlite_py.etcd.kv.committed_reader import CommittedReader
from dqlite_py.etcd.kv.hashkv import hash_kv
from dqlite_py.etcd.kv.machine import (
    DEFRAGMENT_STEP_PAGES,
    NO_DOWNGRADE,
    EtcdStateMachine,
    format_downgrade_target,
    parse_downgrade_target,
)
from dqlite_py.pb import rpc_pb2
from dqlite_py.replica.contract import ReplicaPort, SqlConnection

_Downgrade = rpc_pb2.DowngradeRequest
_MIN_PAGE_BYTES = 512  # SQLite's minimum; bounds the number of defragmentation steps
STEPS_IN_FLIGHT = 2  # one step executes while the previous one is being replicated

# Every table except the history, which HashKV covers. Each is read in primary key order.
_TABLES = """SELECT name FROM sqlite_schema WHERE type='table' AND name NOT LIKE 'sqlite_%'
    AND name<>'revisions' ORDER BY name"""


class KeyspaceMaintenance:
    """Implements etcd's Maintenance calls Defragment, Downgrade and Hash.

    Only the revision is set in response headers.
    """

    def __init__(self, replica: ReplicaPort, machine: EtcdStateMachine, *, cluster_version: str) -> None:
        """Set up the Maintenance calls. ``cluster_version`` is the cluster's etcd version.

        The version has the form "X.Y.Z". The only valid target of a downgrade is the previous minor
        version.
        """
        self._replica = replica
        self._machine = machine
        self._reader = CommittedReader(replica, machine)
        major, minor = cluster_version.split(".")[:2]
        self._version = f"{major}.{minor}"  # etcd behaviour: without the patch level
        self._previous_minor = parse_downgrade_target(f"{major}.{int(minor) - 1}")
        self._defragmenting = asyncio.Lock()

    @property
    def downgrade_target(self) -> str:
        """The target version of the downgrade in progress as "X.Y.0", or an empty string."""
        return format_downgrade_target(self._machine.downgrade_target)

    async def defragment(self) -> None:
        """Release free pages to shrink the database file on all members. Requests are not blocked.

        SQLite's incremental vacuum moves pages from the end of the file into free pages and
        truncates the file. Each step is a small replicated transaction, so all members shrink
        together. Pages that become free in the meantime are not released. The call can fail like
        any replicated write, and retrying is safe.
        """
        async with self._defragmenting:
            status = self._replica.status()
            wanted_bytes = status.db_size_in_use_bytes
            free_bytes = status.db_size_bytes - wanted_bytes
            steps = iter(range(-(-free_bytes // (DEFRAGMENT_STEP_PAGES * _MIN_PAGE_BYTES))))
            try:
                async with asyncio.TaskGroup() as group:
                    for _ in range(STEPS_IN_FLIGHT):
                        group.create_task(self._run_defragment_steps(wanted_bytes, steps))
            except ExceptionGroup as failures:
                raise failures.exceptions[0] from None

    async def _run_defragment_steps(self, wanted_bytes: int, steps: Iterator[int]) -> None:
        """Submit defragmentation steps until the database has shrunk to ``wanted_bytes``."""
        for _ in steps:
            status = self._replica.status()
            if status.db_size_bytes <= max(wanted_bytes, status.db_size_in_use_bytes):
                return
            await self._replica.write(KvCommand(KvCommandKind.DEFRAGMENT_STEP, rpc_pb2.DefragmentRequest()))

    async def downgrade(self, request: rpc_pb2.DowngradeRequest) -> rpc_pb2.DowngradeResponse:
        """Validate, enable or cancel a downgrade, as in etcd 3.6.

        A downgrade does not change this server's behaviour. It is only recorded on all members and
        shown in their status, and a second one is refused. Raises WrongDowngradeVersion,
        InvalidDowngradeTarget, DowngradeInProgress or UnknownAction.
        """
        if request.action not in _Downgrade.DowngradeAction.values():
            raise errors.UnknownAction
        if request.action != _Downgrade.CANCEL:
            target = parse_downgrade_target(request.version)
            await self._replica.read_barrier()
            if target != self._previous_minor:
                raise errors.InvalidDowngradeTarget
            if self._machine.downgrade_target != NO_DOWNGRADE:
                raise errors.DowngradeInProgress
        response = rpc_pb2.DowngradeResponse()
        response.header.revision = self._machine.revision
        if request.action != _Downgrade.VALIDATE:
            response = await self._replica.write(KvCommand(KvCommandKind.DOWNGRADE, request))
        response.version = self._version
        return response

    async def hash_database(self) -> rpc_pb2.HashResponse:
        """Checksum the whole keyspace database.

        Members at the same applied index get the same value.

        The value is not comparable with etcd's, which hashes a different file format. The history
        and the other tables are read one after the other, so under concurrent writes the result
        does not correspond to a single revision.
        """
        history = await hash_kv(self._reader, 0)
        checksum = await self._replica.read_committed(lambda session: _tables_checksum(session, history.hash))
        response = rpc_pb2.HashResponse(hash=checksum)
        response.header.revision = history.header.revision
        return response


def _tables_checksum(session: SqlConnection, checksum: int) -> int:
    for (table,) in list(session.execute(_TABLES)):
        checksum = google_crc32c.extend(checksum, str(table).encode())
        for row in session.execute(f'SELECT * FROM "{table}"'):  # noqa: S608 (a name from the schema)
            checksum = google_crc32c.extend(checksum, b"".join(_encode_row(row)))
    return checksum


def _encode_row(row: Iterable[Any]) -> Iterable[bytes]:
    """Encode a table row for checksumming: yield each value preceded by its type and length.

    The prefixes ensure that different rows have different encodings.
    """
    for value in row:
        data = value if isinstance(value, bytes) else str(value).encode()
        yield f"{type(value).__name__}{len(data)}:".encode()
        yield data
