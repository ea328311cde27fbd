"""Conversion between protobuf messages and JSON, compatible with etcd's gateway.

Output follows protobuf's JSON mapping with the original field names: bytes are base64, 64-bit
integers are strings, enums are names, and unset or zero fields are omitted. There is no whitespace
between tokens, because scripts cut values out of the text.

Input is parsed here and not by protobuf's ``json_format``, which is too lenient. It accepts invalid
characters in base64 and ``1_000`` as a number, and when told to ignore unknown fields it also
ignores unknown enum names. A request could then run with a meaning that differs from its text.
"""

from __future__ import annotations

import base64
import binascii
import json
import re
from collections import Counter
from collections.abc import Callable, Iterator
from functools import cache
from typing import Any, TypeVar

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

from dqlite_py.errors import MalformedJson

M = TypeVar("M", bound=Message)

MAX_NESTING_DEPTH = 50  # protobuf's own limit is 100
MAX_INTEGER_DIGITS = 20  # including the sign
URL_SAFE_TO_STANDARD_BASE64 = str.maketrans("-_", "+/")

# The only bytes that matter for finding the end of an object. Inside a string, these are the
# closing quote and escapes.
_STRUCTURAL = re.compile(rb'[{}\[\]"]')
_STRING_SPECIAL = re.compile(rb'["\\]')
_NUMBER = re.compile(r"-?[0-9]+(\.[0-9]+)?([eE][+-]?[0-9]+)?")
_NO_SPACE = re.compile(rb"[^ \t\r\n]")


def to_json(message: Message) -> str:
    """Return a message as compact JSON."""
    from google.protobuf import json_format  # imported late: most servers get only gRPC

    fields = json_format.MessageToDict(message, preserving_proto_field_name=True)
    return json.dumps(fields, separators=(",", ":"), ensure_ascii=False)


def from_json(text: str, message_type: type[M]) -> M:
    """Parse the first JSON value in ``text`` as a message. Raises MalformedJson.

    Fields are matched by their original or lowerCamelCase name. Unknown fields are ignored, and
    ``null`` leaves a field unset. Bytes may be standard or URL-safe base64, with or without
    padding. Enums and integers may be numbers or strings. As in etcd, empty input or ``null`` gives
    the empty message, and any text after the first value is ignored.
    """
    message = message_type()
    text = text.lstrip()
    if not text:
        return message
    try:
        value, _ = _DECODER.raw_decode(text)
        if value is not None:
            _fill(message, value, 0)
    except (ValueError, RecursionError, OverflowError) as error:
        raise MalformedJson(reason=str(error)) from None
    return message


def _reject_constant(name: str) -> Any:
    raise ValueError(f"{name} is not valid JSON")


class _JsonObject(dict[str, Any]):
    """A JSON object that records its duplicate keys, which Python would silently overwrite."""

    def __init__(self, pairs: list[tuple[str, Any]]) -> None:
        super().__init__(pairs)
        self.duplicates: set[str] = set()
        if len(self) < len(pairs):
            counts = Counter(name for name, _ in pairs)
            self.duplicates = {name for name, count in counts.items() if count > 1}


_DECODER = json.JSONDecoder(parse_constant=_reject_constant, object_pairs_hook=_JsonObject)


@cache
def _fields(descriptor: Descriptor) -> dict[str, FieldDescriptor]:
    """Return a message type's fields, keyed by both original and lowerCamelCase name."""
    by_name = {field.json_name: field for field in descriptor.fields}
    return by_name | {field.name: field for field in descriptor.fields}


def _fill(message: Message, value: Any, depth: int) -> None:
    if not isinstance(value, _JsonObject):
        raise _mismatch(value, message.DESCRIPTOR.full_name)
    if depth > MAX_NESTING_DEPTH:
        raise ValueError("messages are nested too deeply")
    fields = _fields(message.DESCRIPTOR)
    seen: set[object] = set()
    for name, part in value.items():
        field = fields.get(name)
        if field is None:
            continue
        if name in value.duplicates:
            raise ValueError(f"{name} is given twice")
        if part is None:
            continue
        # Two members of a oneof are rejected too; otherwise their order in the text would decide.
        slot = field.containing_oneof.full_name if field.containing_oneof else field.full_name
        if slot in seen:
            raise ValueError(f"{slot} is given twice")
        seen.add(slot)
        try:
            _set(message, field, part, depth)
        except ValueError as error:
            raise ValueError(f"{name}: {error}") from None


def _set(message: Message, field: FieldDescriptor, part: Any, depth: int) -> None:
    if _is_repeated(field):
        if not isinstance(part, list):
            raise _mismatch(part, "a list")
        items = getattr(message, field.name)
        if field.message_type is None:
            items.extend(_scalar(field, item) for item in part)
        for item in part if field.message_type is not None else ():
            _fill(items.add(), _JsonObject([]) if item is None else item, depth + 1)
    elif field.message_type is None:
        setattr(message, field.name, _scalar(field, part))
    else:
        inner = getattr(message, field.name)
        inner.SetInParent()
        _fill(inner, part, depth + 1)


def _is_repeated(field: Any) -> bool:
    """Return whether a field is repeated. Older protobuf runtimes have only ``label``."""
    return bool(field.is_repeated if hasattr(field, "is_repeated") else field.label == field.LABEL_REPEATED)


def _scalar(field: FieldDescriptor, part: Any) -> Any:
    return _SCALARS[field.type](field, part)


def _bytes(_field: FieldDescriptor, part: Any) -> bytes:
    if not isinstance(part, str):
        raise _mismatch(part, "base64 text")
    standard = part.translate(URL_SAFE_TO_STANDARD_BASE64)
    if "=" not in standard:
        standard += "=" * (-len(standard) % 4)
    try:
        return base64.b64decode(standard, validate=True)
    except binascii.Error:
        raise ValueError("illegal base64 data") from None


def _text(_field: FieldDescriptor, part: Any) -> str:
    if not isinstance(part, str):
        raise _mismatch(part, "text")
    return part


def _boolean(_field: FieldDescriptor, part: Any) -> bool:
    if not isinstance(part, bool):
        raise _mismatch(part, "true or false")
    return part


def _integer(_field: FieldDescriptor, part: Any) -> int:
    # protobuf checks the range.
    if isinstance(part, int) and not isinstance(part, bool):
        return part
    if isinstance(part, float) and part.is_integer() and abs(part) < 2**53:
        return int(part)
    if isinstance(part, str) and len(part) <= MAX_INTEGER_DIGITS and _NUMBER.fullmatch(part):
        from decimal import Decimal  # imported late: it takes 0.3 MB of memory

        number = Decimal(part)
        if -(1 << 63) <= number < 1 << 64 and number == number.to_integral_value():
            return int(number)
    raise _mismatch(part, "an integer")


def _enum(field: FieldDescriptor, part: Any) -> int:
    assert field.enum_type is not None
    if isinstance(part, int) and not isinstance(part, bool):
        return part
    known = field.enum_type.values_by_name.get(part) if isinstance(part, str) else None
    if known is None:
        raise ValueError(f"unknown value {_abbreviate(part)} for enum {field.enum_type.full_name}")
    return int(known.number)


_SCALARS: dict[int, Callable[[FieldDescriptor, Any], Any]] = {
    FieldDescriptor.TYPE_BYTES: _bytes,
    FieldDescriptor.TYPE_STRING: _text,
    FieldDescriptor.TYPE_BOOL: _boolean,
    FieldDescriptor.TYPE_ENUM: _enum,
    FieldDescriptor.TYPE_INT32: _integer,
    FieldDescriptor.TYPE_INT64: _integer,
    FieldDescriptor.TYPE_UINT32: _integer,
    FieldDescriptor.TYPE_UINT64: _integer,
}


def _mismatch(part: Any, wanted: str) -> ValueError:
    return ValueError(f"{_abbreviate(part)} is not {wanted}")


def _abbreviate(part: Any) -> str:
    text = json.dumps(part, separators=(",", ":"))
    return text if len(text) <= 40 else f"{text[:40]}..."


class JsonObjectSplitter:
    """Splits a byte stream into top-level JSON objects, scanning each byte only once.

    The splitter only finds where each object ends. It does not check that the object is valid JSON.
    """

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._buffer = bytearray()
        self._scan_offset = 0  # the buffer has been scanned up to here
        self._depth = 0
        self._in_string = False

    def feed(self, data: bytes) -> Iterator[str]:
        """Append ``data`` and yield the text of each object that is now complete.

        Raises MalformedJson for input that is outside braces or not UTF-8, and for an object longer
        than ``max_bytes``.
        """
        self._buffer += data
        while (end := self._find_end()) is not None:
            if end > self._max_bytes:
                raise self._too_large()
            complete = bytes(self._buffer[:end])
            del self._buffer[:end]
            self._scan_offset = 0
            yield decode_utf8(complete)
        if len(self._buffer) > self._max_bytes:
            raise self._too_large()

    @property
    def buffered_bytes(self) -> int:
        """The size of the incomplete object in the buffer."""
        return len(self._buffer)

    def discard_buffer(self) -> None:
        """Free the buffer. The stream cannot continue afterwards."""
        self._buffer = bytearray()

    def finish(self) -> None:
        """Raise MalformedJson if the stream ends within an object."""
        if self._buffer:
            raise MalformedJson(reason="the body ends inside a JSON object")

    def _find_end(self) -> int | None:
        if self._depth == 0 and not self._skip_to_object():
            return None
        while True:
            pattern = _STRING_SPECIAL if self._in_string else _STRUCTURAL
            match = pattern.search(self._buffer, self._scan_offset)
            if match is None:
                self._scan_offset = len(self._buffer)
                return None
            mark = match.group()
            if mark == b"\\":
                if match.end() == len(self._buffer):  # the escaped byte has not arrived yet
                    self._scan_offset = match.start()
                    return None
                self._scan_offset = match.end() + 1
                continue
            self._scan_offset = match.end()
            if mark == b'"':
                self._in_string = not self._in_string
            elif mark in b"{[":
                self._depth += 1
            else:
                self._depth -= 1
                if self._depth == 0:
                    return self._scan_offset

    def _skip_to_object(self) -> bool:
        """Discard leading whitespace, and return whether an object starts in the buffer."""
        first = _NO_SPACE.search(self._buffer)
        if first is None:
            self._buffer.clear()
            return False
        if first.group() != b"{":
            raise MalformedJson(reason="an object must begin with {")
        del self._buffer[: first.start()]
        return True

    def _too_large(self) -> MalformedJson:
        return MalformedJson(reason=f"an object has more than {self._max_bytes} bytes")


def decode_utf8(data: bytes) -> str:
    """Decode ``data``; raise MalformedJson if it is not UTF-8."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise MalformedJson(reason="the body is not valid UTF-8") from None
