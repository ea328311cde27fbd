"""Mutants of point-in-time recovery and retention."""

from __future__ import annotations

from typing import Final

from tests.mutants.mutant import Mutant

MUTANTS: Final = (
    Mutant(
        name="undated-entry-keeps-the-period",
        within="SegmentBuilder._advance_to_commit_of",
        old="self._end_period()",
        new="pass",
        slip="an entry without a commit time can share that of its predecessor",
        breaks="a rewind is exact or refused",
        chosen_from="code",
        likely=("test_a_rewind_is_exact_or_refused",),
    ),
    Mutant(
        name="rewind-stops-silently-at-a-gap",
        within="_require_target",
        old="state.origin.index < last",
        new="False",
        slip="the names of the segments have shown that there is no gap",
        breaks="a rewind is exact or refused",
        chosen_from="code",
        likely=("test_another_members_segment_replaces_a_damaged_one",),
    ),
    Mutant(
        name="retention-counts-all-timelines",
        within="prune_automatic_backups",
        old="expired_snapshots(own, policy, now_s)",
        new=("expired_snapshots([s for s in inventory.snapshots() if s.origin.trigger], policy, now_s)"),
        slip="a directory is taken to have the backups of one cluster",
        breaks="a server deletes only what its own cluster wrote",
        chosen_from="design",
        likely=("test_a_server_prunes_only_its_own_expired_backups",),
    ),
    Mutant(
        name="prune-counts-a-damaged-snapshot",
        within="_expired_if_newest_is_good",
        old="snapshot_file.verify_stored_snapshot(newest.file.path)",
        new="None",
        slip="a snapshot with a readable manifest is taken to be good",
        breaks="the newest good snapshot of a timeline is never deleted",
        chosen_from="design",
        likely=("test_prune_keeps_the_newest_good_snapshot_of_each_timeline",),
    ),
)
