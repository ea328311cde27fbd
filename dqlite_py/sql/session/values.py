"""Conversion of values between Python and SQLite, and PEP 249's constructors and type objects."""

from __future__ import annotations

import datetime
import re
import sqlite3
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import chain
from typing import Any, NamedTuple

import msgpack

from dqlite_py.pb import sql_pb2
from dqlite_py.sql.session.exceptions import IntegerTooLarge, ProgrammingError, require_encodable

INTEGER_MIN, INTEGER_MAX = -(2**63), 2**63 - 1

Date = datetime.date
Time = datetime.time
Timestamp = datetime.datetime
Binary = memoryview


def DateFromTicks(ticks: float) -> datetime.date:  # noqa: N802 - PEP 249's name
    """Return the local date at ``ticks`` seconds since the epoch."""
    return Date(*time.localtime(ticks)[:3])


def TimeFromTicks(ticks: float) -> datetime.time:  # noqa: N802 - PEP 249's name
    """Return the local time of day at ``ticks`` seconds since the epoch."""
    return Time(*time.localtime(ticks)[3:6])


def TimestampFromTicks(ticks: float) -> datetime.datetime:  # noqa: N802 - PEP 249's name
    """Return the local date and time at ``ticks`` seconds since the epoch."""
    return Timestamp(*time.localtime(ticks)[:6])


class TypeObject:
    """A PEP 249 type object, which compares equal to matching declared types in ``description``.

    A declared type matches if it contains one of the given words, as in SQLite's rules for column
    affinity (sqlite.org/datatype3.html, section 3.1).
    """

    def __init__(self, *words: str) -> None:
        self.words = words

    def __eq__(self, other: object) -> bool:
        if isinstance(other, str):
            return any(word in other.upper() for word in self.words)
        return self is other

    __hash__ = object.__hash__


STRING = TypeObject("CHAR", "CLOB", "TEXT")
BINARY = TypeObject("BLOB")
NUMBER = TypeObject("INT", "REAL", "FLOA", "DOUB", "NUM", "DEC", "BOOL")
DATETIME = TypeObject("DATE", "TIME")
ROWID = TypeObject("INTEGER")


# The registries of sqlite3.register_adapter() and register_converter().
ADAPTERS: dict[Any, Callable[[Any], Any]] = getattr(sqlite3, "adapters", {})
CONVERTERS: dict[str, Callable[[bytes], Any]] = getattr(sqlite3, "converters", {})
_FIELDS = {int: "integer", float: "real", str: "text", bytes: "blob", type(None): ""}  # of a Value, by exact type
_SQL_VALUE_ADAPTER_KEYS = frozenset((kind, sqlite3.PrepareProtocol) for kind in _FIELDS)
SEQUENCE_TYPES = (tuple, list)
_NAMED_TYPE = re.compile(r"(.*?)\s?\[([^\]]+)\]")


class UnadaptedValue(NamedTuple):
    """A wrapper for an SQL parameter that bypasses the adapters of ``sqlite3.register_adapter``.

    It is used for the driver's own values and for values that are already adapted.
    """

    value: Any


def has_adapter(kind: type) -> bool:
    """Return whether ``sqlite3.register_adapter`` has been called for exactly this type."""
    return (kind, sqlite3.PrepareProtocol) in ADAPTERS


def has_adapter_for_sql_values() -> bool:
    """Return whether an adapter is registered for one of the five types that SQLite stores."""
    return not ADAPTERS.keys().isdisjoint(_SQL_VALUE_ADAPTER_KEYS)


def adapt(*arguments: Any) -> Any:
    """Adapt an object to a protocol like ``sqlite3.adapt``, but raise this driver's ProgrammingError."""
    try:
        return sqlite3.adapt(*arguments)
    except sqlite3.ProgrammingError as error:
        raise ProgrammingError(str(error)) from error


def apply_adapter(value: Any) -> Any:
    """Convert an SQL parameter with its registered adapter or its ``__conform__`` method, as
    sqlite3 does.

    sqlite3's default adapters for dates are deprecated and skipped; ``encode_value_into`` produces
    the same text.
    """
    if type(value) is UnadaptedValue:
        return value.value
    if _has_default_adapter(type(value)):
        return value
    return sqlite3.adapt(value, sqlite3.PrepareProtocol, value)


def _has_default_adapter(kind: type) -> bool:
    return getattr(ADAPTERS.get((kind, sqlite3.PrepareProtocol)), "__module__", "") == "sqlite3.dbapi2"


def column_converters(description: Sequence[tuple[Any, ...]], detect_types: int) -> list[Callable[[bytes], Any] | None]:
    """Return each column's converter from ``sqlite3.register_converter``, or None if it has none.

    As in sqlite3, ``detect_types`` says whether to choose by column name or by declared type.
    """
    result = []
    for name, declared, *_ in description:
        converter = None
        if detect_types & sqlite3.PARSE_COLNAMES and (named := _named_type(name)):
            converter = CONVERTERS.get(named[2].upper())
        if converter is None and detect_types & sqlite3.PARSE_DECLTYPES and declared:
            converter = CONVERTERS.get(re.split(r"[ (]", declared)[0].upper())
        result.append(converter)
    return result


def _named_type(name: str) -> re.Match[str] | None:
    # Without an end, each bracket that is never closed would be scanned to the end of the name.
    return _NAMED_TYPE.match(name, 0, name.rfind("]") + 1)


def strip_column_type(name: str) -> str:
    """Return a column name without the ``[type]`` suffix that PARSE_COLNAMES interprets."""
    named = _named_type(name)
    return name if named is None else named[1]


def make_row_converter(
    description: Sequence[tuple[Any, ...]] | None, text_factory: Any, detect_types: int
) -> Callable[[tuple[Any, ...]], tuple[Any, ...]] | None:
    """Return a function that applies sqlite3's registered converters and ``text_factory`` to a row.

    Return None if rows need no conversion.
    """
    per_column = column_converters(description or (), detect_types) if detect_types else []
    if text_factory is str and not any(per_column):
        return None
    per_column = per_column or [None] * len(description or ())

    def value(raw: Any, converter: Callable[[bytes], Any] | None) -> Any:
        if converter is not None and raw is not None:
            if raw in (b"", ""):
                return None  # as in sqlite3
            return converter(raw if isinstance(raw, bytes) else str(raw).encode())
        if isinstance(raw, str) and text_factory is not str:
            return text_factory(raw.encode())
        return raw

    return lambda row: tuple(map(value, row, per_column))


def encode_value_into(message: sql_pb2.Value, value: object) -> None:
    """Encode a value into an empty ``message``.

    Dates and times become ISO 8601 text, as in sqlite3.

    Raises DataError if the value does not fit into SQLite, and ProgrammingError if its type is not supported.
    """
    if type(value) not in _FIELDS or (type(value), sqlite3.PrepareProtocol) in ADAPTERS:
        value = apply_adapter(value)
    match value:
        case None:
            pass
        case int():
            if not INTEGER_MIN <= value <= INTEGER_MAX:
                raise IntegerTooLarge("Python int too large to convert to SQLite INTEGER")  # sqlite3's text
            message.integer = int.__int__(value)  # as sqlite3, ignore a subclass's own __int__
        case str():
            try:
                message.text = value
            except (ValueError, UnicodeError):
                require_encodable(value)
                raise
        case float():
            message.real = value
        case bytes():
            message.blob = value
        case bytearray() | memoryview():
            message.blob = bytes(value)
        case datetime.datetime():
            message.text = value.isoformat(" ")
        case datetime.date() | datetime.time():
            message.text = value.isoformat()
        case _:
            try:
                message.blob = bytes(memoryview(value))  # type: ignore[arg-type]
            except TypeError:
                name = type(value).__name__
                text = f"parameter type {name!r} is not supported: convert the value, or use register_adapter()"
                raise ProgrammingError(text) from None


def decode_rows(message: sql_pb2.QueryResponse | sql_pb2.Result) -> Iterable[tuple[Any, ...]]:
    """Decode the rows of a response into tuples. This takes most of the time of a large read."""
    if isinstance(message, sql_pb2.QueryResponse) and message.packed_rows:
        return msgpack.unpackb(message.packed_rows, use_list=False)  # type: ignore[no-any-return]
    if isinstance(message, sql_pb2.Result) and message.packed_rows:
        return chain.from_iterable(msgpack.unpackb(rows, use_list=False) for rows in message.packed_rows)
    return map(decode_row, message.rows)


def decode_row(row: sql_pb2.Row) -> tuple[Any, ...]:
    """Decode one row that is not packed."""
    return tuple(
        [getattr(value, kind) if (kind := value.WhichOneof("kind")) is not None else None for value in row.values]
    )


def encode_parameters_into(
    message: sql_pb2.Parameters, values: Sequence[Any] | Mapping[str, Any], names: Iterable[str] | None = None
) -> None:
    """Encode the parameters of one execution into ``message``, from a sequence or a mapping.

    Only ``names`` are taken from a mapping, because programs often pass all of ``vars(obj)`` or
    ``locals()``.
    """
    sequence: Any = values
    if type(values) not in SEQUENCE_TYPES:
        if isinstance(values, Mapping):
            _encode_named(message, values, values if names is None else names)
            return
        if not (isinstance(sequence, Iterable) or hasattr(sequence, "__len__")):
            raise ProgrammingError("parameters are of unsupported type")  # sqlite3's text
        if not isinstance(sequence, Iterable):
            sequence = [sequence[place] for place in range(len(sequence))]
    add, protocol = message.positional.add, sqlite3.PrepareProtocol
    for value in sequence:
        encoded, field = add(), _FIELDS.get(type(value))
        if field is None or (type(value), protocol) in ADAPTERS:
            encode_value_into(encoded, value)
        elif field:
            try:
                setattr(encoded, field, value)
            except ValueError:
                encode_value_into(encoded, value)  # raises sqlite3's error


def may_run_program_code(values: Any) -> bool:
    """Return whether encoding these parameters may call an adapter, or the program's own container."""
    if not isinstance(values, tuple | list | dict | sqlite3.Row):
        return True
    sequence = values.values() if isinstance(values, dict) else values
    return any(
        (has_adapter(type(value)) and not _has_default_adapter(type(value))) or hasattr(value, "__conform__")
        for value in sequence
    )


def _encode_named(message: sql_pb2.Parameters, values: Mapping[str, Any], names: Iterable[str]) -> None:
    for name in names:
        try:
            value = values[name]
        except KeyError:
            raise ProgrammingError(f"no value was supplied for the parameter :{name}") from None
        encode_value_into(message.named[name], value)
