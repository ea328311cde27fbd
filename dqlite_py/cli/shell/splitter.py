"""Splitting of the shell's input into dot commands and statements, in linear time."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Final

from dqlite_py.cli.shell.text_input import INPUT_PAUSE, InvalidInput
from dqlite_py.lib import sqltext
from dqlite_py.lib.sqltext import splitting
from dqlite_py.sql.session.session_state import CONNECTION_PRAGMAS

TRANSACTION_VERBS: Final = {"BEGIN", "COMMIT", "END", "ROLLBACK", "SAVEPOINT", "RELEASE"}


def first_transaction(text: str) -> list[str]:
    """Return the statements in the first transaction of the SQL script ``text``.

    The shell tests these statements on an empty local database before it creates a new database for
    the script. That test does not apply pragmas. If the script enables a pragma that changes how
    statements behave, the test could reject valid SQL, so the result is an empty list.
    """
    parts = [part for part in sqltext.split_statements(text) if sqltext.analyze(part).verb]
    pragmas = filter(None, (sqltext.analyze(part).pragma for part in parts))
    if any(pragma.name in CONNECTION_PRAGMAS and pragma.is_on for pragma in pragmas):
        return []
    parts = [part for part in parts if sqltext.analyze(part).verb != "PRAGMA"]
    verbs = [sqltext.analyze(part).verb for part in parts]
    ends = (number for number, verb in enumerate(verbs) if number and verb in TRANSACTION_VERBS)
    if verbs and verbs[0] in TRANSACTION_VERBS:
        return parts[1 : next(ends, len(parts))]
    return parts if next(ends, 0) == 0 else parts[:1]


def leading_statements(texts: Iterable[tuple[int, str]], characters: int) -> str:
    """Return the first statements of an SQL script, joined into one string.

    ``texts`` yields (line number, statement) pairs. Whole statements are taken until their total
    length is at least ``characters``.
    """
    taken = []
    for _, text in texts:
        taken.append(text)
        characters -= len(text)
        if characters <= 0:
            break
    return "".join(taken)


CLOSING_DELIMITERS: Final = {"/": "*/", "'": "'", '"': '"', "`": "`", "[": "]"}
_SPACE: Final = re.compile(r"\s*+\Z")


class SingleStatement(str):
    """A string that the SQL shell treats as exactly one SQL statement, never as a dot command."""


def split_input(lines: Iterable[str]) -> Iterator[tuple[int, str]]:
    """Split input lines into dot commands and SQL statements, and yield each with its line number.

    ``lines`` may contain the marker INPUT_PAUSE, which means that no more input is available yet.
    The marker is yielded unchanged. Raises InvalidInput for a null character. The last statement
    needs no semicolon; SQLite refuses it if it is incomplete.

    The input's own line ends become LF, as in the sqlite3 shell. Any other carriage return in a
    string is data, and is kept.
    """
    splitter, number = _Splitter(), 0
    for line in lines:
        number += line != INPUT_PAUSE
        if "\0" in line:
            raise InvalidInput(number, "SQL cannot contain a null character. In a string, write it as char(0)")
        if line == INPUT_PAUSE or (splitter.is_idle and not splitter.closer and line.lstrip().startswith(".")):
            yield number, line
        elif splitter.is_idle and not splitter.closer and _is_one_insert(line):
            splitter.line_end = "\n"
            yield number, SingleStatement(line)
        else:
            yield from splitter.feed(number, line)
    yield from splitter.take()


def _is_one_insert(line: str) -> bool:
    """Return whether a line is exactly one INSERT. This is the fast path for the rows of a dump."""
    return line.startswith("INSERT ") and line.endswith(";\n") and sqltext.statement_end(line) == len(line) - 1


class _Splitter:
    """Finds the ends of statements as sqlite3_complete() does, and scans each line only once."""

    def __init__(self) -> None:
        self._first_line = 0
        self.closer = ""  # of the string, name or comment in which the last line ended
        self.line_end = "\n"  # of the last line that ended outside of a string
        self._parts: list[str] = []  # the text since the last semicolon
        self._trigger: list[str] = []  # the text before it, if that is an unfinished trigger

    @property
    def is_idle(self) -> bool:
        return not (self._parts or self._trigger)

    def feed(self, number: int, line: str) -> Iterator[tuple[int, str]]:
        """Yield the statements that end in ``line``."""
        if self.is_idle and self.closer:  # a comment between statements belongs to neither
            _, closer, line = line.partition(self.closer)
            self.closer = "" if closer else self.closer
        start, semicolons = 0, list(self._semicolons(line))
        if self.closer in {"", "*/"} and line.endswith(("\n", "\r")):
            self.line_end = "\r\n" if line.endswith("\r\n") else line[-1]
            line = line.removesuffix(self.line_end) + "\n"
        for end in semicolons:
            self._add(number, line[start : len(line) if _SPACE.match(line, end) else end])
            start += len(self._parts[-1])
            part, self._parts = "".join(self._parts), []
            ends = splitting.TRIGGER_END.match(part) if self._trigger else not splitting.CREATE_TRIGGER.match(part)
            self._trigger.append(part)
            if ends:
                yield from self.take()
        rest = line[start:]
        if not self.is_idle or not sqltext.is_empty(rest):
            self._add(number, rest)

    def take(self) -> Iterator[tuple[int, str]]:
        """Yield the buffered text as one statement with its line number, and clear the buffer.

        Yield nothing if the text has only comments and white space.
        """
        text = "".join(self._trigger + self._parts)
        self._parts, self._trigger = [], []
        if not sqltext.is_empty(text.rstrip()):
            yield self._first_line, SingleStatement(text.replace(self.line_end, "\n"))

    def _add(self, number: int, text: str) -> None:
        if self.is_idle:
            self._first_line = number
        self._parts.append(text)

    def _semicolons(self, line: str) -> Iterator[int]:
        """Yield the offset after each semicolon outside of strings, names and comments."""
        at = 0
        while True:
            if self.closer:  # a doubled quote closes the string, and opens the next one
                end = line.find(self.closer, at)
                if end < 0:
                    return
                at, self.closer = end + len(self.closer), ""
            plain = splitting.BEFORE_SEMICOLON.match(line, at)
            assert plain is not None, "the pattern matches the empty string"
            at = plain.end()
            if at == len(line):
                return
            self.closer = CLOSING_DELIMITERS.get(line[at], "")
            at += len(self.closer) or 1
            if not self.closer:
                yield at
