"""A single replica for unit tests, which executes commands directly on a plain SQLite connection.

It implements ``ReplicaPort`` with savepoints, entry metadata and leadership changes, but has no
log. The tests of all layers above the replica run on it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, TypeVar

import apsw

from dqlite_py import errors
from dqlite_py.replica.contract import LeadershipListener, Member, ReplicaStatus, SqlConnection, StateMachine

T = TypeVar("T")
PAGE_BYTES = 4096
STEP_S = 0.005


class SingleReplica:
    """A ``ReplicaPort`` on one SQLite connection. Every write commits before it returns."""

    member_id = 0xA1
    cluster_id = 0xC1

    def __init__(self, machine: StateMachine, path: str = ":memory:") -> None:
        self.machine = machine
        self.session = apsw.Connection(path)
        self.session.execute("PRAGMA auto_vacuum=INCREMENTAL")
        self.term = 1
        self.election_timeout_s = 1.0
        self.is_leader = True
        self.is_learner = False
        self.applied_index = 0
        self.forwards = False  # whether commands pass through the codec, as on a follower
        self.barriers = 0
        self.written: list[Any] = []
        self.fail_writes: errors.DqliteError | None = None
        self.fail_barriers: errors.DqliteError | None = None
        self._listeners: list[LeadershipListener] = []
        self._calls: dict[str, Callable[[bytes], Awaitable[bytes]]] = {}
        with self.session:
            machine.open(self.session)
        self._apply()

    @property
    def leader_id(self) -> int:
        return self.member_id if self.is_leader else 0

    def status(self) -> ReplicaStatus:
        index = self.applied_index
        return ReplicaStatus(
            member_id=self.member_id,
            cluster_id=self.cluster_id,
            leader_id=self.leader_id,
            term=self.term,
            last_index=index,
            commit_index=index,
            applied_index=index,
            is_learner=self.is_learner,
            db_size_bytes=self.db_size_bytes,
            db_size_in_use_bytes=self._pages("page_count - freelist_count") * PAGE_BYTES,
        )

    @property
    def db_size_bytes(self) -> int:
        return self._pages("page_count") * PAGE_BYTES

    def _pages(self, expression: str) -> int:
        query = f"SELECT {expression} FROM pragma_page_count, pragma_freelist_count"
        return self.session.execute(query).fetchall()[0][0]

    def members(self) -> list[Member]:
        return [Member(self.member_id, "single", (), (), self.is_learner)]

    async def write(self, command: Any) -> Any:
        if self.fail_writes is not None:
            raise self.fail_writes
        if not self.is_leader:
            raise errors.NoLeader
        if command.is_maintenance_step:
            await asyncio.sleep(STEP_S)  # simulates replication, during which other requests arrive
        if self.forwards and not command.is_leader_bound:
            command = self.machine.decode_command(self.machine.encode_command(command))
        return self.write_batch([command])[0]

    def write_batch(self, batch: Sequence[Any]) -> list[Any]:
        """Execute commands as the leader does: in one transaction, with a savepoint for each.

        The error of a single command is raised. In a longer batch it becomes that command's result.
        """
        machine, results = self.machine, []
        with self.session:
            for command in batch:
                self.written.append(command)
                mark = machine.capture_savepoint_state()
                try:
                    with self.session:
                        result = machine.execute(self.session, command)
                    results.append(machine.decode_result(machine.encode_result(result)))
                except errors.RequestRefused as refusal:
                    machine.restore_savepoint_state(mark)
                    if len(batch) == 1:
                        raise
                    results.append(refusal)
        self._apply()
        return results

    def _apply(self) -> None:
        note = self.machine.entry_metadata()
        self.applied_index += 1
        self.machine.before_apply(note)
        self.machine.on_applied(self.applied_index, note)

    def set_has_watchers(self, has_watchers: bool) -> None:
        self.has_watchers = has_watchers

    @property
    def has_discarded_databases(self) -> bool:
        return False

    async def read_barrier(self) -> None:
        if self.fail_barriers is not None:
            raise self.fail_barriers
        self.barriers += 1

    async def read(self, query: Callable[[SqlConnection], T]) -> T:
        return self.read_inline(query)

    def read_inline(self, query: Callable[[SqlConnection], T], *, is_one_statement: bool = False) -> T:
        with self.session:
            return query(self.session)

    async def read_committed(self, query: Callable[[SqlConnection], T]) -> T:
        return self.read_inline(query)

    async def call_leader(self, method: str, payload: bytes, timeout_s: float) -> bytes:
        return await self._calls[method](payload)

    async def call_member(self, member_id: int, method: str, payload: bytes, timeout_s: float) -> bytes:
        raise errors.PeerUnreachable

    def register_call(self, method: str, handler: Callable[[bytes], Awaitable[bytes]]) -> None:
        self._calls[method] = handler

    def add_leadership_listener(self, listener: LeadershipListener) -> None:
        self._listeners.append(listener)
        if self.is_leader:
            listener.leadership_started(self.term)

    def lose_leadership(self) -> None:
        """Step down: notify the listeners, and reject writes from now on."""
        self.is_leader = False
        for listener in self._listeners:
            listener.leadership_stopped()

    def gain_leadership(self) -> None:
        """Become leader in a new term, reloading the state from the tables."""
        self.term += 1
        self.is_leader = True
        with self.session:
            self.machine.open(self.session)
        for listener in self._listeners:
            listener.leadership_started(self.term)

    async def wait_applied(self, index: int) -> None:
        assert index <= self.applied_index

    async def add_member(
        self, peer_urls: Sequence[str], *, is_learner: bool, name: str = "", token_id: str = ""
    ) -> Member:
        raise errors.UnhealthyCluster

    async def remove_member(self, member_id: int) -> None:
        raise errors.MemberNotFound

    async def promote_member(self, member_id: int) -> None:
        raise errors.MemberNotFound

    async def update_member(
        self,
        member_id: int,
        *,
        peer_urls: Sequence[str] | None = None,
        name: str | None = None,
        client_urls: Sequence[str] | None = None,
    ) -> None:
        raise errors.MemberNotFound

    async def transfer_leadership(self, target_id: int) -> None:
        raise errors.BadLeaderTransferee
