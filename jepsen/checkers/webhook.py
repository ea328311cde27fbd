"""Checks the requests that the receiver of a webhook has accepted, including their duplicates.

The ``feed`` operations carry them as ``extra.requests``, in the order of their arrival. ``check_feed``
checks the transactions that remain without the duplicates.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from jepsen.checkers.result import Result
from jepsen.history import Operation


def check_webhook(operations: Sequence[Operation]) -> Result:
    """Check that every request is signed, leaves no gap, and repeats earlier events unchanged."""
    result = Result("webhook")
    events: dict[str, Any] = {}
    newest = ""
    for operation in operations:
        if operation.f != "feed" or operation.completion is None:
            continue
        for request in operation.completion.extra.get("requests", ()):
            result.operations += 1
            previous = request["previous"]
            if not request["is_signed"]:
                result.add("wrong signature", f"the request after {previous}", operation)
            if previous is not None and previous not in events:
                result.add("gap", f"a request continues from {previous}, which never arrived", operation)
            for sequence, content in request["events"]:
                if sequence not in events and sequence < newest:
                    result.add("out of order", f"{sequence} first arrived after {newest}", operation)
                if events.setdefault(sequence, content) != content:
                    result.add("changed duplicate", f"{sequence} arrived with different contents", operation)
                newest = max(newest, sequence)
    if not events:
        result.undecided = "the receiver got no request"
    return result
