"""Routes of etcdserverpb.Maintenance: status, alarms, hashes, snapshots and leader changes."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final, Protocol

from dqlite_py.api.header import HeaderFiller
from dqlite_py.api.routes import Access, Call, Route, Send, always, route, send_with_timeout
from dqlite_py.api.status import STATUS
from dqlite_py.auth.state import ANONYMOUS, Caller
from dqlite_py.errors import (
    BadLeaderTransferee,
    NoLeader,
    NotLeader,
    RequestTimeout,
    TransferTimeout,
)
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.replica.replica import Replica
from dqlite_py.version import SERVER_VERSION, STORAGE_VERSION

SNAPSHOT_BLOB_BYTES = 32 * 1024  # etcd behaviour


class MaintenanceService(Protocol):
    """The key-value store's hash and alarm operations.

    They set only the revision in response headers.
    """

    async def hash_kv(self, request: rpc.HashKVRequest) -> rpc.HashKVResponse:
        """Hash the key history up to a revision.

        The result is comparable between members and with etcd.
        """

    async def alarm(self, request: rpc.AlarmRequest, caller: Caller | None) -> rpc.AlarmResponse:
        """List, raise or clear alarms."""


class UpkeepService(Protocol):
    """Maintenance operations on the whole database; they set only the revision in headers."""

    @property
    def downgrade_target(self) -> str:
        """The version that the cluster is being downgraded to, or an empty string."""

    async def hash(self) -> rpc.HashResponse:
        """Hash all of this member's key-value data. The result is comparable between members."""

    async def defragment(self) -> None:
        """Return the database's free pages to the file system."""

    async def downgrade(self, request: rpc.DowngradeRequest) -> rpc.DowngradeResponse:
        """Validate, enable or cancel a downgrade."""


WITNESS_LACKS: Final = (
    "a server lacks more than the witness keeps: do not stop the one that leads before the other "
    "has caught up"
)
WITNESS_UNSURE: Final = (
    "a server has not told the witness what it has, and may lack more than that keeps: see that "
    "both servers run, and do not stop the one that leads before the other has caught up"
)
WITNESS_SAYS: Final = {True: (), False: (WITNESS_LACKS,), None: (WITNESS_UNSURE,)}


class Committed(Protocol):
    """The committed state of the key-value store, as far as this member has applied it."""

    @property
    def revision(self) -> int:
        """The store's revision."""

    @property
    def alarms(self) -> Collection[tuple[int, int]]:
        """The active alarms, as (member id, alarm type)."""


class _MaintenanceCalls:
    def __init__(
        self,
        service: MaintenanceService,
        upkeep: UpkeepService,
        committed: Committed,
        replica: Replica,
        headers: HeaderFiller,
        quota_bytes: int,
    ) -> None:
        self._service = service
        self._upkeep = upkeep
        self._committed = committed
        self._replica = replica
        self._headers = headers
        self._quota_bytes = quota_bytes

    async def status(self, _request: rpc.StatusRequest, _call: Call) -> rpc.StatusResponse:
        status, target = self._replica.status(), self._upkeep.downgrade_target
        response = rpc.StatusResponse(
            header=rpc.ResponseHeader(revision=self._committed.revision),
            version=SERVER_VERSION,
            dbSize=status.db_size_bytes,
            dbSizeInUse=status.db_size_in_use_bytes,
            leader=status.leader_id,
            raftIndex=status.commit_index,
            raftTerm=status.term,
            raftAppliedIndex=status.applied_index,
            errors=[
                *_problems(status.leader_id, self._committed.alarms),
                *WITNESS_SAYS[status.witness_covers],
            ],
            isLearner=status.is_learner,
            storageVersion=STORAGE_VERSION,
            dbSizeQuota=self._quota_bytes,
            downgradeInfo=rpc.DowngradeInfo(enabled=bool(target), targetVersion=target),
        )
        return self._headers.fill(response)

    async def hash_kv(self, request: rpc.HashKVRequest, _call: Call) -> rpc.HashKVResponse:
        return self._headers.fill(await self._service.hash_kv(request))

    async def alarm(self, request: rpc.AlarmRequest, call: Call) -> rpc.AlarmResponse:
        return self._headers.fill(await self._service.alarm(request, call.caller or ANONYMOUS))

    async def move_leader(
        self, request: rpc.MoveLeaderRequest, _call: Call
    ) -> rpc.MoveLeaderResponse:
        self._require_leader()
        if request.targetID == 0:  # to the replica, 0 would mean "any suitable member"
            raise BadLeaderTransferee
        try:
            # A deposed leader would accept itself as the target, and would not know new members.
            await self._replica.barrier()
            self._require_leader()
            await self._replica.transfer_leadership(request.targetID)
        except RequestTimeout:
            raise TransferTimeout from None
        return rpc.MoveLeaderResponse()  # without a header (etcd behaviour)

    def _require_leader(self) -> None:
        if self._replica.leader_id != self._replica.member_id:
            raise NotLeader

    async def hash(self, _request: rpc.HashRequest, _call: Call) -> rpc.HashResponse:
        return self._headers.fill(await self._upkeep.hash())

    async def defragment(
        self, _request: rpc.DefragmentRequest, _call: Call
    ) -> rpc.DefragmentResponse:
        await self._upkeep.defragment()
        return rpc.DefragmentResponse()  # without a header (etcd behaviour)

    async def downgrade(self, request: rpc.DowngradeRequest, _call: Call) -> rpc.DowngradeResponse:
        return self._headers.fill(await self._upkeep.downgrade(request))

    async def snapshot(self, _request: rpc.SnapshotRequest, send: Send, _call: Call) -> None:
        """Stream the keyspace's database file in chunks, then its SHA-256 (as in etcd 3.6).

        Raises NotRead if the client reads no chunk for a minute.
        """
        copy = await self._replica.copy_primary()
        try:
            remaining = copy.size_bytes
            async for chunk in copy.chunks():
                for at in range(0, len(chunk), SNAPSHOT_BLOB_BYTES):
                    blob = chunk[at : at + SNAPSHOT_BLOB_BYTES]
                    remaining -= len(blob)
                    await send_with_timeout(send, _piece(remaining, blob))
            await send(_piece(0, copy.sha256))
        finally:
            copy.close()


def _piece(remaining_bytes: int, blob: bytes) -> rpc.SnapshotResponse:
    return rpc.SnapshotResponse(remaining_bytes=remaining_bytes, blob=blob, version=STORAGE_VERSION)


def routes(
    service: MaintenanceService,
    upkeep: UpkeepService,
    committed: Committed,
    replica: Replica,
    headers: HeaderFiller,
    *,
    quota_bytes: int,
) -> list[Route]:
    """Return the routes of the Maintenance service. Status reports ``quota_bytes``.

    MoveLeader raises NotLeader unless this member is the leader, and TransferTimeout if the target
    does not take over in time.
    """
    calls = _MaintenanceCalls(service, upkeep, committed, replica, headers, quota_bytes)
    path = "/etcdserverpb.Maintenance/"
    return [
        route(path + "Status", calls.status, Access.USER, learner_serves=always),
        route(path + "HashKV", calls.hash_kv, Access.ROOT_HERE),
        route(path + "Alarm", calls.alarm, _alarm_access),
        route(path + "MoveLeader", calls.move_leader, Access.ROOT),
        route(path + "Snapshot", calls.snapshot, Access.ROOT_HERE, learner_serves=always),
        route(path + "Hash", calls.hash, Access.ROOT_HERE),
        route(path + "Defragment", calls.defragment, Access.ROOT_HERE),
        route(path + "Downgrade", calls.downgrade, Access.ROOT_UNJUDGED),
    ]


def _problems(leader_id: int, alarms: Collection[tuple[int, int]]) -> list[str]:
    problems = [] if leader_id else [STATUS[NoLeader][1]]
    for member_id, alarm in sorted(alarms):
        name = rpc.AlarmType.Name(rpc.AlarmType.ValueType(alarm))
        member = f"memberID:{member_id} " if member_id else ""
        problems.append(f"{member}alarm:{name} ")  # etcd's text ends with a space too
    return problems


def _alarm_access(request: rpc.AlarmRequest) -> Access:
    """Return an Alarm request's access level: any user may list, only root may change."""
    return Access.USER if request.action == rpc.AlarmRequest.GET else Access.ROOT
