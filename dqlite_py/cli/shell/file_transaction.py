"""The transaction in which ``.read`` and ``.import`` apply a file completely or not at all."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from contextlib import contextmanager

import click

from dqlite_py.cli.shell.text_input import InvalidInput
from dqlite_py.client import Connection, Error, OperationalError
from dqlite_py.session.exceptions import OutcomeUnknown


class FileTransaction:
    """A transaction of its own, or a savepoint if the user has a transaction open.

    It begins on demand, so a file that only reads takes no write lock.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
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

    def commit_and_run(self, sql: str, line_number: int) -> None:
        """Commit the file so far, and run a statement that cannot be part of a transaction."""
        self.commit()
        if self._has_begun:
            self._has_begun, self.subject = False, f"The statements before line {line_number} were committed. The rest"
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


@contextmanager
def apply_atomically(connection: Connection, path: str) -> Iterator[FileTransaction]:
    """Commit the file at ``path`` after the block, or else undo its changes and its pragmas.

    InvalidInput and the driver's errors become an error of the driver that names the file, the lines
    and the outcome.
    """
    state = connection.session.session_state
    transaction, pragmas = FileTransaction(connection), state.pragmas()
    try:
        yield transaction
        transaction.commit()
    except BaseException as error:
        outcome = transaction.roll_back()
        state.set_pragmas(pragmas)
        is_unknown = transaction.is_committing and isinstance(error, OutcomeUnknown | KeyboardInterrupt)
        if is_unknown:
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
