"""The division of a statement whose parameters exceed the server's limit for a request."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import Final

from dqlite_py.pb.sql_pb2 import Statement, Value
from dqlite_py.pb.sql_pb2 import TransactRequest as Request

SMALL_REQUEST_BYTES: Final = 500 << 10  # every server accepts this size, whatever its --max-request-bytes
SEQUENCE_BYTES: Final = 16  # for the field that is set when a request is sent
_PART_FRAMING_BYTES: Final = 4


def split_request(request: Request, max_bytes: int) -> Iterator[Request] | None:
    """Return the parts of the largest parameters, followed by the request without these.

    Return None if that request would still exceed ``max_bytes``. A request has as many parts as fit,
    so that the number of requests depends only on the size of the parameters.
    """
    rest = Request()
    rest.CopyFrom(request)
    originals, values = _parameters(request), _parameters(rest)
    excess_bytes, moved = rest.ByteSize() + SEQUENCE_BYTES - max_bytes, {}
    for key in sorted(values, key=lambda key: -values[key].ByteSize()):
        if excess_bytes > 0 and (kind := values[key].WhichOneof("kind")) in {"text", "blob"}:
            values[key].CopyFrom(Value(text="") if kind == "text" else Value(blob=b""))
            excess_bytes -= originals[key].ByteSize() - values[key].ByteSize()
            moved[key] = originals[key]
    if excess_bytes > 0:
        return None
    return chain((Request(value_part=part) for part in _combined(_parts(moved))), [rest])


def _parameters(request: Request) -> dict[int | str, Value]:
    statement: Statement = request.execute if request.HasField("execute") else request.execute_with_callbacks.statement
    if not statement.parameters:
        return {}
    return dict([*enumerate(statement.parameters[0].positional), *statement.parameters[0].named.items()])


def _parts(values: dict[int | str, Value]) -> Iterator[Request.ValuePart]:
    for key, value in values.items():
        data = value.blob or value.text.encode()
        for start in range(0, len(data), SMALL_REQUEST_BYTES):
            part = Request.ValuePart(name=key) if isinstance(key, str) else Request.ValuePart(position=key)
            part.data = data[start : start + SMALL_REQUEST_BYTES]
            yield part


def _combined(parts: Iterator[Request.ValuePart]) -> Iterator[Request.ValuePart]:
    first = next(parts)
    size_bytes = first.ByteSize()
    for part in parts:
        size_bytes += part.ByteSize() + _PART_FRAMING_BYTES
        if size_bytes <= SMALL_REQUEST_BYTES:
            first.more.append(part)
        else:
            yield first
            first, size_bytes = part, part.ByteSize()
    yield first
