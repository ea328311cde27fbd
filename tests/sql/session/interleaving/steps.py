"""Programs, their steps, and the outcome of a step on a connection with the interface of ``sqlite3``."""

from __future__ import annotations

import os
import sqlite3
import zlib
from dataclasses import dataclass, fields

CLUSTER_KINDS = ("leader", "dump", "restore")  # these steps belong to no connection
WRITE_KINDS = ("write", "many", "copy", "ddl", "blob", "script")
LOCAL_KINDS = ("pragma", "counters", "path", "begin", "rollback")  # their outcomes do not depend on the data
COUNTERS = "SELECT changes() AS changes, total_changes() AS total, last_insert_rowid() AS rowid"
SQLITE_BUSY, SQLITE_READONLY, SQLITE_BUSY_SNAPSHOT = 5, 8, 517


@dataclass(frozen=True)
class Step:
    """One call of a program.

    ``kind`` is known from the grammar, so the comparison never parses SQL. ``values`` holds the
    parameters, the parameter sets of "many", the query of "copy", the statements of "script" and
    "restore", or the rowid and the data of "blob". ``form`` selects among ways to make the call.
    """

    connection: int
    kind: str
    sql: str = ""
    values: tuple = ()
    form: str = ""

    def __str__(self):
        actor = "cluster" if self.kind in CLUSTER_KINDS else f"c{self.connection}"
        parts = (actor, self.kind, self.form and f"({self.form})", self.sql, self.values and repr(self.values))
        return " ".join(part for part in parts if part)


@dataclass(frozen=True)
class Settings:
    """The settings of one connection. The level "ALWAYS" stands for sqlite3's ``autocommit=False``."""

    level: str | None = None
    consistency: str = "linearizable"
    functions: tuple[str, ...] = ()


@dataclass(frozen=True)
class Program:
    seed: int
    interface: str
    features: frozenset[str]
    connections: tuple[Settings, ...]
    steps: tuple[Step, ...]

    def __str__(self):
        used = sorted({step.connection for step in self.steps if step.kind not in CLUSTER_KINDS})
        settings = [f"c{number}: {self.connections[number]}" for number in used]
        return "\n".join([f"seed {self.seed} through {self.interface}", *settings, *map(str, self.steps)])


@dataclass
class Outcome:
    """Everything that a program can observe of a step. None means that the interface does not report it."""

    error: int | str = 0  # SQLite's extended result code, or a name if the error has none
    error_class: str | None = None
    in_transaction: bool | None = None
    columns: list | None = None
    rows: list | None = None
    rowcount: int | None = None
    lastrowid: int | None = None
    total_changes: int | None = None
    calls: list | None = None
    message: str = ""  # never compared, because the wording depends on the version of SQLite
    is_lost: bool = False

    @property
    def is_conflict(self):
        return self.is_lost or self.error in (SQLITE_BUSY, SQLITE_BUSY_SNAPSHOT)

    def differences(self, other, ignored=()):
        """Return the names of the fields that both outcomes report, with different values or types."""
        names = [field.name for field in fields(self) if field.name not in ("message", "is_lost", *ignored)]
        pairs = {name: (getattr(self, name), getattr(other, name)) for name in names}
        return [name for name, (one, two) in pairs.items() if None not in (one, two) and repr(one) != repr(two)]

    def __str__(self):
        shown = {name: value for name, value in vars(self).items() if value is not None}
        return ", ".join(f"{name}={value!r:.400}" for name, value in shown.items() if value or name == "rows")


class Difference(Exception):
    """The product did something that neither ``sqlite3`` nor an accepted difference explains."""

    def __init__(self, aspect, step, found, expected):
        super().__init__(f"{aspect} at: {step or 'the end'}\n  product: {found}\n  sqlite3: {expected}")
        self.aspect, self.step, self.found = aspect, step, found

    @property
    def group(self):
        """A key that differences with the same cause are likely to share."""
        return self.aspect, self.step.kind if self.step else "end", getattr(self.found, "error", 0)


class Integer:
    """A number that is no ``int``, as NumPy's integers are."""

    def __init__(self, value):
        self._value = value

    def __index__(self):
        return self._value


class Longest:
    def __init__(self):
        self._length = 0

    def step(self, value):
        self._length = max(self._length, len(str(value)))

    def finalize(self):
        return self._length


def _order(one, two):
    return (one > two) - (one < two)


def _picky(value):
    if value == 2:
        raise ValueError("2 is refused")
    return value


FUNCTIONS = {
    "twice": lambda value: None if value is None else value * 2,
    "shout": lambda value: f"{value} loud",
    "crc": lambda value: zlib.crc32(repr(value).encode()),
    "picky": _picky,
    "regexp": lambda pattern, text: str(pattern) in str(text),
    "upper": lambda value: str(value).upper(),
    "lower": lambda value: str(value).lower(),
}
COLLATIONS = {
    "backwards": lambda one, two: _order(two, one),
    "boxed": lambda one, two: Integer(_order(one, two)),
    "NOCASE": lambda one, two: _order(one.lower(), two.lower()),
}


def register(connection, names):
    """Register the named functions and collations. Return the list that records the calls of ``note``."""
    calls = []
    for name in names:
        if name == "note":
            connection.create_function(name, 1, lambda value: calls.append(value) or value)
        elif name == "longest":
            connection.create_aggregate(name, 1, Longest)
        elif name in COLLATIONS:
            connection.create_collation(name, COLLATIONS[name])
        else:
            connection.create_function(name, 2 if name == "regexp" else 1, FUNCTIONS[name], deterministic=True)
    return calls


def ordered(step, rows):
    """Return rows in an order that does not depend on the query planner."""
    rows = [tuple(row) for row in rows]
    return rows if step.kind == "read" and "ORDER BY" in step.sql else sorted(rows, key=repr)


def script_text(statements):
    return "".join(f"{sql};\n" for sql in statements)


def failure(error):
    """Return the outcome of an exception of ``sqlite3`` or of the driver."""
    classes = type(error).__mro__
    name = next((one.__name__ for one in classes if one.__module__ == "sqlite3"), classes[0].__name__)
    is_lost = any(one.__name__ == "TransactionLost" for one in classes)
    return Outcome(getattr(error, "sqlite_errorcode", None) or name, name, message=str(error), is_lost=is_lost)


class Client:
    """Runs steps on a connection of ``sqlite3``, or on one with the same interface."""

    def __init__(self, connection, functions):
        self.connection = connection
        self._calls = register(connection, functions)

    def run(self, step):
        self._calls.clear()
        try:
            outcome = self._call(step)
            outcome.calls = sorted(self._calls, key=repr)
        except sqlite3.Error as error:
            outcome = failure(error)
        outcome.total_changes, outcome.in_transaction = self.connection.total_changes, self.connection.in_transaction
        return outcome

    def close(self):
        self.connection.close()

    def _call(self, step):
        connection = self.connection
        if step.kind in ("commit", "rollback") and not step.sql:
            getattr(connection, step.kind)()
            return Outcome()
        if step.kind == "script":
            connection.executescript(script_text(step.values))
            return Outcome()
        if step.kind == "blob":
            with connection.blobopen("item", "data", step.values[0]) as blob:
                blob.write(step.values[1][: len(blob)])
                blob.seek(0)
                return Outcome(rows=[(blob.read(),)] if step.form == "read" else None)
        if step.kind in ("many", "copy"):
            sets = connection.execute(step.values[0]) if step.kind == "copy" else step.values
            sets = (tuple(one) for one in sets) if step.form == "generator" else sets
            return Outcome(rowcount=connection.executemany(step.sql, sets).rowcount)
        cursor = connection.execute(step.sql, step.values)
        rows = ordered(step, cursor.fetchall())
        if step.kind == "path":
            return Outcome(rows=[(os.path.basename(path),) for _, name, path in rows if name == "main"])
        columns = [column[0] for column in cursor.description or ()]
        lastrowid = (
            (cursor.lastrowid or 0) if step.kind == "write" and " INTO " in step.sql.replace("\n", " ") else None
        )
        return Outcome(columns=columns, rows=rows, rowcount=cursor.rowcount, lastrowid=lastrowid)
