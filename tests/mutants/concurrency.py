"""Breakages of locks and elections, and of streamed ranges."""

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
        slip="nobody is before it any more, so it must be first (etcd 3.4 did so)",
        breaks="a lock is granted only to whose key is still there",
        chosen_from="design",
        likely=("test_a_key_that_was_made_anew_is_not_deleted_by_who_gives_the_old_one_up",),
    ),
    Mutant(
        name="contender-waits-for-itself",
        within="predecessor_request",
        old="revision - 1",
        new="revision",
        slip="an interval is taken to be half open",
        breaks="each contender waits for those who came before it",
        chosen_from="design",
        likely=("test_waiters_get_the_lock_in_the_order_of_their_arrival",),
    ),
    Mutant(
        name="waiter-leaves-with-whatever-key-has-its-name",
        within="delete_if_created_at",
        old="rpc.TxnRequest(compare=[compare_create_revision(key, revision)], success=[delete])",
        new="rpc.TxnRequest(success=[delete])",
        slip="the key has the lease in its name, so it seems to be one's own (etcd does so)",
        breaks="who gives up deletes only the key that it entered",
        chosen_from="design",
        likely=("test_a_key_that_was_made_anew_is_not_deleted_by_who_gives_the_old_one_up",),
    ),
    Mutant(
        name="waiter-leaves-for-all-of-its-lease",
        within="LockWaitQueue.wait_for_ownership",
        old="""
            if waiters.count == 1 and (not waiters.is_granted):
                await _withdraw(client, contender)
        """,
        new="await _withdraw(client, contender)",
        slip="who shares a key is forgotten",
        breaks="a call that is given up takes nothing from another of the same lease",
        chosen_from="design",
        likely=("test_a_second_call_of_the_same_lease_keeps_the_key_that_the_first_gives_up",),
    ),
    Mutant(
        name="cancelled-waiter-stays-in-line",
        within="LockWaitQueue.wait_for_ownership",
        old="(Exception, asyncio.CancelledError)",
        new="Exception",
        slip="cancelling is no exception to Python",
        breaks="who gives up leaves the line",
        chosen_from="code",
        likely=("test_a_caller_who_gives_up_leaves_the_line_and_only_he",),
    ),
    Mutant(
        name="stopping-server-drops-its-waiters",
        within="LockWaitQueue.wait_for_ownership",
        old="(errors.ServerStopped, errors.SessionExpired)",
        new="errors.SessionExpired",
        slip="every failed wait is taken to be given up",
        breaks="a client that goes on at another member keeps its place",
        chosen_from="code",
        likely=("test_a_stopping_server_keeps_the_places_of_those_who_wait",),
    ),
    Mutant(
        name="observer-compares-revisions-of-two-leaders",
        within="_ElectionObserver._send_if_new",
        old="leader.key != key or leader.mod_revision > revision",
        new="leader.mod_revision > revision",
        slip="what is newer is thought to have been written later",
        breaks="an observer is told of every next leader",
        chosen_from="code",
        likely=("test_an_observer_is_told_of_each_value_and_of_each_leader_in_order",),
    ),
    Mutant(
        name="stream-of-moving-revisions",
        within="read_stream_chunk",
        old="cursor.revision or max(request.revision, 0) or view.revision",
        new="max(request.revision, 0) or view.revision",
        slip="each piece reads what is newest",
        breaks="all pieces of a streamed range are of one revision",
        chosen_from="design",
        likely=("test_writes_between_the_pieces_are_not_seen",),
    ),
)
