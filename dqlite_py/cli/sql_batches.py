"""Batching of consecutive writes in the shell's input, with the line number of any error.

A statement by itself costs a round trip to the leader, and a dump has one for each row.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from dqlite_py import sqltext
from dqlite_py.cli.sql_script import Sql
from dqlite_py.client import Connection
from dqlite_py.client.rows import CHANGES
from dqlite_py.client.scripts import BATCH_STATEMENTS, execute_changes

BATCH_CHARACTERS: Final = 128 << 10
_RETURNING: Final = re.compile("returning", re.IGNORECASE)


class Batch:
    """Consecutive statements that change rows and return none."""

    def __init__(self) -> None:
        self.lines: list[int] = []
        self.texts: list[str] = []
        self._started: list[str] = []

    def run_first(self, run: Callable[[str], None]) -> None:
        """Run the first statement with ``run``, and remove it from the batch."""
        self._started = self.texts[:1]
        run(self.texts[0])
        del self.lines[0], self.texts[0], self._started[0]

    def run(self, connection: Connection) -> None:
        """Run the statements with the effect of running each by itself, until one fails."""
        connection.set_trace_callback(self._started.append)
        try:
            connection.run(execute_changes(connection.session, self.texts))
        finally:
            connection.set_trace_callback(None)

    @property
    def place_of_error(self) -> str:
        """The line at which ``run`` failed, or all lines if a shared request failed as a whole."""
        if self._started:
            return f"line {self.lines[len(self._started) - 1]}"
        return f"lines {self.lines[0]} to {self.lines[-1]}"


def place_of_error(number: int, work: str | Batch) -> str:
    """Return the line or lines at which an item of ``batch_writes`` failed, for a message."""
    return work.place_of_error if isinstance(work, Batch) else f"line {number}"


def batched(texts: Iterable[tuple[int, str]]) -> Iterator[tuple[int, str | Batch]]:
    """Yield the numbered ``texts``, with consecutive writes grouped into batches."""
    batch, characters = Batch(), 0
    for number, text in texts:
        joins = _only_writes(text)
        characters += len(text)
        if not joins or characters > BATCH_CHARACTERS or len(batch.texts) == BATCH_STATEMENTS:
            yield from _finished(batch)
            batch, characters = Batch(), len(text) if joins else 0
        if joins:
            batch.lines.append(number)
            batch.texts.append(text)
        else:
            yield number, text
    yield from _finished(batch)


def _finished(batch: Batch) -> Iterator[tuple[int, str | Batch]]:
    if batch.texts:
        yield batch.lines[0], batch if len(batch.texts) > 1 else batch.texts[0]


def _only_writes(text: str) -> bool:
    if not isinstance(text, Sql) or sqltext.verb(text) not in CHANGES:
        return False
    return not (
        _RETURNING.search(text) and any(map(_RETURNING.fullmatch, sqltext.token_texts(text)))
    )
