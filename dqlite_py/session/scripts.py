"""Execution of SQL scripts in few requests, with the same results as one request per statement.

Consecutive statements that change rows share a request, and consecutive INSERT statements are
merged into one. If such an optimization fails, it is undone and the statements run without it, so
the caller sees the error of the statement at fault.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Any

from dqlite_py import sqltext
from dqlite_py.pb.sql_pb2 import Reason
from dqlite_py.session.exceptions import Error, NullInScript, TransactionLost
from dqlite_py.session.session import MAX_REQUEST_BYTES, DriverSession
from dqlite_py.session.temporary_tables import creates_temporary_object
from dqlite_py.sqltext import DML_VERBS, inserts

MIN_STATEMENTS_TO_BATCH = 32  # fewer are not worth the query that checks the foreign keys
MAX_BATCH_STATEMENTS = 1000
_ENDS_OR_BEGINS = {"BEGIN", "COMMIT", "END", "ROLLBACK", "SAVEPOINT", "RELEASE", "ROLLBACK TO"}
_SAVEPOINT = "dqlite_py_merged_inserts"
# Whether foreign keys are on, whether one refers to its own table, and whether one is deferred.
_FOREIGN_KEYS = """SELECT foreign_keys,
    EXISTS (SELECT 1 FROM sqlite_schema AS t, pragma_foreign_key_list(t.name) AS k
        WHERE t.type = 'table' AND k."table" = t.name COLLATE NOCASE),
    EXISTS (SELECT 1 FROM sqlite_schema WHERE sql LIKE '%deferred%')
    FROM pragma_foreign_keys"""


async def execute_script(session: DriverSession, script: str) -> None:
    """Commit the open transaction, then run the statements of a script atomically.

    A script with BEGIN, COMMIT or SAVEPOINT controls its own transactions. A pragma that reads a
    value or sets an option of the connection splits the script: the statements before and after it
    are committed separately.
    """
    session.require_usable()
    if "\0" in script:
        raise NullInScript("the script contains a null character")
    await session.commit()
    before, session.autocommit = session.autocommit, True
    try:
        await session.await_aborting_on_interrupt(ScriptRunner(session).run(script))
    finally:
        session.autocommit = before


async def execute_dml(session: DriverSession, texts: Sequence[str]) -> None:
    """Run INSERT, UPDATE and DELETE statements until one fails. Requires autocommit mode."""
    session.require_usable()
    await session.await_aborting_on_interrupt(ScriptRunner(session).run_dml(texts))


class ScriptRunner:
    """An object that runs the statements of one SQL script. Its session is in autocommit mode."""

    def __init__(self, session: DriverSession) -> None:
        self._session = session
        self._max_characters = MAX_REQUEST_BYTES // 4  # per request; a character has up to 4 bytes
        self._foreign_keys: tuple[Any, ...] | None = None  # the row of _FOREIGN_KEYS
        self._declares_foreign_key = self._declares_deferred = self._declares_temporary = False
        self._needs_callbacks = False  # if so, each statement needs a request of its own

    async def run(self, script: str) -> None:
        """Split an SQL script into statements and run them, in one transaction where possible.

        BEGIN, COMMIT, SAVEPOINT and some pragmas split the script into several transactions; see
        ``execute_script``.
        """
        parts = [(verb, sql) for sql in sqltext.split_statements(script) if (verb := sqltext.analyze(sql).verb)]
        definitions = " ".join(sql for verb, sql in parts if verb in {"CREATE", "ALTER"}).lower()
        self._declares_foreign_key = "references" in definitions or "rename" in definitions
        self._declares_deferred = "deferred" in definitions
        self._declares_temporary = any(creates_temporary_object(sql) for verb, sql in parts if verb == "CREATE")
        self._needs_callbacks = await self._session.functions.may_be_called_by_script(script) or (
            self._session.has_callbacks
        )
        if any(verb in _ENDS_OR_BEGINS for verb, _ in parts):
            await self._in_order(parts)
            return
        for sets_connection, group in groupby(parts, _sets_connection):
            await (self._in_order if sets_connection else self._atomically)(list(group))

    async def _atomically(self, parts: Sequence[tuple[str, str]]) -> None:
        """Run the statements in one transaction, and in one request if they fit."""
        session, texts = self._session, [sql for _, sql in parts]
        session.session_state.require_writable()
        if self._needs_callbacks or sum(map(len, texts)) >= self._max_characters:
            try:
                await self._in_order([("BEGIN", "BEGIN IMMEDIATE"), *parts, ("COMMIT", "COMMIT")])
            except BaseException:
                await session.rollback()
                raise
            return
        self._trace(texts)
        if len(texts) >= MIN_STATEMENTS_TO_BATCH:
            may_merge, _ = await self._allowed_optimizations()
            merged = list(inserts.merge_inserts(texts)) if may_merge else texts
            if len(merged) < len(texts) and await self._try_in_one_request(merged):
                return
        await session.execute_and_commit_batch(texts)

    async def _in_order(self, parts: Sequence[tuple[str, str]]) -> None:
        """Run statements in order, and stop at the first that fails.

        If no transaction is open, the statements before the failed one stay committed.
        """
        for changes_rows, group in groupby(parts, lambda part: part[0] in DML_VERBS):
            texts = [sql for _, sql in group]
            if changes_rows and len(texts) > 1 and not self._needs_callbacks:
                await self.run_dml(texts)
            else:
                await self._one_by_one(texts)

    async def _one_by_one(self, texts: Sequence[str]) -> None:
        session = self._session
        execute = session.execute_with_functions if self._needs_callbacks else session.execute
        for sql in texts:
            (await execute(sql, ())).close()

    async def run_dml(self, texts: Sequence[str]) -> None:
        """Run INSERT, UPDATE and DELETE statements until one fails; rows are discarded."""
        self._session.session_state.require_writable()
        may_merge = may_share = False
        if len(texts) >= MIN_STATEMENTS_TO_BATCH:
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

        Both optimizations can delay the check of a foreign key. A foreign key that refers to its
        own table rules out merging. A deferred foreign key rules out a shared commit. The schema is
        queried only once. Foreign keys that the script itself declares are detected in its text.
        """
        state = self._session.session_state.state
        if state.HasField("foreign_keys") and not state.foreign_keys:
            return True, True
        if self._declares_temporary or self._session.may_have_temporary_objects:
            return False, False  # the query covers only the main schema
        if self._foreign_keys is None:
            self._foreign_keys = await self._session.query_first_row(_FOREIGN_KEYS) or (True, True, True)
        by_default, refers_to_itself, is_deferred = self._foreign_keys
        if not (by_default or state.foreign_keys):
            return True, True
        may_merge = not (refers_to_itself or self._declares_foreign_key)
        return may_merge, not (is_deferred or self._declares_deferred)

    async def _try_in_one_request(self, texts: Sequence[str]) -> bool:
        """Commit statements in one request. Return False if one fails, which undoes all of them."""
        try:
            await self._session.execute_and_commit_batch(texts)
        except Error as error:
            if not _is_statement_error(error):
                raise
            return False
        return True

    async def _try_in_savepoint(self, texts: Sequence[str]) -> bool:
        """Run statements in the open transaction. If one fails, undo them all and return False."""
        before = self._session.session_state.snapshot()
        try:
            await self._in_batches([f"SAVEPOINT {_SAVEPOINT}", *texts, f"RELEASE {_SAVEPOINT}"])
        except Error as error:
            if not (_is_statement_error(error) and self._session.has_usable_transaction):
                raise
            self._session.session_state.restore_snapshot(before)
            await self._in_batches([f"ROLLBACK TO {_SAVEPOINT}", f"RELEASE {_SAVEPOINT}"])
            return False
        return True

    async def _in_batches(self, texts: Sequence[str], *, traces: bool = False) -> None:
        done = 0
        while done < len(texts):
            done += await self._session.execute_batch(texts[done:], traces=traces)

    def _trace(self, texts: Sequence[str]) -> None:
        for sql in texts:
            self._session.trace(sql)


def _sets_connection(part: tuple[str, str]) -> bool:
    verb, sql = part
    return verb == "PRAGMA" and sqltext.analyze(sql).is_query


def _is_statement_error(error: Error) -> bool:
    """Return whether ``error`` is an ordinary SQLite error of a statement.

    An interrupt, an aborted transaction and a network failure do not count.
    """
    is_sqlites = error.sqlite_errorcode is not None and not isinstance(error, TransactionLost)
    return is_sqlites and error.reason_code != Reason.INTERRUPTED_BY_CLIENT
