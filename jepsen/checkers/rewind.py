"""Point-in-time recovery: a rewind returns exactly the requested point, or refuses.

The ``cut`` events of a history divide it into timelines, one for each cluster. A state of a
timeline consists of everything that the timeline inherited at its cut and a prefix of its own
writes. The inherited part is what a linearizable read of the new cluster returned, and it must
itself be a state of the previous timeline. If older copies replace the data directories, the new
timeline keeps the cluster id of the previous one.

Times are Unix seconds on the tester's clock, which no nemesis changes.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from jepsen.checkers.prefix import CUT
from jepsen.checkers.result import Result, truncate
from jepsen.history import FAIL, NEMESIS, NEVER, Event, Operation

EPOCH = "epoch"
RESTORED = "restored"
"""The event whose detail is the Unix time at which it was recorded."""
STOPPED = "stopped-snapshots"
"""The event that describes the snapshots of stopped members."""
FORKED = "forked"
"""The event that describes a snapshot taken after older copies replaced the data directories."""
FILLED = "filled"
"""The event that describes how a server behaved while its archive filled its disk."""
TOLERANCE_S = 2.0
WINDOW_MARGIN_S = 1.0
"""A moment this far from both ends of a listed window must be recoverable."""
MIN_SHARE = 0.5
"""The minimum share of final rewinds that succeed, and of acknowledged writes in final windows."""


def to_ranges(elements: Iterable[int]) -> list[list[int]]:
    """Return integers as sorted ``[first, last]`` ranges, which keeps a long history small."""
    ranges: list[list[int]] = []
    for element in sorted(elements):
        if ranges and ranges[-1][1] == element - 1:
            ranges[-1][1] = element
        else:
            ranges.append([element, element])
    return ranges


def from_ranges(ranges: Iterable[Sequence[int]]) -> set[int]:
    """Return the integers of ``[first, last]`` ranges."""
    return {element for first, last in ranges for element in range(first, last + 1)}


@dataclass
class Timeline:
    """The life of one cluster, from its cut to the next."""

    parent: Timeline | None = None
    cut: Event | None = None
    begins_s: float = -math.inf
    ends_s: float = math.inf
    cluster: str | None = None
    possible: set[int] = field(default_factory=set)  # elements that it may have committed
    acknowledged: dict[int, Operation] = field(default_factory=dict)
    inherited: set[int] | None = None  # None until a state of it has been observed

    @property
    def is_fork(self) -> bool:
        """Whether this timeline continues an older copy of its parent, under the same cluster id."""
        return self.cut is not None and bool(self.cut.value["detail"].get("keeps_id"))

    def is_current_at(self, moment_s: float) -> bool:
        """Return whether this was the running cluster at a moment, within the tolerance."""
        return self.begins_s - TOLERANCE_S <= moment_s <= self.ends_s + TOLERANCE_S


def check_rewinds(operations: Sequence[Operation], events: Sequence[Event]) -> Result:
    """Check every rewind, window listing and verification of a history."""
    checker = _Checker(operations, events)
    checker.check_inheritance()
    checker.check_states()
    checker.check_stopped_snapshots()
    checker.check_full_disks()
    checker.check_commands()
    checker.check_branch_points()
    checker.check_coverage()
    return checker.result


class _Checker:
    def __init__(self, operations: Sequence[Operation], events: Sequence[Event]) -> None:
        self.result = Result("rewind", len(operations))
        self._operations = operations
        actions = self._actions = [event for event in events if event.process == NEMESIS]
        epoch = next(event for event in actions if event.f == EPOCH)
        self._epoch_s: float = epoch.value["detail"] - epoch.time_ns / 1e9
        self._writes = {write.request: write for write in operations if write.f == "add"}
        self._listings = self._successful("windows")
        self._timelines = self._split_timelines([event for event in actions if event.f == CUT])
        # The timeline with which each cluster began.
        self._by_cluster = {timeline.cluster: timeline for timeline in reversed(self._timelines)}

    def _events(self, f: str) -> list[tuple[Event, Any]]:
        return [(event, event.value["detail"]) for event in self._actions if event.f == f]

    def _timeline_at(self, index: int) -> Timeline:
        """Return the timeline that was running at the event with this index."""
        return next(each for each in reversed(self._timelines) if each.cut is None or each.cut.index < index)

    def _successful(self, f: str) -> list[Operation]:
        return [each for each in self._operations if each.f == f and each.is_ok]

    def _time_s(self, event: Event | None) -> float:
        return math.inf if event is None else self._epoch_s + event.time_ns / 1e9

    def _split_timelines(self, cuts: Sequence[Event]) -> list[Timeline]:
        """Assign each write to the timelines that can have committed it."""
        timelines = [Timeline(inherited=set())]
        for cut in cuts:
            timelines[-1].ends_s = self._time_s(cut)
            timelines.append(Timeline(timelines[-1], cut, self._time_s(cut)))
        indexes = [cut.index for cut in cuts]
        for operation in self._operations:
            # A request does not outlive the process that received it, and none runs at a cut.
            returned = NEVER if operation.completion is None else operation.completion.index
            spanned = timelines[bisect_left(indexes, operation.start) : bisect_left(indexes, returned) + 1]
            is_certain = operation.is_ok and len(spanned) == 1
            if is_certain and "cluster" in operation.extra:
                spanned[0].cluster = operation.extra["cluster"]
            if operation.f == "add" and operation.type != FAIL:
                for timeline in spanned:
                    timeline.possible.add(operation.request)
                if is_certain:
                    spanned[0].acknowledged[operation.request] = operation
        for timeline in timelines:
            if timeline.is_fork and timeline.parent is not None:
                timeline.cluster = timeline.parent.cluster
        return timelines

    def check_inheritance(self) -> None:
        """Find the elements that each timeline inherited, and check them against its parent."""
        observations = [
            (timeline, read)
            for read in self._successful("read")
            if (timeline := self._timeline_at(read.start)) is self._timeline_at(read.end)
        ]
        forked = {timeline.cluster for timeline in self._timelines if timeline.is_fork}
        observations += [
            (self._by_cluster[cluster], each)
            for each in self._successful("rewind")
            if (cluster := each.response["cluster"]) in self._by_cluster.keys() - forked
        ]
        for timeline in self._timelines[1:]:
            proof = next((each for observed, each in observations if observed is timeline), None)
            if proof is None:
                continue
            assert timeline.parent is not None
            assert timeline.cut is not None
            inherited = from_ranges(proof.response["elements"]) - timeline.possible
            timeline.inherited = inherited
            detail = timeline.cut.value["detail"]
            self._check_prefix(timeline.parent, inherited, proof)
            self._check_positions(timeline.parent, inherited, proof, detail["had"], detail["last"])

    def check_states(self) -> None:
        """Check the content of every successful rewind."""
        rewinds = self._successful("rewind")
        rewinds.sort(key=lambda each: (each.response["cluster"], each.response["index"]))
        previous: dict[int, tuple[Operation, set[int]]] = {}  # by the id of the timeline
        for rewind in rewinds:
            state, elements = rewind.response, from_ranges(rewind.response["elements"])
            timeline = self._timeline_of(elements, rewind)
            if timeline is None:
                self.result.add("wrong timeline", f"no cluster had the id {state['cluster']}", rewind)
                continue
            if state["damage"]:
                self.result.add("damaged state", truncate(state["damage"]), rewind)
            self._check_state(timeline, elements, rewind)
            earlier, had = previous.get(id(timeline), (rewind, elements))
            if had - elements:
                text = f"the state at a later index lacks {_describe_elements(had - elements)}"
                self.result.add("not a prefix", text, earlier, rewind)
            previous[id(timeline)] = rewind, elements

    def _timeline_of(self, elements: set[int], rewind: Operation) -> Timeline | None:
        """Return the timeline that a rewind claims to show.

        If several have its cluster id, the state must be valid for one of those that ran at the requested moment.
        """
        named = [timeline for timeline in self._timelines if timeline.cluster == rewind.response["cluster"]]
        until_s = rewind.request.get("until_s")
        candidates = [each for each in named if until_s is not None and each.is_current_at(until_s)] or named
        if len(candidates) < 2:
            return next(iter(candidates), None)
        result = self.result
        try:
            for timeline in candidates:
                self.result = Result(result.checker)
                self._check_state(timeline, elements, rewind)
                if not self.result.counts:
                    return timeline
        finally:
            self.result = result
        return candidates[0]

    def _check_state(self, timeline: Timeline, elements: set[int], rewind: Operation) -> None:
        position = {"keys": rewind.response["revision"], "sql": rewind.response["index"]}
        self._check_prefix(timeline, elements, rewind)
        self._check_positions(timeline, elements, rewind, position, position)
        self._check_target(timeline, elements, rewind)

    def check_stopped_snapshots(self) -> None:
        """Check that the most recent of some snapshots of stopped members has all that they had applied.

        It may also have writes that were never committed, so it need not be a prefix of the writes.
        """
        for event, detail in self._events(STOPPED):
            timeline, states = self._timeline_at(event.index), detail["states"]
            self.result.stats["stopped_snapshots"] = self.result.stats.get("stopped_snapshots", 0) + len(states)
            if problems := [problem for state in states for problem in state["damage"]]:
                self.result.add("damaged state", truncate(problems), indexes=[event.index])
                continue
            elements = from_ranges(max(states, key=lambda state: (state["term"], state["index"]))["elements"])
            applied = {
                element
                for element, write in timeline.acknowledged.items()
                if write.extra["order"] <= detail["had"].get(write.key, 0)
            }
            if lost := (applied | (timeline.inherited or set())) - elements:
                text = f"the snapshot of a stopped member lacks {_describe_elements(lost)}"
                self.result.add("missing write", text, indexes=[event.index])
            if timeline.inherited is not None and (extra := elements - timeline.possible - timeline.inherited):
                text = f"the snapshot of a stopped member has {_describe_elements(extra)}"
                self.result.add("foreign write", text, indexes=[event.index])

    def check_full_disks(self) -> None:
        """Check that writes resumed whenever the archive filled the disk, and that deletions were reported."""
        for event, detail in self._events(FILLED):
            if not detail["has_resumed"]:
                text = f"writes were refused for {detail['refused_s']} s, with {detail['archive_bytes']} bytes archived"
                self.result.add("writes stay refused", text, indexes=[event.index])
            elif not detail["is_reported"]:
                self.result.add("unreported deletion", "`status` names no deleted backup", indexes=[event.index])

    def _check_prefix(self, timeline: Timeline, elements: set[int], proof: Operation) -> None:
        """Check that ``elements`` are the timeline's inheritance and a prefix of its writes."""
        older = elements - timeline.possible
        inherited = timeline.inherited
        if inherited is not None:
            if extra := older - inherited:
                text = f"cluster {timeline.cluster} never had {_describe_elements(extra)}"
                self.result.add("foreign write", text, proof)
            if lost := inherited - elements:
                text = f"cluster {timeline.cluster} began with {_describe_elements(lost)}"
                self.result.add("missing write", text, proof)
        present = [self._writes[element] for element in elements - older]
        absent = [timeline.acknowledged[each] for each in timeline.acknowledged.keys() - elements]
        if not present or not absent:
            return
        newest = max(present, key=lambda write: write.start)
        oldest = min(absent, key=lambda write: write.end)
        if oldest.end < newest.start:
            text = f"{newest.request} is present, but the earlier write {oldest.request} is not"
            self.result.add("not a prefix", text, oldest, newest, proof)

    def _check_positions(
        self,
        timeline: Timeline,
        elements: set[int],
        proof: Operation,
        at_least: Mapping[str, int],
        at_most: Mapping[str, int],
    ) -> None:
        """Check ``elements`` against bounds on the revision of keys and the log index of rows."""
        for element, write in timeline.acknowledged.items():
            assert write.completion is not None
            store, order = write.key or "", write.completion.extra["order"]
            if element in elements and order > at_most.get(store, order):
                text = f"{element} at {order} is present in a state that ends at {at_most}"
            elif element not in elements and order <= at_least.get(store, 0):
                text = f"{element} at {order} is absent from a state that reaches {at_least}"
            else:
                continue
            self.result.add("wrong position", text, write, proof)
            return

    def _check_target(self, timeline: Timeline, elements: set[int], rewind: Operation) -> None:
        """Check that a state is the one that the rewind requested."""
        named, until_s = rewind.request.get("timeline"), rewind.request.get("until_s")
        is_current = until_s is not None and timeline.is_current_at(until_s)
        if named != timeline.cluster and (named is not None or not is_current):
            text = f"{rewind.request} returned a state of cluster {timeline.cluster}"
            self.result.add("wrong timeline", text, rewind)
        if until_s is None:
            if rewind.response["revision"] != rewind.request["revision"]:
                text = f"{rewind.request} returned revision {rewind.response['revision']}"
                self.result.add("wrong position", text, rewind)
            return
        absent = [timeline.acknowledged[each] for each in timeline.acknowledged.keys() - elements]
        present = [self._writes[each] for each in elements & self._writes.keys()]
        if absent:
            oldest = min(absent, key=lambda write: write.end)
            error_s = until_s - self._time_s(oldest.completion)
            self._record_time_error(error_s, "missing write", "acknowledged", "before", oldest, rewind)
        if present:
            newest = max(present, key=lambda write: write.start)
            error_s = self._time_s(newest.invocation) - until_s
            self._record_time_error(error_s, "write from the future", "begun", "after", newest, rewind)

    def _record_time_error(
        self, error_s: float, kind: str, verb: str, side: str, write: Operation, rewind: Operation
    ) -> None:
        stats = self.result.stats
        stats["max_error_s"] = round(max(stats.get("max_error_s", 0.0), error_s), 3)
        if error_s > TOLERANCE_S:
            text = f"{write.request} was {verb} {error_s:.1f} s {side} the requested moment"
            self.result.add(kind, text, write, rewind)

    def check_commands(self) -> None:
        """Check that no command crashed, and that no rewind into a listed window was refused."""
        starts = [listing.start for listing in self._listings]
        forked = {timeline.cluster for timeline in self._timelines if timeline.is_fork}
        for command in self._operations:
            if command.f not in ("rewind", "windows", "catch-up", "verify") or command.is_ok:
                continue
            error = "" if command.completion is None else command.completion.error or ""
            if command.f == "verify" and command.request in forked and command.extra.get("is_refusal"):
                continue  # the backups of two histories do contradict each other
            if command.f != "rewind" or not command.extra.get("is_refusal"):
                self.result.add(f"{command.f} failed", error, command)
                continue
            # A window can shrink, for example when the time steps back, so it must be listed both
            # before and after the refusal.
            following = bisect_right(starts, command.start)
            around = self._listings[max(0, following - 1) : following + 1]
            if len(around) == 2 and all(_is_listed_as_recoverable(each.response, command.request) for each in around):
                self.result.add("listed moment refused", error, command, *around)

    def check_branch_points(self) -> None:
        """Check the parent and the branch index of each timeline in the last listing."""
        origin = next((cluster for _, cluster in self._events(RESTORED)), None)
        for listing in self._listings[-1:]:
            for row in {row["timeline"]: row for row in listing.response}.values():
                timeline = self._by_cluster.get(row["timeline"])
                parent = timeline and timeline.parent
                if timeline is None or (row["parent"] or None) != (parent.cluster if parent else origin):
                    self.result.add("wrong parent", truncate(row), listing)
                elif parent is not None and timeline.inherited is not None:
                    position = {"sql": row["branch_index"]}
                    self._check_positions(parent, timeline.inherited, listing, position, position)

    def check_coverage(self) -> None:
        """Leave the result undecided if too little was recoverable to prove anything."""
        rewinds = [each for each in self._operations if each.f == "rewind"]
        final = Counter(each.is_ok for each in rewinds if each.extra.get("is_final"))
        windows = self._listings[-1].response if self._listings else []
        # Servers stop archiving after a fork, and delete the oldest backups on a full disk.
        filled = max((event.index for event, _ in self._events(FILLED)), default=0)
        covered = Counter(
            any(row["from"] <= self._time_s(write.completion) <= row["until"] for row in own)
            for timeline in self._timelines
            if not timeline.is_fork
            for own in [[row for row in windows if row["timeline"] == timeline.cluster]]
            for write in timeline.acknowledged.values()
            if write.start > filled
        )
        shares = {
            "final_rewinds_succeeded": round(final[True] / max(1, final.total()), 3),
            "writes_in_windows": round(covered[True] / max(1, covered.total()), 3),
        }
        self.result.stats |= shares | {
            "timelines": len(self._timelines),
            "windows": len(windows),
            "rewinds": len(rewinds),
            "refused": sum(not each.is_ok for each in rewinds),
        }
        if min(shares.values()) < MIN_SHARE:
            self.result.undecided = f"too little is recoverable: {shares}, expected {MIN_SHARE}"
        elif not any(each.f == "verify" for each in self._operations):
            self.result.undecided = "the backups were not verified"


def _is_listed_as_recoverable(windows: Sequence[Mapping[str, Any]], request: Mapping[str, Any]) -> bool:
    """Return whether a listing shows the requested moment as recoverable and unambiguous."""
    if "until_s" not in request:
        return False
    until_s, margin_s = request["until_s"], WINDOW_MARGIN_S
    near = [
        row
        for row in windows
        if request.get("timeline") in (None, row["timeline"])
        and row["from"] - margin_s <= until_s <= row["until"] + margin_s
    ]
    is_inside = any(row["from"] + margin_s <= until_s <= row["until"] - margin_s for row in near)
    return is_inside and len({row["timeline"] for row in near}) == 1


def _describe_elements(elements: set[int]) -> str:
    return f"{len(elements)} writes: {truncate(to_ranges(elements), 80)}"
