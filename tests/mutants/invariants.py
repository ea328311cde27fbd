"""The tests that check each invariant in the DESIGN.md files, and the mutants that violate it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class Invariant:
    """An invariant. ``text`` occurs in its DESIGN.md, and ``tests`` names functions or modules."""

    text: str
    tests: tuple[str, ...]
    mutants: tuple[str, ...] = ()


INVARIANTS: Final[dict[str, tuple[Invariant, ...]]] = {
    "raft": (
        Invariant(
            "at most one leader per term; one durable vote per term (D 3.4)",
            (
                "test_member_votes_once_a_term_even_across_a_crash",
                "test_vote_response_counts_once_for_each_voter",
                "test_follower_acknowledges_and_votes_only_when_durable",
                "test_raft_simulation",
            ),
            ("vote-forgotten", "vote-sent-before-it-is-durable"),
        ),
        Invariant(
            "a candidate's log is at least as up to date as those of its voters (D 3.6.1)",
            ("test_vote_is_refused_to_a_shorter_or_older_log", "test_raft_simulation"),
            ("vote-without-log-check",),
        ),
        Invariant(
            "only entries of the leader's own term are committed by counting replicas (D 3.6.2)",
            ("test_entry_of_earlier_term_is_not_committed_by_counting",),
            ("commit-entries-of-earlier-terms",),
        ),
        Invariant(
            "no entry at or below the commit index is replaced; only a conflict truncates the log",
            (
                "test_append_of_known_entries_removes_nothing",
                "test_append_at_or_below_the_commit_index_changes_nothing",
                "test_replacing_a_committed_entry_is_an_invariant_violation",
                "test_raft_simulation",
            ),
            ("append-truncates-always",),
        ),
        Invariant(
            "an acknowledgement counts only in its own term and only when durable",
            (
                "test_acknowledgement_of_earlier_term_is_ignored",
                "test_leader_counts_its_own_copy_only_when_durable",
                "test_follower_acknowledges_and_votes_only_when_durable",
            ),
            ("acknowledgement-of-another-term-counts", "append-acknowledged-before-it-is-durable"),
        ),
        Invariant(
            "a follower commits only entries that are known to match",
            (
                "test_commit_index_of_an_append_is_limited_to_what_it_matched",
                "test_heartbeat_never_commits_beyond_the_acknowledged_index",
                "test_commit_index_does_not_move_with_an_unusable_snapshot",
            ),
            (
                "commit-beyond-what-matched",
                "heartbeat-carries-the-whole-commit-index",
                "stale-snapshot-acknowledged-with-own-end",
            ),
        ),
        Invariant(
            "a write report counts only if index and term still agree (ABA)",
            (
                "test_entries_replaced_while_being_written_are_written_again",
                "test_a_report_counts_only_for_the_entry_it_names",
                "test_raft_transcripts",
            ),
            ("write-report-of-a-replaced-entry-counts", "write-report-of-an-earlier-term-counts"),
        ),
        Invariant(
            "a snapshot is acknowledged after installation, and never shortens a matching log",
            (
                "test_snapshot_is_acknowledged_only_after_it_is_installed",
                "test_snapshot_inside_a_matching_log_keeps_its_tail",
            ),
            ("matching-log-replaced-by-a-snapshot",),
        ),
        Invariant(
            "a read waits for the first commit of the term, and for a quorum round",
            (
                "test_read_waits_for_a_quorum_that_responds_after_it",
                "test_read_waits_for_the_first_commit_of_the_term",
                "test_echo_confirms_only_the_reads_before_it",
                "test_raft_simulation",
            ),
            ("read-index-after-one-answer", "read-before-first-commit-of-term", "heartbeat-confirms-later-reads"),
        ),
        Invariant(
            "learners neither vote nor count; a removed leader does not count itself (D 4.2)",
            (
                "test_learner_neither_campaigns_nor_counts",
                "test_vote_of_a_learner_does_not_count",
                "test_removed_leader_neither_counts_nor_proposes",
            ),
            ("learner-campaigns", "removed-leader-leads-on"),
        ),
        Invariant(
            "one membership change at a time; joint changes need both majorities (D 4.1, 4.3)",
            (
                "test_one_membership_change_at_a_time",
                "test_joint_change_needs_both_majorities_and_ends_by_itself",
                "test_raft_transcripts",
            ),
            ("two-membership-changes-at-once", "joint-majority-off-by-one"),
        ),
        Invariant(
            "a candidate's configuration is at most one change behind its log; a removed voter is not needed for an "
            "election",
            ("test_raft_removal",),
            ("shrinking-without-commits-in-votes", "shrinking-candidate-two-changes-behind"),
        ),
        Invariant(
            "a change that cannot be applied is never appended",
            ("test_change_that_could_not_be_applied_is_not_appended",),
        ),
        Invariant(
            "a leader accepts no proposals during a transfer; a failed transfer times out (D 3.10)",
            (
                "test_transfer_brings_a_lagging_member_up_to_date_first",
                "test_transfer_to_a_dead_member_times_out",
                "test_raft_handover",
            ),
            ("proposals-during-a-transfer", "leadership-handed-to-a-lagging-member"),
        ),
        Invariant(
            "in-flight appends, messages, entries being applied, uncommitted entries and pending",
            (
                "test_window_is_limited_by_count",
                "test_window_is_limited_by_bytes",
                "test_long_log_is_sent_in_limited_messages",
                "test_committed_entries_are_handed_out_within_the_limit",
                "test_uncommitted_limit_is_freed_by_applying",
                "test_reads_beyond_the_limit_are_dropped",
            ),
        ),
        Invariant(
            "a member whose history diverges from the cluster's reports it and stops",
            (
                "test_a_member_that_lost_committed_entries_detects_it_from_a_heartbeat",
                "test_a_member_with_commits_that_the_leader_lacks_stops_at_the_first_append",
                "test_a_leader_survives_an_acknowledgement_beyond_its_log_and_names_the_sender",
            ),
        ),
    ),
    "replica/journal": (
        Invariant(
            "Everything for which `write` has returned survives any crash.",
            (
                "test_a_power_cut_at_every_operation_keeps_what_was_acknowledged",
                "test_random_operations_with_random_power_cuts_match_the_model",
            ),
            ("log-not-synced", "hard-state-waits-for-entries", "segment-name-not-synced"),
        ),
        Invariant(
            "Damage that a crash cannot explain stops the start with an error that names the file.",
            (
                "test_any_flipped_byte_of_the_log_is_refused_or_harmless",
                "test_a_flipped_byte_is_refused_or_was_never_written",
                "test_a_truncated_file_is_refused",
            ),
            ("every-damaged-tail-is-a-torn-one", "shorter-log-than-commit-accepted"),
        ),
        Invariant(
            "**Every batch is synced before the next is written**",
            (
                "test_remains_of_a_torn_batch_never_mix_with_the_next_one",
                "test_all_batches_of_one_call_cost_one_write_and_one_sync",
            ),
            ("torn-tail-erased-without-sync", "log-not-synced"),
        ),
        Invariant(
            "An entry replaces all stored entries from its index on.",
            (
                "test_an_entry_replaces_everything_from_its_index_on",
                "test_a_replaced_tail_stays_replaced_when_the_segment_before_it_is_gone",
            ),
            ("entry-at-the-commit-index-replaced",),
        ),
        Invariant(
            "The stored term, vote and commit index never go back.",
            ("test_term_vote_and_commit_never_go_back", "test_a_stored_commit_index_is_durable"),
            ("second-vote-in-a-term-stored",),
        ),
        Invariant(
            "A file with a segment's name always has a valid first batch.",
            ("test_a_power_cut_at_every_operation_keeps_what_was_acknowledged",),
            ("new-segment-not-synced",),
        ),
        Invariant(
            "oldest first, with a directory fsync after each, so a crash leaves no gap.",
            ("test_compaction_removes_whole_segments_oldest_first",),
            ("segment-dropped-one-entry-early", "directory-not-synced-after-compaction"),
        ),
        Invariant(
            "The first batch of the new segment has the term and the vote.",
            ("test_an_installed_snapshot_restarts_the_log_and_keeps_the_vote",),
            ("vote-lost-when-a-snapshot-restarts-the-log",),
        ),
        Invariant(
            "After the first `OSError`, every call of the writer raises `DiskFailed`",
            ("test_after_a_failed_sync_nothing_is_written_any_more", "test_every_failing_operation_stops_the_log"),
            ("write-after-a-failed-sync",),
        ),
        Invariant(
            "After a crash the file has either its complete old or its complete new content.",
            ("test_a_power_cut_while_replacing_the_manifest_leaves_the_old_or_the_new",),
            ("replaced-file-not-synced", "replaced-file-name-not-synced"),
        ),
        Invariant(
            "a format version above this program's raises `NewerFormat`",
            (
                "test_a_newer_format_is_refused",
                "test_a_checksummed_file_of_the_next_version_is_refused",
                "test_newer_segments_are_refused",
            ),
            ("newer-format-read-anyway",),
        ),
        Invariant(
            "**No written sector is all zeros.**",
            (
                "test_a_batch_that_lost_any_of_its_sectors_is_torn",
                "test_no_single_damaged_byte_makes_a_complete_batch_look_torn",
            ),
        ),
        Invariant(
            "The log is restarted after the manifest",
            (
                "test_a_log_that_disagrees_with_the_manifest_is_restarted",
                "test_a_log_that_contradicts_the_manifest_in_a_committed_entry_is_refused",
            ),
            ("log-of-another-term-kept-behind-a-snapshot",),
        ),
    ),
    "vfs": (
        Invariant(
            "Injection and rollback hold WAL_WRITE_LOCK, never a SQL transaction",
            (
                "test_a_local_write_transaction_excludes_injection_and_rollback",
                "test_the_write_lock_is_released_after_a_refusal",
            ),
            ("injection-without-the-write-lock",),
        ),
        Invariant(
            "A wal-index header never recurs", ("test_a_wal_index_header_never_recurs",), ("header-comes-again",)
        ),
        Invariant(
            "Frame writes are not append-only; only the wal-index shows what is committed",
            ("test_frames_may_be_overwritten", "test_leftovers_of_an_aborted_spill_never_count"),
            ("frames-counted-by-the-list", "size-flag-of-an-overwritten-frame-stays"),
        ),
        Invariant(
            "A captured batch is exactly one commit, with the last image of each page",
            ("test_a_capture_is_exactly_one_commit", "test_random_workload_gives_equal_bytes"),
            ("first-image-of-a-page-is-shipped",),
        ),
        Invariant(
            "A commit that is injected in several batches becomes visible with the last one",
            (
                "test_a_large_commit_becomes_visible_with_its_last_batch",
                "test_a_later_write_discards_an_unfinished_large_commit",
            ),
            ("commit-shown-before-its-last-part",),
        ),
        Invariant(
            "Wal-index entries that were never published are removed",
            (
                "test_index_entries_never_published_are_replaced",
                "test_frames_never_published_are_dropped_by_an_injection",
            ),
            ("leftover-index-entries-stay",),
        ),
        Invariant(
            "A checkpoint copies each page as of its end position",
            ("test_a_checkpoint_below_speculation_outlives_its_rollback",),
            ("newer-frames-hide-those-to-be-copied",),
        ),
        Invariant(
            "Frames are dropped only when they are in the file and no read is running",
            ("test_sqlite_restart", "test_a_reader_on_frames_delays_the_restart_only"),
            ("wal-restarts-before-it-is-copied", "wal-restarts-under-a-reader"),
        ),
        Invariant(
            "A superseded page image is freed only when no read or checkpoint can need it",
            ("test_the_wal_keeps_one_image_per_page_unless_an_older_one_is_needed",),
            ("superseded-pages-freed-under-a-reader",),
        ),
        Invariant(
            "WAL positions stay valid when earlier frames are dropped",
            ("test_under_constant_load_the_wal_keeps_frames_written_during_the_checkpoint",),
            ("frames-sought-where-they-were-before-the-wal-began-anew",),
        ),
        Invariant(
            "The wal-index is in the heap, and no -wal, -shm or journal file exists",
            ("test_the_index_lives_in_the_heap", "test_journal_files_of_another_program_are_refused"),
        ),
        Invariant("The database file is opened only through SQLite", ("test_the_sources_do_not_undermine_the_locks",)),
        Invariant(
            "The wal-index header and entries equal those that SQLite would write",
            (
                "test_the_wal_index_header_matches_sqlites",
                "test_the_wal_index_entries_match_sqlites",
                "test_the_wal_index_grows_past_two_regions",
            ),
            ("first-region-one-frame-shorter",),
        ),
        Invariant(
            "A wal-index recovery gives the correct result, but never happens",
            ("test_sqlite_can_rebuild_the_index_from_the_frames",),
        ),
        Invariant(
            "A page that does not match its checksum is never returned from the file",
            (
                "test_with_checksums_every_flipped_bit_is_detected",
                "test_flipped_bits_in_long_values_are_detected",
                "test_swapped_pages_are_detected",
            ),
            ("parts-of-pages-read-unchecked",),
        ),
        Invariant(
            "The first page is not reported as damaged while a checkpoint writes it",
            ("test_connections_can_be_opened_while_a_checkpoint_writes_the_first_page",),
            ("page-under-a-checkpoint-counts-as-damaged",),
        ),
        Invariant(
            "A delta produces the intended page or none",
            ("test_deltas_are_small_and_produce_the_same_pages", "test_a_delta_on_the_wrong_page_gives_a_lost_page"),
            ("delta-on-another-page-is-data",),
        ),
        Invariant("All members start from identical bytes", ("test_the_initial_image_never_changes",)),
    ),
    "replica/sqlite": (
        Invariant(
            "No SQL runs before the replay is done",
            ("test_no_sql_runs_before_the_replay_is_done",),
            ("sql-before-replay-is-done",),
        ),
        Invariant("After the replay every page is in the file or the WAL", ("test_sqlite_damage",)),
        Invariant(
            "Frames are injected only when there is no speculation",
            ("test_pages_are_injected_only_without_speculation",),
            ("injection-on-top-of-speculation",),
        ),
        Invariant(
            "A rollback reopens every connection, and no read runs during it",
            (
                "test_sqlite_lost_schema",
                "test_a_rollback_interrupts_readers_and_waits_for_them",
                "test_a_reader_that_cannot_be_interrupted_blocks_the_rollback",
            ),
            ("connections-survive-a-rollback", "rollback-does-not-wait-for-readers"),
        ),
        Invariant(
            "Only committed frames are checkpointed, up to the given position",
            ("test_speculation_never_reaches_the_file", "test_later_commits_stay_out_of_the_checkpoint"),
            ("checkpoint-of-speculation",),
        ),
        Invariant(
            "A checkpoint writes nothing before `save` has returned",
            (
                "test_pages_are_saved_before_the_first_one_is_written",
                "test_the_file_is_synced_even_if_frames_arrive_meanwhile",
                "test_a_failure_to_save_undo_pages_leaves_the_file_unchanged",
            ),
            ("file-not-synced-at-the-end", "files-never-synced", "pinned-checkpoint-counts-as-complete"),
        ),
        Invariant("A torn checkpoint is repaired by replay from the base", ("test_sqlite_chaos",)),
        Invariant(
            "A batch without effect has no pages; a rerun starts from the same counters",
            (
                "test_a_batch_without_changes_has_no_pages",
                "test_a_refused_job_is_undone_alone",
                "test_a_job_that_ends_the_transaction_fails_alone",
            ),
            (
                "counters-stay-when-a-request-is-undone",
                "counters-stay-when-a-batch-is-rerun",
                "ended-transaction-continued",
            ),
        ),
        Invariant("Permitted user statements behave as in sqlite3", ("test_sqlite_statements",)),
        Invariant("Every table that a statement may read or write is reported", ("test_sqlite_table_access",)),
        Invariant("Indexes that depend on SQLite's version are detected and rebuilt", ("test_sqlite_reindex",)),
        Invariant(
            "A statement fails at its limits of time, memory and stack; the server's statements get their memory",
            ("test_sqlite_limits", "test_sql_hostile"),
        ),
        Invariant("No limit changes a result", ("test_sqlite_unchanged_results",)),
        Invariant("An error in a user's database fails only its request", ("test_errors_fail_only_requests",)),
        Invariant(
            "An abandoned statement blocks nothing, and changes nothing when it ends",
            ("test_uninterruptible_statements",),
        ),
        Invariant(
            "Users reach neither the server's tables nor a shared connection's settings",
            ("test_reserved_names_and_pragmas",),
        ),
        Invariant("Django's functions return the same results", ("test_sqlite_django_functions",)),
        Invariant("An interactive transaction commits as one batch or has no effect", ("test_replica_transactions",)),
        Invariant(
            "Every connection has the settings that replication depends on",
            ("test_every_connection_is_configured",),
            ("checkpoint-on-close",),
        ),
        Invariant(
            "Each client has its own pragmas, although all clients share the writer", ("test_sqlite_connection_state",)
        ),
        Invariant(
            "A read snapshot never changes, and delays no checkpoint or rollback",
            ("test_sqlite_read_snapshots",),
            ("checkpoint-saves-no-truncated-pages",),
        ),
        Invariant(
            "A committed read sees one state, which has every earlier commit and no speculation",
            ("test_sqlite_read_snapshots",),
            ("checkpoint-overtakes-a-committed-read",),
        ),
        Invariant(
            "A long read keeps its snapshot, and verifies every page that it reads",
            (
                "test_a_scan_keeps_its_snapshot_during_writes_and_checkpoints",
                "test_damage_between_two_scans_is_found_by_the_second",
            ),
        ),
        Invariant(
            "Members are byte-identical after any history",
            ("test_random_workload_gives_equal_bytes", "test_sqlite_chaos"),
        ),
    ),
    "replica": (
        Invariant(
            "1. **Exact prefix.**",
            (
                "test_a_leader_executes_nothing_before_its_own_no_op_is_applied",
                "test_what_an_isolated_leader_executed_is_rolled_back",
                "test_an_old_leaders_own_entry_is_injected_after_its_rollback",
                "test_members_stop_rather_than_apply_frames_of_another_prefix",
                "test_a_proposal_for_an_earlier_term_is_refused",
                "test_injection_is_skipped_only_for_the_exact_term_and_index",
            ),
            (
                "executes-before-own-no-op-is-applied",
                "speculation-not-rolled-back",
                "refused-proposal-left-in-the-wal",
                "frames-applied-on-any-prefix",
                "proposed-in-whatever-term",
                "speculation-known-by-index-alone",
            ),
        ),
        Invariant(
            "2. **Replay before SQL.**",
            (
                "test_a_commit_index_covering_its_frames_is_durable_before_a_checkpoint_writes",
                "test_file_base_and_manifest_are_durable_in_this_order_before_a_segment_is_deleted",
                "test_the_base_is_sampled_when_the_checkpoint_starts",
                "test_an_incomplete_checkpoint_moves_neither_the_base_nor_the_log",
                "test_replay_ends_at_the_durable_commit_index_and_sql_waits_for_it",
            ),
            (
                "checkpoint-before-commit-is-durable",
                "starts-with-a-base-beyond-its-log",
                "sql-before-replay-is-done",
                "stored-entries-count-as-committed",
            ),
        ),
        Invariant(
            "3. **Durable base.**",
            (
                "test_the_base_is_sampled_when_the_checkpoint_starts",
                "test_an_incomplete_checkpoint_moves_neither_the_base_nor_the_log",
            ),
            ("base-sampled-after-the-checkpoint", "trims-after-an-incomplete-checkpoint"),
        ),
        Invariant(
            "4. **Respond after commit.**",
            (
                "test_what_an_isolated_leader_executed_is_rolled_back",
                "test_an_unchanged_write_waits_for_a_round_begun_after_it_arrived",
                "test_an_unchanged_write_waits_for_the_uncommitted_batch_it_was_executed_on",
                "test_a_read_barrier_does_not_release_results_that_depend_on_an_uncommitted_batch",
                "test_a_committed_read_never_returns_data_that_is_rolled_back",
                "test_a_read_waits_until_a_round_started_after_it_is_applied",
            ),
            (
                "answers-before-commit",
                "unchanged-request-answered-at-once",
                "unchanged-request-answered-on-speculation",
                "committed-read-sees-speculation",
                "checkpoint-overtakes-a-committed-read",
                "batch-numbered-after-its-commit",
                "late-reader-joins-a-round-under-way",
                "read-does-not-wait-until-applied",
            ),
        ),
        Invariant(
            "5. **Manifest before trim.**",
            ("test_file_base_and_manifest_are_durable_in_this_order_before_a_segment_is_deleted",),
            ("segments-dropped-before-the-manifest",),
        ),
        Invariant(
            "6. **Atomic snapshot.**",
            (
                "test_a_snapshot_is_acknowledged_only_when_it_is_installed",
                "test_a_slow_installation_is_not_acknowledged_early",
                "test_a_power_cut_while_installing_leaves_the_old_or_the_new_state",
            ),
            (
                "snapshot-acknowledged-before-the-manifest",
                "log-restarted-before-the-manifest",
                "failed-snapshot-acknowledged",
                "received-file-not-synced",
                "snapshot-says-newer-frames-than-its-image",
            ),
        ),
        Invariant(
            "7. **Non-blocking checkpoints.**",
            (
                "test_constant_load_does_not_grow_the_virtual_wal",
                "test_new_batches_are_admitted_while_a_checkpoint_copies",
                "test_at_the_hard_limit_writes_wait_for_the_checkpoint",
            ),
            ("checkpoint-without-closing-the-gate",),
        ),
        Invariant(
            "8. **Batch isolation.**",
            (
                "test_a_request_that_aborts_the_transaction_fails_alone",
                "test_a_batch_too_large_for_an_entry_is_split_and_a_lone_request_refused",
                "test_a_refused_request_leaves_no_gap_in_the_revisions_of_its_batch",
            ),
            ("counters-stay-when-a-batch-is-rerun",),
        ),
        Invariant(
            "9. **Rebuild derived state.**",
            (
                "test_revisions_continue_from_the_tables_after_a_rollback",
                "test_a_new_leader_gives_leases_their_full_ttl_and_an_election_timeout",
            ),
        ),
        Invariant(
            "10. **Exclusive transaction.**", ("test_replica_transactions", "test_sql_locks", "test_sql_pipelining")
        ),
        Invariant(
            "11. **Atomic idempotency keys.**",
            (
                "test_a_request_repeated_under_its_key_takes_effect_once",
                "test_a_transaction_repeated_under_its_key_is_committed_once",
            ),
        ),
        Invariant(
            "12. **Refuse damaged files.**",
            ("test_a_member_refuses_damaged_files_with_one_line_that_names_them",),
            ("every-damaged-tail-is-a-torn-one",),
        ),
        Invariant("13. **Authenticated join.**", ("test_join_protocol", "test_join_under_tls")),
        Invariant(
            "14. **Unknown is not failed.**",
            (
                "test_what_an_isolated_leader_executed_is_rolled_back",
                "test_a_write_not_yet_proposed_is_executed_by_the_next_leader_once",
                "test_a_change_has_an_unknown_outcome_when_leadership_is_lost",
            ),
            ("lost-proposal-answered-as-refused",),
        ),
        Invariant(
            "15. **Fail-stop.**",
            (
                "test_a_failing_disk_stops_the_member_and_the_cluster_continues",
                "test_a_member_refuses_damaged_files_with_one_line_that_names_them",
            ),
            ("failed-snapshot-acknowledged",),
        ),
        Invariant(
            "16. **Safe membership change.**",
            (
                "test_the_leader_of_two_members_can_be_removed",
                "test_a_removal_that_took_effect_is_known_after_a_crash",
                "test_a_member_learns_of_its_removal_only_once_that_is_durable_on_the_leader",
                "test_an_overwritten_removal_does_not_withhold_the_commit_index",
                "test_a_cluster_shrinks_to_one_voter_under_message_loss",
            ),
            (
                "removal-announced-before-it-is-durable",
                "removal-never-announced-again",
                "removals-forgotten-at-a-start",
                "replaced-removal-held-back-for-ever",
                "shrinking-without-a-demotion",
                "shrinking-leader-commits-its-own-removal",
                "shrinking-member-wins-against-an-equal-log",
            ),
        ),
        Invariant(
            "17. **No snapshot deadlock.**",
            (
                "test_a_snapshot_is_made_although_a_write_waits_for_its_receiver",
                "test_a_slow_write_is_not_rolled_back_unless_a_snapshot_is_needed",
            ),
            ("snapshot-waits-for-a-batch-that-waits-for-it", "slow-batch-taken-back-for-nobody"),
        ),
        Invariant(
            "18. **Independent pipelines.**",
            (
                "test_what_an_isolated_leader_executed_is_rolled_back_in_each_database",
                "test_a_failed_speculation_affects_only_its_own_database",
            ),
            ("speculation-not-rolled-back",),
        ),
        Invariant(
            "19. **Database identity.**",
            ("test_a_drop_deletes_the_files_and_frees_the_name", "test_members_recover_from_crashes_around_a_drop"),
        ),
        Invariant("20. **Idle databases.**", ("test_an_idle_database_has_no_connections_and_does_not_retain_the_log",)),
        Invariant(
            "21. **Sequential checkpoints.**",
            (
                "test_checkpoints_and_snapshots_do_not_wait_for_a_transaction",
                "test_a_long_write_does_not_block_other_databases",
            ),
        ),
        Invariant(
            "22. **Replay before copy.**",
            (
                "test_no_snapshot_is_taken_before_the_log_has_been_replayed",
                "test_a_snapshot_is_installed_while_a_task_waits_for_the_replay",
            ),
        ),
        Invariant(
            "23. **Cancellation safety.**",
            (
                "test_a_cancelled_copy_writes_no_page_beyond_the_durable_commit_index",
                "test_the_next_trim_completes_a_cancelled_one",
            ),
        ),
        Invariant(
            "24. **Multi-part transactions.**",
            (
                "test_a_multi_part_transaction_is_atomic_on_every_member",
                "test_a_transaction_without_its_last_part_has_no_effect",
                "test_a_checkpoint_between_the_parts_keeps_them_in_the_log",
            ),
        ),
        Invariant(
            "25. **Exact delta base.**",
            (
                "test_a_torn_checkpoint_preserves_the_base_pages_of_deltas",
                "test_a_follower_with_a_damaged_base_page_repairs_its_file",
                "test_each_start_recovers_the_base_pages_of_deltas",
            ),
            ("pages-under-deltas-not-saved", "delta-on-another-page-is-data"),
        ),
        Invariant(
            "26. **No stale results.**",
            ("test_stale_members",),
            ("refusals-are-not-rechecked", "deposed-leader-moves-leadership-to-itself"),
        ),
        Invariant(
            "27. **Stable snapshots.**",
            ("test_starvation",),
            ("any-catalogue-change-invalidates-the-stage", "log-is-trimmed-during-an-installation"),
        ),
        Invariant(
            "28. **Monotonic commit time.**",
            ("test_commit_stamps", "test_cluster_time"),
            (
                "leader-trusts-its-own-clock",
                "stamps-follow-a-clock-backwards",
                "last-stamp-is-trimmed-away",
            ),
        ),
        Invariant(
            "29. **Safe discard.**",
            ("test_catch_up_space",),
            ("member-without-databases-acknowledges-entries", "databases-discarded-beside-a-witness"),
        ),
        Invariant(
            "30. **One owner.**",
            ("test_replica_idle_databases",),
            ("handle-ends-with-its-cancelled-waiter", "closed-database-needs-a-repair"),
        ),
    ),
}
