"""Formatting of the structured fields of log records, which callers pass as ``extra``."""

from __future__ import annotations

import logging
from typing import Any, Final

from dqlite_py.lib.system.escaping import printable

# The attributes that every log record has.
_BUILT_IN: Final = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "taskName"}


def extra_fields(record: logging.LogRecord) -> dict[str, Any]:
    """Return the fields that were passed to the logger as ``extra``."""
    return {key: value for key, value in vars(record).items() if key not in _BUILT_IN}


def format_with_fields(record: logging.LogRecord) -> str:
    """Return the record's message, followed by its extra fields as ``key=value``."""
    parts = [f"{key}={quote_value(value)}" for key, value in extra_fields(record).items()]
    return " ".join([record.getMessage(), *parts])


def quote_value(value: Any) -> str:
    """Return ``value`` as text, quoted and escaped if it would be ambiguous in a log line."""
    text = str(value)
    if text and text.isprintable() and not any(character in text for character in ' "='):
        return text
    escaped = printable(text.replace("\\", "\\\\").replace('"', '\\"'), as_json=True)
    return f'"{escaped}"'


class InlineFieldsHandler(logging.Handler):
    """A logging handler that appends a record's ``extra`` fields to its message text.

    It is meant for applications that embed the server, whose own handlers rarely print ``extra``.
    Install it on the logger ``dqlite_py``, so that it changes each record before the root logger's
    handlers see the record. The fields also remain attributes of the record.
    """

    def emit(self, record: logging.LogRecord) -> None:
        """Append the record's ``extra`` fields to its message.

        If the root logger has no handlers, also pass the record to Python's fallback handler, which
        prints to stderr.
        """
        record.msg, record.args = format_with_fields(record), None
        last = logging.lastResort
        if not logging.root.handlers and last is not None and record.levelno >= last.level:
            last.handle(record)
