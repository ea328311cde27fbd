"""etcd's KV service and the key-related Maintenance calls, independent of the transport."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, TypeVar

from google.protobuf.message import Message

from dqlite_py import errors
from dqlite_py.auth.book import log_in_request
from dqlite_py.auth.refusals import AuthOldRevision
from dqlite_py.auth.state import AuthState, Caller
from dqlite_py.kv import permissions, ranges, running_lists, txn, validation
from dqlite_py.kv.commands import KINDS, Command, ExpiredTokens, Kind, Update, as_update
from dqlite_py.kv.committed import CommittedReader, NotNow, PointReads
from dqlite_py.kv.counts import Counts
from dqlite_py.kv.encoded import EncodedRange
from dqlite_py.kv.hashkv import hash_before, hash_kv
from dqlite_py.kv.long_lists import LongLists
from dqlite_py.kv.machine import EtcdMachine, alarm_messages
from dqlite_py.kv.quota import Quota, put_cost_bytes, txn_cost_bytes
from dqlite_py.kv.store import View
from dqlite_py.kv.validation import CALLER_BYTES, envelope_bytes
from dqlite_py.loop.answers import Answer
from dqlite_py.loop.askers import ASKER, is_behind
from dqlite_py.pb import rpc_pb2
from dqlite_py.replica.contract import ReplicaPort

T = TypeVar("T")

DEFAULT_MAX_REQUEST_BYTES = 1536 * 1024
DEFAULT_MAX_TXN_OPS = 128
_INLINE_OPS = 16  # point reads that may run on the event loop together


class KvService:
    """Serves etcd's KV calls: validates requests, sends writes to the leader, and reads locally.

    Every method raises ``RequestRefused`` for a request that had no effect, and ``OutcomeUnknown``
    for a write that may or may not have happened. Nothing is retried. In response headers only the
    revision is set. ``caller`` is the authenticated user; a request that the user is not permitted
    to make raises an AuthRefusal.
    """

    def __init__(
        self,
        replica: ReplicaPort,
        machine: EtcdMachine,
        *,
        max_request_bytes: int = DEFAULT_MAX_REQUEST_BYTES,
        max_txn_ops: int = DEFAULT_MAX_TXN_OPS,
        quota: Quota | None = None,
    ) -> None:
        self._replica = replica
        self._quota = quota or Quota(replica, machine, -1)
        self._machine = machine
        self._reader = CommittedReader(replica, machine)
        self._points = PointReads(replica, machine, self._reader)
        self._max_request_bytes = max_request_bytes - envelope_bytes(max_request_bytes)
        self._max_txn_ops = max_txn_ops
        self.range_requests = 0
        self._counts = Counts()
        self._long_lists = LongLists(replica, machine, self._read_interval, self._counts)
        self._compaction_waiters: list[tuple[int, asyncio.Future[None]]] = []
        machine.subscribe_compaction(self._compaction_moved)
        replica.register_call(running_lists.METHOD, machine.lists.serve)

    @property
    def revision(self) -> int:
        """The committed revision on this member."""
        return self._machine.revision

    def range(
        self, request: rpc_pb2.RangeRequest, caller: Caller | None = None
    ) -> Awaitable[rpc_pb2.RangeResponse]:
        """Read a key or a key range. The read is linearizable unless ``serializable`` is set."""
        self.range_requests += 1
        validation.check_range(request)
        # A member without tables has not heard from a leader yet, so it cannot serve a local read.
        machine = self._machine
        local = request.serializable and machine.has_schema
        passed = None if local else self._replica.barrier()
        if request.range_end or not machine.auth.is_off:
            return self._range(request, caller, passed)
        query = partial(ranges.execute, request)
        answer: Answer[rpc_pb2.RangeResponse] = Answer()
        answer.otherwise((NotNow,), partial(self._range, request, caller, inline=False))
        if passed is None:
            self._points.read(query, answer, ASKER.get(), at_once=True)
        elif isinstance(passed, Answer):
            passed.add_done_callback(partial(self._passed, query, answer, ASKER.get()))
        else:
            return self._range(request, caller, passed)
        return answer

    def _passed(
        self,
        query: Callable[[View], T],
        answer: Answer[T],
        asker: object | None,
        passed: Answer[None],
    ) -> None:
        """Queue a linearizable point read once its read barrier has completed, or pass on the
        error.
        """
        error = passed.exception()
        if error is None:
            self._points.read(query, answer, asker)
        elif not answer.done():
            answer.set_exception(error)

    async def _range(
        self,
        request: rpc_pb2.RangeRequest,
        caller: Caller | None,
        passed: Awaitable[None] | None = None,
        *,
        inline: bool = True,
    ) -> rpc_pb2.RangeResponse:
        if passed is not None:
            await passed
        return await self._read(
            partial(ranges.execute, request),
            lambda state: permissions.check_range(state, caller, request),
            inline=inline and not request.range_end,
        )

    async def interval(
        self, request: rpc_pb2.RangeRequest, caller: Caller | None = None, *, flowing: bool = False
    ) -> rpc_pb2.RangeResponse | EncodedRange:
        """Read a key range like ``range``, but return a large response already serialized.

        With ``allow_lazy`` the result may be a LazyRangeResponse, which reads its keys only as the
        client consumes them.
        """
        self.range_requests += 1
        validation.check_range(request)
        if not (request.serializable and self._machine.has_schema):
            await self._replica.barrier()
        most_bytes = ranges.HELD_BYTES if flowing else sys.maxsize
        answer = partial(ranges.execute_large, request, counts=self._counts)
        found = await self._read_interval(partial(answer, most_bytes=most_bytes), request, caller)
        if not isinstance(found, ranges.Place):
            return found
        try:
            return await self._long_lists.answer(request, caller, found)
        except errors.Compacted:
            if request.revision > 0:
                raise
        # The revision was compacted during the measurement. Read the latest state in one
        # transaction.
        found = await self._read_interval(answer, request, caller)
        assert not isinstance(found, ranges.Place)
        return found

    async def _read_interval(
        self,
        query: Callable[[View], T],
        request: rpc_pb2.RangeRequest,
        caller: Caller | None,
    ) -> T:
        return await self._read(
            query,
            lambda state: permissions.check_range(state, caller, request),
            inline=False,
        )

    async def range_stream(
        self,
        request: rpc_pb2.RangeRequest,
        caller: Caller | None,
        tell: Callable[[EncodedRange], Awaitable[None]],
    ) -> None:
        """Serve a RangeStream call: pass the response to ``send`` in chunks, all at one revision.

        The next chunk is read when ``send`` returns. Raises StreamedOrder or StreamedFilter, and
        may raise Compacted in the middle of the stream.
        """
        ranges.check_streamed(request)
        if not (request.serializable and self._machine.has_schema):
            await self._replica.barrier()
        await self._long_lists.stream(request, caller, tell)

    def put(
        self, request: rpc_pb2.PutRequest, caller: Caller | None = None
    ) -> Awaitable[rpc_pb2.PutResponse]:
        """Put one key. The response means that the write is durable on a quorum.

        Raises NoSpace if the quota is exceeded.
        """
        if not self._quota.fits(put_cost_bytes(request)):
            return self._quota.refuse()
        validation.check_put(request)
        return self._write(Kind.PUT, request, caller)

    def delete_range(
        self, request: rpc_pb2.DeleteRangeRequest, caller: Caller | None = None
    ) -> Awaitable[rpc_pb2.DeleteRangeResponse]:
        """Delete a key range. The response means that the write is durable on a quorum."""
        validation.check_delete_range(request)
        return self._write(Kind.DELETE_RANGE, request, caller)

    def txn(
        self, request: rpc_pb2.TxnRequest, caller: Caller | None = None
    ) -> Awaitable[rpc_pb2.TxnResponse]:
        """Run a transaction. One that contains only reads does not go through the Raft log.

        Raises NoSpace if the quota is exceeded and the transaction contains a put.
        """
        update = as_update(request)
        cost_bytes = txn_cost_bytes(request) if update is None else put_cost_bytes(update[1])
        if not self._quota.fits(cost_bytes):
            return self._quota.refuse()
        if update is not None:
            return self._write(Kind.TXN, request, caller, update)
        validation.check_txn(request, self._max_txn_ops)
        if validation.is_read_only(request):
            return self._look(request, caller)
        return self._write(Kind.TXN, request, caller)

    async def _look(
        self, request: rpc_pb2.TxnRequest, caller: Caller | None
    ) -> rpc_pb2.TxnResponse:
        if not (validation.is_serializable(request) and self._machine.has_schema):
            await self._replica.barrier()
        return await self._read(
            partial(txn.transact, request),
            lambda state: permissions.check_txn(
                state, caller, request, permissions.nothing_attached
            ),
            inline=_is_small(request),
        )

    async def compact(
        self, request: rpc_pb2.CompactionRequest, caller: Caller | None = None
    ) -> rpc_pb2.CompactionResponse:
        """Compact the history, which makes revisions below the requested one unreadable.

        With ``physical`` set, the response waits until this member has applied the deletion of the
        rows. The deletion continues even if the caller disconnects.
        """
        response: rpc_pb2.CompactionResponse = await self._write(Kind.COMPACT, request, caller)
        if request.physical:
            await self._compaction_finished(request.revision)
        return response

    async def hash_kv(self, request: rpc_pb2.HashKVRequest) -> rpc_pb2.HashKVResponse:
        """Return the checksum of this member's key history up to a revision (0 for the current
        one).

        For a recent compact revision it is the checksum from before that compaction (etcd
        behaviour).
        """
        before = await hash_before(self._reader, request.revision) if request.revision > 0 else None
        return before or await hash_kv(self._reader, request.revision)

    async def alarm(
        self, request: rpc_pb2.AlarmRequest, caller: Caller | None = None
    ) -> rpc_pb2.AlarmResponse:
        """List, activate or deactivate alarms. Listing with the type ``NONE`` returns all types."""
        if request.action != rpc_pb2.AlarmRequest.GET:
            changed: rpc_pb2.AlarmResponse = await self._write(Kind.ALARM, request, caller)
            return changed
        await self._replica.barrier()
        response = rpc_pb2.AlarmResponse()
        raised = alarm_messages(self._machine.alarms)
        wanted = request.alarm
        response.alarms.extend(m for m in raised if wanted in (rpc_pb2.NONE, m.alarm))
        response.header.revision = self._machine.revision
        return response

    def _write(
        self, kind: Kind, request: Message, caller: Caller | None, update: Update | None = None
    ) -> Awaitable[Any]:
        size_bytes = request.ByteSize()
        named_bytes = 0 if caller is None else len(caller.name) + CALLER_BYTES
        if size_bytes + named_bytes > self._max_request_bytes:
            raise errors.RequestTooLarge
        return self._replica.write(Command(kind, request, None, caller, size_bytes, update))

    async def _read(
        self,
        query: Callable[[View], T],
        permit: Callable[[AuthState], None],
        *,
        inline: bool,
    ) -> T:
        book = self._machine.auth
        before = book.state if book.is_off else await book.known()
        if before.enabled:
            permit(before)
        # Backpressure cannot be applied on the event loop, so a slow client's reads go to a thread.
        inline = inline and not is_behind(ASKER.get())
        answer = await self._reader.read(query, inline=inline)
        if not (book.is_off and before is book.state):
            # Permissions may have changed during the read, so authorize again.
            after = await book.known()
            if after.enabled and after is not before:
                if after.revision != before.revision:
                    raise AuthOldRevision
                permit(after)
        return answer

    async def _compaction_finished(self, revision: int) -> None:
        if self._machine.compact_finished >= revision:
            return
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        entry = (revision, waiter)
        self._compaction_waiters.append(entry)
        try:
            await waiter
        finally:
            self._compaction_waiters.remove(entry)

    def _compaction_moved(self) -> None:
        for revision, waiter in self._compaction_waiters:
            if self._machine.compact_finished >= revision and not waiter.done():
                waiter.set_result(None)


def _is_small(request: rpc_pb2.TxnRequest) -> bool:
    ops: list[Any] = [op.request_range for op in (*request.success, *request.failure)]
    intervals: list[Any] = [*request.compare, *ops]
    return len(intervals) <= _INLINE_OPS and not any(item.range_end for item in intervals)


class AuthCommands:
    """Submits the commands that change users, roles and tokens to the leader."""

    def __init__(self, replica: ReplicaPort, machine: EtcdMachine) -> None:
        self._replica = replica
        self._machine = machine

    @property
    def revision(self) -> int:
        """The store's committed revision on this member."""
        return self._machine.revision

    def change(self, request: Any, caller: Caller | None) -> Awaitable[Any]:
        """Submit a change of users or roles. The response means that it is durable on a quorum.

        Raises an AuthRefusal.
        """
        kind = KINDS[type(request)]
        return self._replica.write(Command(kind, request, caller=caller))

    async def store(self, caller: Caller, sha256: bytes) -> None:
        """Store the SHA-256 hash of a new token. Raises AuthNotEnabled or AuthOldRevision."""
        request = log_in_request(caller.name, sha256)
        await self._replica.write(Command(Kind.AUTHENTICATE, request, caller=caller))

    async def expire(self, hashes: Sequence[bytes]) -> None:
        """Delete expired tokens.

        Raises LeaderChanged instead of forwarding if this is not the leader.
        """
        await self._replica.write(Command(Kind.TOKEN_EXPIRE, ExpiredTokens(tuple(hashes))))
