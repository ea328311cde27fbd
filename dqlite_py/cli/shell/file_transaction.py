"""The transaction in which ``.read`` and ``.import`` apply a file completely or not at all."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TypeVar

import click

from dqlite_py.cli.shell.text_input import InvalidInput
from dqlite_py.client import Connection, DataError, Error, OperationalError
from dqlite_py.lib.system.escaping import escape_controls
from dqlite_py.pb.sql_pb2 import Reason
from dqlite_py.sql.session.exceptions import OutcomeUnknown

T = TypeVar("T")


class _NeedsParts(Exception):
    """The file has changed nothing, because it exceeds the size of a transaction. Its parts may fit."""


class FileTransaction:
    """A transaction of its own, or a savepoint if the user has a transaction open.

    It begins on demand, so a file that only reads takes no write lock.
    """

    def __init__(self, connection: Connection, *, commits_parts: bool) -> None:
        self._connection = connection
        self._commits_parts = commits_parts
        self._has_parts = self._has_committed = False
        self.is_nested = connection.in_transaction
        self.savepoint = f"file_{uuid.uuid4().hex}"  # no savepoint of the file can shadow it
        self.failed_lines = ""  # such as "line 7", for the message about an error of the driver
        self.is_committing = False
        self.subject = "The file"  # in messages: the part that is not committed yet
        self._has_begun = False

    def begin(self) -> None:
        """Begin the transaction, unless that is already done. Raises the driver's errors."""
        if not self._has_begun:
            self._connection.execute(f"SAVEPOINT {self.savepoint}" if self.is_nested else "BEGIN IMMEDIATE")
            self._has_begun = True

    def commit(self) -> None:
        """Commit the file's changes, or add them to the user's transaction. Raises the driver's errors."""
        self.is_committing = not self.is_nested
        if self._has_begun:
            self._connection.execute(f"RELEASE {self.savepoint}" if self.is_nested else "COMMIT")

    def end_part(self, next_line_number: int) -> bool:
        """Mark a place at which a file that is too large may be split. Return whether this has committed it so far."""
        self._has_parts |= self._has_begun
        if not (self._commits_parts and self._has_begun):
            return False
        self._commit_before(next_line_number)
        self.is_committing = False
        return True

    def needs_parts(self, error: BaseException) -> bool:
        """Return whether the server has rolled back the whole file for its size, and the file can be split."""
        is_too_large = isinstance(error, DataError) and error.reason_code == Reason.TRANSACTION_TOO_LARGE
        return is_too_large and self._has_parts and not (self.is_nested or self._commits_parts or self._has_committed)

    def _commit_before(self, line_number: int) -> None:
        self.commit()
        if self._has_begun:
            self._has_begun, self._has_committed = False, True
            self.subject = f"The changes before line {line_number} were committed. The rest"

    def commit_and_run(self, sql: str, line_number: int) -> None:
        """Commit the file so far, and run a statement that cannot be part of a transaction."""
        self._commit_before(line_number)
        self._connection.execute(sql)
        self.is_committing = False
        self.subject = f"The statements up to the pragma in line {line_number} were committed. The rest"

    def roll_back(self) -> str:
        """Undo the file's changes, and return a sentence that describes the outcome to the user."""
        if not self.is_nested:
            self._connection.rollback()
        elif self._has_begun:
            try:
                self._connection.execute(f"ROLLBACK TO {self.savepoint}")
                self._connection.execute(f"RELEASE {self.savepoint}")
            except Error:  # an interruption, a failover or ON CONFLICT ROLLBACK has ended it
                remedy = ": enter ROLLBACK" if self._connection.in_transaction else ""
                return f"The file changed nothing, and the open transaction was aborted{remedy}"
        return f"{self.subject} changed nothing"


def apply_file(connection: Connection, path: str, run: Callable[[FileTransaction], T]) -> T:
    """Call ``run`` to apply the file at ``path`` in one transaction, and return its result.

    If the file exceeds the size of a transaction, ``run`` is called again, and each part commits by itself.
    Only the server can tell that, because the size of the file says little about the pages that it changes.
    """
    try:
        with _applying(connection, path, commits_parts=False) as transaction:
            return run(transaction)
    except _NeedsParts:
        click.echo(escape_controls(f"{path} is too large for one transaction, so it is committed in parts"), err=True)
    with _applying(connection, path, commits_parts=True) as transaction:
        return run(transaction)


@contextmanager
def _applying(connection: Connection, path: str, *, commits_parts: bool) -> Iterator[FileTransaction]:
    """Commit the file at ``path`` after the block, or else undo its changes and its pragmas.

    InvalidInput and the driver's errors become an error of the driver that names the file, the lines
    and the outcome.
    """
    state = connection.session.session_state
    transaction, pragmas = FileTransaction(connection, commits_parts=commits_parts), state.pragmas()
    try:
        yield transaction
        transaction.commit()
    except BaseException as error:
        needs_parts = transaction.needs_parts(error)
        outcome = transaction.roll_back()
        state.set_pragmas(pragmas)
        if needs_parts:
            raise _NeedsParts from None
        is_unknown = transaction.is_committing and isinstance(error, OutcomeUnknown | KeyboardInterrupt)
        if is_unknown and commits_parts:
            outcome = f"{transaction.subject} may have been applied in part: check before you run it again"
        elif is_unknown:
            outcome = (
                f"{transaction.subject} was applied either completely or not at all: check before you run it again"
            )
        if isinstance(error, InvalidInput):
            raise OperationalError(f"{path}, {error}. {outcome}") from None
        if isinstance(error, Error):
            where = f"{path}, {transaction.failed_lines}" if transaction.failed_lines else path
            raise (OutcomeUnknown if is_unknown else OperationalError)(f"{where}: {error}. {outcome}") from None
        click.echo(outcome, err=True)
        raise
    if transaction.is_nested:  # as in SQLite, the user's transaction keeps its setting
        state.set_pragmas({"foreign_keys": pragmas["foreign_keys"]})
