"""Checks that a bounded-staleness read contains every write acknowledged before its bound."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from jepsen.checkers.result import Result, describe
from jepsen.history import Operation

MILLISECOND_NS = 1_000_000


def check_staleness(operations: Sequence[Operation]) -> Result:
    """Check the reads of an append workload that have ``max_staleness_ms``."""
    result = Result("staleness")
    appended: dict[str, list[tuple[int, int, Operation]]] = defaultdict(list)
    succeeded = [each for each in operations if each.f == "txn" and each.is_ok]
    for operation in succeeded:
        assert operation.completion is not None
        for name, key, value in operation.response:
            if name == "append":
                appended[key].append((operation.completion.time_ns, value, operation))
    for read in succeeded:
        bound_ms = read.extra.get("max_staleness_ms")
        if bound_ms is None:
            continue
        result.operations += 1
        since_ns = read.invocation.time_ns - bound_ms * MILLISECOND_NS
        for _, key, values in read.response:
            for time_ns, value, writer in appended[key]:
                if time_ns < since_ns and value not in values:
                    text = f"{describe(read)} lacks {describe(writer)} after {bound_ms} ms"
                    result.add("too stale", text, writer, read)
    return result
