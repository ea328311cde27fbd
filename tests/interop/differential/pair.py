"""Execution of request sequences on both servers from the same state, comparing every response."""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import RpcFailed
from harness.products import OLDER_ETCD, EtcdVersion
from tests.interop.differential.accepted import AcceptedDifference, Mismatch, find_accepted
from tests.interop.differential.methods import METHODS
from tests.interop.differential.reset import ResetFailed, reset_servers, root_token
from tests.interop.differential.responses import differences, normalize_response
from tests.interop.differential.side import BLOCKING_CALLS, CallResult, ObservedState, Side
from tests.interop.differential.steps import Step, build_message
from tests.interop.differential.watches import FENCE, WatchStreams, wait_until

SHORT_TTL_S = 30  # a lease with a shorter TTL may expire during a sequence
SHORTEST_LIFE_S = 1.5
TIMED_OUT_REVISIONS = "revisions of a wait in vain"
# Their content or header comes from the member's local state, which may be slightly stale.
LOCAL = frozenset({"LeaseLeases", "LeaseKeepAlive", "LeaseTimeToLive", "HashKV", "Hash", "Status"})


@dataclass(frozen=True)
class Difference:
    """The first difference in a sequence: at a step, or in the final state if ``step`` is None."""

    number: int
    step: Step | None
    places: tuple[tuple[str, Any, Any], ...]
    base: int

    @property
    def may_be_spurious_timeout(self) -> bool:
        """Whether etcd timed out, or either server timed out in a call with a short deadline.

        A briefly stalled machine can cause that, so it counts only if it happens twice.
        """
        found = {path: values for path, *values in self.places}
        ours, theirs = found.get("code", (None, None))
        if self.step is not None and self.step.do in BLOCKING_CALLS:
            return "DEADLINE_EXCEEDED" in (ours, theirs) or TIMED_OUT_REVISIONS in found
        return bool(theirs == "DEADLINE_EXCEEDED")

    @property
    def kind(self) -> str:
        """A label for this kind of difference: the call and the first differing path, without
        digits.
        """
        name = self.step.do if self.step else "after all"
        place = "".join(letter for letter in self.places[0][0] if not letter.isdigit())
        return f"{name}: {place}"

    def __str__(self) -> str:
        lines = [f"step {self.number}: {self.step or 'after all steps'}  (base {self.base})"]
        lines += [f"  {path}: ours {ours!r}, etcd {theirs!r}" for path, ours, theirs in self.places]
        return "\n".join(lines)


@dataclass
class ComparisonStats:
    """Counts of the compared responses, and of the accepted differences that occurred."""

    sequences: int = 0
    responses: int = 0
    errors: int = 0
    calls: dict[str, int] = field(default_factory=dict)
    accepted: dict[str, int] = field(default_factory=dict)
    # Calls that timed out once and succeeded on the retry.
    timed_out: list[str] = field(default_factory=list)
    replacement_reasons: list[str] = field(default_factory=list)  # why servers had to be replaced

    def count(self, step: Step, answer: CallResult) -> None:
        self.responses += 1
        self.errors += isinstance(answer, RpcFailed)
        self.calls[step.do] = self.calls.get(step.do, 0) + 1


class ServerPair:
    """This server and etcd. ``run`` resets both, so sequences do not affect each other."""

    def __init__(self, ours: Side, theirs: Side, version: EtcdVersion = OLDER_ETCD) -> None:
        """``version`` is that of etcd."""
        self.version = version
        self.ours = ours
        self.theirs = theirs
        self.stats = ComparisonStats()
        self._touched = frozenset(METHODS)

    @property
    def sides(self) -> tuple[Side, Side]:
        return self.ours, self.theirs

    def run(self, steps: Sequence[Step]) -> Difference | None:
        """Run ``steps``, and return the first unaccepted difference. Raises ``ResetFailed``."""
        reset_servers(self.sides, self._touched)
        self._touched = frozenset(step.do for step in steps)
        self.stats.sequences += 1
        return _Run(self).run_steps(steps)

    def run_fresh(self, steps: Sequence[Step]) -> Difference | None:
        """Run ``steps`` like ``run``, on two new servers that need no reset."""
        for side in self.sides:
            side.observed = ObservedState(base=1, now=1, member_id=side.observed.member_id)
        return _Run(self).run_steps(steps)


class _Run:
    """One execution of a sequence on both servers."""

    def __init__(self, pair: ServerPair) -> None:
        self._pair = pair
        self._watches = {side.name: WatchStreams(side) for side in pair.sides}
        self._short_lease_at: float | None = None
        self._waits_until = 0  # the last revision that a watcher waits for
        self._auth = False
        self._alarm = False
        self._step: Step | None = None

    def run_steps(self, steps: Iterable[Step]) -> Difference | None:
        number = -1
        try:
            for number, step in enumerate(steps):
                self._step = step
                places, accepted = self._run_step(step)
                if self._is_inconclusive():
                    return None
                if places:
                    return self._difference(number, step, places)
                if accepted is not None and accepted.diverges:
                    return None
            self._step = None
            places = self._compare_final_state()
            if places and not self._is_inconclusive():
                return self._difference(number + 1, None, places)
            return None
        finally:
            for watches in self._watches.values():
                watches.close()

    def _difference(self, number: int, step: Step | None, places: Any) -> Difference:
        return Difference(number, step, tuple(places), self._pair.theirs.observed.base)

    def _is_inconclusive(self) -> bool:
        """Return whether a short lease may have expired by now, possibly on only one server."""
        at = self._short_lease_at
        return at is not None and time.monotonic() - at > SHORTEST_LIFE_S

    # --- one step ------------------------------------------------------------------------------
    def _run_step(self, step: Step) -> tuple[list[Any], AcceptedDifference | None]:
        if step.do == "Watch":
            found = self._watch(step)
        else:
            if step.do == "Compact" and self._streams():
                self._settle()
            found = self._call(step)
        if found is None:
            return [], None
        accepted = find_accepted(found)
        if accepted is not None:
            tally = self._pair.stats.accepted
            tally[accepted.name] = tally.get(accepted.name, 0) + 1
            return [], accepted
        return list(differences(found.ours, found.theirs)), None

    def _call(self, step: Step) -> Mismatch | None:
        if step.do == "MoveLeader":
            for side in self._pair.sides:
                side.refresh_leader(self._token(side))
        ours, theirs = self._send(step)
        if ours != theirs and _is_local(step) and find_accepted(self._mismatch(step, ours, theirs)) is None:
            # Served from a member's local state, which may be slightly stale.
            wait_until(lambda: self._send(step, again=True)[0] == theirs, 2.0)
            ours, theirs = self._send(step, again=True)
        return None if ours == theirs else self._mismatch(step, ours, theirs)

    def _mismatch(self, step: Step, ours: Any, theirs: Any, *, waits: bool = False) -> Mismatch:
        return Mismatch(
            step,
            ours,
            theirs,
            has_future_watcher=waits,
            has_alarm=self._alarm,
            is_auth_enabled=self._auth,
            version=self._pair.version,
        )

    def _send(self, step: Step, *, again: bool = False) -> tuple[Any, Any]:
        sides = self._pair.sides
        before = [self._revision(side) for side in sides] if step.do in BLOCKING_CALLS else []
        sent_at = time.monotonic()
        pending = [side.begin(step) for side in sides]
        answers = [finish() for finish in pending]
        if not again:
            self._pair.stats.count(step, answers[1])
            self._track_state(step, answers, sent_at)
        shown = []
        for side, answer in zip(sides, answers, strict=True):
            request = build_message(step.method.request, step.message, side.observed.resolve)
            shown.append(normalize_response(step, request, answer, side.observed, self._pair.version))
        for side, revision, answer, normalized in zip(sides, before, answers, shown, strict=False):
            if isinstance(answer, RpcFailed) and answer.code == "DEADLINE_EXCEEDED":
                normalized[TIMED_OUT_REVISIONS] = self._withdrawn(side, revision)
        return shown[0], shown[1]

    def _revision(self, side: Side) -> int:
        with suppress(RpcFailed):
            return side.revision(0, self._token(side))
        return 0

    def _withdrawn(self, side: Side, before: int) -> int:
        """Wait until a timed-out waiter has put and deleted its key; return the revisions used.

        There are fewer than two if the deadline passed before the key was put.
        """
        wait_until(lambda: self._revision(side) >= before + 2)
        return self._revision(side) - before

    def _track_state(self, step: Step, answers: list[CallResult], sent_at: float) -> None:
        if any(isinstance(answer, RpcFailed) for answer in answers):
            return
        if step.do == "AuthEnable":
            self._auth = True
        elif step.do == "AuthDisable":
            self._auth = False
        elif step.do == "Alarm":
            self._alarm = self._alarm or step.message.get("action") == 1
        elif step.do == "LeaseGrant":
            ttl_s = step.message.get("TTL", 0)
            if ttl_s < SHORT_TTL_S and self._short_lease_at is None:
                self._short_lease_at = sent_at

    # --- watches -------------------------------------------------------------------------------
    def _streams(self) -> int:
        return len(self._watches[self._pair.ours.name])

    def _watch(self, step: Step) -> Mismatch | None:
        if "progress_request" in step.message:
            self._settle()
        for side in self._pair.sides:
            token = self._token(side)
            with suppress(RpcFailed):  # without a token, the member cannot be made to catch up
                side.revision(step.at, token)
            watches = self._watches[side.name]
            if "progress_request" in step.message:
                watches.request_progress(step, token)
                continue
            stream = watches.stream_for(step, token)
            stream.send(step.request(side.observed.resolve))
            start = self._start(step, side)
            if 0 < start <= side.observed.now:
                stream.probe(side.observed.base)
            elif start > side.observed.now:
                self._waits_until = max(self._waits_until, start)
        return self._settle()

    def _start(self, step: Step, side: Side) -> int:
        request = build_message(step.method.request, step.message, side.observed.resolve)
        return int(request.create_request.start_revision)

    def _settle(self) -> Mismatch | None:
        """Write the fence key, wait until all streams deliver it, and compare their output."""
        for side in self._pair.sides:
            token = self._token(side)
            with suppress(RpcFailed):
                put = rpc.PutRequest(key=FENCE)
                revision = side.call("Put", put, token=token).header.revision
                side.observed.now = max(side.observed.now, revision)
                self._watches[side.name].wait_for(revision)
        ours, theirs = (self._watches[side.name] for side in self._pair.sides)
        wait_until(lambda: ours.views() == theirs.views(), 2.0)
        mine, others = ours.views(), theirs.views()
        if mine == others:
            return None
        now = self._pair.ours.observed.now
        return self._mismatch(self._step or Step("Watch"), mine, others, waits=self._waits_until > now)

    # --- final comparison -------------------------------------------------------------------------
    def _compare_final_state(self) -> list[Any]:
        """Compare the output of the watch streams, and the complete content of the two stores."""
        if self._streams():
            found = self._settle()
            if found is not None and find_accepted(found) is None:
                return list(differences(found.ours, found.theirs))
        steps = [Step("Range", {"key": "\0", "range_end": "\0"}, at) for at in range(2)]
        steps += [Step("HashKV", {}, at) for at in range(len(self._pair.ours))]
        steps += [Step("LeaseLeases", {}, 2)]
        if self._auth:
            steps = []
            for side in self._pair.sides:
                self._token(side)
        for step in steps:
            found = self._call(step)
            if found is not None and find_accepted(found) is None:
                return [(f"{step.do} {path}", *values) for path, *values in self._places(found)]
        return []

    def _places(self, found: Mismatch) -> list[Any]:
        return list(differences(found.ours, found.theirs))

    def _token(self, side: Side) -> str:
        if not self._auth:
            return ""
        try:
            return root_token(side)
        except (RpcFailed, ResetFailed):
            return ""


def _is_local(step: Step) -> bool:
    if step.do in ("Range", "RangeStream"):
        return bool(step.message.get("serializable"))
    if step.do == "Txn":
        operations = [*step.message.get("success", []), *step.message.get("failure", [])]
        return all("request_range" in one for one in operations)
    return step.do in LOCAL
