"""Mutants of locks, elections and streamed ranges."""

from __future__ import annotations

from typing import Final

from tests.mutants.mutant import Mutant

MUTANTS: Final = (
    Mutant(
        name="lock-granted-without-a-last-look",
        within="LockWaitQueue._wait_for_predecessors",
        old="""
            if not own.kvs or own.kvs[0].create_revision != contender.create_revision:
                raise errors.SessionExpired
        """,
        new="",
        slip="no earlier key remains, so the contender seems to be first (as in etcd 3.4)",
        breaks="a lock is granted only to a contender whose key still exists",
        chosen_from="design",
        likely=("test_cancelling_does_not_delete_a_recreated_key",),
    ),
    Mutant(
        name="contender-waits-for-itself",
        within="predecessor_request",
        old="revision - 1",
        new="revision",
        slip="an interval is taken to be half open",
        breaks="each contender waits for all earlier contenders",
        chosen_from="design",
        likely=("test_waiters_get_the_lock_in_the_order_of_their_arrival",),
    ),
    Mutant(
        name="waiter-leaves-with-whatever-key-has-its-name",
        within="build_delete_if_create_rev_txn",
        old="rpc.TxnRequest(compare=[build_create_revision_compare(key, revision)], success=[delete])",
        new="rpc.TxnRequest(success=[delete])",
        slip="the key's name contains the lease, so it seems to be the caller's (as in etcd)",
        breaks="a cancelled contender deletes only the key that it created",
        chosen_from="design",
        likely=("test_cancelling_does_not_delete_a_recreated_key",),
    ),
    Mutant(
        name="waiter-leaves-for-all-of-its-lease",
        within="LockWaitQueue.wait_for_ownership",
        old="""
            if waiters.count == 1 and (not waiters.is_granted):
                await _withdraw(client, contender)
        """,
        new="await _withdraw(client, contender)",
        slip="other calls that share the key are overlooked",
        breaks="a cancelled call does not affect another call with the same lease",
        chosen_from="design",
        likely=("test_cancelling_keeps_the_key_if_another_call_has_the_same_lease",),
    ),
    Mutant(
        name="cancelled-waiter-stays-in-line",
        within="LockWaitQueue.wait_for_ownership",
        old="(Exception, asyncio.CancelledError)",
        new="Exception",
        slip="CancelledError is not an Exception",
        breaks="a cancelled contender leaves the queue",
        chosen_from="code",
        likely=("test_a_cancelled_caller_removes_only_its_own_key",),
    ),
    Mutant(
        name="stopping-server-drops-its-waiters",
        within="LockWaitQueue.wait_for_ownership",
        old="(errors.ServerStopped, errors.SessionExpired)",
        new="errors.SessionExpired",
        slip="every failed wait is treated as a cancellation",
        breaks="a client that fails over to another member keeps its place",
        chosen_from="code",
        likely=("test_a_stopping_server_keeps_the_keys_of_waiters",),
    ),
    Mutant(
        name="observer-compares-revisions-of-two-leaders",
        within="_ElectionObserver._send_if_new",
        old="leader.key != key or leader.mod_revision > revision",
        new="leader.mod_revision > revision",
        slip="a new leader's key is assumed to have a higher revision",
        breaks="an observer is notified of every new leader",
        chosen_from="code",
        likely=("test_an_observer_gets_each_value_and_each_leader_in_order",),
    ),
    Mutant(
        name="stream-of-moving-revisions",
        within="read_stream_chunk",
        old="cursor.revision or max(request.revision, 0) or view.revision",
        new="max(request.revision, 0) or view.revision",
        slip="each chunk reads the latest revision",
        breaks="all chunks of a streamed range come from one revision",
        chosen_from="design",
        likely=("test_writes_between_chunks_are_not_visible",),
    ),
)
