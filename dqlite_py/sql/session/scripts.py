"""Execution of SQL scripts in few requests, with the same results as one request per statement.

Consecutive statements that change rows share a request, and consecutive INSERT statements are
merged into one. If such an optimization fails, it is undone and the statements run without it, so
the caller sees the error of the statement at fault.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from itertools import groupby
from typing import Any

from dqlite_py.lib import sqltext
from dqlite_py.lib.sqltext import DML_VERBS, inserts
from dqlite_py.pb.sql_pb2 import Reason, Result, Statement
from dqlite_py.sql.session.exceptions import Error, TransactionLost
from dqlite_py.sql.session.rows import ResultSet
from dqlite_py.sql.session.session import Session
from dqlite_py.sql.session.statements import MAX_REQUEST_BYTES, encode_statement
from dqlite_py.sql.session.temporary_tables import creates_temporary_object

MIN_STATEMENTS_TO_BATCH = 32  # fewer are not worth the query that checks the foreign keys
MAX_BATCH_STATEMENTS = 1000
_DEFINE_ORDER = ("references", "rename", "trigger")  # words of definitions that may make the order of rows matter
_SAVEPOINT = "dqlite_py_merged_inserts"
# The facts that decide on optimizations; see ``_allowed_optimizations``.
_SCHEMA_FACTS = """SELECT foreign_keys,
    EXISTS (SELECT 1 FROM sqlite_schema AS t, pragma_foreign_key_list(t.name) AS k
        WHERE t.type = 'table' AND k."table" = t.name COLLATE NOCASE),
    EXISTS (SELECT 1 FROM sqlite_schema WHERE type = 'trigger'),
    EXISTS (SELECT 1 FROM sqlite_schema WHERE lower(sql) LIKE '%deferred%'),
    EXISTS (SELECT 1 FROM sqlite_schema WHERE lower(sql) LIKE '%changes%(%')
    FROM pragma_foreign_keys"""


async def execute_dml(session: Session, texts: Sequence[str], trace: Callable[[str], None]) -> None:
    """Run INSERT, UPDATE and DELETE statements until one fails, and call ``trace`` with each that ran or failed."""

    async def execute(sql: str) -> ResultSet:
        trace(sql)
        return await session.execute(sql)

    session.require_usable()
    await session.guarded(ScriptRunner(session, execute, trace).run_dml(texts))


class ScriptRunner:
    """An object that runs the statements of one SQL script.

    ``execute`` runs a single statement. ``trace`` is called with each statement that does not go through it,
    and ``before_dml`` is awaited before each series of those.
    """

    def __init__(
        self,
        session: Session,
        execute: Callable[[str], Awaitable[ResultSet]],
        trace: Callable[[str], None] | None = None,
        *,
        before_dml: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self._session, self._execute, self._trace_one, self._before_dml = session, execute, trace, before_dml
        self._max_characters = MAX_REQUEST_BYTES // 4  # per request; a character has up to 4 bytes
        self._schema_facts: tuple[Any, ...] | None = None  # the row of _SCHEMA_FACTS
        self._definitions = ""  # the script's CREATE and ALTER statements, in lower case
        self._declares_temporary = False

    async def run(self, script: str) -> None:
        """Run the statements of a script atomically. No transaction may be open.

        A script with BEGIN, COMMIT or SAVEPOINT controls its own transactions. A pragma that reads a
        value or sets an option of the connection splits the script: the statements before and after it
        are committed separately.
        """
        parts = self._split(script)
        if any(part.verb in sqltext.CONTROL_VERBS for part in parts):
            await self._in_order(parts)
            return
        for sets_connection, group in groupby(parts, lambda part: part.verb == "PRAGMA" and part.is_query):
            statements = list(group)
            only_defers = all(one.pragma is not None and one.pragma.is_deferral for one in statements)
            await (self._in_order if sets_connection or only_defers else self._atomically)(statements)

    async def run_each(self, script: str) -> None:
        """Run the statements of a script as SQLite does: outside a transaction, each commits by itself."""
        await self._in_order(self._split(script))

    def _split(self, script: str) -> list[sqltext.Analysis]:
        parts = [part for part in map(sqltext.analyze, sqltext.split_statements(script)) if part.verb]
        self._definitions = " ".join(part.sql for part in parts if part.verb in {"CREATE", "ALTER"}).lower()
        self._declares_temporary = any(map(creates_temporary_object, parts))
        return parts

    async def may_share_commit(self) -> bool:
        """Return whether writes that all succeed have the same effect in one commit as in one commit each."""
        return (await self._allowed_optimizations())[1]

    async def _atomically(self, parts: Sequence[sqltext.Analysis]) -> None:
        """Run the statements in one transaction, and in one request if they fit."""
        session, texts = self._session, [part.sql for part in parts]
        session.session_state.require_writable()
        is_long = len(texts) >= MIN_STATEMENTS_TO_BATCH
        needs_stream = session.functions.apply_to_all_statements or (is_long and session.needs_callbacks)
        if needs_stream or sum(map(len, texts)) >= self._max_characters:
            try:
                await self._in_order([sqltext.analyze("BEGIN IMMEDIATE"), *parts, sqltext.analyze("COMMIT")])
            except BaseException:
                await session.rollback()
                raise
            return
        self._trace(texts)
        if is_long:
            may_merge, _ = await self._allowed_optimizations()
            merged = list(inserts.merge_inserts(texts)) if may_merge else texts
            if len(merged) < len(texts) and await self._try_in_one_request(merged):
                return
        await session.commit_statements(_encode(texts))

    async def _in_order(self, parts: Sequence[sqltext.Analysis]) -> None:
        """Run statements in order, and stop at the first that fails.

        If no transaction is open, the statements before the failed one stay committed.
        """
        for changes_rows, group in groupby(parts, lambda part: part.verb in DML_VERBS):
            texts = [part.sql for part in group]
            if changes_rows and len(texts) > 1:
                await self.run_dml(texts)
            else:
                await self._one_by_one(texts)

    async def _one_by_one(self, texts: Sequence[str]) -> None:
        for sql in texts:
            (await self._execute(sql)).close()

    async def run_dml(self, texts: Sequence[str]) -> None:
        """Run INSERT, UPDATE and DELETE statements until one fails; rows are discarded."""
        if self._before_dml is not None:
            await self._before_dml()
        self._session.session_state.require_writable()
        if self._session.functions.apply_to_all_statements:
            await self._one_by_one(texts)
            return
        may_merge = may_share = False
        if len(texts) >= MIN_STATEMENTS_TO_BATCH and not self._session.needs_callbacks:  # a retry would repeat calls
            may_merge, may_share = await self._allowed_optimizations()
        for chunk in self._chunks(texts):
            merged = list(inserts.merge_inserts(chunk)) if may_merge else chunk
            if self._session.in_transaction:
                if len(merged) < len(chunk) and await self._try_in_savepoint(merged):
                    self._trace(chunk)
                else:
                    await self._in_batches(chunk, traces=True)
            elif may_share and await self._try_in_one_request(merged):
                self._trace(chunk)
            else:
                await self._one_by_one(chunk)

    def _chunks(self, texts: Sequence[str]) -> Iterator[Sequence[str]]:
        start = characters = 0
        for end, sql in enumerate(texts):
            characters += len(sql)
            if end > start and (characters > self._max_characters or end - start == MAX_BATCH_STATEMENTS):
                yield texts[start:end]
                start, characters = end, len(sql)
        yield texts[start:]

    async def _allowed_optimizations(self) -> tuple[bool, bool]:
        """Decide which of two optimizations are safe for this SQL script, and return two booleans.

        The first says whether consecutive INSERTs may be merged into one statement. The second says
        whether several statements may share one commit.

        Both delay the check of a foreign key. A key that refers to its own table, or a trigger that
        may write a related one, rules out merging, and a deferred key a shared commit. Merging also
        alters what changes() returns to a trigger or a default. The schema is queried only once, so
        the script's own definitions are searched too.
        """
        session, state, defined = self._session, self._session.session_state.state, self._definitions
        is_off = state.HasField("foreign_keys") and not state.foreign_keys
        if self._declares_temporary or session.may_have_temporary_objects:
            return False, is_off  # the query covers only the main schema
        if self._schema_facts is None:
            self._schema_facts = await session.query_first_row(_SCHEMA_FACTS) or (True,) * 5
        by_default, refers_to_itself, has_trigger, is_deferred, calls_changes = self._schema_facts
        may_merge = not (calls_changes or "changes" in defined)
        if is_off or not (by_default or state.foreign_keys):
            return may_merge, True
        may_order_rows = refers_to_itself or has_trigger or any(word in defined for word in _DEFINE_ORDER)
        return may_merge and not may_order_rows, not (is_deferred or "deferred" in defined)

    async def _try_in_one_request(self, texts: Sequence[str]) -> bool:
        """Commit statements in one request. Return False if one fails, which undoes all of them."""
        try:
            await self._session.commit_statements(_encode(texts))
        except Error as error:
            if not is_statement_error(error):
                raise
            return False
        return True

    async def _try_in_savepoint(self, texts: Sequence[str]) -> bool:
        """Run statements in the open transaction. If one fails, undo them all and return False."""
        before = self._session.session_state.snapshot()
        try:
            await self._in_batches([f"SAVEPOINT {_SAVEPOINT}", *texts, f"RELEASE {_SAVEPOINT}"])
        except Error as error:
            if not (is_statement_error(error) and self._session.has_usable_transaction):
                raise
            self._session.session_state.restore_snapshot(before)
            await self._in_batches([f"ROLLBACK TO {_SAVEPOINT}", f"RELEASE {_SAVEPOINT}"])
            return False
        return True

    async def _in_batches(self, texts: Sequence[str], *, traces: bool = False) -> None:
        statements, results, size = _encode(texts), list[Result](), len(texts)
        try:
            while (done := len(results)) < len(statements):
                await self._session.execute_batch(statements[done : done + size], results)
                size = 2 * (len(results) - done)  # the statements that the leader leaves out are sent again
        finally:
            self._trace(texts[: len(results) + 1] if traces else ())  # including one that has failed

    def _trace(self, texts: Sequence[str]) -> None:
        if self._trace_one is not None:
            for sql in texts:
                self._trace_one(sql)


def _encode(texts: Sequence[str]) -> list[Statement]:
    return [encode_statement(sqltext.analyze(sql)) for sql in texts]


def is_statement_error(error: Error) -> bool:
    """Return whether ``error`` is an ordinary SQLite error of a statement.

    An interrupt, an aborted transaction and a network failure do not count.
    """
    is_sqlites = error.sqlite_errorcode is not None and not isinstance(error, TransactionLost)
    return is_sqlites and error.reason_code != Reason.INTERRUPTED_BY_CLIENT
