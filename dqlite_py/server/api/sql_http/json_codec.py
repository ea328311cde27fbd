"""rqlite's JSON encoding of statements and results.

The encoding follows rqlite's documentation and clients. A column's type is its declared type in
lower case; an expression takes the type of its first value. Values become booleans or dates only in
columns declared as such. Integers keep all 64 bits.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from functools import lru_cache
from itertools import chain, repeat, starmap
from typing import Any, Final

import orjson

from dqlite_py.lib import sqltext
from dqlite_py.lib.http.grpc.service import Code, GrpcError
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.server.api.sql_http.long_values import encode_in_parts
from dqlite_py.sql.session.values import INTEGER_MAX, INTEGER_MIN

NO_STATEMENTS_MESSAGE: Final = 'send a JSON array of statements: ["SELECT 1"], or [["SELECT ?", 1]] with values'
INVALID_BLOB_MESSAGE: Final = (
    "an array parameter is a blob and must contain integers from 0 to 255; list other parameters "
    'directly after the statement: ["SELECT ?, ?", 1, "a"]'
)
_HEX_BLOB: Final = re.compile(r"\s*+[xX]'([0-9a-fA-F]*+)'\s*+")
_TYPES: Final = {int: "integer", float: "real", str: "text", bytes: "blob"}
_DATES: Final = frozenset({"date", "datetime", "timestamp"})
# A larger integer in a date column is taken to be in milliseconds.
_MAX_UNIX_SECONDS: Final = 10**12
_TIME: Final = re.compile(r"(\d{4}-\d\d-\d\d)(?:[ T](\d\d:\d\d)(?::(\d\d)(?:\.(\d{1,9}))?)?)? ?(Z|[+-]\d\d:\d\d)?")
_MAX_CACHED_HEAD_CHARS: Final = 1000  # total length of the column names and types
MAX_WHOLE_BYTES: Final = 256 << 10  # more is encoded in parts; a query's chunks are half as large
MAX_COPIED_PARAMETER_BYTES: Final = 16 << 20  # a named value is copied for each statement that uses it
COPIED_PARAMETERS_MESSAGE: Final = (
    f"the named parameters exceed {MAX_COPIED_PARAMETER_BYTES >> 20} MiB when each statement gets a copy. "
    "Nothing was run: split the request"
)
_INFINITE: Final = {"Infinity": "9e999", "-Infinity": "-9e999"}
# The quantifiers are possessive; otherwise backtracking would cost 100 bytes per character of a
# string.
_TEXT_OR_INFINITE: Final = re.compile(r'"(?>[^"\\]++|\\.)*+"|-?Infinity')


# --- parsing requests -----------------------------------------------------------------------------
def parse_statements(body: bytes, may_be_empty: bool = False) -> Sequence[pb.Statement]:
    """Parse a request body into statements; raise GrpcError if it is malformed.

    A body that is not JSON is treated as SQL text. To save memory, the statements are items of one
    repeated protobuf field: a standalone message would take nearly a kilobyte each.
    """
    first_byte = body.lstrip()[:1]
    if not first_byte:
        raise _invalid_argument(NO_STATEMENTS_MESSAGE)
    if first_byte not in (b"[", b"{", b'"'):
        return parse_sql_body(body)
    try:
        items = _decode_json(body)
    except RecursionError:
        raise _invalid_argument("the JSON is nested too deeply") from None
    except ValueError as error:
        raise _invalid_argument(f"the body is not valid JSON: {error}") from None
    if not isinstance(items, list) or not (items or may_be_empty):
        raise _invalid_argument(NO_STATEMENTS_MESSAGE)
    parsed = pb.ExecuteRequest().statements
    left_bytes = MAX_COPIED_PARAMETER_BYTES
    try:
        for item in items:
            left_bytes -= _fill_statement(parsed.add(), item, left_bytes)
    except UnicodeEncodeError:
        raise _invalid_argument("a string contains an unpaired surrogate, which UTF-8 cannot encode") from None
    return parsed


def parse_sql_body(body: bytes) -> Sequence[pb.Statement]:
    """Split a request body of plain SQL text into statements, each of which gets its own result.

    Text that contains transaction control, such as BEGIN, is not split, but returned as one item.
    Execution of an item stops at the first error, so a COMMIT after a failed statement does not
    run.
    """
    try:
        text = body.decode()
    except UnicodeDecodeError:
        raise _invalid_argument("the statements are not UTF-8") from None
    parsed = pb.ExecuteRequest().statements
    for sql in sqltext.split_statements(text):
        if sqltext.analyze(sql).control is not None:
            return [pb.Statement(sql=text)]
        parsed.add(sql=sql)
    if not parsed:
        raise _invalid_argument(NO_STATEMENTS_MESSAGE)
    return parsed


def _fill_statement(statement: pb.Statement, item: Any, max_copied_bytes: int) -> int:
    """Fill ``statement`` from an item of the request, and return the size of the values that had to be copied."""
    if isinstance(item, str):
        statement.sql = item
        return 0
    if not isinstance(item, list) or not item or not isinstance(item[0], str):
        raise _invalid_argument(NO_STATEMENTS_MESSAGE)
    statement.sql = item[0]
    if len(item) == 1:
        return 0
    positional, copied_bytes, parameters = item[1:], 0, statement.parameters.add()
    if dict in map(type, positional):
        named = {name.lstrip(":@$"): value for one in positional if type(one) is dict for name, value in one.items()}
        positional = [value for value in positional if type(value) is not dict]
        if not positional:
            _set_values(map(parameters.named.__getitem__, named), named.values())
        elif named:
            positional = _merge_parameters(item[0], positional, named)
            copied_bytes = sum([len(value) for value in positional if isinstance(value, str | list)])
            if copied_bytes > max_copied_bytes:
                raise _invalid_argument(COPIED_PARAMETERS_MESSAGE)
    _set_values(starmap(parameters.positional.add, repeat(())), positional)
    return copied_bytes


def _merge_parameters(sql: str, positional: list[Any], named: Mapping[str, Any]) -> list[Any]:
    """Merge named and positional values into the order of the placeholders of ``sql``."""
    count = 0
    by_position: dict[int, Any] = {}
    for part in sqltext.split_statements(sql):
        total, names = sqltext.analyze(part).parameters
        keys = {count + number - 1: name[1:] for number, name in names.items() if name[0] != "?"}
        by_position |= {at: named[key] for at, key in keys.items() if key in named}
        count += total
    if (wanted := count - len(by_position)) != len(positional):
        raise _invalid_argument(
            f"a statement has {wanted} placeholders without a named value, but {len(positional)} positional values"
        )
    remaining = iter(positional)
    return [by_position[at] if at in by_position else next(remaining) for at in range(count)]


def _set_values(messages: Iterable[pb.Value], values: Iterable[Any]) -> None:
    """Store each of the JSON ``values`` in the next of the ``messages``."""
    for value, message in zip(values, messages, strict=False):
        kind = type(value)
        if kind is str:
            blob = _HEX_BLOB.fullmatch(value) if "'" in value else None
            if blob is None or len(blob[1]) % 2:
                message.text = value
            else:
                message.blob = bytes.fromhex(blob[1])
        elif kind is bool or (kind is int and INTEGER_MIN <= value <= INTEGER_MAX):
            message.integer = int(value)
        elif kind is float or kind is int:
            message.real = _real(value)
        elif kind is list:
            try:
                message.blob = bytes(value)
            except (TypeError, ValueError):
                raise _invalid_argument(INVALID_BLOB_MESSAGE) from None
        elif value is not None:
            raise _invalid_argument("a parameter must be null, a number, a string, true, false or an array of bytes")


def _real(value: float) -> float:
    try:
        return float(value)
    except OverflowError:
        raise _invalid_argument("a numeric parameter is too large for a 64-bit float") from None


def _reject_constant(word: str) -> Any:
    raise ValueError(f"{word} is not a JSON value")


_DECODER: Final = json.JSONDecoder(parse_constant=_reject_constant)


def _decode_json(body: bytes) -> Any:
    try:
        return orjson.loads(body)
    except ValueError:  # orjson rejects 1e999, which is infinity to SQLite
        return _DECODER.decode(body.decode())


def _invalid_argument(text: str) -> GrpcError:
    return GrpcError(Code.INVALID_ARGUMENT, text)


# --- encoding results -----------------------------------------------------------------------------
def _blob_to_base64(value: Any) -> str:
    assert isinstance(value, bytes)
    return base64.b64encode(value).decode()


def _blob_to_array(value: Any) -> list[int]:
    assert isinstance(value, bytes)
    return list(value)


class _Key(str):
    """A key that equals no other, so that an object keeps a pair for each of several columns with one name."""

    __slots__ = ()
    __hash__ = object.__hash__
    __eq__ = object.__eq__


class JsonWriter:
    """Encodes SQL results as compact or indented JSON.

    The ``depth`` argument of the methods is the nesting level of the value, which determines its
    indentation. Instances are shared; get one from ``get_json_writer``.
    """

    def __init__(self, *, pretty: bool, blob_array: bool) -> None:
        self._pretty = pretty
        self._blob_array = blob_array
        self.is_always_in_parts = pretty and blob_array  # see MAX_SHORT_VALUE_CHARS
        self._encode_blob = _blob_to_array if blob_array else _blob_to_base64
        self._encode = json.JSONEncoder(
            ensure_ascii=False,
            separators=(",", ": " if pretty else ":"),
            indent=4 if pretty else None,
            default=self._encode_blob,
        ).encode
        self.colon = ": " if pretty else ":"

    def line_break(self, depth: int) -> str:
        """Return a newline indented to ``depth``, or an empty string for compact output."""
        return "\n" + "    " * depth if self._pretty else ""

    def encode_value(self, value: Any, depth: int) -> str:
        """Return the JSON text of a value at nesting level ``depth``."""
        text = self._encode(value)
        if "Infinity" in text:  # Python's spelling is not valid JSON
            text = _TEXT_OR_INFINITE.sub(lambda found: _INFINITE.get(found[0], found[0]), text)
        return text.replace("\n", self.line_break(depth)) if self._pretty else text

    def encode_field(self, name: str, value: Any, depth: int) -> str:
        """Return ``"name": value`` for an object at nesting level ``depth``."""
        return f'{self.line_break(depth + 1)}"{name}"{self.colon}{self.encode_value(value, depth + 1)}'

    def encode_in_parts(self, value: Any, encode: Callable[[Any], bytes] | None = None) -> Iterator[bytes]:
        """Yield the JSON of a value in parts of bounded size. ``encode`` replaces ``encode_value``."""
        encode = encode or (lambda short: self.encode_value(short, 0).encode())
        return encode_in_parts(value, encode, blob_array=self._blob_array)

    def encode_rows(self, rows: Sequence[Sequence[Any]], names: Sequence[str], depth: int) -> bytes:
        """Return rows as the comma-separated items of a JSON array, without the enclosing brackets.

        ``depth`` is the nesting level of the array. Each row is an array of values or, if column
        ``names`` are given, an object with those keys.
        """
        has_repeated_names = len(set(names)) < len(names)
        keys = list(map(_Key, names)) if has_repeated_names else names
        shown = [dict(zip(keys, row, strict=True)) for row in rows] if keys else rows
        if self._pretty or has_repeated_names:  # orjson accepts only plain strings as keys
            lines = (self.line_break(depth + 1) + self.encode_value(one, depth + 1) for one in shown)
            return ",".join(lines).encode()
        text = orjson.dumps(shown, default=self._encode_blob)
        if b"null" in text:  # orjson also writes infinity as null
            infinite = {float(name): orjson.Fragment(text) for name, text in _INFINITE.items()}
            if not infinite.keys().isdisjoint(chain.from_iterable(rows)):
                finite = [[infinite.get(value, value) for value in row] for row in rows]
                return self.encode_rows(finite, names, depth)
        return text[1:-1]


@lru_cache
def get_json_writer(*, pretty: bool = False, blob_array: bool = False) -> JsonWriter:
    """Return the shared JSON writer for these formatting options."""
    return JsonWriter(pretty=pretty, blob_array=blob_array)


class RowsWriter:
    """Encodes the result of one query as JSON, incrementally: call ``encode_rows`` for each batch
    of rows, then ``encode_end``. Both return parts of bounded size, which must be consumed in order.
    """

    RESULT_DEPTH: Final = 2  # the nesting level of an item of "results"

    def __init__(self, writer: JsonWriter, columns: Iterable[pb.Column], *, associative: bool) -> None:
        described = [(column.name, column.declared_type.lower()) for column in columns]
        self._writer = writer
        self._names = [name for name, _ in described]
        self._types = [declared for _, declared in described]
        self._converters = [
            (at, _boolean if declared == "boolean" else _date)
            for at, declared in enumerate(self._types)
            if declared == "boolean" or declared in _DATES
        ]
        self._associative = associative
        self._keys = self._names if associative else ()
        self._head_chars = sum(map(len, (*self._names, *self._types)))
        self._key_chars = sum(map(len, self._keys))
        self.column_count = len(described)
        self._has_started = False

    def whole_bytes(self, row_count: int, size_bytes: int) -> int:
        """Return the size of rows together with all names that their JSON has, without escapes."""
        return size_bytes + row_count * self._key_chars + self._head_chars

    def encode_rows(self, rows: Sequence[Sequence[Any]], size_bytes: int) -> Iterable[bytes]:
        """Return the JSON of the next rows, whose values have at most ``size_bytes``.

        The first rows are preceded by the column names and types. Small rows are a list of one part.
        """
        if not rows:
            return []
        if self._converters:
            rows = [self._convert(row) for row in rows]
        writer, depth = self._writer, self.RESULT_DEPTH + 1
        before = [b","] if self._has_started else self._head(rows[0], "[")
        self._has_started = True
        if self.whole_bytes(len(rows), size_bytes) <= MAX_WHOLE_BYTES and not writer.is_always_in_parts:
            return [b"".join((*before, writer.encode_rows(rows, self._keys, depth)))]
        parts = writer.encode_in_parts((rows, self._keys), lambda short: writer.encode_rows(short[0], short[1], depth))
        return chain(before, parts)

    def encode_end(self, extra_fields: Mapping[str, Any]) -> Iterable[bytes]:
        """Return the JSON that closes the result, with extra fields such as "time" and "error"."""
        writer, depth = self._writer, self.RESULT_DEPTH
        fields = "".join("," + writer.encode_field(name, value, depth) for name, value in extra_fields.items())
        end = f"{fields}{writer.line_break(depth)}}}"
        if self._has_started:
            return [f"{writer.line_break(depth + 1)}]{end}".encode()]
        return chain(self._head((), "[]" if self._associative else ""), [end.encode()])

    def encode_whole_result(self, rows: Sequence[Sequence[Any]]) -> bytes:
        """Return the JSON of a small result without extra fields. The encoder can then be used again."""
        try:
            return b"".join((*self.encode_rows(rows, 0), *self.encode_end({})))
        finally:
            self._has_started = False

    def _head(self, first: Sequence[Any], opening: str) -> Iterable[bytes]:
        writer, types, associative = self._writer, self._types, self._associative
        if first:
            types = [declared or _TYPES.get(type(value), "") for declared, value in zip(types, first, strict=True)]
        # Cached, because queries repeat and encoding the head costs as much as a few rows.
        if self._head_chars <= _MAX_CACHED_HEAD_CHARS:
            return [_cached_head(writer, tuple(self._names), tuple(types), associative, opening)]
        return writer.encode_in_parts(
            (self._names, types), lambda short: _head(writer, short[0], short[1], associative, opening)
        )

    def _convert(self, row: Sequence[Any]) -> list[Any]:
        converted = list(row)
        for at, convert in self._converters:
            converted[at] = convert(converted[at])
        return converted


def _head(writer: JsonWriter, names: Sequence[str], types: Sequence[str], associative: bool, opening: str) -> bytes:
    """Return the JSON of a result's column names and types.

    The field with the rows follows if ``opening``, the start of its value, is not empty.
    """
    depth = RowsWriter.RESULT_DEPTH
    if associative:
        head, field = writer.encode_field("types", dict(zip(map(_Key, names), types, strict=True)), depth), "rows"
    else:
        head = f"{writer.encode_field('columns', names, depth)},{writer.encode_field('types', types, depth)}"
        field = "values"
    rows = f',{writer.line_break(depth + 1)}"{field}"{writer.colon}{opening}' if opening else ""
    return f"{{{head}{rows}".encode()


_cached_head: Final = lru_cache(maxsize=256)(_head)


def _boolean(value: Any) -> Any:
    return value > 0 if isinstance(value, int) else value


def _date(value: Any) -> Any:
    """Convert a date column's value to RFC 3339.

    A value that is not a valid time is returned unchanged.
    """
    if isinstance(value, int):
        seconds = value / 1000 if abs(value) > _MAX_UNIX_SECONDS else value
        try:
            moment = datetime.fromtimestamp(seconds, UTC).replace(tzinfo=None)
        except (ValueError, OverflowError, OSError):
            return value
        return _trim_fraction(moment.isoformat()) + "Z"
    match = _TIME.fullmatch(value) if isinstance(value, str) else None
    if match is None:
        return value
    day, minute, second, fraction, zone = match.groups()
    text = f"{day}T{minute or '00:00'}:{second or '00'}"
    try:
        datetime.fromisoformat(text)
    except ValueError:
        return value
    return f"{_trim_fraction(f'{text}.{fraction or 0}')}{'Z' if zone in (None, '+00:00') else zone}"


def _trim_fraction(moment: str) -> str:
    """Remove trailing zeros from the fractional seconds of a timestamp."""
    return moment.rstrip("0").rstrip(".") if "." in moment else moment
