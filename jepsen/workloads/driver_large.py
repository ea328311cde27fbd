"""The ``driver-large`` workload: ``driver-append``, with appends that rewrite a large table.

Each transaction is therefore replicated in parts, and must still be atomic on every member. Every
row carries the number of the last append. A read that finds two numbers, or not that of the newest
element, has seen part of a transaction.

The servers split transactions above 64 KiB here, so that many fit into a run. The ``driver-huge``
workload keeps the default limit and writes 12 MiB at a time.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, ClassVar

from jepsen.checkers.atomicity import check_atomicity
from jepsen.checkers.result import Result
from jepsen.controls import SMALL_PARTS
from jepsen.history import Event, Operation
from jepsen.workloads.driver_append import DriverAppends
from jepsen.workloads.session import Reply

FILLER_BYTES = 3800
"""Large enough that each row has its own page."""
SMALL_ROWS = 40
HUGE_ROWS = 3_000
SCHEMA = """
CREATE TABLE elements(id INTEGER PRIMARY KEY, list TEXT NOT NULL, element INTEGER NOT NULL);
CREATE INDEX elements_by_list ON elements(list);
INSERT INTO elements(list, element) VALUES('', 0);
CREATE TABLE ballast(id INTEGER PRIMARY KEY, mark INTEGER NOT NULL, filler BLOB NOT NULL);
WITH RECURSIVE numbers(n) AS (VALUES(1) UNION ALL SELECT n + 1 FROM numbers WHERE n < {rows})
INSERT INTO ballast SELECT n, 0, zeroblob({filler}) FROM numbers;
CREATE VIEW book AS SELECT list, element FROM elements;
CREATE TRIGGER write_large INSTEAD OF INSERT ON book BEGIN
    INSERT INTO elements(list, element) VALUES(new.list, new.element);
    UPDATE ballast SET mark = new.element, filler = randomblob({filler});
END;
"""
APPEND = "INSERT INTO book(list, element) VALUES(?, ?)"
READ = """SELECT min(mark), max(mark), count(*),
    (SELECT element FROM elements ORDER BY id DESC LIMIT 1),
    (SELECT group_concat(element, ' ' ORDER BY id) FROM elements WHERE list = ?)
FROM ballast"""


class DriverLarge(DriverAppends):
    """Runs transactions that exceed a lowered limit, and so are replicated in parts."""

    name = "driver-large"
    key_prefix = "l"
    lowered_limits: ClassVar[tuple[str, ...]] = (SMALL_PARTS,)
    rows: ClassVar[int] = SMALL_ROWS

    def schema(self) -> str:
        return SCHEMA.format(rows=self.rows, filler=FILLER_BYTES)

    def check(self, operations: Sequence[Operation], events: Sequence[Event]) -> list[Result]:
        return [*super().check(operations, events), check_atomicity(operations, rows=self.rows)]

    def to_reply(self, done: Sequence[Any]) -> Reply:
        marks = [found for *_, found in done if found is not None]
        return Reply([micro[:3] for micro in done], {"marks": marks})

    def run(self, connection: Any, name: str, key: str, value: Any, **how: str) -> Sequence[Any]:
        if name == "append":
            connection.execute(APPEND, (key, value))
            return [name, key, value, None]
        *marks, elements = connection.execute(READ, (key,), **how).fetchone()
        return [name, key, [int(one) for one in (elements or "").split()], marks]


class DriverHuge(DriverLarge):
    """Runs transactions that exceed the default limit, and so are replicated in parts."""

    name = "driver-huge"
    in_matrix = False
    lowered_limits = ()
    rows = HUGE_ROWS
