"""rqlite's JSON encoding of statements and results.

The encoding follows rqlite's documentation and clients. A column's type is its declared type in
lower case; an expression takes the type of its first value. Values become booleans or dates only in
columns declared as such. Integers keep all 64 bits.
"""

from __future__ import annotations

import base64
import binascii
import json
import re
import secrets
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from functools import lru_cache, partial
from itertools import chain
from typing import Any, Final

import orjson

from dqlite_py import sqltext
from dqlite_py.api import rqlite_steps
from dqlite_py.http.grpc.service import Code, Refused
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.transaction_control import control_of

INT64: Final = range(-(1 << 63), 1 << 63)
NO_STATEMENTS: Final = (
    'send a JSON array of statements: ["SELECT 1"], or [["SELECT ?", 1]] with values'
)
NO_BLOB: Final = (
    "a list among the values is a blob, numbers from 0 to 255; "
    'other values stand beside the statement: ["SELECT ?, ?", 1, "a"]'
)
_HEX_BLOB: Final = re.compile(r"\s*+[xX]'([0-9a-fA-F]*+)'\s*+")
_TYPES: Final = {int: "integer", float: "real", str: "text", bytes: "blob"}
_DATES: Final = frozenset({"date", "datetime", "timestamp"})
# A larger integer in a date column is taken to be in milliseconds.
_MOST_SECONDS: Final = 10**12
_TIME: Final = re.compile(
    r"(\d{4}-\d\d-\d\d)(?:[ T](\d\d:\d\d)(?::(\d\d)(?:\.(\d{1,9}))?)?)? ?(Z|[+-]\d\d:\d\d)?"
)
_KEPT_CHARACTERS: Final = 1000  # total length of the column names and types
LISTED_BYTES: Final = 16 << 10
# Pretty output puts each byte on its own line, which is slow and blocks other requests.
LINED_BYTES: Final = 64
# Precedes the hex digits of a long blob; random, so no text contains it.
_LONG: Final = secrets.token_hex()
_LONG_BEGINS: Final = f'"{_LONG}'.encode()
_NUMBERS: Final = [b"%d" % number for number in range(256)]
_INFINITE: Final = {"Infinity": "9e999", "-Infinity": "-9e999"}
# The quantifiers are possessive; otherwise backtracking would cost 100 bytes per character of a
# string.
_TEXT_OR_INFINITE: Final = re.compile(r'"(?>[^"\\]++|\\.)*+"|-?Infinity')


# --- parsing requests -----------------------------------------------------------------------------
def statements(body: bytes, may_be_empty: bool = False) -> Sequence[pb.Statement]:
    """Parse a request body into statements; raise Refused if it is malformed.

    A body that is not JSON is treated as SQL text. The statements are stored in one parent message,
    because a separate protobuf message takes nearly a kilobyte.
    """
    begins = body.lstrip()[:1]
    if not begins:
        raise _bad(NO_STATEMENTS)
    if begins not in (b"[", b"{", b'"'):
        return script(body)
    try:
        said = _decoded(body)
    except RecursionError:
        raise _bad("the JSON is nested too deeply") from None
    except ValueError as error:
        raise _bad(f"the body is no JSON: {error}") from None
    if not isinstance(said, list) or not (said or may_be_empty):
        raise _bad(NO_STATEMENTS)
    found = pb.ExecuteRequest().statements
    try:
        for one in said:
            _fill(found.add(), one)
    except UnicodeEncodeError:
        raise _bad("a text has half a surrogate pair, which UTF-8 can not hold") from None
    return found


def script(body: bytes) -> Sequence[pb.Statement]:
    """Split a body of SQL text into statements, each of which gets its own result.

    A script with transaction control stays one string, so that it stops at its first error instead
    of going on to COMMIT.
    """
    try:
        text = body.decode()
    except UnicodeDecodeError:
        raise _bad("the statements are not UTF-8") from None
    found = pb.ExecuteRequest().statements
    for sql in sqltext.split(text):
        if control_of(sql) is not None:
            return [pb.Statement(sql=text)]
        found.add(sql=sql)
    if not found:
        raise _bad(NO_STATEMENTS)
    return found


def _fill(statement: pb.Statement, said: Any) -> None:
    if isinstance(said, str):
        statement.sql = said
        return
    if not isinstance(said, list) or not said or not isinstance(said[0], str):
        raise _bad(NO_STATEMENTS)
    statement.sql = said[0]
    if len(said) == 1:
        return
    positional: list[Any] = []
    named: dict[str, Any] = {}
    for value in said[1:]:
        if isinstance(value, dict):
            named.update((name.lstrip(":@$"), one) for name, one in value.items())
        else:
            positional.append(value)
    if positional and named:
        positional, named = _in_order(said[0], positional, named), {}
    parameters = statement.parameters.add()
    for name, value in named.items():
        _put(parameters.named[name], value)
    add = parameters.positional.add
    for value in positional:
        _put(add(), value)


def _in_order(sql: str, positional: list[Any], named: Mapping[str, Any]) -> list[Any]:
    """Merge named and positional values into the order of the placeholders of ``sql``."""
    count = 0
    by_position: dict[int, Any] = {}
    for part in sqltext.split(sql):
        in_part, names = rqlite_steps.placeholders(part)
        by_position |= {count + at: named[name] for at, name in names.items() if name in named}
        count += in_part
    if (wanted := count - len(by_position)) != len(positional):
        raise _bad(
            f"a statement has {wanted} placeholders without a named value, "
            f"but {len(positional)} positional values"
        )
    remaining = iter(positional)
    return [by_position[at] if at in by_position else next(remaining) for at in range(count)]


def _put(message: pb.Value, value: Any) -> None:
    if isinstance(value, str):
        blob = _HEX_BLOB.fullmatch(value) if "'" in value else None
        if blob is None or len(blob[1]) % 2:
            message.text = value
        else:
            message.blob = bytes.fromhex(blob[1])
    elif value is None:
        return
    elif isinstance(value, int) and value in INT64:
        message.integer = int(value)  # also converts true and false
    elif isinstance(value, int | float):
        message.real = _real(value)
    elif isinstance(value, list):
        try:
            message.blob = bytes(value)
        except (TypeError, ValueError):
            raise _bad(NO_BLOB) from None
    else:
        raise _bad("a value is null, a number, a text, true, false or a list of bytes")


def _real(value: float) -> float:
    try:
        return float(value)
    except OverflowError:
        raise _bad("a number is too large") from None


def _no_number(word: str) -> Any:
    raise ValueError(f"{word} is no JSON")


_DECODER: Final = json.JSONDecoder(parse_constant=_no_number)


def _decoded(body: bytes) -> Any:
    try:
        return orjson.loads(body)
    except ValueError:  # orjson rejects 1e999, which is infinity to SQLite
        return _DECODER.decode(body.decode())


def _bad(text: str) -> Refused:
    return Refused(Code.INVALID_ARGUMENT, text)


# --- encoding results -----------------------------------------------------------------------------
def _blob(value: Any) -> str:
    assert isinstance(value, bytes)
    return base64.b64encode(value).decode()


def _listed(value: Any, most_bytes: int = LISTED_BYTES) -> list[int] | str:
    assert isinstance(value, bytes)
    return list(value) if len(value) <= most_bytes else _LONG + value.hex()


def with_lists(text: bytes) -> Iterator[bytes]:
    """Yield JSON in chunks, replacing each marked long blob with an array of byte values.

    The encoder writes long blobs as marked hex strings, because building the array inside it would
    hold the GIL for too long.
    """
    before, *rest = text.split(_LONG_BEGINS)
    yield before
    for one in rest:
        digits, _, after = one.partition(b'"')
        start = b"["
        for at in range(0, len(digits), 2 * LISTED_BYTES):
            data = binascii.unhexlify(digits[at : at + 2 * LISTED_BYTES])
            yield start + b",".join(map(_NUMBERS.__getitem__, data))
            start = b","
        yield b"]" + after


class Writer:
    """Encodes results as compact or ``pretty`` JSON.

    A ``depth`` argument is the value's nesting level.

    Instances are shared; get one from ``get_json_writer``.
    """

    def __init__(self, *, pretty: bool, blob_array: bool) -> None:
        self._pretty = pretty
        listed = partial(_listed, most_bytes=LINED_BYTES) if pretty else _listed
        self._told = listed if blob_array else _blob
        self._encode = json.JSONEncoder(
            ensure_ascii=False,
            separators=(",", ": " if pretty else ":"),
            indent=4 if pretty else None,
            default=self._told,
        ).encode
        self.colon = ": " if pretty else ":"

    def line(self, depth: int) -> str:
        """Return a newline indented to ``depth``, or an empty string for compact output."""
        return "\n" + "    " * depth if self._pretty else ""

    def text(self, value: Any, depth: int) -> str:
        """Return the JSON text of a value at nesting level ``depth``."""
        text = self._encode(value)
        if "Infinity" in text:  # Python's spelling is not valid JSON
            text = _TEXT_OR_INFINITE.sub(lambda found: _INFINITE.get(found[0], found[0]), text)
        return text.replace("\n", self.line(depth)) if self._pretty else text

    def field(self, name: str, value: Any, depth: int) -> str:
        """Return ``"name": value`` for an object at nesting level ``depth``."""
        return f'{self.line(depth + 1)}"{name}"{self.colon}{self.text(value, depth + 1)}'

    def rows(self, rows: Sequence[Sequence[Any]], names: Sequence[str], depth: int) -> bytes:
        """Return the rows of an array at nesting level ``depth``, without the array's brackets.

        If ``names`` is not empty, each row is an object with these keys.
        """
        shown = [dict(zip(names, row, strict=True)) for row in rows] if names else rows
        if self._pretty:
            lines = (self.line(depth + 1) + self.text(one, depth + 1) for one in shown)
            return ",".join(lines).encode()
        text = orjson.dumps(shown, default=self._told)
        if b"null" in text:  # orjson also writes infinity as null
            infinite = {float(name): orjson.Fragment(text) for name, text in _INFINITE.items()}
            if not infinite.keys().isdisjoint(chain.from_iterable(rows)):
                finite = [[infinite.get(value, value) for value in row] for row in rows]
                return self.rows(finite, names, depth)
        return text[1:-1]


@lru_cache
def writer(*, pretty: bool = False, blob_array: bool = False) -> Writer:
    """Return the shared JSON writer for these formatting options."""
    return Writer(pretty=pretty, blob_array=blob_array)


class RowsWriter:
    """Encodes one result in steps: call ``encode_rows`` repeatedly, then ``encode_end``."""

    DEPTH: Final = 2  # the nesting level of an item of "results"

    def __init__(self, writer: Writer, columns: Iterable[pb.Column], *, associative: bool) -> None:
        described = [(column.name, column.declared_type.lower()) for column in columns]
        self._writer = writer
        self._names = [name for name, _ in described]
        self._types = [declared for _, declared in described]
        self._converted = [
            (at, _boolean if declared == "boolean" else _date)
            for at, declared in enumerate(self._types)
            if declared == "boolean" or declared in _DATES
        ]
        self._associative = associative
        self._begun = False

    def rows(self, rows: Sequence[Sequence[Any]]) -> bytes:
        """Return the JSON of the next rows.

        The first rows are preceded by the column names and types.
        """
        if not rows:
            return b""
        if self._converted:
            rows = [self._convert(row) for row in rows]
        before = b"," if self._begun else f"{self._head(rows[0])}[".encode()
        self._begun = True
        names = self._names if self._associative else ()
        return before + self._writer.rows(rows, names, self.DEPTH + 1)

    def end(self, more: Mapping[str, Any]) -> bytes:
        """Return the JSON that closes the result, with extra fields such as "time" and "error"."""
        writer, depth = self._writer, self.DEPTH
        if self._begun:
            text = writer.line(depth + 1) + "]"
        elif self._associative:
            text = self._head(()) + "[]"
        else:
            text = self._head(()).rpartition(",")[0]  # an empty result has no "values"
        fields = "".join("," + writer.field(name, value, depth) for name, value in more.items())
        return f"{text}{fields}{writer.line(depth)}}}".encode()

    def _head(self, first: Sequence[Any]) -> str:
        types = self._types
        if first:
            types = [
                declared or _TYPES.get(type(value), "")
                for declared, value in zip(types, first, strict=True)
            ]
        # Cached, because queries repeat and encoding the head costs as much as a few rows.
        is_kept = sum(map(len, (*self._names, *types))) <= _KEPT_CHARACTERS
        head = _known_head if is_kept else _head
        return head(self._writer, tuple(self._names), tuple(types), self._associative)

    def _convert(self, row: Sequence[Any]) -> list[Any]:
        converted = list(row)
        for at, convert in self._converted:
            converted[at] = convert(converted[at])
        return converted


def _head(writer: Writer, names: tuple[str, ...], types: tuple[str, ...], associative: bool) -> str:
    """Return the JSON that precedes a result's rows: the column names and types."""
    depth = RowsWriter.DEPTH
    line = writer.line(depth + 1)
    if associative:
        head = "{" + writer.field("types", dict(zip(names, types, strict=True)), depth)
        return f'{head},{line}"rows"{writer.colon}'
    head = "{" + writer.field("columns", names, depth)
    return f'{head},{writer.field("types", types, depth)},{line}"values"{writer.colon}'


_known_head: Final = lru_cache(maxsize=256)(_head)

Convert = Callable[[Any], Any]


def _boolean(value: Any) -> Any:
    return value > 0 if isinstance(value, int) else value


def _date(value: Any) -> Any:
    """Convert a date column's value to RFC 3339.

    A value that is not a valid time is returned unchanged.
    """
    if isinstance(value, int):
        seconds = value / 1000 if abs(value) > _MOST_SECONDS else value
        try:
            moment = datetime.fromtimestamp(seconds, UTC).replace(tzinfo=None)
        except (ValueError, OverflowError, OSError):
            return value
        return _short(moment.isoformat()) + "Z"
    found = _TIME.fullmatch(value) if isinstance(value, str) else None
    if found is None:
        return value
    day, minute, second, fraction, zone = found.groups()
    text = f"{day}T{minute or '00:00'}:{second or '00'}"
    try:
        datetime.fromisoformat(text)
    except ValueError:
        return value
    return f"{_short(f'{text}.{fraction or 0}')}{'Z' if zone in (None, '+00:00') else zone}"


def _short(moment: str) -> str:
    """Remove trailing zeros from the fractional seconds of a timestamp."""
    return moment.rstrip("0").rstrip(".") if "." in moment else moment
