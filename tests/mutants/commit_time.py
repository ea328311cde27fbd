"""Mutants that give an entry a wrong commit time, or a stamp that a member cannot read."""

from __future__ import annotations

from typing import Final

from tests.mutants.mutant import Mutant

MUTANTS: Final = (
    Mutant(
        name="leader-trusts-its-own-clock",
        within="ClusterTime._vote",
        old="majority_clock_offset_s(known, len(voters))",
        new="self._own_s",
        slip="the clocks of servers are synchronized",
        breaks='invariant "monotonic commit time": a minority of wrong clocks is outvoted',
        chosen_from="design",
        likely=("test_no_invariant_breaks",),
    ),
    Mutant(
        name="stamps-follow-a-clock-backwards",
        within="CommitStamper.stamp",
        old="max(now_us, self._proposed_us)",
        new="now_us",
        slip="the cluster time is taken to be monotonic",
        breaks='invariant "monotonic commit time": stamps decrease only at a marked step',
        chosen_from="design",
        likely=("test_no_invariant_breaks",),
    ),
    Mutant(
        name="last-stamp-is-trimmed-away",
        within="CommitStamper.catalog_with_last_stamp",
        old="StampState(self._committed_us, all_members_support=True)",
        new="StampState(0, all_members_support=True)",
        slip="the log is expected to contain the last stamp",
        breaks=('invariant "monotonic commit time": a new leader continues from the last committed stamp'),
        chosen_from="design",
        likely=("test_the_last_stamp_survives_a_restart_with_an_empty_log",),
    ),
)
