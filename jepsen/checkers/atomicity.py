"""Checks that large transactions are atomic: each stamps every row, and a read sees one stamp."""

from __future__ import annotations

from collections.abc import Sequence

from jepsen.checkers.result import Result, describe
from jepsen.history import Operation


def check_atomicity(operations: Sequence[Operation], *, rows: int) -> Result:
    """Check that no read saw part of a transaction.

    For each read, ``extra.marks`` of the response holds the minimum and maximum stamp over all
    rows, the number of rows, and the number of the newest transaction that the read saw.
    """
    result = Result("whole")
    for operation in operations:
        if not operation.is_ok:
            continue
        for least, greatest, count, newest in operation.extra.get("marks", ()):
            result.operations += 1
            if count != rows:
                text = f"{count} rows instead of {rows}: {describe(operation)}"
                result.add("rows lost", text, operation)
            if not least == greatest == newest:
                text = f"marks from {least} to {greatest} after {newest}: {describe(operation)}"
                result.add("torn transaction", text, operation)
    if not result.operations:
        result.undecided = "nothing was read"
    return result
