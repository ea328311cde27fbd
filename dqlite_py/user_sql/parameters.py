"""Binding of many named parameters in linear time.

SQLite keeps the names of parameters in a list. It searches that list for each name that it parses,
and again for each name that apsw asks for while holding the GIL. A statement with many names is
therefore rewritten to use anonymous parameters, and its values are bound by position.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from itertools import islice
from typing import Any, Final

from dqlite_py.sqltext import analyze
from dqlite_py.sqltext.parameters import MAX_VARIABLES, UP_TO_VARIABLE, ParameterNumbering

MAX_NAMES_WITHOUT_REWRITE: Final = 200  # up to here the quadratic cost is below that of the rewrite
_CHUNK_VARIABLES: Final = 1000
_NUMBERED: Final = re.compile(r"\?[0-9]")
# CREATE TABLE AS would store the rewritten text in the names of its columns.
_REWRITABLE: Final = frozenset(("SELECT", "VALUES", "WITH", "INSERT", "REPLACE", "UPDATE", "DELETE", "EXPLAIN"))
# SQLite names a result column after the text of its expression, including a trailing comment. The
# comment holds the parameter's number, so that the original text can be restored.
_MARKED: Final = re.compile(r"\?[0-9]*+/\*\x01([0-9]+)\*/")


def intern_strings(texts: Iterable[str]) -> list[str]:
    """Return ``texts`` as a list in which equal strings are one object, to save memory.

    A statement can have millions of tokens.
    """
    known: dict[str, str] = {}
    return [known.setdefault(text, text) for text in texts]


class PositionalStatement:
    """A statement with many named parameters, rewritten so that its values bind by position."""

    def __init__(self, sql: str, texts: list[str], tokens: list[str], pause: Callable[[], object]) -> None:
        """Rewrite ``sql`` to use positional parameters, if that is safe.

        ``tokens`` are the statement's parameters, and ``texts`` are the parts of ``sql`` around
        them.
        """
        self._numbering = ParameterNumbering()
        self._tokens = tokens
        numbers = self._numbering.add_all(tokens)
        pause()
        self._sources = list(range(1, min(self._numbering.count, MAX_VARIABLES + 1) + 1))
        self.sql = sql
        is_valid = min(numbers) > 0 and self._numbering.count <= MAX_VARIABLES
        self._is_rewritten = is_valid and "\x01" not in sql and analyze(sql).first_word in _REWRITABLE
        if self._is_rewritten:
            markers = zip(texts, self._anonymous(numbers), range(len(numbers)), strict=False)
            pieces, chunks = (f"{text}{token}/*\x01{place}*/" for text, token, place in markers), []
            while chunk := "".join(islice(pieces, _CHUNK_VARIABLES)):
                chunks.append(chunk)
                pause()
            self.sql = "".join((*chunks, *texts[len(numbers) :]))

    @classmethod
    def rewrite_if_needed(cls, sql: str, pause: Callable[[], object]) -> PositionalStatement | None:
        """Return the rewritten statement, or None if it has few named parameters.

        ``pause`` is called every few milliseconds, to let other threads have the GIL.
        """
        if len(sql) < 2 * MAX_NAMES_WITHOUT_REWRITE:
            return None
        if sum(map(sql.count, ":@$#")) <= MAX_NAMES_WITHOUT_REWRITE and not _NUMBERED.search(sql):
            return None
        matches, texts, tokens = UP_TO_VARIABLE.finditer(sql), list[str](), list[str]()
        while chunk := [match.groups() for match in islice(matches, _CHUNK_VARIABLES)]:
            texts += intern_strings(text for text, _ in chunk)
            tokens += intern_strings(token for _, token in chunk if token)
            pause()
        if len(set(tokens)) <= MAX_NAMES_WITHOUT_REWRITE:
            return None
        return cls(sql, texts, tokens, pause)

    def _anonymous(self, numbers: list[int]) -> list[str]:
        """Return a positional replacement (``?`` or ``?N``) for each parameter in the statement.

        Also records which value each new parameter takes.

        The occurrences of a repeated name share one ``?N`` if the name is among the first 200
        repeated names. This keeps equal expressions textually equal, which SQLite needs to match
        ORDER BY terms to result columns. Other repeated names get a separate ``?`` for each
        occurrence, unless that would exceed SQLite's limit on the number of parameters.
        """
        uses = Counter(numbers)
        if len(uses) == len(numbers):
            self._sources = numbers
            return ["?"] * len(numbers)
        spare = MAX_VARIABLES - len(uses)
        shared: dict[int, str] = {}
        tokens, self._sources = [], []
        for number in numbers:
            new = shared.get(number)
            if new is None:
                self._sources.append(number)
                new, repeats = "?", uses.pop(number, 1) - 1
                if repeats and (len(shared) < MAX_NAMES_WITHOUT_REWRITE or repeats > spare):
                    new = shared[number] = f"?{len(self._sources)}"
                else:
                    spare -= repeats
            tokens.append(new)
        return tokens

    def positional_values(self, parameters: Any) -> list[Any]:
        """Return the values of ``parameters`` in the order that the rewritten statement binds them.

        Raises KeyError or ValueError if they do not match the statement's parameters.
        """
        names, count = self._numbering.names, self._numbering.count
        if isinstance(parameters, Mapping) and parameters:
            if len(names) < count:
                raise ValueError("the values are named, but the statement has an unnamed parameter")
            return [parameters[names[number][1:]] for number in self._sources]
        if len(parameters) != count:
            raise ValueError(f"the statement has {count} parameters, but {len(parameters)} values were supplied")
        return [parameters[number - 1] for number in self._sources]

    def restore_parameter_names(self, text: str) -> str:
        """Replace the rewritten positional parameters in ``text`` with the user's original names.

        ``text`` is a result column name, an error message or a part of the rewritten statement.
        """
        if not self._is_rewritten:
            return text
        return _MARKED.sub(self._original_token, text)

    def _original_token(self, marked: re.Match[str]) -> str:
        place = int(marked[1][:10])
        return self._tokens[place] if place < len(self._tokens) else marked.group()
