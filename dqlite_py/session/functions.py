"""The Python functions of a connection, and the choice of the statements that can call them.

A statement that may call back into the client is slower, so every statement first takes its usual
path. If the server reports a registered name as unknown, the statement runs again with callbacks.

A server reports nothing if it has a built-in of the same name. A statement therefore gets callbacks
from the start if it may reach such a name: in its own text, or through a view, a trigger or a
table's definition. The client decides this, so that no server of any release runs the built-in.
"""

from __future__ import annotations

import inspect
import re
import sqlite3
from collections.abc import Awaitable, Callable, Iterable
from itertools import count
from operator import index
from sqlite3 import SQLITE_AUTH, SQLITE_DENY, SQLITE_LIMIT_SQL_LENGTH, SQLITE_OK
from typing import Any, Final, TypeVar

from dqlite_py import sqltext
from dqlite_py.pb import sql_pb2
from dqlite_py.session import exceptions
from dqlite_py.session.function_calls import CallEvaluator, Implementation, run_authorizer
from dqlite_py.session.statements import parse_transaction_control_or_raise
from dqlite_py.sqltext import unquote
from dqlite_py.sqltext.callees import (
    BUILT_IN_COLLATIONS,
    IRREPLACEABLE,
    Callee,
    find_callees,
    lower_case_words,
)

T = TypeVar("T")
# Runs a query at a consistency level, outside the connection's transaction, and returns all rows.
CommittedQuery = Callable[[str, str], Awaitable[list[tuple[Any, ...]]]]

MAX_FUNCTIONS: Final = 500  # of one connection
MAX_NAME_BYTES: Final = 255  # SQLite's limit for a function
MAX_ARGUMENTS: Final = 127
_MAX_KNOWN_STATEMENTS: Final = 256
_VERBS_WITHOUT_EXPRESSIONS: Final = frozenset(
    ("", "BEGIN", "COMMIT", "END", "ROLLBACK", "ROLLBACK TO", "SAVEPOINT", "RELEASE", "VACUUM", "PRAGMA")
)
_SAVEPOINT_OPERATIONS: Final = {"SAVEPOINT": "BEGIN", "RELEASE": "RELEASE", "ROLLBACK TO": "ROLLBACK"}
_USES_ALL_TABLES: Final = frozenset(("reindex", "analyze", "integrity_check", "quick_check", "foreign_key_check"))
_SQLITE_INNOCUOUS: Final = 0x200000  # servers allow only such functions in a schema
_SCHEMA: Final = "SELECT type, tbl_name, sql FROM sqlite_schema WHERE sql IS NOT NULL"
# SQLite's errors for a function or collation that a statement needs. The last two name none.
_UNKNOWN_NAME: Final = re.compile(
    r"(?:error in .*?: )?(?:no such function|no such collation sequence|unknown function|unsafe use of)"
    r":? (.+?)(?:\(\))?|no query solution|unable to identify the object to be reindexed",
    re.DOTALL,
)


class ConnectionFunctions:
    """The Python functions, aggregates and collations that one connection has registered.

    - ``is_needed``: something is registered, so statements must go through ``run``.
    - ``is_active``: the running statement must be sent with callbacks.
    - ``is_repeating``: the running statement is being sent for the second time.
    - ``allows_built_ins``: servers run their built-ins in place of registered functions. This is set
      for the connections that accepted registrations in 0.2.0, whose programs rely on it.
    """

    def __init__(self, query: CommittedQuery) -> None:
        self.registered: dict[tuple[Callee, int], Implementation] = {}  # by name and number of arguments
        self.is_needed = self.is_active = self.is_repeating = self.allows_built_ins = False
        self.were_sent = False  # some statement has been sent with callbacks
        self.authorizer: Implementation | None = None
        self.limits: dict[int, int] = {}  # those of SQLite's that the program has lowered, by category
        self._authorizer_numbers = count()
        self._query = query
        # The servers' functions and collations, and whether a schema may use each. It is read once.
        self._built_ins: dict[Callee, bool] | None = None
        self._replaced: dict[Callee, bool] | None = None  # the registered ones among these
        self._known_statements: set[int] = set()  # hashes of statements that have needed callbacks
        self._evaluator: CallEvaluator | None = None  # of the running statement

    def register(
        self, kind: Any, name: object, argument_count: int, target: Any, *, deterministic: bool = False
    ) -> None:
        """Register the callable ``target`` as a ``sql_pb2.Function`` of ``kind``. None removes the registration."""
        what = "collation" if kind == sql_pb2.Function.COLLATION else "function"
        if not isinstance(name, str):
            raise TypeError(f"the name of a {what} must be a str, not {type(name).__name__}")
        if "\0" in name:
            raise ValueError("embedded null character")  # sqlite3's text
        if what == "collation" and not (target is None or callable(target)):
            raise TypeError("parameter must be callable")  # sqlite3's text
        if inspect.iscoroutinefunction(target):
            raise TypeError(f"cannot create the {what} {name}: it must be a plain function, not a coroutine function")
        key = Callee(what, sqltext.fold_case(name)), index(argument_count)
        is_full = len(self.registered) == MAX_FUNCTIONS and target is not None and key not in self.registered
        if len(name.encode()) > MAX_NAME_BYTES or not -1 <= argument_count <= MAX_ARGUMENTS or is_full:
            error = exceptions.ProgrammingError if kind == sql_pb2.Function.WINDOW else exceptions.OperationalError
            raise error(
                f"cannot create the {what} {name}: a connection may have {MAX_FUNCTIONS} functions, each with -1 to "
                f"{MAX_ARGUMENTS} arguments and a name of at most {MAX_NAME_BYTES} bytes"
            )
        if target is None:
            self.registered.pop(key, None)
        elif key[0] not in IRREPLACEABLE:
            message = sql_pb2.Function(kind=kind, name=name, argument_count=key[1], deterministic=bool(deterministic))
            self.registered[key] = Implementation(message, target)
        elif not self.allows_built_ins:
            raise exceptions.NotSupportedError(
                f"cannot replace the {what} {name}, which servers need: use another name"
            )
        self._on_change()

    def set_authorizer(self, authorizer: Callable[..., Any] | None) -> None:
        """Set or remove the authorizer, which every statement then calls."""
        # A new name makes the server compile its cached statements again.
        message = sql_pb2.Function(
            kind=sql_pb2.Function.AUTHORIZER, name=f"authorizer {next(self._authorizer_numbers)}"
        )
        self.authorizer = None if authorizer is None else Implementation(message, authorizer)
        self._on_change()

    def set_limit(self, category: int, value: int | None) -> None:
        """Lower one of SQLite's limits, or restore it if ``value`` is None."""
        self.limits.pop(category, None)
        if value is not None:
            self.limits[category] = value
        self._on_change()

    def _on_change(self) -> None:
        self.is_needed = bool(self.registered or self.authorizer or self.limits)
        self._replaced = None
        self._known_statements.clear()

    @property
    def apply_to_all_statements(self) -> bool:
        """Whether a server needs the authorizer or the limits to run any statement."""
        return self.authorizer is not None or bool(self.limits.keys() - {SQLITE_LIMIT_SQL_LENGTH})

    def require_short(self, sql: str) -> None:
        """Raise DataError if a statement or a script exceeds the limit that the program has set."""
        max_bytes = self.limits.get(SQLITE_LIMIT_SQL_LENGTH)
        if max_bytes is not None and len(sql.encode(errors="replace")) > max_bytes:
            raise exceptions.DataError("query string is too large", *exceptions.TOOBIG_CODE_AND_NAME)  # sqlite3's text

    def authorize_emulated(self, sql: str) -> bool:
        """Authorize transaction control or a pragma, which the driver or a server may run without SQLite.

        Return False if the statement must be ignored. Raises OperationalError if it is denied.
        """
        if self.authorizer is None or (operation := _emulated_operation(sql)) is None:
            return True
        verdict = run_authorizer(self.authorizer.target, *operation, None, None)
        if verdict == SQLITE_DENY:
            raise exceptions.OperationalError("not authorized", SQLITE_AUTH, "SQLITE_AUTH")  # SQLite's text
        return verdict == SQLITE_OK

    async def new_evaluator(self) -> CallEvaluator:
        """Return the evaluator for a statement that is about to be sent with callbacks."""
        if self.allows_built_ins and self.registered:
            await self._load_built_ins()
        ignored = self._ignored()
        implementations = [one for (callee, _), one in self.registered.items() if callee not in ignored]
        implementations += [self.authorizer] if self.authorizer else []
        limits = {category: value for category, value in self.limits.items() if category != SQLITE_LIMIT_SQL_LENGTH}
        self._evaluator, self.were_sent = CallEvaluator(implementations, limits), True
        return self._evaluator

    async def run(self, sql: str, execute: Callable[[], Awaitable[T]]) -> T:
        """Run a statement by calling ``execute``, with ``is_active`` set if it needs callbacks.

        If a function fails, the error is raised as in sqlite3, with the function's exception as
        its cause.
        """
        self.require_short(sql)
        self._evaluator = None
        try:
            if await self._needs_callbacks(sql):
                self.is_active = True
            else:
                try:
                    return await execute()
                except exceptions.OperationalError as error:
                    if not self._is_missing_registration(error):
                        raise
                if len(self._known_statements) == _MAX_KNOWN_STATEMENTS:
                    self._known_statements.clear()
                self._known_statements.add(hash(sql))
                self.is_active = self.is_repeating = True
            return await execute()
        except exceptions.OperationalError as error:
            self._raise_function_error(error)
            raise
        finally:
            self.is_active = self.is_repeating = False
            self._evaluator = None

    def _raise_function_error(self, error: exceptions.Error) -> None:
        if self._evaluator is not None:
            self._evaluator.raise_if_caused(error)

    async def _needs_callbacks(self, sql: str) -> bool:
        if not self.apply_to_all_statements:
            return hash(sql) in self._known_statements or await self._may_reach(
                sql, await self._replaced_built_ins(sql)
            )
        return (pragma := sqltext.analyze(sql).pragma) is None or pragma.name != "change_log"

    async def may_be_called_by_script(self, script: str) -> bool:
        """Return whether any statement of a script may need callbacks."""
        self.require_short(script)
        if self.apply_to_all_statements or not self.registered:
            return self.apply_to_all_statements
        await self._load_built_ins()
        names = {callee for callee, _ in self.registered}
        return await self._may_reach(script, dict.fromkeys(names - self._ignored(), True))

    async def replaced_names(self) -> set[str]:
        """Return the registered names that servers also define, and those that cannot be registered."""
        built_ins = await self._load_built_ins()
        return {callee.name for callee in (*IRREPLACEABLE, *(key[0] for key in self.registered if key[0] in built_ins))}

    def _ignored(self) -> set[Callee]:
        return set(self._built_ins or ()) if self.allows_built_ins else set()

    def _is_missing_registration(self, error: exceptions.Error) -> bool:
        """Return whether a statement may have failed to compile because the server lacked a registration."""
        unknown = _UNKNOWN_NAME.fullmatch(str(error))
        if unknown is None or self._evaluator is not None:  # the latter: the server had them all
            return False
        name = sqltext.fold_case(unknown[1] or "")
        return any(callee.name == name if name else callee.kind == "collation" for callee, _ in self.registered)

    async def _load_built_ins(self) -> dict[Callee, bool]:
        if self._built_ins is None:
            built_ins = dict.fromkeys(BUILT_IN_COLLATIONS, True)
            # Not the table pragma_function_list, which a user's table or view can shadow.
            for name, is_built_in, _, _, _, flags in await self._query("PRAGMA function_list", "local"):
                callee = Callee("function", name)
                built_ins[callee] = built_ins.get(callee, False) or bool(is_built_in or flags & _SQLITE_INNOCUOUS)
            self._built_ins = built_ins
        return self._built_ins

    async def _replaced_built_ins(self, sql: str) -> dict[Callee, bool]:
        """Return the built-ins that must not run for a statement, and whether a schema may use each."""
        verb = sqltext.analyze(sql).verb
        is_check = verb == "PRAGMA" and "_check" in sql.lower()
        if self.allows_built_ins or not self.registered or (verb in _VERBS_WITHOUT_EXPRESSIONS and not is_check):
            return {}
        if self._replaced is None:
            built_ins = await self._load_built_ins()
            self._replaced = {callee: built_ins[callee] for callee, _ in self.registered if callee in built_ins}
        return self._replaced

    async def _may_reach(self, sql: str, callees: dict[Callee, bool]) -> bool:
        """Return whether ``sql`` may use one of ``callees``. Each value says whether a schema may use it."""
        if not callees:
            return False
        words = lower_case_words(sql)
        if any(callee in callees for callee in find_callees(words)):
            return True
        in_schemas = {callee for callee, is_allowed in callees.items() if is_allowed}
        if not in_schemas:
            return False
        # The schema is read for each statement, because any connection may have changed it.
        affected = _affected_tables(await self._query(_SCHEMA, "linearizable"), in_schemas)
        names = {unquote(word).removeprefix("pragma_") for word in words}
        return bool(affected) and not (names.isdisjoint(_USES_ALL_TABLES) and affected.isdisjoint(map(unquote, words)))


def _emulated_operation(sql: str) -> tuple[int, str, str | None] | None:
    """Return the first arguments of the authorizer for transaction control or a pragma, else None."""
    verb = sqltext.analyze(sql).verb
    if (pragma := sqltext.analyze(sql).pragma) is not None:
        return sqlite3.SQLITE_PRAGMA, pragma.name, pragma.value
    if verb in _SAVEPOINT_OPERATIONS:
        return sqlite3.SQLITE_SAVEPOINT, _SAVEPOINT_OPERATIONS[verb], parse_transaction_control_or_raise(sql).savepoint
    if verb in {"BEGIN", "COMMIT", "END", "ROLLBACK"}:
        return sqlite3.SQLITE_TRANSACTION, "COMMIT" if verb == "END" else verb, None
    return None


def _affected_tables(schema: Iterable[tuple[Any, ...]], callees: set[Callee]) -> set[str]:
    """Return the tables and views whose use may call one of ``callees``.

    An index or a trigger counts as part of its table. A view or a trigger also depends on the
    tables that it names, and a foreign key makes each of its two tables depend on the other.
    """
    objects = [(kind, sqltext.fold_case(table), sqltext.fold_case(sql)) for kind, table, sql in schema]
    affected = {
        table
        for _, table, sql in objects
        if any(callee.name in sql for callee in callees) and not callees.isdisjoint(find_callees(lower_case_words(sql)))
    }
    dependents: dict[str, set[str]] = {}
    for kind, table, sql in objects if affected else ():
        words = lower_case_words(sql)
        for previous, word in zip(words, map(unquote, words[1:]), strict=False):
            if kind in {"view", "trigger"} or previous == "references":
                dependents.setdefault(word, set()).add(table)
            if previous == "references":
                dependents.setdefault(table, set()).add(word)
    pending = list(affected)
    while pending:
        added = dependents.get(pending.pop(), set()) - affected
        affected |= added
        pending += added
    return affected
