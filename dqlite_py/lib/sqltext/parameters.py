"""The parameters of a statement, found and numbered as SQLite does."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from dqlite_py.lib.sqltext.lexer import COMMENT, IDENTIFIER_CHARACTER, QUOTED, VARIABLE

MAX_VARIABLES: Final = 32_766  # SQLITE_MAX_VARIABLE_NUMBER
# The text up to the next parameter, and that parameter. The second group is empty at the end of the text.
UP_TO_VARIABLE: Final = re.compile(
    rf"((?>[ ,()]++|{QUOTED}|{COMMENT}|\ufeff|(?!\$){IDENTIFIER_CHARACTER}++|(?!{VARIABLE}).)*+)({VARIABLE}|\Z)",
    re.DOTALL,
)


class ParameterNumbering:
    """Assigns numbers to the parameters of one statement, in order, as SQLite does."""

    def __init__(self) -> None:
        self.count = 0
        self.names: dict[int, str] = {}  # with their prefix; anonymous parameters have none
        self._numbers: dict[str, int] = {}

    def add(self, variable: str) -> int:
        """Register the statement's next parameter, such as ``?`` or ``:name``; return its number.

        Numbers start at 1.
        """
        if variable == "?":
            number = self.count + 1
        elif variable[0] == "?":
            number = int(variable[1:].lstrip("0")[:10] or 0)
        else:
            number = self._numbers.setdefault(variable, self.count + 1)
        if variable != "?":
            self.names.setdefault(number, variable)
        self.count = max(self.count, number)
        return number


class Parameters(NamedTuple):
    """The parameters of a statement. ``?32766`` alone makes a long list, so only the names are stored."""

    total: int  # one more than SQLite's limit if the statement exceeds it
    names: Mapping[int, str]  # with their prefix, by number from 1

    def in_order(self) -> list[str | None]:
        """Return the name of each parameter, or None if it has none."""
        return list(map(self.names.get, range(1, self.total + 1)))


def find_parameters(sql: str) -> Parameters:
    """Return the parameters of one statement."""
    numbering = ParameterNumbering()
    for match in UP_TO_VARIABLE.finditer(sql):
        if match[2]:
            numbering.add(match[2])
    return Parameters(min(numbering.count, MAX_VARIABLES + 1), numbering.names)
