"""A model of the manual's rules for retention, which judges by the names of files alone. This module is pure."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from itertools import pairwise
from typing import NamedTuple

_SNAPSHOT = re.compile(r"(scheduled|base)-(n\d).*-(\d+)\.zip(?:\.age)?")
_CHANGES = re.compile(r".*\+(\d+)\+(\d+)-[0-9a-f]+-\d+-\d+-(\d+)\.changes(\.z)?(?:\.age)?")
_ROUND_S = 30  # the snapshots that different members save within this time count as one
_INTERVAL_S = 60  # of the schedule
_SLACK_S = 5  # between the time in a name and that of the state in the file


class Snapshot(NamedTuple):
    unix_s: int
    member: str
    name: str


class Changes(NamedTuple):
    """A file of the archive."""

    saved_s: int
    covers_until_s: float
    is_history: bool  # it belongs to --snapshot-history, and not to --snapshot-changes
    name: str


def snapshots(names: Collection[str], kind: str = "scheduled") -> list[Snapshot]:
    """Return the automatic snapshots of one kind, the newest first."""
    matches = filter(None, map(_SNAPSHOT.fullmatch, names))
    return sorted((Snapshot(int(one[3]), one[2], one[0]) for one in matches if one[1] == kind), reverse=True)


def changes(names: Collection[str]) -> list[Changes]:
    matches = filter(None, map(_CHANGES.fullmatch, names))
    return [Changes(int(one[3]), (int(one[1]) + int(one[2])) / 1000, bool(one[4]), one[0]) for one in matches]


def violations(
    seen: Collection[str], present: Collection[str], count: float, max_age_s: float, now_s: float, has_history: bool
) -> list[str]:
    """Return how the files that are ``present`` differ from those that retention must leave of all that were ``seen``.

    Retention must have run after the newest snapshot. A ``max_age_s`` of 0 means no limit. ``has_history`` says
    whether ``--snapshot-history`` is on.
    """
    scheduled, found, kept = snapshots(seen), [], []
    must_go = {*present} - (_bases_of_history(present) if has_history else set())
    for one in scheduled:
        if kept and kept[-1].member != one.member and kept[-1].unix_s - one.unix_s < _ROUND_S + _SLACK_S:
            continue
        # A server counts only one interval for an outage, which it cannot tell from a step of its clock.
        times = [later.unix_s for later in (*kept, one)]
        age_s = sum(
            min(later - earlier, _INTERVAL_S - earlier % _INTERVAL_S + _ROUND_S) for later, earlier in pairwise(times)
        )
        if len(kept) >= count or 0 < max_age_s < age_s - _SLACK_S:
            found += [f"the expired {one.name} was not deleted"] * (one.name in must_go)
            continue
        if one.name not in present and not (kept and 0 < max_age_s < now_s - one.unix_s + _SLACK_S):
            found.append(f"{one.name} was deleted too early")
        kept.append(one)
    for base in snapshots(present, "base"):
        if base.name in must_go and len(kept) >= count and kept[-1].unix_s > base.unix_s + _SLACK_S:
            found.append(f"the expired {base.name} was not deleted")
    return [*found, *_leftovers(seen, present, has_history)]


def _bases_of_history(present: Collection[str]) -> set[str]:
    """Return the snapshots that may outlast retention: the oldest, and those that archived history follows."""
    end_s = max((one.covers_until_s for one in changes(present) if one.is_history), default=0)
    automatic = sorted([*snapshots(present), *snapshots(present, "base")])
    return {one.name for one in automatic if one is automatic[0] or one.unix_s <= end_s}


def _leftovers(seen: Collection[str], present: Collection[str], has_history: bool) -> Iterator[str]:
    remaining = [*snapshots(present), *snapshots(present, "base")]
    if remaining and any(one.name not in present for one in snapshots(seen)):
        oldest_s = min(remaining).unix_s
        expiring = (one for one in changes(present) if not (has_history and one.is_history))
        if outdated := sorted(one for one in expiring if one.saved_s < oldest_s - _SLACK_S):
            yield f"{len(outdated)} files of changes precede every snapshot, such as {outdated[0].name}"
    for name in sorted(present):
        if name.endswith(".age.json") and name.removesuffix(".json") in {*seen} - {*present}:
            yield f"{name} has outlasted its snapshot"
