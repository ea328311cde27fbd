"""Checks that creating, dropping, listing and using databases is linearizable for each name.

Every written value is unique, and every write returns the previous value. Therefore a lost write,
or a value from a dropped database of the same name, leaves the history without a valid order.
"""

from __future__ import annotations

from collections.abc import Sequence

from jepsen.checkers.linearizable import check_partitions
from jepsen.checkers.result import Result, by_key
from jepsen.history import Operation
from jepsen.model.database import DatabaseModel


def check_databases(operations: Sequence[Operation], *, time_limit_s: float = 60.0) -> Result:
    """Check the operations on each database name, together with all listings."""
    listings = [each for each in operations if each.f == "list" and each.is_ok]
    changes = by_key(each for each in _without_unseen_swaps(operations) if each.f != "list")
    names = sorted({*changes, *(name for listing in listings for name in listing.response)})
    partitions = [(name, [*changes.get(name, ()), *listings]) for name in names]
    models = map(DatabaseModel, names)
    result = check_partitions("databases", partitions, lambda _: next(models), time_limit_s)
    if not any(each.f == "swap" and isinstance(each.response, list) for each in operations):
        result.undecided = "no write to a database was acknowledged"
    return result


def _without_unseen_swaps(operations: Sequence[Operation]) -> list[Operation]:
    """Leave out the writes of unknown outcome whose value no operation returned.

    No result depends on them, so any valid order stays valid without them.
    """
    seen = {each.response[0] for each in operations if each.is_ok and isinstance(each.response, list)}
    return [each for each in operations if each.f != "swap" or each.is_ok or each.request["value"] in seen]
