"""The KeyRestore service, independent of the transport."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from typing import Final

from dqlite_py.auth.state import Caller
from dqlite_py.errors import NoSpace
from dqlite_py.kv import restore
from dqlite_py.kv.commands import KvCommand, KvCommandKind
from dqlite_py.kv.committed_reader import CommittedReader
from dqlite_py.kv.machine import EtcdStateMachine
from dqlite_py.kv.quota import PUT_OVERHEAD_BYTES, StorageQuota
from dqlite_py.pb import restore_pb2 as pb
from dqlite_py.replica.contract import ReplicaPort
from dqlite_py.seams import delay_to_next_multiple

_SAMPLE_INTERVAL_S: Final = 2.0
_MAX_SAMPLES: Final = 1024
_AGE_PRECISION: Final = 0.05


class RevisionAges:
    """The times at which this member saw revisions. The history itself has no timestamps."""

    def __init__(self) -> None:
        self._samples: list[tuple[int, float]] = []

    def record(self, revision: int, now_s: float) -> None:
        """Note the current revision. Samples are thinned in proportion to their age."""
        if not self._samples or revision > self._samples[-1][0]:
            self._samples.append((revision, now_s))
        if len(self._samples) > _MAX_SAMPLES:
            kept = self._samples[:1]
            for sample, (_, next_s) in pairwise(self._samples[1:]):
                if next_s - kept[-1][1] > _AGE_PRECISION * (now_s - next_s):
                    kept.append(sample)
            self._samples = [*kept, self._samples[-1]]

    def min_age_s(self, revision: int, now_s: float) -> float:
        """Return a lower bound for the time since ``revision`` was the current one."""
        return next((now_s - seen_s for number, seen_s in self._samples if number > revision), 0.0)


class KeyRestoreService:
    """Reads the history locally, and sends restored keys to the leader. The caller must be root."""

    def __init__(
        self,
        replica: ReplicaPort,
        machine: EtcdStateMachine,
        quota: StorageQuota,
        max_request_bytes: int,
        now_s: Callable[[], float],
    ) -> None:
        self._replica = replica
        self._machine = machine
        self._quota = quota
        self._max_request_bytes = max_request_bytes
        self._now_s = now_s
        self._reader = CommittedReader(replica, machine)
        self._ages = RevisionAges()

    async def run(self) -> None:
        """Sample the revision until cancelled."""
        while True:
            self._ages.record(self._machine.revision, self._now_s())
            await asyncio.sleep(delay_to_next_multiple(self._now_s(), _SAMPLE_INTERVAL_S))

    async def read_history(self, request: pb.ReadHistoryRequest, _caller: Caller | None) -> pb.ReadHistoryResponse:
        """Return one page of versions. The read is linearizable."""
        await self._replica.read_barrier()
        page = await self._reader.read(partial(restore.read_history, request), inline=False)
        page.min_age_s = self._ages.min_age_s(request.revision or page.current_revision, self._now_s())
        page.max_request_bytes = self._max_request_bytes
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
