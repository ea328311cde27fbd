"""The v3lockpb.Lock service, and the first-come, first-served queue that elections also use.

Each contender owns one key, ``NAME/LEASE``, where LEASE is the lease id in lower-case hexadecimal.
The key is attached to that lease. The contender whose key has the lowest create revision holds the
lock. The key format and the order are etcd's, so client libraries that implement locks with plain
transactions wait in the same queue.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Protocol

from dqlite_py import errors
from dqlite_py.lib.key_range import prefix_end
from dqlite_py.pb import kv_pb2, lock_pb2
from dqlite_py.pb import rpc_pb2 as rpc

log = logging.getLogger(__name__)

SESSION_TTL_S = 60  # TTL of the lease granted to a contender that has none (etcd behaviour)
# Time limit for deleting the key of a caller that gave up. After that, the key goes with its lease.
WITHDRAW_TIMEOUT_S = 3.0
READ_RETRY_TIMEOUT_S = 10.0  # how long a read is retried during a leader change
READ_RETRY_DELAY_S = 0.1


# Receives each response of a watch, and returns True to end the watch.
WatchCallback = Callable[[rpc.WatchResponse], Awaitable[bool]]


class KeyspaceClient(Protocol):
    """The key-value, lease and watch calls with which the lock and election services are built.

    The calls run on this member, with the permissions of the client that requested the lock. They
    return the same headers and raise the same errors as if that client had made them itself.
    """

    async def range(self, request: rpc.RangeRequest) -> rpc.RangeResponse:
        """Read a range of keys."""

    async def txn(self, request: rpc.TxnRequest) -> rpc.TxnResponse:
        """Evaluate the compares, then run the success or failure operations, atomically."""

    async def delete_range(self, request: rpc.DeleteRangeRequest) -> rpc.DeleteRangeResponse:
        """Delete a range of keys."""

    async def grant(self, request: rpc.LeaseGrantRequest) -> rpc.LeaseGrantResponse:
        """Create a lease."""

    async def watch(self, create: rpc.WatchCreateRequest, on_response: WatchCallback) -> None:
        """Create a watch, and pass each WatchResponse to the callback ``on_response``.

        The watch ends when the callback returns True or raises an exception.
        """


# --- requests on the keys of one lock or election -------------------------------------------------
def lock_key_prefix(name: bytes) -> bytes:
    """Return the prefix shared by the keys of all contenders for the lock ``name``."""
    return name + b"/"


def contender_key(name: bytes, lease: int) -> bytes:
    """Return the key, ``NAME/LEASE``, that represents a client in the queue of the lock ``name``.

    The lease id is in hexadecimal. As in etcd, a negative id keeps its sign.
    """
    return lock_key_prefix(name) + format(lease, "x").encode()


def oldest_key_request(prefix: bytes, *, keys_only: bool = False) -> rpc.RangeRequest:
    """Build a range request for the key with the lowest create revision under ``prefix``."""
    return rpc.RangeRequest(
        key=prefix,
        range_end=prefix_end(prefix),
        limit=1,
        sort_order=rpc.RangeRequest.ASCEND,
        sort_target=rpc.RangeRequest.CREATE,
        keys_only=keys_only,
    )


def predecessor_request(prefix: bytes, revision: int) -> rpc.RangeRequest:
    """Build a range request for the last key under ``prefix`` created before ``revision``.

    ``revision`` must be greater than 1, because a ``max_create_revision`` of 0 means no limit.
    """
    return rpc.RangeRequest(
        key=prefix,
        range_end=prefix_end(prefix),
        limit=1,
        sort_order=rpc.RangeRequest.DESCEND,
        sort_target=rpc.RangeRequest.CREATE,
        max_create_revision=revision - 1,
        keys_only=True,
    )


def build_join_lock_queue_txn(prefix: bytes, key: bytes, lease: int, value: bytes) -> rpc.TxnRequest:
    """Build the transaction with which a client joins the queue of a lock.

    It creates the client's ``key``, or reads that key if it already exists. It also reads the
    oldest key under ``prefix``, which belongs to the lock's owner.
    """
    first = rpc.RequestOp(request_range=oldest_key_request(prefix, keys_only=True))
    put = rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=value, lease=lease))
    get = rpc.RequestOp(request_range=rpc.RangeRequest(key=key))
    return rpc.TxnRequest(compare=[build_create_revision_compare(key, 0)], success=[put, first], failure=[get, first])


def build_put_if_create_rev_txn(key: bytes, revision: int, value: bytes, lease: int) -> rpc.TxnRequest:
    """Build a transaction that puts ``key`` only if its create revision is ``revision``."""
    put = rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=value, lease=lease))
    return rpc.TxnRequest(compare=[build_create_revision_compare(key, revision)], success=[put])


def build_delete_if_create_rev_txn(key: bytes, revision: int) -> rpc.TxnRequest:
    """Build a transaction that deletes ``key`` only if its create revision is ``revision``."""
    delete = rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=key))
    return rpc.TxnRequest(compare=[build_create_revision_compare(key, revision)], success=[delete])


def build_leave_lock_queue_txn(prefix: bytes, key: bytes, revision: int) -> rpc.TxnRequest:
    """Build a transaction that removes a waiting client from the queue of a lock.

    The transaction deletes the client's ``key`` only if its create revision is ``revision``. It
    does nothing if the client owns the lock by then, that is, if no key under ``prefix`` is older.
    """
    is_first = rpc.Compare(
        key=prefix,
        range_end=prefix_end(prefix),
        target=rpc.Compare.CREATE,
        result=rpc.Compare.GREATER,
        create_revision=revision - 1,
    )
    delete = rpc.RequestOp(request_txn=build_delete_if_create_rev_txn(key, revision))
    return rpc.TxnRequest(compare=[is_first], failure=[delete])


def build_create_revision_compare(key: bytes, revision: int) -> rpc.Compare:
    """Build a transaction compare that is true if the create revision of ``key`` is ``revision``.

    A ``revision`` of 0 tests that the key does not exist.
    """
    return rpc.Compare(key=key, target=rpc.Compare.CREATE, result=rpc.Compare.EQUAL, create_revision=revision)


# --- waiting in the queue -------------------------------------------------------------------------
@dataclass(frozen=True, slots=True)
class LockContender:
    """A client that holds or waits for a lock, or a candidate in an election.

    This records the client's key in the etcd keyspace and its position in the wait queue.
    """

    prefix: bytes
    key: bytes
    lease: int
    create_revision: int  # determines the position in the queue
    value: bytes
    is_owner: bool
    header: rpc.ResponseHeader  # of the transaction that enqueued the contender


@dataclass(slots=True)
class _LocalWaiters:
    """Tracks the concurrent calls on this member that wait for the same lock with the same lease.

    These calls share one key in the lock's queue, so a call that gives up must not delete the key
    while another needs it.
    """

    count: int = 0
    is_granted: bool = False  # one of the calls has already been given the lock


async def grant_lease_if_unset(client: KeyspaceClient, lease: int) -> int:
    """Return the id ``lease``, or the id of a newly granted lease if ``lease`` is 0.

    The server never renews the new lease (etcd behaviour).
    """
    if lease:
        return lease
    granted = await client.grant(rpc.LeaseGrantRequest(TTL=SESSION_TTL_S))
    return int(granted.ID)


async def enqueue_contender(client: KeyspaceClient, name: bytes, lease: int, value: bytes) -> LockContender:
    """Add a client to the wait queue of the lock or election ``name``, by creating its key.

    A client is identified by its lease. If the lease is already in the queue, it keeps its
    position, so the call is idempotent.

    Raises LeaseNotFound or any error of a transaction. The key may exist even after an error. It is
    not deleted then, because another call with the same lease may be using it.
    """
    lease = await grant_lease_if_unset(client, lease)
    prefix, key = lock_key_prefix(name), contender_key(name, lease)
    response = await client.txn(build_join_lock_queue_txn(prefix, key, lease, value))
    revision = response.header.revision
    if not response.succeeded:
        own = response.responses[0].response_range.kvs[0]
        revision, value = own.create_revision, own.value
    first = response.responses[1].response_range.kvs[0]
    is_first = first.create_revision == revision and first.key == key
    return LockContender(prefix, key, lease, revision, value, is_first, response.header)


class LockWaitQueue:
    """Makes lock and election requests wait until they are first in their queue.

    One instance serves all locks and elections on a member.
    """

    def __init__(self) -> None:
        self._waiters: dict[tuple[bytes, int], _LocalWaiters] = {}

    async def wait_for_ownership(self, client: KeyspaceClient, contender: LockContender) -> rpc.ResponseHeader:
        """Wait until ``contender``, a client in the queue of a lock, owns that lock.

        Each client in the queue has one key. A client owns the lock once all older keys are
        deleted. Returns the response header of the read that confirmed the ownership. Raises
        SessionExpired if the client's own key has been deleted.

        If the call is cancelled or fails, the client's key is deleted, except in these cases:

        - The key has been recreated, or the client owns the lock by now.
        - Another call on this member waits with the same key, or has been given the lock.
        - The server is stopping. The client can then retry on another member without losing its
          position.
        """
        identity = (contender.key, contender.create_revision)
        waiters = self._waiters.setdefault(identity, _LocalWaiters())
        waiters.count += 1
        try:
            header = await self._wait_for_predecessors(client, contender)
            waiters.is_granted = True
        except (errors.ServerStopped, errors.SessionExpired):
            raise
        except (Exception, asyncio.CancelledError):
            if waiters.count == 1 and not waiters.is_granted:
                await _withdraw(client, contender)
            raise
        finally:
            waiters.count -= 1
            if not waiters.count:
                del self._waiters[identity]
        return header

    async def _wait_for_predecessors(self, client: KeyspaceClient, contender: LockContender) -> rpc.ResponseHeader:
        while True:
            before = await _read_with_retry(client, predecessor_request(contender.prefix, contender.create_revision))
            if not before.kvs:
                break
            await _wait_for_deletion(client, before.kvs[0].key, before.header.revision)
        # The contender's lease may have ended during the wait, which deletes its key. Without this
        # check it would be given a lock that it does not hold (a bug that Jepsen found in etcd
        # 3.4).
        own = await _read_with_retry(client, rpc.RangeRequest(key=contender.key, keys_only=True))
        if not own.kvs or own.kvs[0].create_revision != contender.create_revision:
            raise errors.SessionExpired
        return own.header


async def _read_with_retry(client: KeyspaceClient, request: rpc.RangeRequest) -> rpc.RangeResponse:
    """Read a key range, and retry if a change of the Raft leader makes the read fail.

    Without the retry, a client that waits for a lock would lose its position in the queue.
    """
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + READ_RETRY_TIMEOUT_S
    while True:
        try:
            return await client.range(request)
        except (*errors.LEADERLESS_ERRORS, errors.RequestTimeout):
            if loop.time() > deadline_s:
                raise
        await asyncio.sleep(READ_RETRY_DELAY_S)


async def _wait_for_deletion(client: KeyspaceClient, key: bytes, revision: int) -> None:
    """Watch ``key``, which exists at ``revision``, and return when it is deleted.

    This also returns if compaction cancels the watch, so the caller must check whether the key
    still exists.
    """

    async def on_response(response: rpc.WatchResponse) -> bool:
        # If compaction cancels the watch, the caller reads the queue again.
        return is_watch_compacted(response) or any(event.type == kv_pb2.Event.DELETE for event in response.events)

    await client.watch(
        rpc.WatchCreateRequest(key=key, start_revision=revision + 1, filters=[rpc.WatchCreateRequest.NOPUT]),
        on_response,
    )


def is_watch_compacted(response: rpc.WatchResponse) -> bool:
    """Return whether a watch response reports that the watch was canceled because of compaction.

    Raises WatchCanceled if it was canceled for any other reason.
    """
    if response.canceled and not response.compact_revision:
        raise errors.WatchCanceled
    return response.canceled


async def _withdraw(client: KeyspaceClient, contender: LockContender) -> None:
    # The key is not deleted once it owns the lock. Another call with the same lease, on any member,
    # may have been given the lock, and would then hold it at the same time as the next contender.
    try:
        async with asyncio.timeout(WITHDRAW_TIMEOUT_S):
            await client.txn(build_leave_lock_queue_txn(contender.prefix, contender.key, contender.create_revision))
    except (errors.DqliteError, TimeoutError) as error:
        key, reason = contender.key.decode(errors="backslashreplace"), str(error) or "timed out"
        log.info(
            "cannot delete the key of a cancelled lock or campaign; it stays until its lease expires",
            extra={"key": key, "reason": reason},
        )


class LockService:
    """Implements the Lock and Unlock calls for clients."""

    def __init__(self, queue: LockWaitQueue) -> None:
        self._queue = queue

    async def lock(self, client: KeyspaceClient, request: lock_pb2.LockRequest) -> lock_pb2.LockResponse:
        """Return once the caller owns the lock.

        The caller owns it until its key is deleted or its lease ends. If the lease already owns the
        lock, the call returns immediately. Raises LeaseNotFound, or SessionExpired if the lease
        ended during the wait.
        """
        contender = await enqueue_contender(client, request.name, request.lease, b"")
        header = contender.header
        if not contender.is_owner:
            header = await self._queue.wait_for_ownership(client, contender)
        return lock_pb2.LockResponse(header=header, key=contender.key)

    async def unlock(self, client: KeyspaceClient, request: lock_pb2.UnlockRequest) -> lock_pb2.UnlockResponse:
        """Release a lock by deleting the key that Lock returned.

        Unlocking a key that does not exist succeeds (etcd behaviour). Raises EmptyKey.
        """
        deleted = await client.delete_range(rpc.DeleteRangeRequest(key=request.key))
        return lock_pb2.UnlockResponse(header=deleted.header)
