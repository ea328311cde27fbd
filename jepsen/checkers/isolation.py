"""Groups the statements of a program into transactions, according to its isolation level.

SQLite is strictly serializable on one file. A transaction sees the state at its first read, and its
first write is refused if another transaction has written since. The apparent anomalies that
programs see come only from where their transactions begin. This module therefore regroups a history
into the real transactions, and the checker allows no anomaly between those.

- AUTOCOMMIT: each statement is a transaction, unless the program executes BEGIN.
- DEFERRED: the transaction begins with the first write, as in Python's ``sqlite3``. Each earlier
  read is a transaction of its own, so an update may depend on a value that has changed.
- SERIALIZABLE: like DEFERRED, but the reads before an accepted write belong to its transaction.
- IMMEDIATE: the program executes BEGIN IMMEDIATE before its first statement.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from jepsen.history import Operation

READS_JOIN_WRITE_LEVEL = "SERIALIZABLE"


def group_transactions(operations: Sequence[Operation]) -> list[Operation]:
    """Return the transactions of a history, ordered by their start.

    An operation is a single statement or everything between BEGIN and COMMIT. Operations with the
    same ``extra.program`` are consecutive steps of one program, and only the last step writes. If
    that write was refused or its outcome is unknown, the preceding reads remain separate
    transactions.
    """
    transactions: list[Operation] = []
    programs: dict[str, list[Operation]] = {}
    for operation in operations:
        program = operation.extra.get("program")
        if program is None or operation.extra["isolation"] != READS_JOIN_WRITE_LEVEL:
            transactions.append(operation)
        else:
            programs.setdefault(program, []).append(operation)
    for steps in programs.values():
        last = steps[-1]
        writes = any(name != "r" for name, _, _ in last.request)
        transactions += [_merge_steps(steps)] if writes and last.is_ok else steps
    return sorted(transactions, key=lambda each: each.start)


def _merge_steps(steps: Sequence[Operation]) -> Operation:
    first, last = steps[0], steps[-1]
    assert last.completion is not None
    requested = [micro for step in steps for micro in step.request]
    results = [micro for step in steps for micro in step.response]
    return Operation(
        replace(first.invocation, value=requested, extra=last.invocation.extra), replace(last.completion, value=results)
    )
