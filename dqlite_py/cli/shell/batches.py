"""Grouping of consecutive write statements in the SQL shell's input into batches.

Sending each statement separately costs a round trip to the leader, and an SQL dump has one
statement per row. A batch keeps the line numbers of its statements for error messages.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from dqlite_py.cli.shell.splitter import SingleStatement
from dqlite_py.cli.shell.text_input import InvalidInput
from dqlite_py.client import Connection
from dqlite_py.lib import sqltext
from dqlite_py.lib.sqltext import DML_VERBS
from dqlite_py.sql.session.scripts import MAX_BATCH_STATEMENTS, execute_dml

MAX_BATCH_CHARACTERS: Final = 128 << 10
_RETURNING: Final = re.compile("returning", re.IGNORECASE)


class WriteBatch:
    """Consecutive INSERT, UPDATE or DELETE statements that the shell sends to the server together.

    None of the statements returns rows.
    """

    def __init__(self) -> None:
        self.line_numbers: list[int] = []
        self.statements: list[str] = []
        self._started: list[str] = []

    def run_and_remove_first_statement(self, run: Callable[[str], None]) -> None:
        """Pass the batch's first statement to the callback ``run``, and remove it from the batch."""
        self._started = self.statements[:1]
        run(self.statements[0])
        del self.line_numbers[0], self.statements[0], self._started[0]

    def run(self, connection: Connection) -> None:
        """Execute the batch's statements on ``connection``, and stop at the first one that fails.

        The effect is the same as that of executing each statement separately.
        """
        connection.run(execute_dml(connection.session, self.statements, self._started.append))

    @property
    def error_location(self) -> str:
        """The input line of the statement that failed, as text such as "line 7".

        If the error belongs to no single statement, this is the line range of the whole batch.
        """
        if self._started:
            return f"line {self.line_numbers[len(self._started) - 1]}"
        return f"lines {self.line_numbers[0]} to {self.line_numbers[-1]}"


def format_error_location(number: int, work: str | WriteBatch) -> str:
    """Return the location of a failed statement or batch, as "line 7" or "lines 7 to 9".

    If ``work`` is a single statement, ``number`` is the input line on which it starts. A batch
    records its own line numbers.
    """
    return work.error_location if isinstance(work, WriteBatch) else f"line {number}"


def batch_writes(texts: Iterable[tuple[int, str]]) -> Iterator[tuple[int, str | WriteBatch]]:
    """Group consecutive write statements of the shell's input into ``WriteBatch`` objects.

    Any other statement or command is passed through unchanged. Both ``texts`` and the result
    consist of (line number, item) pairs.
    """
    batch, characters = WriteBatch(), 0
    try:
        for number, text in texts:
            joins = _only_writes(text)
            characters += len(text)
            if not joins or characters > MAX_BATCH_CHARACTERS or len(batch.statements) == MAX_BATCH_STATEMENTS:
                yield from _finished(batch)
                batch, characters = WriteBatch(), len(text) if joins else 0
            if joins:
                batch.line_numbers.append(number)
                batch.statements.append(text)
            else:
                yield number, text
    except InvalidInput:  # the statements before the invalid line still run
        yield from _finished(batch)
        raise
    yield from _finished(batch)


def _finished(batch: WriteBatch) -> Iterator[tuple[int, str | WriteBatch]]:
    if batch.statements:
        yield batch.line_numbers[0], batch if len(batch.statements) > 1 else batch.statements[0]


def _only_writes(text: str) -> bool:
    if not isinstance(text, SingleStatement) or sqltext.analyze(text).verb not in DML_VERBS:
        return False
    return not (_RETURNING.search(text) and any(map(_RETURNING.fullmatch, sqltext.token_texts(text))))
