"""The model of a fact: a boolean register that is initially false."""

from __future__ import annotations

from collections.abc import Hashable

from jepsen.history import Operation
from jepsen.model.register import Call

FactName = tuple[str, str, str | int]


class FactModel:
    """The sequential specification of a boolean register."""

    def initial(self) -> Hashable:
        """Return the state before the first operation."""
        return False

    def call(self, operation: Operation) -> Call | None:
        """Return None. The caller builds the calls with ``write_call`` and ``read_call``."""

    def step(self, state: bool, call: Call) -> Hashable | None:
        """Return the state after a call, or None if the call's response is impossible."""
        if call.is_read_only:
            return state if call.response == state else None
        if not call.has_response and call.request == state:
            return None
        return bool(call.request)


def write_call(operation: Operation, value: bool) -> Call:
    """Return a call that sets a fact to ``value``, or may do so later if its outcome is unknown."""
    return Call(
        operation=operation,
        f="write",
        request=value,
        response=None,
        revision=None,
        rank=None,
        has_response=operation.is_ok,
        is_read_only=False,
        effect_key=value,
    )


def read_call(operation: Operation, value: bool) -> Call:
    """Return a call that observed ``value`` as the state of a fact."""
    return Call(
        operation=operation,
        f="read",
        request=None,
        response=value,
        revision=None,
        rank=None,
        has_response=True,
        is_read_only=True,
        effect_key=value,
    )
