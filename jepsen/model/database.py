"""The model of one database name: whether the database exists, its quota, and its value."""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, replace
from typing import Any

from jepsen.history import Operation
from jepsen.model.register import Call

DONE, EXISTS, MISSING, FULL = "done", "exists", "missing", "full"
GROWTH_BYTES = 100_000
"""How much a ``grow`` adds to a database. Quotas are either smaller or far larger."""
OBSERVATIONS = frozenset({"list", "read", "grow"})


@dataclass(frozen=True, slots=True)
class DatabaseState:
    """The state of one database name."""

    exists: bool = False
    quota_bytes: int = 0
    value: int | None = None


class DatabaseModel:
    """The sequential specification of the calls on one name, which jepsen/README.md lists."""

    def __init__(self, name: str) -> None:
        self._name = name

    def initial(self) -> Hashable:
        """Return the state before the first operation."""
        return DatabaseState()

    def call(self, operation: Operation) -> Call | None:
        """Return the call of an operation; None for an observation without a result."""
        is_observation = operation.f in OBSERVATIONS
        if is_observation and not operation.is_ok:
            return None
        request, reply = operation.request or {}, operation.response
        if operation.f == "list":
            reply = reply.get(self._name)
        is_refused = operation.is_ok and reply in (EXISTS, MISSING)
        return Call(
            operation=operation,
            f=operation.f,
            request=request,
            response=reply,
            revision=None,
            rank=None,
            has_response=operation.is_ok,
            is_read_only=is_observation or is_refused,
            effect_key=(operation.f, request.get("quota_bytes"), request.get("value")),
        )

    def step(self, state: DatabaseState, call: Call) -> Hashable | None:
        """Return the state after a call; None if the call cannot have had its result."""
        after, reply = _execute(state, call.f, call.request)
        if call.has_response:
            return after if reply == call.response else None
        return after if after != state else None


def _execute(state: DatabaseState, f: str, request: Any) -> tuple[DatabaseState, Any]:
    """Return the next state and the correct result."""
    if f == "list":
        return state, state.quota_bytes if state.exists else None
    if f == "create":
        if state.exists:
            return state, DONE if request["if_absent"] else EXISTS
        return DatabaseState(exists=True, quota_bytes=request["quota_bytes"]), DONE
    if f == "drop":
        return DatabaseState(), DONE if state.exists or request["if_exists"] else MISSING
    return _use(state, f, request) if state.exists else (state, MISSING)


def _use(state: DatabaseState, f: str, request: Any) -> tuple[DatabaseState, Any]:
    """Like ``_execute``, for the calls that need the database to exist."""
    if f == "quota":
        return replace(state, quota_bytes=request["quota_bytes"]), DONE
    if f == "grow":
        return state, FULL if 0 < state.quota_bytes < GROWTH_BYTES else DONE
    if f == "swap":
        return replace(state, value=request["value"]), [state.value]
    return state, [state.value]
