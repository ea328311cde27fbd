"""Mutants of what a replica delays: removal notices, commit notices, and batches of commands."""

from __future__ import annotations

from typing import Final

from tests.mutants.mutant import Mutant

MUTANTS: Final = (
    Mutant(
        name="snapshot-waits-for-a-batch-that-waits-for-it",
        within="Checkpointer.drain_database",
        old="self.snapshot_wanted.is_set() and is_stuck",
        new="False",
        slip="every proposal is assumed to commit soon",
        breaks=('invariant "no snapshot deadlock": a batch never blocks a snapshot that its own commit waits for'),
        chosen_from="code",
        likely=(
            "test_a_snapshot_is_made_although_a_write_waits_for_its_receiver",
            "test_p11_a_failed_snapshot_does_not_acknowledge_an_old_tail",
        ),
    ),
    Mutant(
        name="slow-batch-taken-back-for-nobody",
        within="Checkpointer.drain_database",
        old="self.snapshot_wanted.is_set() and is_stuck",
        new="is_stuck",
        slip="a slow batch is assumed to be stuck",
        breaks="a batch is rolled back only if a member waits for a snapshot",
        chosen_from="design",
        likely=("test_a_slow_write_is_not_rolled_back_unless_a_snapshot_is_needed",),
    ),
    Mutant(
        name="removal-announced-before-it-is-durable",
        within="RaftDriver._send",
        old="self._removals and message.commit >= self._removals[0]",
        new="False",
        slip="a quorum has the entry, so it seems safe to announce",
        breaks=('invariant "safe membership change": no member learns of a removal before it is durable on the leader'),
        chosen_from="code",
        likely=("test_a_member_learns_of_its_removal_only_once_that_is_durable_on_the_leader",),
    ),
    Mutant(
        name="removal-never-announced-again",
        within="RaftDriver._on_commit_durable",
        old="""
            for message in withheld.values():
                self._send(message)
        """,
        new="",
        slip="the next heartbeat seems enough, but the removed member gets none",
        breaks=(
            'invariant "safe membership change": a removed member is notified once the removal is durable on the leader'
        ),
        chosen_from="code",
        likely=("test_a_member_learns_of_its_removal_only_once_that_is_durable_on_the_leader",),
    ),
    Mutant(
        name="removals-forgotten-at-a-start",
        within="RaftDriver.__init__",
        old="self._removals = uncommitted_removal_indexes(storage, self.durable_commit)",
        new="self._removals: list[int] = []",
        slip="a new list is simply initialized as empty",
        breaks=('invariant "safe membership change": no member learns of a removal before it is durable on the leader'),
        chosen_from="design",
        likely=("test_a_member_learns_of_its_removal_only_once_that_is_durable_on_the_leader",),
    ),
    Mutant(
        name="replaced-removal-held-back-for-ever",
        within="RaftDriver._append",
        old="self._removals.pop()",
        new="break",
        slip="a log is taken to grow only",
        breaks="Raft 5.3: an entry that was replaced has no effect",
        chosen_from="design",
        likely=("test_an_overwritten_removal_does_not_withhold_the_commit_index",),
    ),
    Mutant(
        name="crowd-waited-for-again-and-again",
        within="GroupCommitDelay._end",
        old="self._has_elapsed = True",
        new="",
        slip="a repeated decision is assumed to give the same result",
        breaks="the batch delay is applied only once, however few commands arrive",
        chosen_from="design",
        likely=("test_replica_batch_delay",),
    ),
    Mutant(
        name="crowd-that-went-is-waited-for-till-someone-comes",
        within="GroupCommitDelay._end",
        old="self._on_elapsed()",
        new="",
        slip="the next command will start the batch",
        breaks="the batch delay ends even if no further command arrives",
        chosen_from="design",
        likely=("test_replica_batch_delay",),
    ),
    Mutant(
        name="news-reported-once-for-all",
        within="CommitNotifier._fire",
        old="loop.call_at(self._due_s, self._fire)",
        new="None",
        slip="the original timer is assumed to be still right",
        breaks="followers learn a commit index that no entry carries, also after one that did",
        chosen_from="design",
        likely=("test_commit_notifier",),
    ),
    Mutant(
        name="reader-overtakes-the-news",
        within="RaftDriver._send_messages",
        old="confirms_read and raft.has_unsent_commit",
        new="False",
        slip="the next entry will carry the commit index",
        breaks="a member that received a read index does not wait for the next command",
        chosen_from="design",
        likely=("test_commit_notifier",),
    ),
    Mutant(
        name="slow-disk-forgotten",
        within="LogWriteDispatcher._timed_write",
        old="self._clock.now_s() - began_s - self._mean_s",
        new="min(0.0, self._clock.now_s() - began_s - self._mean_s)",
        slip="a disk that was fast is assumed to stay fast",
        breaks="after a very slow write, no write runs on the event loop for a while",
        chosen_from="design",
        likely=("test_log_dispatcher",),
    ),
    Mutant(
        name="short-job-beside-a-queued-one",
        within="ThreadWorker.may_run_inline",
        old="self._pending_jobs",
        new="0",
        slip="a short job seems unable to conflict with others",
        breaks="jobs of one worker never overlap and never overtake each other",
        chosen_from="design",
        likely=("test_system_threads",),
    ),
    Mutant(
        name="newest-rows-survive-what-is-undone",
        within="EtcdStateMachine.restore_savepoint_state",
        old="keys.latest_rows.rollback_to(mark[8])",
        new="",
        slip="counters are restored, but the row cache is assumed to be still valid",
        breaks="a rollback of rows also rolls back their cache entries",
        chosen_from="design",
        likely=("test_kv_latest_row_cache",),
    ),
    Mutant(
        name="refusal-after-a-change-kept",
        within="BatchRunner._attempt_without_savepoints",
        old="""
            if total_changes() != changes:
                raise _SavepointsNeeded from error
        """,
        new="",
        slip="a machine that promises to validate before writing is trusted",
        breaks='invariant "batch isolation": a refused command has no effect',
        chosen_from="design",
        likely=("test_sqlite_batches",),
    ),
)
