"""Refusal of statements that would call a Python function on a server, which cannot run it.

A server reports an unknown function or collation itself, and the driver only adds the reason. But
if the server has a built-in of the same name, it would run that instead and return wrong results.
The driver therefore refuses every statement that may reach such a name: in its own text, or through
a view, a trigger or a table's definition.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Any, Final, NamedTuple, TypeVar

from dqlite_py import sqltext
from dqlite_py.client import exceptions

T = TypeVar("T")
# Runs a query at a consistency level, outside the connection's transaction, and returns all rows.
CommittedQuery = Callable[[str, str], Awaitable[list[tuple[Any, ...]]]]

BUILT_IN_COLLATIONS: Final = frozenset(("nocase", "rtrim"))
# SQLite calls a function for each of these operators and keywords, without parentheses.
_IMPLICIT_CALLS: Final = frozenset(
    ("like", "glob", "regexp", "match", "->", "->>", "current_date", "current_time", "current_timestamp")
)
_BEFORE_TABLE_NAME: Final = frozenset(("into", "table", "references", "exists", "view"))
_VERBS_WITHOUT_EXPRESSIONS: Final = frozenset(
    ("", "BEGIN", "COMMIT", "END", "ROLLBACK", "ROLLBACK TO", "SAVEPOINT", "RELEASE", "PRAGMA", "DROP")
)
_SQLITE_INNOCUOUS: Final = 0x200000  # servers allow only such functions in a schema
_SERVER_FUNCTIONS: Final = (
    f"SELECT name, max(builtin OR flags & {_SQLITE_INNOCUOUS}) FROM pragma_function_list GROUP BY name"  # noqa: S608
)
_SCHEMA: Final = "SELECT type, tbl_name, sql FROM sqlite_schema WHERE sql IS NOT NULL"
_UNKNOWN_NAME: Final = re.compile(r"no such (function|collation) ?(?:sequence)?: (.+)", re.DOTALL)
_REMEDY: Final = (
    "servers cannot run Python code. Compute the values in your program, or copy the database into a "
    "sqlite3 connection with backup()"
)


class Callee(NamedTuple):
    """A function or a collation. Aggregates and window functions count as functions."""

    kind: str  # "function" or "collation"
    name: str  # in lower case


class FunctionGuard:
    """The names of the Python functions and collations that one connection has registered."""

    def __init__(self, query: CommittedQuery) -> None:
        self.registered: dict[Callee, set[int]] = {}  # with the numbers of arguments
        # Whether a server may run its built-in in place of a registered function. It is set for the
        # connections that accepted registrations in 0.2.0, whose programs rely on that.
        self.allows_built_ins = False
        self._query = query
        # Whether each of the servers' functions may appear in a schema. It is read once.
        self._server_functions: dict[str, bool] | None = None

    def register(self, kind: str, name: str, argument_count: int, implementation: object) -> None:
        """Record a registration, or remove one if ``implementation`` is None.

        Raises NotSupportedError for the collation BINARY, which every comparison of texts uses.
        """
        callee = Callee(kind, sqltext.fold_case(name))
        if implementation is None:
            self.registered.get(callee, set()).discard(argument_count)
            if not self.registered.get(callee):
                self.registered.pop(callee, None)
        elif callee == ("collation", "binary") and not self.allows_built_ins:
            raise exceptions.NotSupportedError(f"cannot replace the default collation BINARY: {_REMEDY}")
        else:
            self.registered.setdefault(callee, set()).add(argument_count)

    async def run(self, sql: str, execute: Callable[[], Awaitable[T]]) -> T:
        """Check a statement or script, then send it to a server by calling ``execute``.

        Raises OperationalError if it needs a registered function or collation.
        """
        if not self.allows_built_ins:
            await self._check(sql)
        try:
            return await execute()
        except exceptions.OperationalError as error:
            unknown = _UNKNOWN_NAME.fullmatch(str(error))
            if unknown and Callee(unknown[1], sqltext.fold_case(unknown[2])) in self.registered:
                error.args = (f"{error} (it is registered on this connection, but {_REMEDY})",)
            raise

    async def _check(self, sql: str) -> None:
        """Raise OperationalError if ``sql`` may run a built-in that a registration has replaced."""
        if all(sqltext.statement_verb(part) in _VERBS_WITHOUT_EXPRESSIONS for part in sqltext.split_statements(sql)):
            return
        replaced = await self._replaced_built_ins()
        if not replaced:
            return
        words = _words(sql)
        for callee in _callees(words):
            if callee in replaced:
                raise _refusal(callee, "the statement uses")
        if in_schemas := {callee for callee, is_allowed_in_schema in replaced.items() if is_allowed_in_schema}:
            # The schema is read for each statement, because any connection may have changed it.
            affected = _affected_tables(await self._query(_SCHEMA, "linearizable"), in_schemas)
            for word in words:
                if (name := _unquote(word)) in affected:
                    raise _refusal(affected[name], f"the schema of {name} depends on")

    async def _replaced_built_ins(self) -> dict[Callee, bool]:
        """Return the registered names that servers also define, and whether a schema may use each."""
        if self._server_functions is None:
            rows = await self._query(_SERVER_FUNCTIONS, "local")
            self._server_functions = {name: bool(is_allowed) for name, is_allowed in rows}
        built_ins = {"function": self._server_functions, "collation": dict.fromkeys(BUILT_IN_COLLATIONS, True)}
        return {
            callee: built_ins[callee.kind][callee.name]
            for callee in self.registered
            if callee.name in built_ins[callee.kind]
        }


def _refusal(callee: Callee, subject: str) -> exceptions.OperationalError:
    return exceptions.generic_sqlite_error(
        f"{subject} the {callee.kind} {callee.name}, which this connection has replaced with its own, but {_REMEDY}"
    )


def _words(sql: str) -> list[str]:
    """Return the tokens of ``sql`` in lower case, with ``->`` and ``->>`` as single tokens."""
    words: list[str] = []
    for word in sqltext.token_texts(sqltext.fold_case(sql)):
        if word == ">" and words and words[-1] in {"-", "->"}:
            words[-1] += word
        else:
            words.append(word)
    return words


def _unquote(word: str) -> str:
    quote = word[0]
    return word[1:-1].replace(quote * 2, quote) if quote in "\"'`[" else word


def _callees(words: list[str]) -> Iterator[Callee]:
    """Yield each function and collation that the tokens of a statement may name."""
    for previous, word, following in zip(["", *words], words, [*words[1:], ""], strict=False):
        if previous == "collate":
            yield Callee("collation", _unquote(word))
        elif word in _IMPLICIT_CALLS or (following == "(" and previous not in _BEFORE_TABLE_NAME):
            yield Callee("function", _unquote(word))


def _affected_tables(schema: Iterable[tuple[Any, ...]], callees: set[Callee]) -> dict[str, Callee]:
    """Return the tables and views whose use may call one of ``callees``, each with one such callee.

    An index or a trigger counts as part of its table. A view or a trigger also depends on the
    tables that it names, and a foreign key makes each of its two tables depend on the other.
    """
    affected: dict[str, Callee] = {}
    dependents: dict[str, set[str]] = {}
    for kind, table_name, sql in schema:
        table, words = sqltext.fold_case(table_name), _words(sql)
        if callee := next((callee for callee in _callees(words) if callee in callees), None):
            affected[table] = callee
        for previous, word in zip(words, map(_unquote, words[1:]), strict=False):
            if kind in {"view", "trigger"} or previous == "references":
                dependents.setdefault(word, set()).add(table)
            if previous == "references":
                dependents.setdefault(table, set()).add(word)
    pending = list(affected)
    while pending:
        table = pending.pop()
        for dependent in dependents.get(table, set()) - affected.keys():
            affected[dependent] = affected[table]
            pending.append(dependent)
    return affected
