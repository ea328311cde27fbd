"""Checks that a change feed delivers each acknowledged transaction once, complete and in order.

Clients append to lists (``txn``). Followers read the changes incrementally (``feed``, whose key
names the follower), and receive the appended elements of each transaction.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from jepsen.checkers.result import Result, by_key, describe
from jepsen.history import FAIL, Operation


def check_feed(operations: Sequence[Operation]) -> Result:
    """Check the changes that each follower received, from the first transaction to the last."""
    result = Result("feed")
    writers: dict[tuple[str, Any], Operation] = {}
    for operation in operations:
        if operation.f == "txn":
            writers |= dict.fromkeys(_appends(operation), operation)
    followers = by_key(each for each in operations if each.f == "feed" and each.is_ok)
    for follower, readings in followers.items():
        delivered = [(reading, one) for reading in readings for one in reading.response]
        _check_delivered(result, writers, delivered)
        if not (readings[-1].completion and readings[-1].completion.extra.get("whole")):
            result.undecided = f"follower {follower} did not reach the end of the feed"
            continue
        known = {(key, value) for _, one in delivered for key, value in one}
        for append, operation in writers.items():
            if operation.is_ok and append not in known:
                result.add("not told", f"{append} of {describe(operation)}", operation)
    if not followers:
        result.undecided = "no client read the feed"
    return result


def _check_delivered(
    result: Result,
    writers: dict[tuple[str, Any], Operation],
    delivered: Sequence[tuple[Operation, Sequence[Sequence[Any]]]],
) -> None:
    seen: set[int] = set()
    latest: Operation | None = None  # of the transactions delivered so far, the last to start
    for reading, elements in delivered:
        appends = [(key, value) for key, value in elements]
        matching_writers = {writers[one].start: writers[one] for one in appends if one in writers}
        result.operations += 1
        if len(matching_writers) != 1 or not all(one in writers for one in appends):
            result.add("no one's", f"{appends} is no transaction", reading, *matching_writers.values())
            continue
        (writer,) = matching_writers.values()
        if writer.type == FAIL:
            result.add("never happened", describe(writer), reading, writer)
        if sorted(appends) != sorted(_appends(writer)):
            result.add("not whole", f"{appends} of {describe(writer)}", reading, writer)
        if writer.start in seen:
            result.add("told twice", describe(writer), reading, writer)
        seen.add(writer.start)
        if latest is not None and writer.end < latest.start:
            text = f"{describe(writer)} was over before {describe(latest)}"
            result.add("out of order", text, writer, latest)
        if latest is None or writer.start > latest.start:
            latest = writer


def _appends(operation: Operation) -> list[tuple[str, Any]]:
    return [(key, value) for name, key, value in operation.request if name == "append"]
