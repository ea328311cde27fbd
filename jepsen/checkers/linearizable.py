"""A linearizability checker: Wing and Gong's search with just-in-time linearization.

A configuration is a model state together with the set of open calls that have already taken effect.
Configurations are extended only when a call returns, and only until that call has taken effect
(Lowe, "Testing for linearizability", 2017). Each configuration is visited once. Three rules keep
their number small without changing the verdict:

- A read-only call takes effect as soon as the state matches its response.
- If responses carry revisions, calls take effect in revision order, so the only choices left
  concern calls of unknown outcome.
- If two configurations differ only in calls of unknown outcome, and one has used a subset of the
  other's, the first dominates: it can reach everything that the second can.

A first pass keeps only the few configurations that used the fewest calls of unknown outcome. If it
succeeds, the history is linearizable. Otherwise an exhaustive pass follows.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass

from jepsen.checkers.realtime import check_order, with_revisions
from jepsen.checkers.result import Deadline, Result, by_key, describe
from jepsen.checkers.stale_reads import check_stale_registers
from jepsen.history import NEVER, Operation
from jepsen.model.members import MembershipModel
from jepsen.model.register import Call, Model, RegisterModel, RevisionRegisterModel

MAX_CONFIGURATIONS = 200_000
FIRST_PASS_CONFIGURATIONS = 32
FIRST_PASS_ALTERNATIVES = 4
SHOWN_CONTEXT = 4

Configuration = tuple[Hashable, int, int]
"""The model state and two bit masks of open calls that took effect: known and unknown outcomes."""


@dataclass(frozen=True, slots=True)
class SearchFailure:
    """A failed search: no order of the calls explains the response of ``call``."""

    call: Call
    states: tuple[Hashable, ...]
    open_calls: tuple[Call, ...]


class Undecided(Exception):
    """Time or memory ran out before the search ended."""


class LinearizationSearch:
    """The search for a linearization of the calls of one partition."""

    def __init__(self, model: Model, deadline: Deadline, *, kept: int | None = None) -> None:
        self._model = model
        self._deadline = deadline
        self._max_configurations = kept
        self.is_pruned = False
        self._open: dict[int, Call] = {}
        self._free: list[int] = []
        self._slots = 0
        self.configurations: set[Configuration] = {(model.initial(), 0, 0)}
        self.visited_count = 0

    def run(self, calls: Sequence[Call]) -> SearchFailure | None:
        """Return where the search failed, or None if the calls are linearizable.

        Raises Undecided.
        """
        moments: list[tuple[int, bool, int]] = []
        for number, call in enumerate(calls):
            moments.append((call.operation.start, False, number))
            if call.operation.end != NEVER:
                moments.append((call.operation.end, True, number))
        slots: dict[int, int] = {}
        for _, returns, number in sorted(moments):
            if not returns:
                slots[number] = self._invoke(calls[number])
            elif not self._return(slots.pop(number)):
                return self._stuck
        return None

    def _invoke(self, call: Call) -> int:
        if self._free:
            slot = self._free.pop()
        else:
            slot = self._slots
            self._slots += 1
        self._open[slot] = call
        return slot

    def _return(self, slot: int) -> bool:
        if self._deadline.has_passed():
            raise Undecided(f"no result within {self._deadline.time_limit_s} s")
        before = self.configurations
        self.configurations = self._extend(before, slot)
        if self._max_configurations is not None and len(self.configurations) > self._max_configurations:
            self.is_pruned = True
            fewest = sorted(self.configurations, key=unknown_calls_used)[: self._max_configurations]
            self.configurations = set(fewest)
        call = self._open.pop(slot)
        if not self.configurations:
            states = tuple({state: None for state, _, _ in before})[:SHOWN_CONTEXT]
            self._stuck = SearchFailure(call, states, tuple(self._open.values()))
        self._free.append(slot)
        return bool(self.configurations)

    def _extend(self, start: Iterable[Configuration], slot: int) -> set[Configuration]:
        """Return all reachable configurations in which the call in ``slot`` has taken effect."""
        bit = 1 << slot
        reached = Frontier(self._max_configurations and FIRST_PASS_ALTERNATIVES)
        finished = Frontier(None)
        queue: deque[Configuration] = deque()
        # Start with those that used fewer unknown calls, because they often dominate later ones.
        for configuration in sorted(start, key=unknown_calls_used):
            settled = self._apply_reads(configuration)
            if reached.add(settled):
                queue.append(settled)
        while queue:
            state, done, maybe = queue.popleft()
            if done & bit:
                finished.add((state, done & ~bit, maybe))
                continue
            for after in self._successors(state, done, maybe):
                settled = self._apply_reads(after)
                if reached.add(settled):
                    queue.append(settled)
            if reached.size > MAX_CONFIGURATIONS or self._deadline.has_passed():
                raise Undecided(f"{reached.size} configurations at one response")
        self.visited_count += reached.size
        self.is_pruned |= reached.is_pruned
        return finished.undominated()

    def _successors(self, state: Hashable, done: int, maybe: int) -> Iterable[Configuration]:
        first = self._next_ranked(done)
        twins: set[Hashable] = set()
        for slot, call in self._open.items():
            bit = 1 << slot
            if (done | maybe) & bit:
                continue
            if call.has_response:
                if call.rank is not None and slot != first:
                    continue
            elif call.effect_key in twins:
                continue
            else:
                twins.add(call.effect_key)
            after = self._model.step(state, call)
            if after is not None:
                yield ((after, done | bit, maybe) if call.has_response else (after, done, maybe | bit))

    def _next_ranked(self, done: int) -> int | None:
        """Return the slot of the call that comes next in the order of revisions."""
        waiting = [
            (call.rank, slot) for slot, call in self._open.items() if call.rank is not None and not done & (1 << slot)
        ]
        return min(waiting)[1] if waiting else None

    def _apply_reads(self, configuration: Configuration) -> Configuration:
        """Apply every read-only call that matches the state, since postponing it gains nothing."""
        state, done, maybe = configuration
        for slot, call in self._open.items():
            bit = 1 << slot
            if call.is_read_only and not done & bit and self._model.step(state, call) == state:
                done |= bit
        return state, done, maybe


def unknown_calls_used(configuration: Configuration) -> int:
    """Return how many calls of unknown outcome took effect."""
    return configuration[2].bit_count()


class Frontier:
    """A set of configurations that omits those dominated by another member."""

    def __init__(self, alternatives: int | None) -> None:
        self._masks: dict[tuple[Hashable, int], list[int]] = {}
        self._alternatives = alternatives
        self.size = 0
        self.is_pruned = False

    def add(self, configuration: Configuration) -> bool:
        """Add a configuration unless it is dominated. Return whether it was added."""
        state, done, maybe = configuration
        known = self._masks.setdefault((state, done), [])
        if any(other & maybe == other for other in known):
            return False
        if self._alternatives is not None and len(known) >= self._alternatives:
            self.is_pruned = True
            return False
        known.append(maybe)
        self.size += 1
        return True

    def undominated(self) -> set[Configuration]:
        """Return the configurations that no other one dominates."""
        kept: set[Configuration] = set()
        for (state, done), masks in self._masks.items():
            for mask in masks:
                if not any(other != mask and other & mask == other for other in masks):
                    kept.add((state, done, mask))
        return kept


def check_partitions(
    name: str,
    partitions: Iterable[tuple[str, Sequence[Operation]]],
    model_for: Callable[[Sequence[Operation]], Model],
    time_limit_s: float,
) -> Result:
    """Check every partition against its own model, within one shared time limit."""
    result = Result(name)
    began_s = time.monotonic()
    deadline = Deadline(time_limit_s)
    met = 0
    for key, operations in partitions:
        happened = [operation for operation in operations if operation.may_have_happened]
        model = model_for(happened)
        calls = [call for operation in happened if (call := model.call(operation)) is not None]
        result.operations += len(calls)
        search = LinearizationSearch(model, deadline, kept=FIRST_PASS_CONFIGURATIONS)
        try:
            stuck = search.run(calls)
            if stuck is not None and search.is_pruned:
                search = LinearizationSearch(model, deadline)
                stuck = search.run(calls)
        except Undecided as reason:
            result.undecided = f"{key}: {reason}"
            if deadline.has_passed():
                break
            continue
        met += search.visited_count
        if stuck is not None:
            _report(result, key, stuck, calls)
    result.stats["configurations"] = met
    result.seconds = time.monotonic() - began_s
    return result


def _report(result: Result, key: str, stuck: SearchFailure, calls: Sequence[Call]) -> None:
    culprit = stuck.call.operation
    past = [call.operation for call in calls if call.operation.end < culprit.end]
    context = sorted(past, key=lambda operation: operation.end)[-SHOWN_CONTEXT:]
    states = ", ".join(str(state) for state in stuck.states)
    result.add(
        "not linearizable",
        f"{describe(culprit)}: no order explains it; possible states of {key!r} before: {states}",
        culprit,
        *context,
        *(call.operation for call in stuck.open_calls if call.has_response),
    )


def check_registers(operations: Sequence[Operation], *, time_limit_s: float = 60.0) -> Result:
    """Check a register workload, key by key.

    The model uses revisions if every response has one. Serializable reads are not part of the
    search; each is checked against the revision that it reports. Revisions belong to the whole
    store, so their order is also checked against real time across keys.
    """

    def model_for(group: Sequence[Operation]) -> Model:
        succeeded = [operation for operation in group if operation.is_ok]
        if all(operation.revision is not None for operation in succeeded):
            return RevisionRegisterModel()
        return RegisterModel()

    groups = by_key(operations).items()
    result = check_partitions("linearizable", groups, model_for, time_limit_s)
    check_stale_registers(result, operations)
    check_order(result, ((each, is_write(each)) for each in with_revisions(operations)))
    return result


def is_write(operation: Operation) -> bool:
    """Return whether a successful register or set operation changed the store."""
    return operation.f != "read" and bool(operation.extra.get("succeeded", True))


def check_membership(operations: Sequence[Operation], *, time_limit_s: float = 60.0) -> Result:
    """Check that membership changes and member lists are linearizable.

    The initial members come from a list that completed before the first change was requested.
    Without such a list, the result is undecided.
    """
    first = next((each for each in operations if each.is_ok and each.f == "list"), None)
    if first is None or any(each.f != "list" and each.start < first.end for each in operations):
        return Result("membership", undecided="no list of members before the first change")
    initial = [(member["peer"], bool(member["learner"])) for member in first.response]
    observed = without_unobserved_members(operations)
    return check_partitions("membership", [("members", observed)], lambda _: MembershipModel(initial), time_limit_s)


def without_unobserved_members(operations: Sequence[Operation]) -> list[Operation]:
    """Drop the changes of unknown outcome that concern members which no client ever observed.

    If no successful list or change mentions a member, all changes to that member can be removed
    from any valid order, because a list between them would have shown the member. Dropping them
    loses no valid order and saves the search from trying every position for them.
    """
    seen: set[str] = set()
    for each in operations:
        if each.is_ok and each.f == "list":
            seen |= {member["peer"] for member in each.response}
        elif each.is_ok:
            seen.add(each.request["peer"])
    return [each for each in operations if each.f == "list" or each.request["peer"] in seen]
