"""Replacements for the built-in functions that take quadratic time with a long second argument.

A replacement is installed on a connection only when a statement or the schema needs it (see
``function_costs``). It stays until the connection closes, because SQLite cannot restore a built-in
function. Plain texts and blobs are handled in Python in linear time. Other arguments are passed to
SQLite's own function on a separate in-memory connection, or refused if they are too large. A result
therefore always equals SQLite's.

A text that is not valid UTF-8 cannot pass through Python, and fails the statement.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

import apsw

from dqlite_py.user_sql.django_functions import FunctionContext
from dqlite_py.user_sql.function_costs import value_size_bytes

# The largest product of the two argument sizes that is passed to SQLite's own function. It takes
# about a second.
_SEARCH_PRODUCT: Final = 1 << 34
_SET_PRODUCT: Final = 1 << 29
_INLINE_PRODUCT: Final = 1 << 20  # on the event loop, and for Python's str.strip
_SMALL_CHARACTERS: Final = 1 << 20  # Python holds the GIL for a few milliseconds at most
_CHUNK_CHARACTERS: Final = 1 << 16
ARGUMENT_COUNTS: Final = {"instr": 2, "replace": 3, "trim": 2, "ltrim": 2, "rtrim": 2, "unhex": 2}
FUNCTION_NAMES: Final = frozenset(ARGUMENT_COUNTS)
# The same as for SQLite's own functions.
FUNCTION_FLAGS: Final = apsw.SQLITE_INNOCUOUS | apsw.SQLITE_DETERMINISTIC


class LinearTimeStringFunctions:
    """Linear-time replacements for instr, replace, trim and unhex on one connection."""

    def __init__(self, connection: apsw.Connection, caller: FunctionContext) -> None:
        self._connection = connection
        self._caller = caller
        self._side_connection: apsw.Connection | None = None
        self.installed: frozenset[str] = frozenset()

    def install(self, names: frozenset[str]) -> None:
        """Replace the built-in functions ``names``. The connection must be idle."""
        for name in sorted(names - self.installed):
            special: dict[str, Callable[..., Any]] = {
                "instr": self._instr,
                "replace": self._replace,
                "unhex": self._unhex,
            }
            function = special.get(name) or partial(self._trim, name)
            self._connection.create_scalar_function(name, function, ARGUMENT_COUNTS[name], flags=FUNCTION_FLAGS)
            self.installed |= {name}

    def _instr(self, haystack: Any, needle: Any) -> Any:
        if type(haystack) is type(needle) and isinstance(haystack, str | bytes):
            if len(haystack) <= _SMALL_CHARACTERS:
                return haystack.find(needle) + 1
            if not self._is_cheap(haystack, needle, _SEARCH_PRODUCT):
                self._check_stopped()
                return haystack.find(needle) + 1
        return self._call_builtin("instr", _SEARCH_PRODUCT, haystack, needle)

    def _replace(self, text: Any, old: Any, new: Any) -> Any:
        # SQLite treats a pattern that starts with NUL as empty.
        is_plain = type(text) is type(old) is type(new) is str and old[:1] > "\0"
        if is_plain and (len(text) <= _SMALL_CHARACTERS or not self._is_cheap(text, old, _SEARCH_PRODUCT)):
            if len(text) * len(new) > _SMALL_CHARACTERS:
                self._check_stopped()
                characters = len(text) + text.count(old) * (len(new) - len(old))
                if characters > self._connection.limit(apsw.SQLITE_LIMIT_LENGTH):
                    raise apsw.TooBigError("string or blob too big")
                if characters > 2 * max(len(text), _SMALL_CHARACTERS):
                    return self._call_builtin("replace", _SEARCH_PRODUCT, text, old, new)
            return text.replace(old, new)
        return self._call_builtin("replace", _SEARCH_PRODUCT, text, old, new)

    def _trim(self, name: str, text: Any, characters: Any) -> Any:
        if type(text) is not str or type(characters) is not str:
            return self._call_builtin(name, _SET_PRODUCT, text, characters)
        characters = characters.partition("\0")[0]
        if len(text) * len(characters) <= _INLINE_PRODUCT:
            text = text if name == "rtrim" else text.lstrip(characters)
            return text if name == "ltrim" else text.rstrip(characters)
        members = self._distinct_characters(characters)
        start, end = 0, len(text)
        while name != "rtrim" and start < end and text[start] in members:
            start += 1
            if not start % _CHUNK_CHARACTERS:
                self._check_stopped()
        while name != "ltrim" and start < end and text[end - 1] in members:
            end -= 1
            if not end % _CHUNK_CHARACTERS:
                self._check_stopped()
        return text[start:end]

    def _unhex(self, digits: Any, ignored: Any) -> Any:
        if type(ignored) is str and len(ignored) > _CHUNK_CHARACTERS // 256:
            ignored = "".join(sorted(self._distinct_characters(ignored)))
        return self._call_builtin("unhex", _SET_PRODUCT, digits, ignored)

    def _distinct_characters(self, characters: str) -> set[str]:
        """Return the distinct characters of a text. Works in chunks, to let other threads run."""
        members: set[str] = set()
        for start in range(0, len(characters), _CHUNK_CHARACTERS):
            self._check_stopped()
            members.update(characters[start : start + _CHUNK_CHARACTERS])
            if len(members) > _CHUNK_CHARACTERS:
                raise apsw.TooBigError(
                    f"the character set argument has more than {_CHUNK_CHARACTERS} distinct characters"
                )
        return members

    def _is_cheap(self, first: Any, second: Any, product_max: int) -> bool:
        product_max = _INLINE_PRODUCT if self._caller.is_inline else product_max
        return value_size_bytes(first) * value_size_bytes(second) <= product_max

    def _check_stopped(self) -> None:
        if self._caller.is_inline:  # this would block the event loop
            raise apsw.SQLError("this function must run on a thread")
        if self._caller.should_stop():
            raise apsw.InterruptError("interrupted")

    def _call_builtin(self, name: str, product_max: int, *values: Any) -> Any:
        """Return the result of SQLite's original built-in function ``name`` for ``values``.

        The call runs on a separate in-memory connection, without the GIL. Raises TooBigError if the
        product of the first two arguments' sizes exceeds ``product_max``.
        """
        if values[0] is None or values[1] is None:
            return None
        if not self._is_cheap(values[0], values[1], product_max):
            raise apsw.TooBigError(
                f"the first two arguments of {name}() are too large in combination: shorten one of them"
            )
        if self._caller.should_stop():
            raise apsw.InterruptError("interrupted")
        if self._side_connection is None:
            self._side_connection = apsw.Connection(":memory:")
        self._side_connection.limit(apsw.SQLITE_LIMIT_LENGTH, self._connection.limit(apsw.SQLITE_LIMIT_LENGTH))
        call = f"SELECT {name}({', '.join('?' * len(values))})"
        return self._side_connection.execute(call, values).fetchall()[0][0]

    def end_statement(self) -> None:
        """Close the in-memory connection, if any, on which the statement ran SQLite's built-ins."""
        if self._side_connection is not None:
            self._side_connection.close(True)
            self._side_connection = None
