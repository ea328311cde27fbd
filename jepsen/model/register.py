"""Models of one key as a compare-and-swap register, with and without etcd's revisions."""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass
from typing import Any, Protocol

from jepsen.history import INFO, Operation


@dataclass(frozen=True, slots=True)
class Call:
    """An operation in the form that models and the linearizability search use.

    ``rank`` is its position in revision order, if the response reveals it. ``has_response`` is
    false if the outcome is unknown. Calls with the same ``effect_key`` have the same effect.
    """

    operation: Operation
    f: str
    request: Any
    response: Any
    revision: int | None
    rank: int | None
    has_response: bool
    is_read_only: bool
    effect_key: Hashable


class Model(Protocol):
    """A sequential specification whose states are hashable values."""

    def initial(self) -> Hashable:
        """Return the state before the first operation."""

    def call(self, operation: Operation) -> Call | None:
        """Convert an operation to a call; None if it does not constrain the order."""

    def step(self, state: Any, call: Call) -> Hashable | None:
        """Return the state after a call, or None if its response is impossible in this state.

        No state may be None. A call of unknown outcome that would change nothing also returns None,
        because the search gains nothing by trying it.
        """


def read_rank(revision: int | None) -> int | None:
    """Return the rank of a read at a revision: after the write that made the revision."""
    return None if revision is None else 2 * revision + 1


def write_rank(revision: int | None) -> int | None:
    """Return the rank of the write that made a revision."""
    return None if revision is None else 2 * revision


def register_call(operation: Operation) -> Call | None:
    """Convert a register operation to a call; None for a read that is serializable or got no response."""
    unknown = operation.type == INFO
    if operation.f == "read" and (unknown or operation.serializable):
        return None
    revision = operation.revision
    changed = operation.f != "read" and bool(operation.extra.get("succeeded", True))
    return Call(
        operation=operation,
        f=operation.f,
        request=operation.request,
        response=operation.response,
        revision=revision,
        rank=write_rank(revision) if changed else read_rank(revision),
        has_response=not unknown,
        is_read_only=not changed,
        effect_key=(operation.f, str(operation.request)),
    )


class RegisterModel:
    """The model of a register without revisions. The state is the tuple (value,)."""

    def initial(self) -> Hashable:
        """Return the state of a key that was never written."""
        return (None,)

    def call(self, operation: Operation) -> Call | None:
        """Convert an operation to a call; None if it does not constrain the order."""
        return register_call(operation)

    def step(self, state: tuple[Any], call: Call) -> Hashable | None:
        """Return the state after a call, or None if the call is impossible in this state."""
        (value,) = state
        if call.f == "read":
            return state if call.response == value else None
        if call.f == "write":
            return (call.request,)
        old, new = call.request
        if call.has_response and not call.operation.extra.get("succeeded", True):
            return state if value != old else None
        return (new,) if value == old else None


@dataclass(frozen=True, slots=True)
class VersionedValue:
    """A key's value, its mod revision (exact or a lower bound), and the last seen revision."""

    value: Any
    mod_revision: int
    is_exact: bool
    seen_revision: int


class RevisionRegisterModel:
    """The model of an etcd key, where each response carries the revision of the store.

    A write gets a revision above all revisions seen so far. A read or a failed swap reports a
    revision at least as high, and its ``mod_revision`` identifies the write that it saw.
    """

    def initial(self) -> Hashable:
        """Return the state of a key that was never written."""
        return VersionedValue(None, 0, True, 0)

    def call(self, operation: Operation) -> Call | None:
        """Convert an operation to a call; None if it does not constrain the order."""
        return register_call(operation)

    def step(self, state: VersionedValue, call: Call) -> Hashable | None:
        """Return the state after a call, or None if the call is impossible in this state."""
        if call.f == "read":
            return self._observe(state, call) if call.response == state.value else None
        if call.f == "write":
            return self._write(state, call, call.request)
        old, new = call.request
        if call.has_response and not call.operation.extra.get("succeeded", True):
            return self._observe(state, call) if state.value != old else None
        return self._write(state, call, new) if state.value == old else None

    def _write(self, state: VersionedValue, call: Call, value: Any) -> VersionedValue | None:
        least = _min_revision(state)
        if call.revision is None:
            # A blind write also discards the count of unknown writes before it. Otherwise
            # equivalent states would differ.
            before = least if call.f == "cas" else state.seen_revision
            return VersionedValue(value, before + 1, False, state.seen_revision)
        if call.revision <= least:
            return None
        extra = call.operation.extra
        if "prev" in extra and not _matches_state(extra["prev"], state):
            return None
        return VersionedValue(value, call.revision, True, call.revision)

    def _observe(self, state: VersionedValue, call: Call) -> VersionedValue | None:
        least = _min_revision(state)
        revision = least if call.revision is None else call.revision
        if revision < least:
            return None
        mod = call.operation.extra.get("mod_revision")
        if mod is None:
            return VersionedValue(state.value, state.mod_revision, state.is_exact, revision)
        if mod > revision or (mod != state.mod_revision if state.is_exact else mod < state.mod_revision):
            return None
        return VersionedValue(state.value, mod, True, revision)


def _min_revision(state: VersionedValue) -> int:
    """Return a lower bound on the revision of the store."""
    return max(state.seen_revision, state.mod_revision)


def _matches_state(pair: Any, state: VersionedValue) -> bool:
    """Return whether the previous pair in a response matches the state."""
    if pair is None:
        return state.value is None
    mod = pair["mod_revision"]
    agrees = mod == state.mod_revision if state.is_exact else mod >= state.mod_revision
    return bool(agrees and pair["value"] == state.value)
