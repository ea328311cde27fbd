"""etcd's KV service and the key-related Maintenance calls, independent of the transport."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, TypeVar

from google.protobuf.message import Message

from dqlite_py import errors
from dqlite_py.errors import NoLeader
from dqlite_py.etcd.auth.cache import build_store_token_request
from dqlite_py.etcd.auth.refusals import AuthOldRevision
from dqlite_py.etcd.auth.state import AuthState, Caller
from dqlite_py.etcd.kv import commands, deleted_values, permissions, range_pins, ranges, txn, validation
from dqlite_py.etcd.kv.commands import CompareAndPut, KvCommand, KvCommandKind, as_compare_and_put
from dqlite_py.etcd.kv.committed_reader import CommittedReader, InlineReadUnavailable, PointReadBatcher
from dqlite_py.etcd.kv.count_cache import KeyCountCache
from dqlite_py.etcd.kv.deleted_values import DeletingRequest
from dqlite_py.etcd.kv.hashkv import hash_at_compaction, hash_kv
from dqlite_py.etcd.kv.machine import EtcdStateMachine, alarm_messages
from dqlite_py.etcd.kv.quota import StorageQuota, put_cost_bytes, txn_cost_bytes
from dqlite_py.etcd.kv.range_encoding import EncodedRangeResponse
from dqlite_py.etcd.kv.range_stream import RangeStreamer
from dqlite_py.etcd.kv.row_cache import EncodedRowCache
from dqlite_py.etcd.kv.store import RevisionView
from dqlite_py.etcd.kv.validation import CALLER_OVERHEAD_BYTES, request_overhead_bytes
from dqlite_py.lib.loop.client_context import CURRENT_CLIENT, is_backpressured
from dqlite_py.lib.loop.promise import Promise
from dqlite_py.pb import rpc_pb2
from dqlite_py.replica.contract import ReplicaPort

T = TypeVar("T")

DEFAULT_MAX_REQUEST_BYTES = 1536 * 1024
DEFAULT_MAX_TXN_OPS = 128
_LAG_POLL_S = 0.05
_MAX_INLINE_OPS = 16  # point reads that may run on the event loop together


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
        machine: EtcdStateMachine,
        *,
        max_request_bytes: int = DEFAULT_MAX_REQUEST_BYTES,
        max_txn_ops: int = DEFAULT_MAX_TXN_OPS,
        quota: StorageQuota | None = None,
    ) -> None:
        self._replica = replica
        self._quota = quota or StorageQuota(replica, machine, -1)
        self._machine = machine
        self._reader = CommittedReader(replica, machine)
        self._point_reads = PointReadBatcher(replica, machine, self._reader)
        self._max_request_bytes = max_request_bytes - request_overhead_bytes(max_request_bytes)
        self._max_txn_ops = max_txn_ops
        self.range_requests = 0
        self._counts = KeyCountCache()
        self.row_cache = EncodedRowCache()
        machine.subscribe_compaction(self.row_cache.clear)
        self._streamer = RangeStreamer(replica, machine, self._read_range, self._counts)
        self._compaction_waiters: list[tuple[int, asyncio.Future[None]]] = []
        machine.subscribe_compaction(self._on_compaction_progress)
        replica.register_call(range_pins.PIN_PEER_CALL, machine.range_pins.handle_pin_call)

    @property
    def revision(self) -> int:
        """The committed revision on this member."""
        return self._machine.revision

    def range(self, request: rpc_pb2.RangeRequest, caller: Caller | None = None) -> Awaitable[rpc_pb2.RangeResponse]:
        """Read a key or a key range. The read is linearizable unless ``serializable`` is set."""
        self.range_requests += 1
        validation.validate_range(request)
        # A member without tables has not heard from a leader yet, so it cannot serve a local read.
        machine = self._machine
        local = request.serializable and machine.has_schema
        barrier = None if local else self._read_barrier()
        if request.range_end:
            return self._range(request, caller, barrier)
        query = partial(self._read_key, request, caller)
        promise: Promise[rpc_pb2.RangeResponse] = Promise()
        promise.retry_on((InlineReadUnavailable,), partial(self._range, request, caller, inline=False))
        if barrier is None:
            self._point_reads.read(query, promise, CURRENT_CLIENT.get(), allow_inline=True)
        elif isinstance(barrier, Promise):
            barrier.add_done_callback(partial(self._on_barrier, query, promise, CURRENT_CLIENT.get()))
        else:
            return self._range(request, caller, barrier)
        return promise

    def _read_key(
        self, request: rpc_pb2.RangeRequest, caller: Caller | None, view: RevisionView
    ) -> rpc_pb2.RangeResponse:
        """Authorize and run a point read. It runs on the event loop, so permissions cannot change meanwhile."""
        if (state := self._machine.auth.state).enabled:
            state.require_read(caller, request.key, request.range_end)
        return ranges.execute_range(request, view)

    def _on_barrier(
        self, query: Callable[[RevisionView], T], promise: Promise[T], client: object | None, barrier: Promise[None]
    ) -> None:
        """Continue a linearizable single-key read after its read barrier (ReadIndex) has completed.

        The read is queued for execution. If the barrier failed, ``promise`` fails with the same
        error.
        """
        error = barrier.error
        if error is None:
            self._point_reads.read(query, promise, client)
        elif not promise.done():
            promise.set_exception(error)

    async def _range(
        self,
        request: rpc_pb2.RangeRequest,
        caller: Caller | None,
        barrier: Awaitable[None] | None = None,
        *,
        inline: bool = True,
    ) -> rpc_pb2.RangeResponse:
        if barrier is not None:
            await barrier
        return await self._read(
            partial(ranges.execute_range, request),
            lambda state: permissions.authorize_range(state, caller, request),
            inline=inline and not request.range_end,
        )

    async def range_encoded(
        self, request: rpc_pb2.RangeRequest, caller: Caller | None = None, *, allow_lazy: bool = False
    ) -> rpc_pb2.RangeResponse | EncodedRangeResponse:
        """Read a key range, and serialize the keys of a large response on a reader thread.

        The read is linearizable unless ``serializable`` is set. With ``allow_lazy`` the result may
        be a LazyRangeResponse, which reads its keys only as the client consumes them.
        """
        self.range_requests += 1
        validation.validate_range(request)
        if not (request.serializable and self._machine.has_schema):
            await self._read_barrier()
        max_bytes = ranges.MAX_BUFFERED_RESPONSE_BYTES if allow_lazy else sys.maxsize
        query = partial(ranges.execute_encoded_range, request, counts=self._counts, row_cache=self.row_cache)
        result = await self._read_range(partial(query, max_bytes=max_bytes), request, caller)
        if not isinstance(result, ranges.RangeCursor):
            return result
        try:
            return await self._streamer.lazy_response(request, caller, result)
        except errors.Compacted:
            if request.revision > 0:
                raise
        # The revision was compacted during the measurement. Read the latest state in one
        # transaction.
        result = await self._read_range(query, request, caller)
        assert not isinstance(result, ranges.RangeCursor)
        return result

    async def _read_range(
        self, query: Callable[[RevisionView], T], request: rpc_pb2.RangeRequest, caller: Caller | None
    ) -> T:
        return await self._read(query, lambda state: permissions.authorize_range(state, caller, request), inline=False)

    async def range_stream(
        self,
        request: rpc_pb2.RangeRequest,
        caller: Caller | None,
        send: Callable[[EncodedRangeResponse], Awaitable[None]],
    ) -> None:
        """Serve a RangeStream call: pass the response to ``send`` in chunks, all at one revision.

        The next chunk is read when ``send`` returns. Raises StreamedOrder or StreamedFilter, and
        may raise Compacted in the middle of the stream.
        """
        ranges.validate_range_stream(request)
        if not (request.serializable and self._machine.has_schema):
            await self._read_barrier()
        await self._streamer.send_stream(request, caller, send)

    def put(self, request: rpc_pb2.PutRequest, caller: Caller | None = None) -> Awaitable[rpc_pb2.PutResponse]:
        """Put one key. The response means that the write is durable on a quorum.

        Raises NoSpace if the quota is exceeded.
        """
        if not self._quota.has_space_for(put_cost_bytes(request)):
            return self._quota.set_alarm_and_raise_no_space()
        validation.validate_put(request)
        return self._write(KvCommandKind.PUT, request, caller)

    def delete_range(
        self, request: rpc_pb2.DeleteRangeRequest, caller: Caller | None = None, *, allow_lazy: bool = False
    ) -> Awaitable[Any]:
        """Delete a key range. The response means that the write is durable on a quorum.

        With ``allow_lazy`` the result may be a LazyDeletionResponse instead of a DeleteRangeResponse.
        """
        validation.validate_delete_range(request)
        if request.prev_kv:
            return self._write_with_prev_kv(KvCommandKind.DELETE_RANGE, request, caller, allow_lazy=allow_lazy)
        return self._write(KvCommandKind.DELETE_RANGE, request, caller)

    def txn(
        self, request: rpc_pb2.TxnRequest, caller: Caller | None = None, *, allow_lazy: bool = False
    ) -> Awaitable[Any]:
        """Run a transaction. One that contains only reads does not go through the Raft log.

        With ``allow_lazy`` the result may be a LazyDeletionResponse instead of a TxnResponse. Raises
        NoSpace if the quota is exceeded and the transaction contains a put.
        """
        update = as_compare_and_put(request)
        cost_bytes = txn_cost_bytes(request) if update is None else put_cost_bytes(update[1])
        if not self._quota.has_space_for(cost_bytes):
            return self._quota.set_alarm_and_raise_no_space()
        if update is not None:
            return self._write(KvCommandKind.TXN, request, caller, update)
        validation.validate_txn(request, self._max_txn_ops)
        if validation.is_read_only(request):
            return self._read_only_txn(request, caller)
        if any(deletion.prev_kv for deletion in commands.deletions_in(request)):
            return self._write_with_prev_kv(KvCommandKind.TXN, request, caller, allow_lazy=allow_lazy)
        return self._write(KvCommandKind.TXN, request, caller)

    async def _write_with_prev_kv(
        self, kind: KvCommandKind, request: DeletingRequest, caller: Caller | None, *, allow_lazy: bool
    ) -> Any:
        """Execute a write that deletes keys, and add any previous values that the leader has omitted."""
        response = await self._write(kind, request, caller, None, commands.PrevKvCommand)
        if not deleted_values.lacks_previous_values(request, response):
            return response
        # A forwarded write returns before it is applied here only if this member lags by seconds.
        while self._machine.revision < response.header.revision:  # noqa: ASYNC110 (rare)
            await asyncio.sleep(_LAG_POLL_S)
        lazy = await deleted_values.with_previous_values(self._replica, request, response)
        if allow_lazy:
            return lazy
        return response.FromString(b"".join([chunk async for part in lazy.serialize().parts for chunk in part]))

    def _read_barrier(self) -> Awaitable[None]:
        """Return a read barrier. Raises NoLeader if this member has no data, so that the client tries another."""
        if self._replica.has_discarded_databases:
            raise NoLeader
        return self._replica.read_barrier()

    async def _read_only_txn(self, request: rpc_pb2.TxnRequest, caller: Caller | None) -> rpc_pb2.TxnResponse:
        if not (validation.is_serializable(request) and self._machine.has_schema):
            await self._read_barrier()
        return await self._read(
            partial(txn.execute_txn, request),
            lambda state: permissions.authorize_txn(state, caller, request, permissions.empty_lease_key_lookup),
            inline=_can_run_inline(request),
        )

    async def compact(
        self, request: rpc_pb2.CompactionRequest, caller: Caller | None = None
    ) -> rpc_pb2.CompactionResponse:
        """Compact the history, which makes revisions below the requested one unreadable.

        With ``physical`` set, the response waits until this member has applied the deletion of the
        rows. The deletion continues even if the caller disconnects.
        """
        response: rpc_pb2.CompactionResponse = await self._write(KvCommandKind.COMPACT, request, caller)
        if request.physical:
            await self._wait_for_compaction(request.revision)
        return response

    async def hash_kv(self, request: rpc_pb2.HashKVRequest) -> rpc_pb2.HashKVResponse:
        """Return the checksum of this member's key history up to a revision (0 means current).

        If a recent compaction was at exactly that revision, the result is the checksum from just
        before the compaction (etcd behaviour).
        """
        before = await hash_at_compaction(self._reader, request.revision) if request.revision > 0 else None
        return before or await hash_kv(self._reader, request.revision)

    async def alarm(self, request: rpc_pb2.AlarmRequest, caller: Caller | None = None) -> rpc_pb2.AlarmResponse:
        """List, activate or deactivate alarms. Listing with the type ``NONE`` returns all types."""
        if request.action != rpc_pb2.AlarmRequest.GET:
            changed: rpc_pb2.AlarmResponse = await self._write(KvCommandKind.ALARM, request, caller)
            return changed
        await self._replica.read_barrier()
        response = rpc_pb2.AlarmResponse()
        raised = alarm_messages(self._machine.alarms)
        wanted = request.alarm
        response.alarms.extend(m for m in raised if wanted in (rpc_pb2.NONE, m.alarm))
        response.header.revision = self._machine.revision
        return response

    def _write(
        self,
        kind: KvCommandKind,
        request: Message,
        caller: Caller | None,
        update: CompareAndPut | None = None,
        command_type: type[KvCommand] = KvCommand,
    ) -> Awaitable[Any]:
        size_bytes = request.ByteSize()
        named_bytes = 0 if caller is None else len(caller.name) + CALLER_OVERHEAD_BYTES
        if size_bytes + named_bytes > self._max_request_bytes:
            raise errors.RequestTooLarge
        return self._replica.write(command_type(kind, request, None, caller, size_bytes, update))

    async def _read(
        self, query: Callable[[RevisionView], T], authorize: Callable[[AuthState], None], *, inline: bool
    ) -> T:
        auth = self._machine.auth
        before = auth.state if auth.is_auth_disabled else await auth.committed_state()
        if before.enabled:
            authorize(before)
        # Backpressure cannot be applied on the event loop, so a slow client's reads go to a thread.
        inline = inline and not is_backpressured(CURRENT_CLIENT.get())
        result = await self._reader.read(query, inline=inline)
        if not (auth.is_auth_disabled and before is auth.state):
            # Permissions may have changed during the read, so authorize again.
            after = await auth.committed_state()
            if after.enabled and after is not before:
                if after.revision != before.revision:
                    raise AuthOldRevision
                authorize(after)
        return result

    async def _wait_for_compaction(self, revision: int) -> None:
        if self._machine.finished_compact_revision >= revision:
            return
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        entry = (revision, waiter)
        self._compaction_waiters.append(entry)
        try:
            await waiter
        finally:
            self._compaction_waiters.remove(entry)

    def _on_compaction_progress(self) -> None:
        for revision, waiter in self._compaction_waiters:
            if self._machine.finished_compact_revision >= revision and not waiter.done():
                waiter.set_result(None)


def _can_run_inline(request: rpc_pb2.TxnRequest) -> bool:
    ops: list[Any] = [op.request_range for op in (*request.success, *request.failure)]
    intervals: list[Any] = [*request.compare, *ops]
    return len(intervals) <= _MAX_INLINE_OPS and not any(item.range_end for item in intervals)


class AuthCommandWriter:
    """Submits the commands that change users, roles and tokens to the leader."""

    def __init__(self, replica: ReplicaPort, machine: EtcdStateMachine) -> None:
        self._replica = replica
        self._machine = machine

    @property
    def kv_revision(self) -> int:
        """The key-value store's committed revision on this member."""
        return self._machine.revision

    def change_users_or_roles(self, request: Any, caller: Caller | None) -> Awaitable[Any]:
        """Submit a change of users or roles. The response means that it is durable on a quorum.

        Raises an AuthRefusal.
        """
        kind = commands.KIND_BY_REQUEST_TYPE[type(request)]
        return self._replica.write(KvCommand(kind, request, caller=caller))

    async def store_token_hash(self, caller: Caller, sha256: bytes) -> None:
        """Store the SHA-256 hash of a new token. Raises AuthNotEnabled or AuthOldRevision."""
        request = build_store_token_request(caller.name, sha256)
        await self._replica.write(KvCommand(KvCommandKind.AUTHENTICATE, request, caller=caller))

    async def delete_expired_tokens(self, hashes: Sequence[bytes]) -> None:
        """Delete expired login tokens through the Raft log.

        Only the leader may do this. On any other member the command is not forwarded, and
        LeaderChanged is raised.
        """
        await self._replica.write(KvCommand(KvCommandKind.TOKEN_EXPIRE, commands.ExpireTokensRequest(tuple(hashes))))
