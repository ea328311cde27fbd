"""Decoding and validation of Hrana's JSON requests.

A body is decoded completely before any of it runs, so a malformed one has no effect. Unknown fields
are ignored, as the protocol requires.
"""

from __future__ import annotations

import binascii
import json
import re
import time
from contextlib import suppress
from typing import Any, Final, NamedTuple, TypeVar

import orjson

from dqlite_py.lib import sqltext
from dqlite_py.server.api.hrana.failures import HranaError
from dqlite_py.sql.engine.statements import Value

T = TypeVar("T")

MAX_CONDITION_DEPTH: Final = 32
MAX_CONDITION_TERMS: Final = 1000
MAX_ANALYSIS_CPU_S: Final = 0.05
_INTEGER: Final = re.compile(r"[-+]?[0-9]{1,19}")
_TYPE_NAMES: Final = {dict: "an object", list: "an array", str: "a string", int: "an integer", bool: "a boolean"}


class Sql:
    """The SQL text of a request, with what the adapter needs to know about it.

    A long text is analyzed at once, because its body is decoded on a worker thread.
    """

    def __init__(self, text: str) -> None:
        self.text, self.analysis, self.is_too_complex = text, sqltext.analyze(text), False
        if len(text) <= sqltext.MAX_CACHED_SQL_CHARS:
            self.verb = self.analysis.verb
            return
        # The session would repeat a slow search on the event loop, and tokenize pragmas there.
        for _ in range(2):  # a garbage collection may have slowed the first attempt
            started_s = time.thread_time()
            self.verb = sqltext.analyze(text).verb
            if not (is_slow := time.thread_time() - started_s > MAX_ANALYSIS_CPU_S):
                break
        self.is_too_complex = is_slow or self.verb in sqltext.CONTROL_VERBS or self.verb == "PRAGMA"
        _ = self.analysis.parameters  # computed on first use

    @property
    def parameters(self) -> list[str | None]:
        """The name of each parameter with its prefix, or None if it has none."""
        return self.analysis.parameters.in_order()


class Statement(NamedTuple):
    """A statement and its arguments."""

    sql: Sql | int  # an integer is the ID of stored SQL
    args: list[Value]
    named_args: dict[str, Value]
    wants_rows: bool


class Condition(NamedTuple):
    """The condition of a step: ok, error, not, and, or, or is_autocommit."""

    kind: str
    step: int = -1
    operands: tuple[Condition, ...] = ()


class Step(NamedTuple):
    """One statement of a batch, which is skipped unless its condition holds."""

    statement: Statement
    condition: Condition | None = None


class Request(NamedTuple):
    """One request of a pipeline. Its ``kind`` determines which other fields are set."""

    kind: str
    steps: tuple[Step, ...] = ()  # execute has one
    sql: Sql | None = None
    sql_id: int = 0


class Body(NamedTuple):
    """The body of an HTTP request. That of a cursor has one request, a batch."""

    baton: str | None
    requests: list[Request]


def decode_body(data: bytes, is_cursor: bool) -> Body:
    """Decode the body of a pipeline or cursor request. Raises HranaError, and nothing else."""
    body = _parse_json(data)
    baton = _optional(body, "baton", str)
    if is_cursor:
        return Body(baton, [Request("batch", _steps(body))])
    return Body(baton, [_request(request) for request in _required(body, "requests", list)])


def decode_single_request(data: bytes, kind: str) -> Body:
    """Decode a request of Hrana 1, whose path names its ``kind``. Raises HranaError, and nothing else."""
    body = _parse_json(data)
    steps = (Step(_statement(body, {})),) if kind == "execute" else _steps(body)
    return Body(None, [Request(kind, steps), Request("close")])


def _parse_json(data: bytes) -> Any:
    with suppress(ValueError):  # orjson rejects 1e999, which is infinity to SQLite
        return orjson.loads(data)
    try:
        return json.loads(data.decode(), parse_constant=_refuse_constant)
    except (ValueError, RecursionError) as error:
        raise _malformed(f"the body is not valid JSON: {error}") from None


def _refuse_constant(name: str) -> None:
    raise ValueError(f"{name} is not a JSON value")


def _malformed(reason: str) -> HranaError:
    return HranaError("PROTOCOL_ERROR", reason)


def _optional(message: Any, name: str, kind: type[T]) -> T | None:
    return None if type(message) is dict and message.get(name) is None else _required(message, name, kind)


def _required(message: Any, name: str, kind: type[T]) -> T:
    if type(message) is not dict:
        raise _malformed(f"expected an object with the field {name}")
    value: Any = message.get(name)
    if type(value) is not kind:
        raise _malformed(f"the field {name} " + ("is missing" if value is None else f"must be {_TYPE_NAMES[kind]}"))
    if isinstance(value, str) and not value.isascii():
        try:
            value.encode()
        except UnicodeError:
            raise _malformed(f"the field {name} contains a lone surrogate") from None
    return value  # type: ignore[no-any-return]  # a cast would be a call for each field


def _request(message: Any) -> Request:
    kind = _required(message, "type", str)
    match kind:
        case "execute":
            return Request(kind, (Step(_statement(message, {})),))
        case "batch":
            return Request(kind, _steps(message))
        case "sequence" | "describe":
            sql = _sql(message, {})
            return Request(kind, sql_id=sql) if isinstance(sql, int) else Request(kind, sql=sql)
        case "store_sql":
            return Request(kind, sql=Sql(_required(message, "sql", str)), sql_id=_sql_id(message))
        case "close_sql":
            return Request(kind, sql_id=_sql_id(message))
        case "close" | "get_autocommit":
            return Request(kind)
    raise _malformed(f"unknown request type {kind!r:.40}")


def _sql_id(message: Any) -> int:
    sql_id = _required(message, "sql_id", int)
    if sql_id.bit_length() > 32:
        raise _malformed("the field sql_id must fit into 32 bits")
    return sql_id


def _sql(message: Any, known: dict[str, Sql]) -> Sql | int:
    """Decode the text of a statement, or its ID. ``known`` has the texts of the batch so far, which often repeat."""
    text = _optional(message, "sql", str)
    if (text is None) == (message.get("sql_id") is None):
        raise _malformed("exactly one of the fields sql and sql_id must be set")
    return _sql_id(message) if text is None else known.get(text) or known.setdefault(text, Sql(text))


def _statement(parent: Any, known: dict[str, Sql]) -> Statement:
    message = _required(parent, "stmt", dict)
    args = list(map(_value, _optional(message, "args", list) or ()))
    named_args = {}
    for arg in _optional(message, "named_args", list) or ():
        name = _required(arg, "name", str)
        named_args[name] = _value(arg.get("value"))
    return Statement(_sql(message, known), args, named_args, _optional(message, "want_rows", bool) is not False)


def _steps(parent: Any) -> tuple[Step, ...]:
    steps = []
    known: dict[str, Sql] = {}
    for number, message in enumerate(_required(_required(parent, "batch", dict), "steps", list)):
        statement, condition = _statement(message, known), message.get("condition")
        steps.append(Step(statement, None if condition is None else _condition(condition, number, 0, [])))
    return tuple(steps)


def _condition(message: Any, own_step: int, depth: int, terms: list[str]) -> Condition:
    """Decode a condition, and append the type of each of its terms to ``terms``."""
    kind = _required(message, "type", str)
    terms.append(kind)
    if depth > MAX_CONDITION_DEPTH or len(terms) > MAX_CONDITION_TERMS:
        raise _malformed(f"a condition may have {MAX_CONDITION_TERMS} terms and {MAX_CONDITION_DEPTH} levels")
    match kind:
        case "ok" | "error":
            step = _required(message, "step", int)
            if not 0 <= step < own_step:
                raise _malformed(f"the condition of step {own_step} must refer to an earlier step")
            return Condition(kind, step)
        case "not" | "and" | "or":
            operands = [message.get("cond")] if kind == "not" else _required(message, "conds", list)
            return Condition(kind, -1, tuple([_condition(operand, own_step, depth + 1, terms) for operand in operands]))
        case "is_autocommit":
            return Condition(kind)
    raise _malformed(f"unknown condition type {kind!r:.40}")


def _value(message: Any) -> Value:
    match message.get("type") if type(message) is dict else None:
        case "text":
            return _required(message, "value", str)
        case "integer":
            digits = _required(message, "value", str)
            if not (_INTEGER.fullmatch(digits) and -(1 << 63) <= (integer := int(digits)) < 1 << 63):
                raise _malformed(f"{digits!r:.40} is not an integer of 64 bits")
            return integer
        case "null":
            return None
        case "float":
            number = message.get("value")
            if type(number) not in (float, int):
                raise _malformed("the value of a float must be a number")
            return float(str(number))  # unlike float(), this rounds a huge integer to infinity
        case "blob":
            encoded = _required(message, "base64", str).rstrip("=")
            try:
                return binascii.a2b_base64(encoded + "=" * (-len(encoded) % 4), strict_mode=True)
            except ValueError:
                raise _malformed("the value of a blob must be in base64") from None
    raise _malformed(f"unknown value type {_required(message, 'type', str)!r:.40}")
