"""The ``driver-append`` workload: programs that append to and read lists through the driver.

Half of the programs use the default isolation level, and the others cover every other level. Reads
before the first write are recorded as separate steps, and ``checkers/isolation.py`` groups the
steps into transactions. Lists are stored in four ways, so that a statement does not always touch
the table that it names: as rows, as a growing text, as rows behind a view, and as a text that a
trigger writes.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from random import Random
from typing import Any, ClassVar

from jepsen.checkers.isolation import group_transactions
from jepsen.checkers.list_append import check_list_append
from jepsen.checkers.result import Result
from jepsen.checkers.staleness import check_staleness
from jepsen.history import Event, Operation
from jepsen.workloads.driver import Connections, classify_exceptions
from jepsen.workloads.register import RotatingKeys
from jepsen.workloads.session import Reply, Session
from jepsen.workloads.workload import RunSize, Workload

LIVE_KEYS = 5
OPERATIONS_PER_KEY = 60
MAX_MICRO_OPERATIONS = 4
READ_SHARE = 0.5
UNDONE_SHARE = 0.1
STALENESS_MS = 500
STRICT, BOUNDED = "linearizable", f"bounded({STALENESS_MS / 1000})"
CONSISTENCIES = (STRICT, BOUNDED, "local")
LEVELS = (*("DEFERRED",) * 5, *("SERIALIZABLE",) * 3, "IMMEDIATE", None)
"""The isolation levels to draw from. None is autocommit, where several statements need a BEGIN."""
SCHEMA = """
CREATE TABLE elements(id INTEGER PRIMARY KEY, list TEXT NOT NULL, element INTEGER NOT NULL);
CREATE INDEX elements_by_list ON elements(list);
CREATE TABLE texts(list TEXT PRIMARY KEY, content TEXT NOT NULL) WITHOUT ROWID;
CREATE TABLE behind(id INTEGER PRIMARY KEY, list TEXT NOT NULL, element INTEGER NOT NULL);
CREATE VIEW front AS SELECT list, element, id FROM behind;
CREATE TRIGGER through INSTEAD OF INSERT ON front BEGIN
    INSERT INTO behind(list, element) VALUES(new.list, new.element);
END;
CREATE TABLE posts(id INTEGER PRIMARY KEY, list TEXT NOT NULL, element INTEGER NOT NULL);
CREATE TABLE feeds(list TEXT PRIMARY KEY, content TEXT NOT NULL);
CREATE TRIGGER feed AFTER INSERT ON posts BEGIN
    INSERT INTO feeds VALUES(new.list, new.element)
    ON CONFLICT DO UPDATE SET content = content || ' ' || excluded.content;
END;
"""
_ROWS = "SELECT group_concat(element, ' ' ORDER BY id) FROM {} WHERE list = ?"
_TEXT = "SELECT content FROM {} WHERE list = ?"
KINDS = (
    ("INSERT INTO elements(list, element) VALUES(?, ?)", _ROWS.format("elements")),
    (
        """INSERT INTO texts VALUES(?, ?)
        ON CONFLICT DO UPDATE SET content = content || ' ' || excluded.content""",
        _TEXT.format("texts"),
    ),
    ("INSERT INTO front(list, element) VALUES(?, ?)", _ROWS.format("front")),
    ("INSERT INTO posts(list, element) VALUES(?, ?)", _TEXT.format("feeds")),
)
"""The append and read statements of each kind of list. A list's number selects its kind."""

Micro = Sequence[Sequence[Any]]


class DriverAppends(Workload):
    """Runs programs of up to four statements, at every isolation level."""

    name = "driver-append"
    needs_sql = True
    uses_only_sql = True
    key_prefix: ClassVar[str] = "d"
    """The prefix of the lists' names, which is unique among the workloads."""

    def __init__(self, random: Random, scale: RunSize) -> None:
        super().__init__(random, scale)
        self.connections = Connections(self.name)
        self._keys = RotatingKeys(self.key_prefix, LIVE_KEYS, OPERATIONS_PER_KEY)
        self._used: dict[str, None] = {}
        self._values = iter(range(1, 1 << 40))
        self._programs = itertools.count()

    def open(self, session: Session) -> None:
        self.connections.create_database(session, self.schema())

    def step(self, session: Session) -> None:
        random = session.random
        micro: list[list[Any]] = []
        for key in self._keys.sample(random, MAX_MICRO_OPERATIONS):
            self._used[key] = None
            if random.random() < READ_SHARE:
                micro.append(["r", key, None])
            else:
                micro.append(["append", key, next(self._values)])
        level = random.choice(LEVELS)
        connection = self.connections.get(session, level)
        if connection is None:
            return
        if all(name == "r" for name, _, _ in micro):
            self._read(session, connection, micro[0], random.choice(CONSISTENCIES))
        elif level in ("DEFERRED", "SERIALIZABLE"):
            self._step_by_step(session, connection, micro, level)
        else:
            self._run_transaction(session, connection, micro, {"isolation": level or "AUTOCOMMIT"})

    def close(self, session: Session) -> None:
        """Read every list on each member, to reveal lost or duplicated elements."""

        def read(connection: Any) -> bool:
            return all(self._read(session, connection, ["r", key, None]) for key in self._used)

        self.connections.close()
        self.connections.on_each_member(session, read)

    def check(self, operations: Sequence[Operation], events: Sequence[Event]) -> list[Result]:
        return [check_list_append(group_transactions(operations)), check_staleness(operations)]

    def schema(self) -> str:
        """Return the script that creates the tables."""
        return SCHEMA

    def to_reply(self, done: Sequence[Any]) -> Reply:
        """Return the response of an operation, given its completed micro-operations."""
        return Reply(done)

    def run(self, connection: Any, name: str, key: str, value: Any, **how: str) -> Sequence[Any]:
        """Run one micro-operation as a statement, and return it with its result."""
        append, read = KINDS[int(key[1:]) % len(KINDS)]
        if name == "append":
            connection.execute(append, (key, value))
            return [name, key, value]
        row = connection.execute(read, (key,), **how).fetchone()
        return [name, key, [int(one) for one in ((row and row[0]) or "").split()]]

    def _read(self, session: Session, connection: Any, micro: Sequence[Any], consistency: str = STRICT) -> bool:
        """Read one list at the given consistency, and return whether the read succeeded."""
        extra: dict[str, Any] = {"serializable": consistency != STRICT}
        if consistency == BOUNDED:
            extra["max_staleness_ms"] = STALENESS_MS

        def work() -> Reply:
            with classify_exceptions():
                done = self.run(connection, *micro, consistency=consistency)
                connection.commit()
                return self.to_reply([done])

        done = session.record("txn", work, value=[micro], extra=extra, reads_only=True)
        if done is None:
            connection.rollback()
        return done is not None

    def _step_by_step(self, session: Session, connection: Any, micro: Micro, level: str) -> None:
        """Record each read before the first write separately, and the rest as one operation."""
        extra = {"isolation": level, "program": f"{self.key_prefix}{next(self._programs)}"}
        first = next(place for place, each in enumerate(micro) if each[0] == "append")
        for each in micro[:first]:

            def work(each: Sequence[Any] = each) -> Reply:
                with classify_exceptions():
                    return self.to_reply([self.run(connection, *each)])

            if session.record("txn", work, value=[each], extra=extra, reads_only=True) is None:
                connection.rollback()
                return
        self._run_transaction(session, connection, micro[first:], extra)

    def _undo(self, connection: Any, key: str) -> None:
        """Append an element and roll it back. The checker reports it if any read sees it."""
        connection.execute("SAVEPOINT undone")
        self.run(connection, "append", key, next(self._values))
        connection.execute("ROLLBACK TO undone")
        connection.execute("RELEASE undone")

    def _run_transaction(self, session: Session, connection: Any, micro: Micro, extra: dict[str, Any]) -> None:
        """Run statements as one transaction and commit it."""

        def work() -> Reply:
            with classify_exceptions():
                if connection.isolation_level == "IMMEDIATE":
                    connection.execute("BEGIN IMMEDIATE")
                elif connection.isolation_level is None and len(micro) > 1:
                    connection.execute("BEGIN")
                done: list[Sequence[Any]] = []
                for each in micro:
                    if done and session.random.random() < UNDONE_SHARE:
                        self._undo(connection, each[1])
                    done.append(self.run(connection, *each))
                connection.commit()
                return self.to_reply(done)

        reads_only = all(name == "r" for name, _, _ in micro)
        done = session.record("txn", work, value=micro, extra=extra, reads_only=reads_only)
        if done is None:
            connection.rollback()
