"""Routes of etcdserverpb.Maintenance: status, alarms, hashes, snapshots and leader changes."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextlib import closing
from dataclasses import dataclass, field
from typing import Final

from dqlite_py.errors import BadLeaderTransferee, NoLeader, NotLeader, RequestTimeout, TooManyRequests, TransferTimeout
from dqlite_py.etcd.auth.state import ANONYMOUS_CALLER
from dqlite_py.etcd.kv.machine import EtcdStateMachine
from dqlite_py.etcd.kv.maintenance import KeyspaceMaintenance
from dqlite_py.etcd.kv.service import KvService
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.replica.contract import DatabaseCopy
from dqlite_py.replica.replica import Replica
from dqlite_py.server.api.error_codes import STATUS_BY_ERROR
from dqlite_py.server.api.header import HeaderFiller
from dqlite_py.server.api.routes import Access, CallContext, Route, SendResponse, make_route, send_with_timeout
from dqlite_py.version import SERVER_VERSION, STORAGE_VERSION

SNAPSHOT_BLOB_BYTES = 32 * 1024  # etcd behaviour
COPY_RETRY_S: Final = 0.1


WITNESS_GAP_WARNING: Final = (
    "a server needs entries that the witness has discarded: do not stop the leader until that server has caught up"
)
WITNESS_UNKNOWN_WARNING: Final = (
    "a server has not reported its log position to the witness, and may be further behind than the "
    "witness's log reaches: make sure that both servers run, and do not stop the leader until the "
    "other one has caught up"
)
WARNINGS_BY_WITNESS_COVERAGE: Final = {True: (), False: (WITNESS_GAP_WARNING,), None: (WITNESS_UNKNOWN_WARNING,)}


@dataclass(frozen=True, slots=True)
class MaintenanceHandlers:
    """The handlers of the Maintenance service on one member."""

    service: KvService
    maintenance: KeyspaceMaintenance
    committed: EtcdStateMachine
    replica: Replica
    headers: HeaderFiller
    quota_bytes: int
    _next_copy: asyncio.Lock = field(default_factory=asyncio.Lock, init=False)  # queues the snapshot requests

    def routes(self) -> list[Route]:
        """Return the routes of etcd's Maintenance service.

        MoveLeader raises NotLeader unless this member is the leader, and TransferTimeout if the
        target does not take over in time.
        """
        path = "/etcdserverpb.Maintenance/"
        return [
            make_route(path + "Status", self._status, Access.ANY_USER, allowed_on_learner=True),
            make_route(path + "HashKV", self._hash_kv, Access.ROOT_LOCAL),
            make_route(path + "Alarm", self._alarm, _alarm_access),
            make_route(path + "MoveLeader", self._move_leader, Access.ROOT),
            make_route(path + "Snapshot", self._snapshot, Access.ROOT_LOCAL, allowed_on_learner=True),
            make_route(path + "Hash", self._hash, Access.ROOT_LOCAL),
            make_route(path + "Defragment", self._defragment, Access.ROOT_LOCAL),
            make_route(path + "Downgrade", self._downgrade, Access.ROOT_GATE_ONLY),
        ]

    async def _status(self, _request: rpc.StatusRequest, _call: CallContext) -> rpc.StatusResponse:
        status, target = self.replica.status(), self.maintenance.downgrade_target
        response = rpc.StatusResponse(
            header=rpc.ResponseHeader(revision=self.committed.revision),
            version=SERVER_VERSION,
            dbSize=status.db_size_bytes,
            dbSizeInUse=status.db_size_in_use_bytes,
            leader=status.leader_id,
            raftIndex=status.commit_index,
            raftTerm=status.term,
            raftAppliedIndex=status.applied_index,
            errors=[
                *_status_errors(status.leader_id, self.committed.alarms),
                *WARNINGS_BY_WITNESS_COVERAGE[status.witness_covers_servers],
            ],
            isLearner=status.is_learner,
            storageVersion=STORAGE_VERSION,
            dbSizeQuota=self.quota_bytes,
            downgradeInfo=rpc.DowngradeInfo(enabled=bool(target), targetVersion=target),
        )
        return self.headers.fill(response)

    async def _hash_kv(self, request: rpc.HashKVRequest, _call: CallContext) -> rpc.HashKVResponse:
        return self.headers.fill(await self.service.hash_kv(request))

    async def _alarm(self, request: rpc.AlarmRequest, call: CallContext) -> rpc.AlarmResponse:
        return self.headers.fill(await self.service.alarm(request, call.caller or ANONYMOUS_CALLER))

    async def _move_leader(self, request: rpc.MoveLeaderRequest, _call: CallContext) -> rpc.MoveLeaderResponse:
        self._require_leader()
        if request.targetID == 0:  # to the replica, 0 would mean "any suitable member"
            raise BadLeaderTransferee
        try:
            # A deposed leader would accept itself as the target, and would not know new members.
            await self.replica.read_barrier()
            self._require_leader()
            await self.replica.transfer_leadership(request.targetID)
        except RequestTimeout:
            raise TransferTimeout from None
        return rpc.MoveLeaderResponse()  # without a header (etcd behaviour)

    def _require_leader(self) -> None:
        if self.replica.leader_id != self.replica.member_id:
            raise NotLeader

    async def _hash(self, _request: rpc.HashRequest, _call: CallContext) -> rpc.HashResponse:
        return self.headers.fill(await self.maintenance.hash_database())

    async def _defragment(self, _request: rpc.DefragmentRequest, _call: CallContext) -> rpc.DefragmentResponse:
        await self.maintenance.defragment()
        return rpc.DefragmentResponse()  # without a header (etcd behaviour)

    async def _downgrade(self, request: rpc.DowngradeRequest, _call: CallContext) -> rpc.DowngradeResponse:
        return self.headers.fill(await self.maintenance.downgrade(request))

    async def _snapshot(self, _request: rpc.SnapshotRequest, send: SendResponse, _call: CallContext) -> None:
        """Stream a snapshot of the etcd keyspace: its SQLite file in chunks, followed by the file's
        SHA-256 (as in etcd 3.6).

        Raises NotRead if the client reads no chunk for a minute.
        """
        with closing(await self._copy_when_possible()) as copy:
            remaining = copy.size_bytes
            async for chunk in copy.chunks():
                for at in range(0, len(chunk), SNAPSHOT_BLOB_BYTES):
                    blob = chunk[at : at + SNAPSHOT_BLOB_BYTES]
                    remaining -= len(blob)
                    await send_with_timeout(send, _snapshot_chunk(remaining, blob))
            await send(_snapshot_chunk(0, copy.sha256))

    async def _copy_when_possible(self) -> DatabaseCopy:
        """Copy the keyspace. Each open copy needs disk space, so this waits while too many are open."""
        async with self._next_copy:
            while True:
                try:
                    return await self.replica.copy_primary_database()
                except TooManyRequests:
                    await asyncio.sleep(COPY_RETRY_S)


def _snapshot_chunk(remaining_bytes: int, blob: bytes) -> rpc.SnapshotResponse:
    return rpc.SnapshotResponse(remaining_bytes=remaining_bytes, blob=blob, version=STORAGE_VERSION)


def _status_errors(leader_id: int, alarms: Collection[tuple[int, int]]) -> list[str]:
    problems = [] if leader_id else [STATUS_BY_ERROR[NoLeader][1]]
    for member_id, alarm in sorted(alarms):
        name = rpc.AlarmType.Name(rpc.AlarmType.ValueType(alarm))
        member = f"memberID:{member_id} " if member_id else ""
        problems.append(f"{member}alarm:{name} ")  # etcd's text ends with a space too
    return problems


def _alarm_access(request: rpc.AlarmRequest) -> Access:
    """Return who may make an Alarm request: any user to list alarms, only root to change them."""
    return Access.ANY_USER if request.action == rpc.AlarmRequest.GET else Access.ROOT
