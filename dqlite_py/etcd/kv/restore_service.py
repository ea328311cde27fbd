"""The KeyRestore service, independent of the transport."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

from dqlite_py.errors import NoSpace
from dqlite_py.etcd.auth.state import Caller
from dqlite_py.etcd.kv import restore
from dqlite_py.etcd.kv.commands import KvCommand, KvCommandKind
from dqlite_py.etcd.kv.committed_reader import CommittedReader
from dqlite_py.etcd.kv.machine import EtcdStateMachine
from dqlite_py.etcd.kv.quota import PUT_OVERHEAD_BYTES, StorageQuota
from dqlite_py.pb import restore_pb2 as pb
from dqlite_py.replica.consensus.cluster_time import ClusterTimeReading
from dqlite_py.replica.contract import ReplicaPort


class KeyRestoreService:
    """Reads the history locally, and sends restored keys to the leader. The caller must be root."""

    def __init__(
        self,
        replica: ReplicaPort,
        machine: EtcdStateMachine,
        quota: StorageQuota,
        max_request_bytes: int,
        add_commit_times: Callable[[int, pb.ReadHistoryResponse], Awaitable[None]],
        cluster_time: Callable[[], ClusterTimeReading],
    ) -> None:
        self._replica = replica
        self._machine = machine
        self._quota = quota
        self._max_request_bytes = max_request_bytes
        self._add_commit_times = add_commit_times
        self._cluster_time = cluster_time
        self._reader = CommittedReader(replica, machine)

    async def read_history(self, request: pb.ReadHistoryRequest, _caller: Caller | None) -> pb.ReadHistoryResponse:
        """Return one page of versions. The read is linearizable."""
        await self._replica.read_barrier()
        page = await self._reader.read(partial(restore.read_history, request), inline=False)
        if request.commits_from_log_index:
            await self._add_commit_times(request.commits_from_log_index, page)
        page.max_request_bytes = self._max_request_bytes
        if (now := self._cluster_time()).is_reliable:
            page.cluster_unix_s = now.unix_s
        return page

    async def restore_keys(self, request: pb.RestoreKeysRequest, caller: Caller | None) -> pb.RestoreKeysResponse:
        """Write keys in one commit. The response means that they are durable on a quorum.

        Raises OutcomeUnknown or RequestRefused, such as NoSpace, or NotCapable if the leader is too old.
        """
        restore.validate_restore(request, self._max_request_bytes)
        if not self._quota.has_space_for(request.ByteSize() + PUT_OVERHEAD_BYTES * len(request.keys)):
            # The request may be far larger than other clients' writes, which an alarm would stop too.
            raise NoSpace
        command = KvCommand(KvCommandKind.RESTORE_KEYS, request, caller=caller)
        response: pb.RestoreKeysResponse = await self._replica.write(command)
        return response
