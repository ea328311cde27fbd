"""The parser of PRAGMA statements, and SQLite's interpretation of their values."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from dqlite_py.lib.sqltext.lexer import NUMBER, fold_case, is_name, unquote

# The pragmas that change a database. All other pragmas read a value or configure a connection.
_WRITE_WITH_VALUE: Final = frozenset(("user_version", "application_id", "change_log"))
_ALWAYS_WRITE: Final = frozenset(("defer_foreign_keys", "incremental_vacuum", "optimize"))
# Setting these pragmas has no effect, because clients share the server's connections. Each has the values
# that are in effect anyway. As in SQLite, those of the first table return the current value. A session
# sets busy_timeout and secure_delete through its connection state instead.
REPORTING_PRAGMAS: Final[dict[str, tuple[str, ...]]] = {
    "analysis_limit": ("0",), "busy_timeout": (), "hard_heap_limit": (), "journal_mode": ("wal",),
    "journal_size_limit": ("-1",), "locking_mode": ("normal",), "max_page_count": (), "mmap_size": ("0",),
    "secure_delete": ("fast",), "soft_heap_limit": (), "threads": ("0",), "wal_autocheckpoint": ("0",),
}  # fmt: skip
IGNORED_PRAGMAS: Final[dict[str, tuple[str, ...]]] = {
    "auto_vacuum": ("2", "incremental"), "automatic_index": ("1",), "cache_size": (), "cache_spill": (),
    "cell_size_check": ("0",), "checkpoint_fullfsync": ("0",), "default_cache_size": (), "encoding": ("utf-8", "utf8"),
    "fullfsync": ("0",), "page_size": (), "read_uncommitted": ("0",), "synchronous": ("1", "normal"),
    "temp_store": ("1", "file"), "trusted_schema": ("1",),
}  # fmt: skip
_BOOLEAN_WORDS: Final = {"on": "1", "yes": "1", "true": "1", "off": "0", "no": "0", "false": "0"}
_NUMBER: Final = re.compile(NUMBER)
_LEADING_INTEGER: Final = re.compile(r"0[xX](?=[0-9a-fA-F])0*([0-9a-fA-F]{0,9})|([-+]?)0*([0-9]{0,11})")


class Pragma(NamedTuple):
    """A PRAGMA statement. No field has quotes, and the names are in lower case."""

    schema: str | None
    name: str
    value: str | None

    @property
    def writes(self) -> bool:
        """Whether the pragma changes the database, or needs a write transaction."""
        return self.name in _ALWAYS_WRITE or (self.name in _WRITE_WITH_VALUE and self.value is not None)

    @property
    def is_ignored(self) -> bool:
        """Whether servers accept the pragma, although they keep another value."""
        in_effect = IGNORED_PRAGMAS.get(self.name, REPORTING_PRAGMAS.get(self.name))
        if in_effect is None or self.value is None or self.schema not in {None, "main", "temp"}:
            return False
        value = fold_case(self.value)
        return self.schema == "temp" or _BOOLEAN_WORDS.get(value, value) not in in_effect

    @property
    def is_deferral(self) -> bool:
        """Whether the pragma sets or reads ``defer_foreign_keys``."""
        return self.name == "defer_foreign_keys" and self.schema in {None, "main", "temp"}

    @property
    def sets_like(self) -> bool:
        """Whether the pragma sets ``case_sensitive_like``."""
        return self.name == "case_sensitive_like" and self.value is not None and self.schema in {None, "main", "temp"}

    @property
    def announces_writes(self) -> bool:
        """Whether the pragma turns ``defer_foreign_keys`` on, which matters only to a transaction that writes."""
        return self.is_deferral and self.is_on

    @property
    def is_on_main(self) -> bool:
        """Whether the pragma names no schema, or ``main``."""
        return self.schema in {None, "main"}

    @property
    def integer(self) -> int:
        """The value as SQLite reads a 32-bit integer: up to its first other character, and 0 if it overflows."""
        parts = _LEADING_INTEGER.match(self.value or "")
        assert parts is not None, "the pattern matches an empty text"
        number = int(f"{parts[2]}0{parts[3]}") if parts[1] is None else int(f"0{parts[1]}", 16)
        return number if -(1 << 31) <= number < 1 << 31 else 0

    @property
    def is_on(self) -> bool:
        """The value as SQLite reads a boolean."""
        value = fold_case(self.value or "")
        return self.integer != 0 if "0" <= value[:1] <= "9" else value in {"on", "yes", "true"}


def parse_pragma(words: Sequence[str]) -> Pragma | None:
    """Parse the tokens after the keyword PRAGMA. Return None for a syntax error or a second statement."""
    schema = None
    match words:
        case [first, ".", *rest] if is_name(first):
            schema, words = fold_case(unquote(first)), rest
    match words:
        case [name]:
            value = None
        case [name, "=" | "==", *rest] | [name, "(", *rest, ")"] if (value := _value(rest)) is not None:
            pass
        case _:
            return None
    return Pragma(schema, fold_case(unquote(name)), value) if is_name(name) else None


def _value(words: Sequence[str]) -> str | None:
    match words:
        case [word] if is_name(word) or fold_case(word) in {"on", "delete", "default"}:
            return unquote(word)
        case [number] | ["+", number] if _NUMBER.fullmatch(number):
            return number
        case ["-", number] if _NUMBER.fullmatch(number):
            return f"-{number}"
    return None
