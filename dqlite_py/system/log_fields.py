"""What a line of the log says besides its words: the fields given as ``extra``."""

from __future__ import annotations

import logging
from typing import Any, Final

from dqlite_py.system.escaping import printable

# What every record has by itself.
_BUILT_IN: Final = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "taskName"}


def fields_of(record: logging.LogRecord) -> dict[str, Any]:
    """Return what was passed as ``extra``."""
    return {key: value for key, value in vars(record).items() if key not in _BUILT_IN}


def with_fields(record: logging.LogRecord) -> str:
    """Return the record's words, and its fields behind them as ``key=value``."""
    parts = [f"{key}={quoted(value)}" for key, value in fields_of(record).items()]
    return " ".join([record.getMessage(), *parts])


def quoted(value: Any) -> str:
    """Return ``value`` as text; quote it if it is empty, has blanks or quotes, or needs escapes."""
    text = str(value)
    if text and text.isprintable() and not any(character in text for character in ' "='):
        return text
    escaped = printable(text.replace("\\", "\\\\").replace('"', '\\"'), as_json=True)
    return f'"{escaped}"'


class FieldsTold(logging.Handler):
    """Puts the fields of records into their words, for an application's own handlers.

    These hardly ever print ``extra``. It belongs on the logger ``dqlite_py``, which records pass on
    their way to the root. The fields stay where they are, for handlers that know them.
    """

    def emit(self, record: logging.LogRecord) -> None:
        """Change the record; print it as Python would if the application has no handlers."""
        record.msg, record.args = with_fields(record), None
        last = logging.lastResort
        if not logging.root.handlers and last is not None and record.levelno >= last.level:
            last.handle(record)
