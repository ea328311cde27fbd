"""``.read``: runs an SQL file as one transaction, in bounded memory.

The file's own transactions become savepoints. ``PRAGMA foreign_keys`` takes effect where it would if
each of them committed separately, because servers can switch enforcement inside a transaction.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from itertools import chain, pairwise
from typing import Final

import click

from dqlite_py.cli.shell.batches import WriteBatch, batch_writes, format_error_location
from dqlite_py.cli.shell.file_transaction import FileTransaction, apply_file
from dqlite_py.cli.shell.splitter import SingleStatement, leading_statements, split_input
from dqlite_py.cli.shell.state import SqlShell
from dqlite_py.cli.shell.text_input import InvalidInput, read_file_lines
from dqlite_py.client import Connection, Error, OperationalError
from dqlite_py.lib import sqltext

DRY_RUN_CHARACTERS: Final = 256 << 10  # of the file's start, before --create creates the database


def run_sql_file(shell: SqlShell, path: str, *, encoding: str = "utf-8") -> None:
    """Run an SQL file, inside the open transaction if there is one. Rows of queries are discarded.

    Raises ClickException or an error of the driver if the file fails or is incomplete. It has then
    changed nothing, unless the message says otherwise; see ``apply_file`` and ``commit_and_run``.
    """
    with open(path, "rb") as file:
        lines = read_file_lines(file, encoding)  # refuses other kinds of files
        if shell.has_pending_database:
            try:
                beginning = leading_statements(_statements(lines), DRY_RUN_CHARACTERS)
                shell.dry_run_before_creating_database(beginning)
            except (Error, InvalidInput) as error:
                raise click.ClickException(f"{path}: {error}") from None

        def run(transaction: FileTransaction) -> None:
            runner = _FileRunner(shell.connection, transaction)
            try:
                runner.run(batch_writes(_statements(read_file_lines(file, encoding))))
            except BaseException:
                runner.restore_deferral()
                raise

        apply_file(shell.connection, path, run)


def _statements(lines: Iterator[str]) -> Iterator[tuple[int, str]]:
    """Yield the statements of a file with their line numbers. Raises InvalidInput."""
    for number, text in split_input(lines):
        if not isinstance(text, SingleStatement):
            raise InvalidInput(number, ".read does not run dot commands: pass this file on standard input")
        yield number, text


class _FileRunner:
    """Runs the statements of one file inside a ``FileTransaction``."""

    def __init__(self, connection: Connection, transaction: FileTransaction) -> None:
        self._connection = connection
        self._transaction = transaction
        self._own_savepoint = f"{transaction.savepoint}_own"  # stands for the file's BEGIN
        self._savepoints: list[str] = []  # those of the file; empty outside its own transactions
        self._begin_line = 0
        self._has_own_transactions = False
        self._was_deferring: bool | None = None  # defer_foreign_keys before the file first set it
        self._is_deferring = False  # the file has turned defer_foreign_keys on
        self._has_unchecked_writes = False  # writes whose foreign keys that pragma has deferred
        self._must_keep_deferring = False

    def run(self, work: Iterator[tuple[int, str | WriteBatch]]) -> None:
        """Run all statements. Raises InvalidInput and the driver's errors."""
        for (number, item), (_, following) in pairwise(chain(work, [(0, "")])):
            if not self._savepoints:
                self._begin_line = number
                self._end_part()
            try:
                self._run_item(item, is_last=following == "")
            except Error:
                self._transaction.failed_lines = format_error_location(number, item)
                raise
        if self._savepoints:
            raise InvalidInput(
                self._begin_line, "the transaction that begins here has no COMMIT, so the file may be truncated"
            )

    def _end_part(self) -> None:
        """Allow a commit where SQLite would make one, but only after the file's first own transaction.

        Otherwise a DROP TABLE before a dump would be committed, even if the dump is too large to follow.
        """
        if self._has_own_transactions and not self._is_deferring and self._transaction.end_part(self._begin_line):
            self._has_unchecked_writes = self._must_keep_deferring = False

    def _run_item(self, item: str | WriteBatch, *, is_last: bool) -> None:
        if isinstance(item, WriteBatch):
            self._before_write()
            item.run(self._connection)
            return
        analysis = sqltext.analyze(item)
        pragma = analysis.pragma
        sets = pragma.name if pragma and pragma.value is not None and pragma.schema in {None, "main", "temp"} else ""
        if analysis.control is not None:
            self._run_control(analysis.control, item)
        elif pragma and sets == "foreign_keys":
            if not self._savepoints:  # SQLite ignores it inside the file's own transaction
                self._connection.session.session_state.set_pragmas({pragma.name: pragma.is_on})
        elif pragma and sets == "defer_foreign_keys":
            self._set_deferral(is_on=pragma.is_on)
        elif sets == "change_log" and not (self._savepoints or self._transaction.is_nested):
            self._transaction.commit_and_run(item, self._begin_line)
            self._is_deferring = self._has_unchecked_writes = self._must_keep_deferring = False
        else:
            # The indexes of etcd's keys cannot be part of a transaction,
            # and a file's only write needs none, except that INSERT OR FAIL can stop halfway.
            if is_last and not (self._connection.in_transaction or analysis.verb in sqltext.DML_VERBS):
                self._transaction.is_committing = True
            elif not analysis.is_query:
                self._before_write()
            with self._connection.execute(item) as cursor:
                for _ in cursor:  # a later row may fail
                    pass

    def _before_write(self) -> None:
        self._transaction.begin()
        if self._is_deferring and self._connection.session.session_state.pragmas()["foreign_keys"] is not False:
            self._has_unchecked_writes = True
            self._must_keep_deferring |= not self._savepoints

    def _run_control(self, control: sqltext.TransactionControl, sql: str) -> None:
        """Run transaction control on savepoints. It never reaches the user's transaction or savepoints."""
        self._transaction.begin()
        self._has_own_transactions = True
        execute, savepoints = self._connection.execute, self._savepoints
        if control.verb == "BEGIN":
            if savepoints:
                raise OperationalError("cannot start a transaction within a transaction")
            execute(f"SAVEPOINT {self._own_savepoint}")
            savepoints.append(self._own_savepoint)
        elif control.verb in {"COMMIT", "ROLLBACK"}:
            if not savepoints:
                raise OperationalError(f"cannot {control.verb.lower()} - no transaction is active in this file")
            # RELEASE finds the newest savepoint of a name, and the outermost name may have been reused.
            for _ in range(savepoints.count(savepoints[0])):
                if control.verb == "ROLLBACK":
                    execute(f"ROLLBACK TO {sqltext.quote_identifier(savepoints[0])}")
                execute(f"RELEASE {sqltext.quote_identifier(savepoints[0])}")
            savepoints.clear()
        elif control.verb == "SAVEPOINT" or control.savepoint_key in savepoints:
            execute(sql)
            control.update_savepoints(savepoints)
        else:
            raise OperationalError(f"no such savepoint: {control.savepoint}")
        if self._is_deferring and not savepoints:  # the end of a transaction resets the pragma
            self._must_keep_deferring |= self._has_unchecked_writes and control.verb != "ROLLBACK"
            self._set_deferral(is_on=False)

    def _set_deferral(self, *, is_on: bool) -> None:
        """Set ``defer_foreign_keys``.

        Turning it off makes SQLite forget the violations so far. It therefore stays on if a commit
        of the file should have checked them, and the real commit does so.
        """
        self._transaction.begin()
        if self._was_deferring is None:
            self._was_deferring = self._transaction.is_nested and any(
                value for (value,) in self._connection.execute("PRAGMA defer_foreign_keys")
            )
        if is_on or not (self._must_keep_deferring or self._was_deferring):
            self._connection.execute(f"PRAGMA defer_foreign_keys={is_on:d}")
            self._has_unchecked_writes &= is_on
        self._is_deferring = is_on

    def restore_deferral(self) -> None:
        """After a failure, turn off a ``defer_foreign_keys`` that would outlast the file's savepoint."""
        if self._transaction.is_nested and self._was_deferring is False and self._connection.in_transaction:
            with suppress(Error):  # the transaction is lost, which the rollback reports
                self._connection.execute("PRAGMA defer_foreign_keys=0")
