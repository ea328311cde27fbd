"""sqlite3's trace callback, which receives each statement with the values of its parameters."""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from typing import Any

from dqlite_py.lib.sqltext.parameters import UP_TO_VARIABLE, ParameterNumbering
from dqlite_py.pb import sql_pb2
from dqlite_py.sql.session import exceptions
from dqlite_py.sql.session.function_calls import report_callback_error


def trace_statement(callback: Callable[[str], Any], max_bytes: int, sql: str, chunk: sql_pb2.Statement | None) -> None:
    """Call ``callback`` once for each run of a statement. As in sqlite3, its exceptions are ignored.

    ``chunk`` has the parameters. A text that would exceed ``max_bytes`` keeps its placeholders.
    """
    runs = () if chunk is None else chunk.parameters
    for text in (_expand(sql, run) for run in runs) if runs else [sql]:
        is_too_long = len(text.encode(errors="replace")) > max_bytes
        if is_too_long:  # sqlite3's text
            report_callback_error(
                exceptions.DataError("Expanded SQL string exceeds the maximum string length"), callback
            )
        try:
            callback(sql if is_too_long else text)
        except Exception as error:
            report_callback_error(error, callback)


def _expand(sql: str, run: sql_pb2.Parameters) -> str:
    """Replace the placeholders by literals. One without a value stays, and SQLite then refuses the statement."""
    numbering = ParameterNumbering()

    def replace(match: re.Match[str]) -> str:
        before, name = match.groups()
        if not name:
            return match[0]
        number = numbering.add(name)
        if name[1:] in run.named:
            return f"{before}{_literal(run.named[name[1:]])}"
        return f"{before}{_literal(run.positional[number - 1])}" if 0 < number <= len(run.positional) else match[0]

    return UP_TO_VARIABLE.sub(replace, sql)


def _literal(value: sql_pb2.Value) -> str:
    match value.WhichOneof("kind"):
        case "integer":
            return str(value.integer)
        case "real" if not math.isnan(value.real):
            return repr(value.real).replace("inf", "Inf")
        case "text":
            return "'{}'".format(value.text.replace("'", "''"))
        case "blob":
            return f"x'{value.blob.hex()}'"
    return "NULL"
