"""Mutants of the virtual WAL and of the database on top of it."""

from __future__ import annotations

from typing import Final

from tests.mutants.mutant import Mutant

MUTANTS: Final = (
    Mutant(
        name="injection-without-the-write-lock",
        within="inject_frames",
        old="not index.try_lock(WRITE_LOCK)",
        new="False",
        slip="the lock seems to be only for writes through SQLite",
        breaks="injection holds WAL_WRITE_LOCK",
        chosen_from="design",
        likely=("test_a_local_write_transaction_excludes_injection_and_rollback",),
    ),
    Mutant(
        name="connections-survive-a-rollback",
        within="Database.rollback_to_committed",
        old="""
            self._close_connections()
        """,
        new="",
        slip="SQLite notices a changed database by itself",
        breaks="a schema cookie can recur with a different schema",
        chosen_from="design",
        likely=("test_a_rolled_back_column_is_not_found_under_the_same_schema_cookie",),
    ),
    Mutant(
        name="header-comes-again",
        within="WalIndex.publish",
        old="words[_CHANGE]",
        new="max_frame",
        slip="the number of frames seems to identify the state",
        breaks="iChange never repeats in a node's life",
        chosen_from="design",
        likely=("test_a_wal_index_header_never_recurs",),
    ),
    Mutant(
        name="newer-frames-hide-those-to-be-copied",
        within="checkpoint_frames",
        old="wal.page_numbers[wal.checkpointed_frames:frames]",
        new="wal.page_numbers[wal.checkpointed_frames:]",
        slip="the newest image of a page is the one that counts",
        breaks="a checkpoint copies each page as of its target frame, not a newer image",
        chosen_from="design",
        likely=("test_a_checkpoint_below_speculation_outlives_its_rollback",),
    ),
    Mutant(
        name="checkpoint-on-close",
        within="connections._configure",
        old="connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)",
        new="",
        slip="one of many settings is left out",
        breaks="closing never writes frames into the file",
        chosen_from="design",
        likely=("test_every_connection_is_configured",),
    ),
    Mutant(
        name="frames-counted-by-the-list",
        within="Database._finish_transaction",
        old="end, page_count = self._index.frame_and_page_count()",
        new="end, page_count = len(self._wal.page_images), self._index.frame_and_page_count()[1]",
        slip="the list of frames is the log, so its length seems to be the end",
        breaks="frame writes are not append-only; mxFrame says what is committed",
        chosen_from="design",
        likely=("test_members_stay_equal_through_chaos",),
    ),
    Mutant(
        name="wal-restarts-before-it-is-copied",
        within="VirtualWal.drop_checkpointed",
        old="saved == len(self.page_images)",
        new="saved",
        slip="a checkpoint has run, so the WAL seems free",
        breaks="frames are discarded only after they are in the database file",
        chosen_from="design",
        likely=("test_under_constant_load_the_wal_keeps_frames_written_during_the_checkpoint",),
    ),
    Mutant(
        name="wal-restarts-under-a-reader",
        within="frames.drop_checkpointed_frames",
        old="((CHECKPOINT_LOCK, 1), (FIRST_READ_LOCK, READ_LOCK_COUNT))",
        new="((CHECKPOINT_LOCK, 1), (FIRST_READ_LOCK, 1))",
        slip="only the first read mark is checked",
        breaks="frames are not discarded while a reader uses them",
        chosen_from="design",
        likely=("test_a_reader_that_began_late_also_blocks_the_restart",),
    ),
    Mutant(
        name="checkpoint-of-speculation",
        within="Database.pin_committed",
        old="lambda: self._committed",
        new="lambda: self._position",
        slip="the state that readers see is assumed to be committed",
        breaks="only committed frames reach the file",
        chosen_from="design",
        likely=("test_speculation_never_reaches_the_file",),
    ),
    Mutant(
        name="pinned-checkpoint-counts-as-complete",
        within="checkpoint_frames",
        old="""
            if not index.lock_for_checkpoint(frames):
                return False
        """,
        new="""
            if not index.lock_for_checkpoint(frames):
                return True
        """,
        slip="a reader seems only to delay the checkpoint",
        breaks="the log is trimmed only after the file contains its changes",
        chosen_from="design",
        likely=("test_a_reader_of_the_file_blocks_the_checkpoint",),
    ),
    Mutant(
        name="file-not-synced-at-the-end",
        within="checkpoint_frames",
        old="""
            file.xSync(apsw.SQLITE_SYNC_NORMAL)
            wal.checkpointed_frames = frames
        """,
        new="wal.checkpointed_frames = frames",
        slip="the file seems to be synced while it is written",
        breaks='invariant "durable base": database fsync before the base file',
        chosen_from="design",
        likely=("test_the_file_is_synced_even_if_frames_arrive_meanwhile",),
    ),
    Mutant(
        name="files-never-synced",
        within="connections._configure",
        old="('synchronous', 1)",
        new="('synchronous', 0)",
        slip="the Raft log is durable, so SQLite need not sync",
        breaks=(
            'invariant "durable base": database fsync before the base file; invariant "non-'
            "blocking checkpoints\": the limit's signal"
        ),
        chosen_from="design",
        likely=("test_every_connection_is_configured",),
    ),
    Mutant(
        name="snapshot-number-sampled-too-early",
        within="run_in_read_transaction",
        old="""
            connection.execute("SELECT 1 FROM sqlite_schema LIMIT 1").fetchall()
            first_step()
        """,
        new="""
            first_step()
            connection.execute("SELECT 1 FROM sqlite_schema LIMIT 1").fetchall()
        """,
        slip="BEGIN is taken to fix the snapshot",
        breaks='invariant "respond after commit": a gated read samples after its first step',
        chosen_from="design",
        likely=("test_a_snapshot_is_fixed_before_the_first_step",),
    ),
    Mutant(
        name="checkpoint-saves-no-truncated-pages",
        within="ReadSnapshots.save_pages_before_checkpoint",
        old="itertools.chain(changed, truncated)",
        new="changed",
        slip="a page that was not written seems to be unchanged",
        breaks="a read snapshot never changes",
        chosen_from="design",
        likely=("test_a_checkpoint_during_a_query_does_not_change_its_result",),
    ),
    Mutant(
        name="injection-on-top-of-speculation",
        within="Database._inject",
        old="""
            if self.has_uncommitted_frames:
                raise InvariantBroken(detail="replicated pages arrived while the WAL has uncommitted frames")
        """,
        new="""
            if False:
                raise InvariantBroken(detail="replicated pages arrived while the WAL has uncommitted frames")
        """,
        slip="the caller is trusted to have rolled back",
        breaks='invariant "exact prefix": a page image is valid only on its exact log prefix',
        chosen_from="design",
        likely=("test_pages_are_injected_only_without_speculation",),
    ),
    Mutant(
        name="counters-stay-when-a-request-is-undone",
        within="BatchRunner._attempt_with_savepoints",
        old="restore(before)",
        new="",
        slip="SQLite's state is restored, so all state seems restored",
        breaks='invariant "batch isolation": revision counters restore with ROLLBACK TO',
        chosen_from="design",
        likely=("test_a_refused_job_is_undone_alone",),
    ),
    Mutant(
        name="counters-stay-when-a-batch-is-rerun",
        within="BatchRunner.run",
        old="restore(start)",
        new="",
        slip="the rerun sets them anyway",
        breaks=('invariant "batch isolation": a batch that is run again starts from the same counters'),
        chosen_from="design",
        likely=("test_a_job_that_ends_the_transaction_fails_alone",),
    ),
    Mutant(
        name="ended-transaction-continued",
        within="BatchRunner._run_job",
        old="raise _TransactionEnded(number, result)",
        new="""
            connection.execute("BEGIN")
            connection.execute("SAVEPOINT request")
            return result
        """,
        slip="a new transaction is begun for the remaining requests",
        breaks=('invariant "batch isolation": an error that ends the transaction also undoes the earlier requests'),
        chosen_from="design",
        likely=("test_a_job_that_ends_the_transaction_fails_alone",),
    ),
    Mutant(
        name="entry-limit-not-enforced",
        within="BatchRunner._set_limits",
        old="frames + max_frames",
        new="NO_LIMIT",
        slip="the request's size was checked already",
        breaks=('invariant "batch isolation": a transaction beyond the entry limit is refused before COMMIT'),
        chosen_from="design",
        likely=("test_a_request_above_the_entry_limit_is_refused_before_commit",),
    ),
    Mutant(
        name="leftover-index-entries-stay",
        within="WalIndex.append",
        old="""
            if position == 0:
                probe_ends.clear()
                pages[:] = _ZERO_NUMBERS[:capacity]
                slots[:] = _ZERO_HASH
            elif pages[position]:
                self._cleanup(region, position)
        """,
        new="""
            if position == 0:
                probe_ends.clear()
                pages[:] = _ZERO_NUMBERS[:capacity]
                slots[:] = _ZERO_HASH
        """,
        slip="entries beyond the end seem harmless",
        breaks="entries of aborted commits never count",
        chosen_from="code",
        likely=("test_index_entries_never_published_are_replaced",),
    ),
    Mutant(
        name="first-region-one-frame-shorter",
        within="_locate",
        old="frame <= FIRST_REGION_FRAMES",
        new="frame < FIRST_REGION_FRAMES",
        slip="off by one at the first region's end",
        breaks="the wal-index is the one SQLite would write, past one region too",
        chosen_from="code",
        likely=("test_frames_at_the_ends_of_regions_are_found",),
    ),
    Mutant(
        name="first-image-of-a-page-is-shipped",
        within="frames.capture_commit",
        old="return FrameBatch(wal.page_size, page_count, tuple(pages.items()))",
        new="""
            pages = {
                **pages,
                **dict(
                    reversed(
                        [
                            *zip(
                                wal.page_numbers[first:max_frame],
                                wal.page_images[first:max_frame],
                                strict=True,
                            )
                        ]
                    )
                ),
            }
            return FrameBatch(wal.page_size, page_count, tuple(pages.items()))
        """,
        slip="each page is captured once, at its first occurrence",
        breaks="the last image counts for a page that was spilled and written again",
        chosen_from="code",
        likely=("test_random_workload_gives_equal_bytes",),
    ),
    Mutant(
        name="size-flag-of-an-overwritten-frame-stays",
        within="VirtualWal.xWrite",
        old="self.page_numbers[frame], self.commit_sizes[frame] = _TWO_WORDS.unpack_from(data)",
        new="""
            self.page_numbers[frame], size = _TWO_WORDS.unpack_from(data)
            self.commit_sizes[frame] = size or self.commit_sizes[frame]
        """,
        slip="a commit frame is assumed to remain one",
        breaks="overwriting a frame also overwrites its commit flag",
        chosen_from="code",
        likely=("test_an_overwritten_frame_does_not_stay_a_commit",),
    ),
    Mutant(
        name="frames-sought-where-they-were-before-the-wal-began-anew",
        within="Database._frame_offset",
        old="position.max_frame - self._wal.dropped_frames",
        new="position.max_frame",
        slip="a logical position is used as an index into the frames",
        breaks="positions stay valid after earlier frames are discarded",
        chosen_from="code",
        likely=("test_under_constant_load_the_wal_keeps_frames_written_during_the_checkpoint",),
    ),
    Mutant(
        name="deferred-keys-wait-for-the-commit",
        within="BatchRunner._run_job",
        old="connection.status(_DEFERRED_KEYS)[0] and (not isinstance(result, DqliteError))",
        new="connection.status(_DEFERRED_KEYS)[0] < 0",
        slip="SQLite checks them anyway",
        breaks=(
            'invariant "batch isolation": deferred foreign keys are checked per request, not at the batch\'s COMMIT'
        ),
        chosen_from="code",
        likely=("test_deferred_foreign_keys_are_checked_at_the_end_of_each_job",),
    ),
    Mutant(
        name="rollback-does-not-wait-for-readers",
        within="ReaderPool.close",
        old="len(taken) != len(self._all) or self._interrupting or (other is not None and not other.close())",
        new="self._interrupting or (other is not None and not other.close())",
        slip="the readers were interrupted, so they seem to be finished",
        breaks="a rollback waits until all readers have finished",
        chosen_from="code",
        likely=("test_a_rollback_interrupts_readers_and_waits_for_them",),
    ),
    Mutant(
        name="commit-shown-before-its-last-part",
        within="frames.inject_frames",
        old="is_last",
        new="True",
        slip="injected frames are published at once, as for a commit in one part",
        breaks="a commit injected in parts becomes visible with its last part, or never",
        chosen_from="design",
        likely=("test_a_large_commit_becomes_visible_with_its_last_batch",),
    ),
    Mutant(
        name="superseded-pages-freed-under-a-reader",
        within="frames.prune_superseded_pages",
        old="((WRITE_LOCK, 1), (FIRST_READ_LOCK, READ_LOCK_COUNT))",
        new="((WRITE_LOCK, 1),)",
        slip="the write lock seems enough for changing the WAL",
        breaks="superseded pages are discarded only when no reader needs them",
        chosen_from="design",
        likely=("test_the_wal_keeps_one_image_per_page_unless_an_older_one_is_needed",),
    ),
    Mutant(
        name="parts-of-pages-read-unchecked",
        within="PageChecksums.attach_to_file.checked_read",
        old="amount < page_size <= offset",
        new="False",
        slip="SQLite reads whole pages",
        breaks="a page that fails its checksum is never returned from the file",
        chosen_from="code",
        likely=("test_flipped_bits_in_long_values_are_detected",),
    ),
    Mutant(
        name="page-under-a-checkpoint-counts-as-damaged",
        within="PageChecksums._reread",
        old="number not in (written, self._page_being_written)",
        new="True",
        slip="a page read from the file seems safe from checkpoints",
        breaks="the first page is not reported as damaged while a checkpoint writes it",
        chosen_from="design",
        likely=("test_connections_can_be_opened_while_a_checkpoint_writes_the_first_page",),
    ),
    Mutant(
        name="delta-on-another-page-is-data",
        within="_decode_deltas",
        old="len(image) != page_size or page_checksum(number, image) != expected",
        new="len(image) != page_size",
        slip="data that decompresses to a full page seems valid",
        breaks="a delta yields the intended page or an error",
        chosen_from="design",
        likely=("test_a_delta_on_the_wrong_page_gives_a_lost_page",),
    ),
    Mutant(
        name="pages-under-deltas-not-saved",
        within="Database.checkpoint.before_writing",
        old="save is not None",
        new="False",
        slip="a checkpoint can be repeated, so it seems to need no undo data",
        breaks=('invariant "exact delta base": a checkpoint saves the base pages of deltas before overwriting them'),
        chosen_from="design",
        likely=("test_pages_are_saved_before_the_first_one_is_written",),
    ),
)
