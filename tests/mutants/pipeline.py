"""Mutants of the write pipeline: executing, proposing, applying and responding."""

from __future__ import annotations

from typing import Final

from tests.mutants.mutant import Mutant

MUTANTS: Final = (
    Mutant(
        name="executes-before-own-no-op-is-applied",
        within="Leadership.react_to_role_change",
        old="""
            if leads and (not self.term) and (self._env.applied.index >= raft.term_start_index):
                self._start_term()
                for slot in self._slots.values():
                    slot.start_index = raft.term_start_index
        """,
        new="""
            if leads and (not self.term):
                self._start_term()
                for slot in self._slots.values():
                    slot.start_index = self._env.applied.index
        """,
        slip="a leader seems ready as soon as it is elected",
        breaks=('invariant "exact prefix": nothing executes until the no-op of the leader\'s term is applied'),
        chosen_from="design",
        likely=("test_a_leader_executes_nothing_before_its_own_no_op_is_applied",),
    ),
    Mutant(
        name="transaction-begins-on-an-unconfirmed-leader",
        within="WriteLockScheduler.is_transaction_next",
        old="first.is_leader_confirmed or first.is_pipelined",
        new="True",
        slip="the read barrier has surely ended by the time the lock is free",
        breaks='invariant "exclusive transaction": a read barrier confirms the leader before a transaction begins',
        chosen_from="design",
        likely=("test_a_transaction_does_not_begin_on_a_leader_that_was_cut_off_before_it_arrived",),
    ),
    Mutant(
        name="pipelined-transaction-returns-rows-at-once",
        within="LeaderTransactions._serve_step",
        old="transaction.writer.is_pipelined and (not _may_be_provisional(response))",
        new="False",
        slip="the commit will fail anyway if an earlier transaction is lost",
        breaks='invariant "exclusive transaction": rows and errors wait for the commit of earlier writes',
        chosen_from="design",
        likely=("test_a_result_that_depends_on_a_lost_transaction_is_never_returned",),
    ),
    Mutant(
        name="early-rows-are-not-compared",
        within="has_same_rows",
        old="return _rows_of(committed) == _rows_of(result)",
        new="return True",
        slip="the query succeeds on the committed state, so it seems not to depend on later writes",
        breaks='invariant "exclusive transaction": rows that only uncommitted writes explain are not returned',
        chosen_from="design",
        likely=("test_rows_that_the_committed_state_has_too_do_not_wait",),
    ),
    Mutant(
        name="early-rows-from-several-snapshots",
        within="InteractiveTransaction.committed_snapshot",
        old="self._snapshot is None",
        new="True",
        slip="a newer committed state seems at least as good",
        breaks='invariant "exclusive transaction": all rows of a transaction belong to one committed state',
        chosen_from="design",
        likely=("test_all_early_rows_of_a_transaction_come_from_one_committed_state",),
    ),
    Mutant(
        name="pipelined-transaction-trusts-an-uncommitted-key",
        within="_find_record",
        old="known is not None",
        new="False",
        slip="a record under the key seems to prove a commit",
        breaks='invariant "respond after commit": a retry reports only a commit that has happened',
        chosen_from="design",
        likely=("test_a_result_that_depends_on_a_lost_transaction_is_never_returned",),
    ),
    Mutant(
        name="group-is-based-on-its-last-commit",
        within="CommitGroup.add",
        old="commit.bases | self._bases",
        new="self._bases | commit.bases",
        slip="the newest base seems to be the right one",
        breaks='invariant "exact delta base": other members have only the images before the group',
        chosen_from="design",
        likely=("test_commits_that_share_an_entry_keep_their_own_outcomes",),
    ),
    Mutant(
        name="speculation-not-rolled-back",
        within="Leadership._stop_pipeline",
        old="pipeline.stop() or discard or bool(hosted.speculation)",
        new="pipeline.stop() and discard",
        slip="what was executed will surely be committed by the next leader",
        breaks='invariant "exact prefix": losing leadership rolls back to the committed position',
        chosen_from="design",
        likely=("test_what_an_isolated_leader_executed_is_rolled_back",),
    ),
    Mutant(
        name="speculation-known-by-index-alone",
        within="HostedDatabase.commit_speculative_batch",
        old="head.index != index or head.term != term",
        new="head.index != index",
        slip="an index seems to identify an entry",
        breaks=('invariant "exact prefix": injection is skipped only for the (term, index) executed here'),
        chosen_from="design",
        likely=("test_injection_is_skipped_only_for_the_exact_term_and_index",),
    ),
    Mutant(
        name="refused-proposal-left-in-the-wal",
        within="WritePipeline._propose_entry",
        old="self._roll_back(hosted)",
        new="",
        slip="the requests got their responses, so nothing seems left to do",
        breaks='invariant "exact prefix": a refused proposal rolls back and steps down',
        chosen_from="design",
        likely=("test_a_dropped_proposal_is_rolled_back_and_its_write_is_retried_once",),
    ),
    Mutant(
        name="proposed-in-whatever-term",
        within="RaftDriver.propose",
        old="raft.term != term",
        new="False",
        slip="being the leader seems enough to propose",
        breaks=('invariant "exact prefix": frames are proposed only in the term they were executed in'),
        chosen_from="design",
        likely=("test_a_proposal_for_an_earlier_term_is_refused",),
    ),
    Mutant(
        name="frames-applied-on-any-prefix",
        within="HostedDatabase.verify_entry_follows_state",
        old="entry.term != entry_term or entry.previous_index != previous",
        new="entry.term != entry_term and entry.previous_index != previous",
        slip="`and` is written instead of `or`",
        breaks=('invariant "exact prefix": a frame entry names its term and its predecessor, and both are checked'),
        chosen_from="design",
        likely=("test_members_stop_rather_than_apply_frames_of_another_prefix",),
    ),
    Mutant(
        name="sql-before-replay-is-done",
        within="CatalogChangeApplier.finish_replay_if_done",
        old="self.has_replayed or self._env.applied.index < self._replay_target",
        new="self.has_replayed",
        slip="the file exists, so it seems ready to open",
        breaks=('invariant "replay before SQL": no SQL runs before all durably committed entries are replayed'),
        chosen_from="design",
        likely=("test_replay_ends_at_the_durable_commit_index_and_sql_waits_for_it",),
    ),
    Mutant(
        name="checkpoint-before-commit-is-durable",
        within="Checkpointer.checkpoint",
        old="await self._driver.persist_commit_index(index)",
        new="",
        slip="a quorum has it, so it cannot be lost",
        breaks=(
            'invariant "replay before SQL": a commit index covering every frame is durable before the first page write'
        ),
        chosen_from="design",
        likely=("test_a_commit_index_covering_its_frames_is_durable_before_a_checkpoint_writes",),
    ),
    Mutant(
        name="starts-with-a-base-beyond-its-log",
        within="require_base_index_committed",
        old="commit < base",
        new="commit < base - 1",
        slip="off by one",
        breaks='invariant "replay before SQL": commit < base refuses to start',
        chosen_from="design",
        likely=("test_a_commit_index_one_below_the_base_is_refused",),
    ),
    Mutant(
        name="base-sampled-after-the-checkpoint",
        within="Checkpointer._finish",
        old="run.base",
        new="BaseIndex(self._applied.index, run.hosted.last_write_index, run.hosted.last_metadata)",
        slip="the latest index is used",
        breaks='invariant "durable base": the base is sampled before the checkpoint',
        chosen_from="design",
        likely=("test_the_base_is_sampled_when_the_checkpoint_starts",),
    ),
    Mutant(
        name="trims-after-an-incomplete-checkpoint",
        within="Checkpointer.checkpoint",
        old="index if complete else None",
        new="index",
        slip="the checkpoint has run",
        breaks="the log is trimmed only after a complete checkpoint",
        chosen_from="design",
        likely=("test_an_incomplete_checkpoint_moves_neither_the_base_nor_the_log",),
    ),
    Mutant(
        name="checkpoint-without-closing-the-gate",
        within="WritePipeline._run_next_batch",
        old="self._gates",
        new="0",
        slip="waiting for all batches to commit seems enough",
        breaks=('invariant "no snapshot deadlock": no batch begins until a snapshot for a member has its base'),
        chosen_from="design",
        likely=("test_replica_rules_load", "test_replica_rules_snapshots"),
    ),
    Mutant(
        name="segments-dropped-before-the-manifest",
        within="CatalogChangeApplier.trim_log",
        old="await self.write_log_manifest(manifest)",
        new="""
            self._env.log_worker.run(lambda: self._storage.compact(manifest))
            await self.write_log_manifest(manifest)
        """,
        slip="two steps in the wrong order",
        breaks=('invariant "manifest before trim": the manifest is durable before the log is trimmed'),
        chosen_from="design",
        likely=("test_file_base_and_manifest_are_durable_in_this_order_before_a_segment_is_deleted",),
    ),
    Mutant(
        name="log-restarted-before-the-manifest",
        within="SnapshotInstaller._install",
        old="""
            await retry_while_disk_full(partial(self._changes.write_log_manifest, manifest))
            await self._changes.restart_log_at_snapshot(manifest)
        """,
        new="""
            await self._changes.restart_log_at_snapshot(manifest)
            await retry_while_disk_full(partial(self._changes.write_log_manifest, manifest))
        """,
        slip="two steps in the wrong order",
        breaks=('invariant "atomic snapshot": one manifest rename switches, and only then is the old log removed'),
        chosen_from="design",
        likely=("test_a_power_cut_while_installing_leaves_the_old_or_the_new_state",),
    ),
    Mutant(
        name="snapshot-acknowledged-before-the-manifest",
        within="RaftDriver._install",
        old="""
            if (write.term, write.vote) != (known.term, known.vote):
                elected = HardState(write.term, write.vote, known.commit)
                self._hard_state = elected
                await self._store(AppendBatch(hard_state=elected))
        """,
        new="""
            if (write.term, write.vote) != (known.term, known.vote):
                elected = HardState(write.term, write.vote, known.commit)
                self._hard_state = elected
                await self._store(AppendBatch(hard_state=elected))
            self._acknowledge([write])
        """,
        slip="the files have arrived, so the sender is acknowledged",
        breaks=('invariant "atomic snapshot": a snapshot is acknowledged only after the manifest is durable'),
        chosen_from="design",
        likely=("test_a_slow_installation_is_not_acknowledged_early",),
    ),
    Mutant(
        name="failed-snapshot-acknowledged",
        within="RaftDriver._install",
        old="""
            self._fail(error)
            return
        """,
        new="self._scheduled = False",
        slip="an error in loading is swallowed (pysyncobj does so)",
        breaks="a snapshot that failed to load is never acknowledged",
        chosen_from="design",
        likely=("test_a_snapshot_that_cannot_be_installed_is_never_acknowledged",),
    ),
    Mutant(
        name="received-file-not-synced",
        within="SnapshotReceiver._write",
        old="incoming.file.fdatasync()",
        new="",
        slip="the digest matched, so the file is right",
        breaks=('invariant "atomic snapshot": the new generation\'s files are durable before the switch'),
        chosen_from="design",
        likely=("test_a_power_cut_while_installing_leaves_the_old_or_the_new_state",),
    ),
    Mutant(
        name="new-database-file-not-synced",
        within="write_file_durably",
        old="file.fdatasync()",
        new="",
        slip="the creation is in the log, so it can be done again",
        breaks=('invariant "durable base": file, fdatasync, directory, and only then the base that makes it valid'),
        chosen_from="design",
        likely=("test_a_new_database_survives_a_power_cut",),
    ),
    Mutant(
        name="snapshot-says-newer-frames-than-its-image",
        within="describe_file",
        old="hosted.base_write_index",
        new="hosted.last_write_index",
        slip="the latest value is used",
        breaks='invariant "atomic snapshot": a snapshot is taken at exactly one index',
        chosen_from="design",
        likely=("test_frames_applied_during_a_copy_are_not_in_the_copy",),
    ),
    Mutant(
        name="answers-before-commit",
        within="WritePipeline._on_proposed",
        old="batch.index = self._hosted.visible_write_index = index",
        new="""
            batch.index = self._hosted.visible_write_index = index
            for request, value in zip(batch.requests, batch.results):
                resolve_promise(request.promise, value)
        """,
        slip="the batch is executed and proposed, so its commit seems certain",
        breaks=('invariant "respond after commit": no response is sent before Raft has committed what it depends on'),
        chosen_from="design",
        likely=("test_what_an_isolated_leader_executed_is_rolled_back",),
    ),
    Mutant(
        name="unchanged-request-answered-at-once",
        within="WritePipeline._resolve_unchanged",
        old="self._barrier.join(confirmed)",
        new="confirmed(None)",
        slip="nothing was written, so there seems to be nothing to wait for",
        breaks=(
            'invariant "respond after commit": a request without effect completes a read round begun after it arrived'
        ),
        chosen_from="design",
        likely=("test_an_unchanged_write_waits_for_a_round_begun_after_it_arrived",),
    ),
    Mutant(
        name="unchanged-request-answered-on-speculation",
        within="_resolve_unchanged.confirmed",
        old="error is None and rests_on is not None and (not rests_on.is_resolved)",
        new="rests_on is not None and rests_on.is_resolved and (error is not None)",
        slip="the read round is taken to be enough",
        breaks=('invariant "respond after commit": a response waits for the batches below the state that it saw'),
        chosen_from="design",
        likely=("test_a_read_barrier_does_not_release_results_that_depend_on_an_uncommitted_batch",),
    ),
    Mutant(
        name="lost-proposal-answered-as-refused",
        within="WritePipeline.stop",
        old="LeaderChanged()",
        new="NotLeader()",
        slip="this member is no longer the leader, so NotLeader seems accurate",
        breaks=(
            'invariant "unknown is not failed": an unknown outcome is not reported as a failure, and never retried'
        ),
        chosen_from="design",
        likely=("test_what_an_isolated_leader_executed_is_rolled_back",),
    ),
    Mutant(
        name="committed-read-sees-speculation",
        within="HostedDatabase.read_committed",
        old="self._read_with_retries(partial(self.db.read_committed, query))",
        new="self.read(query)",
        slip="SQLite shows only committed transactions anyway",
        breaks='invariant "respond after commit": a read sees only what Raft has committed',
        chosen_from="design",
        likely=("test_a_committed_read_never_returns_data_that_is_rolled_back",),
    ),
    Mutant(
        name="checkpoint-overtakes-a-committed-read",
        within="ReadSnapshots.has_running_read_before",
        old="snapshot.position < end",
        new="False",
        slip="the read's lock in the wal-index seems to hold checkpoints back",
        breaks='invariant "respond after commit": a read sees one committed state',
        chosen_from="design",
        likely=("test_a_committed_read_keeps_its_state_when_later_writes_commit",),
    ),
    Mutant(
        name="batch-numbered-after-its-commit",
        within="WritePipeline._execute.job",
        old="""
            outcome = batch()
            changed = outcome.batch
        """,
        new="""
            hosted.batch_number -= 1
            outcome = batch()
            hosted.batch_number += 1
            changed = outcome.batch
        """,
        slip="a batch gets its number when it is done",
        breaks='invariant "respond after commit": the writer takes its number before COMMIT',
        chosen_from="design",
        likely=("test_a_batch_has_its_number_before_readers_can_see_it",),
    ),
    Mutant(
        name="late-reader-joins-a-round-under-way",
        within="ReadBarrier.join",
        old="self._waiting.append((self._clock.now_s() + self._timeout_s, done))",
        new="""
            under_way = self._waiting if self._round is None else self._round.readers
            under_way.append((self._clock.now_s() + self._timeout_s, done))
        """,
        slip="one round for all saves messages",
        breaks="Raft 6.4: a round confirms only reads that arrived before it began",
        chosen_from="design",
        likely=("test_a_read_waits_until_a_round_started_after_it_is_applied",),
    ),
    Mutant(
        name="read-does-not-wait-until-applied",
        within="ReadBarrier.on_read_confirmed",
        old="self._when_applied(index, applied)",
        new="applied()",
        slip="the leader is confirmed, so the read may run",
        breaks="Raft 6.4: a read runs once the read index is applied here",
        chosen_from="design",
        likely=("test_a_read_waits_until_a_round_started_after_it_is_applied",),
    ),
    Mutant(
        name="acknowledgement-overtakes-the-disk",
        within="RaftDriver._process",
        old="self._append(write)",
        new="""
            self._append(write)
            for response in write.responses:
                if response.to != self._member_id:
                    self._transport.send(response)
        """,
        slip="responses are sent with the other messages",
        breaks="persist, then send",
        chosen_from="design",
        likely=("test_nothing_is_committed_before_the_followers_disks_have_it",),
    ),
    Mutant(
        name="vote-in-a-known-term-not-written",
        within="RaftDriver._batch",
        old="term != known.term or vote != known.vote",
        new="term != known.term",
        slip="a new vote comes with a new term",
        breaks="Raft 5.2: a vote is durable before its response is sent",
        chosen_from="design",
        likely=("test_a_vote_in_an_already_known_term_survives_a_power_cut",),
    ),
)
