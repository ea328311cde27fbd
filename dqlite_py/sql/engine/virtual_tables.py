"""SQL over virtual tables that are implemented in Python.

Statements run on a separate in-memory connection that has only these tables. No statement can
therefore reach any other data.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Protocol, cast

import apsw

from dqlite_py.sql.engine.statements import Row, Value

_EQ, _LT, _LE = (apsw.SQLITE_INDEX_CONSTRAINT_EQ, apsw.SQLITE_INDEX_CONSTRAINT_LT, apsw.SQLITE_INDEX_CONSTRAINT_LE)
_GE, _GT, _GLOB = (apsw.SQLITE_INDEX_CONSTRAINT_GE, apsw.SQLITE_INDEX_CONSTRAINT_GT, apsw.SQLITE_INDEX_CONSTRAINT_GLOB)
_WILDCARD = re.compile(r"[*?\[]")
_TERMS = {_EQ: "=", _LT: "<", _LE: "<=", _GE: ">=", _GT: ">"}  # operators that an index supports
_SCAN_COST = 1e6
_MASK_BITS = 63  # SQLite's column mask has one shared bit for the columns from here on


@dataclass(frozen=True, slots=True)
class TableScanRequest:
    """The rows and columns that a statement needs from a virtual table.

    The table may return more rows than requested, because SQLite checks the constraints again.
    """

    arguments: tuple[Value, ...]  # of a table-valued function
    start_key: bytes  # inclusive
    end_key: bytes | None  # exclusive; None for no upper bound
    columns: frozenset[str]  # including indexes; other columns may be NULL
    index_name: str  # the index to use; empty for none
    # (operator, value) pairs on the indexed expression.
    index_constraints: tuple[tuple[str, Value], ...]


class VirtualTableSource(Protocol):
    """The interface of a virtual table implemented in Python: its columns, indexes and rows.

    If ``keyed`` is true, scans can be limited to a range of the first column. SQLite tells a
    virtual table only about constraints on columns. Each indexed expression is therefore declared
    as a hidden column, named by its position in ``indexes``; see ``index_rewrite``.
    """

    columns: tuple[str, ...]
    parameters: tuple[str, ...]  # if not empty, it is a table-valued function with these parameters
    keyed: bool
    indexes: Mapping[str, str]  # the expression of each index, by name

    def rows(self, wanted: TableScanRequest) -> Iterator[Row]:
        """Yield the rows that ``wanted`` requests, in any order.

        Each row has the table's columns, followed by the value of each indexed expression. The
        iterator is closed when no more rows are needed.
        """


@contextmanager
def connect_virtual_tables(tables: Mapping[str, VirtualTableSource]) -> Iterator[object]:
    """Yield an in-memory connection with ``tables``, for a ``StatementRunner`` on one thread."""
    connection = apsw.Connection(":memory:")
    try:
        for name, table in tables.items():
            connection.create_module(
                name, cast("Any", _Module(table)), use_bestindex_object=True, eponymous_only=True, read_only=True
            )
        connection.execute("PRAGMA temp_store = 2; PRAGMA query_only = 1").fetchall()
        yield connection
    finally:
        connection.close(True)


class _Module:
    """The SQLite virtual table module for one table."""

    def __init__(self, table: VirtualTableSource) -> None:
        self._table = table

    def Connect(self, *_: Any) -> tuple[str, _Table]:  # noqa: N802 (apsw's names)
        """Return the CREATE TABLE statement that declares the virtual table, and the table object."""
        table = self._table
        hidden = [f"{name} HIDDEN" for name in table.parameters]
        hidden += [f"[{number}] HIDDEN" for number in range(len(table.indexes))]
        return f"CREATE TABLE x({', '.join([*table.columns, *hidden])})", _Table(table)


class _Table:
    def __init__(self, table: VirtualTableSource) -> None:
        self._table = table
        self._names = (*table.columns, *table.parameters, *table.indexes)

    def BestIndexObject(self, info: apsw.IndexInfo) -> bool:  # noqa: N802
        """Choose the constraints to pass to the table. SQLite still checks all of them itself."""
        table, own = self._table, len(self._table.columns)
        given: dict[int, int] = {}  # constraints on parameters
        # For the key and each index: the operator of each constraint.
        terms: dict[str, dict[int, int]] = {}
        for number in range(info.nConstraint):
            column = info.get_aConstraint_iColumn(number)
            operation = info.get_aConstraint_op(number)
            if own <= column < own + len(table.parameters):
                if operation == _EQ:
                    if not info.get_aConstraint_usable(number):
                        return False
                    given[number] = column - own
            elif (
                self._supports(column, operation)
                and info.get_aConstraint_usable(number)
                and info.get_aConstraint_collation(number) == "BINARY"
            ):
                terms.setdefault(self._names[column], {})[number] = operation
        if len(set(given.values())) != len(table.parameters):
            raise ValueError(f"the function takes {len(table.parameters)} argument(s)")
        costs = {self._cost(name, found.values()): name for name, found in terms.items()}
        info.estimatedCost = min(costs, default=_SCAN_COST)
        name = costs.get(info.estimatedCost, "")
        plan = {number: f"p{parameter}" for number, parameter in given.items()}
        plan |= {number: f"{name}:{operation}" for number, operation in terms.get(name, {}).items()}
        for place, number in enumerate(plan, 1):
            info.set_aConstraintUsage_argvIndex(number, place)
            info.set_aConstraintUsage_omit(number, number in given)
        used = info.colUsed
        names = [n for i, n in enumerate(self._names) if i >= _MASK_BITS or i in used]
        info.idxStr = f"{' '.join(plan.values())}|{' '.join(names)}"
        return True

    def _supports(self, column: int, operation: int) -> bool:
        """Return whether the table can use a constraint, which must be on its key or an index."""
        if column == 0:
            return self._table.keyed and (operation in _TERMS or operation == _GLOB)
        return column >= len(self._names) - len(self._table.indexes) and operation in _TERMS

    def _cost(self, name: str, operations: Iterable[int]) -> float:
        """Return the estimated cost of a lookup for SQLite's query planner, in arbitrary units.

        An equality is cheaper than a range, and the table's key is cheaper than a secondary index.
        """
        by_index = name in self._table.indexes
        return (10.0 if _EQ in operations else 1000.0) * (1 + by_index)

    def Open(self) -> _Cursor:  # noqa: N802
        return _Cursor(self._table)

    def Disconnect(self) -> None:  # noqa: N802
        pass

    Destroy = Disconnect


class _Cursor:
    def __init__(self, table: VirtualTableSource) -> None:
        self._table = table
        self._rows: Iterator[Row] = iter(())
        self._row: Row | None = None
        self._arguments: tuple[Value, ...] = ()
        self._number = 0

    def Filter(self, _number: int, plan: str, given: tuple[Value, ...]) -> None:  # noqa: N802
        steps, _, names = plan.partition("|")
        arguments: list[Value] = [None] * len(self._table.parameters)
        bounds, index, terms = _Bounds(), "", []
        for step, value in zip(steps.split(), given, strict=True):
            name, _, operation = step.partition(":")
            if not operation:
                arguments[int(step[1:])] = value
            elif name in self._table.indexes:
                index = name
                terms.append((_TERMS[int(operation)], value))
            else:
                bounds.narrow(int(operation), value)
        self._arguments = tuple(arguments)
        columns = frozenset(names.split())
        wanted = TableScanRequest(self._arguments, *bounds.key_range(), columns, index, tuple(terms))
        self._rows = self._table.rows(wanted)
        self.Next()

    def Next(self) -> None:  # noqa: N802
        self._row = next(self._rows, None)
        self._number += 1

    def Eof(self) -> bool:  # noqa: N802
        return self._row is None

    def Rowid(self) -> int:  # noqa: N802
        return self._number

    def Column(self, number: int) -> Value:  # noqa: N802
        if number < 0:
            return self._number
        assert self._row is not None
        behind = number - len(self._table.columns)
        if 0 <= behind < len(self._arguments):
            return self._arguments[behind]
        return self._row[number if behind < 0 else number - len(self._arguments)]

    def Close(self) -> None:  # noqa: N802
        self._rows = iter(())  # closes the source iterator


class _Bounds:
    """The key range that a virtual table scan must cover to satisfy a query's constraints.

    Only constraints with text values narrow the range. SQLite sorts blobs after all texts, so a key
    that is a blob satisfies any lower bound. A lower bound is therefore used only together with an
    upper bound, which excludes blobs.
    """

    def __init__(self) -> None:
        self._first = b""
        self._end: bytes | None = None

    def narrow(self, operation: int, value: Value) -> None:
        if not isinstance(value, str):
            return
        text = value.encode()
        if operation == _GLOB:
            stem = _WILDCARD.split(value, maxsplit=1)[0].encode()
            if stem:
                self._at_least(stem)
                self._below(stem + b"\xff")  # this byte never occurs in UTF-8
            return
        if operation in (_EQ, _GE, _GT):
            self._at_least(text)
        if operation in (_EQ, _LE):
            self._below(text + b"\0")
        elif operation == _LT:
            self._below(text)

    def _at_least(self, first: bytes) -> None:
        self._first = max(self._first, first)

    def _below(self, end: bytes) -> None:
        self._end = end if self._end is None else min(self._end, end)

    def key_range(self) -> tuple[bytes, bytes | None]:
        return (b"", None) if self._end is None else (self._first, self._end)
