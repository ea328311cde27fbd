"""The calls that clients can make and the fields of their messages, from protobuf descriptors."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

from google.protobuf.descriptor import Descriptor, FieldDescriptor, MethodDescriptor
from google.protobuf.message_factory import GetMessageClass

from dqlite_py.pb import election_pb2, health_pb2, lock_pb2, rpc_pb2, sql_pb2

FILES: Final = (rpc_pb2, lock_pb2, election_pb2, health_pb2, sql_pb2)
REQUEST: Final = "request"
RESPONSE: Final = "response"
EMPTY: Final = "(empty)"  # the placeholder field of a message without fields
MAX_ELEMENTS: Final = 50  # elements of a repeated field that are inspected


@dataclass(frozen=True, slots=True, order=True)
class CallField:
    """A field of a call's request or response. ``name`` is its dotted path in the message."""

    path: str  # "/package.Service/Method"
    side: str
    name: str


def methods() -> dict[str, MethodDescriptor]:
    """Return every method by its path, in the order of the files."""
    return {
        f"/{service.full_name}/{method.name}": method
        for file in FILES
        for service in file.DESCRIPTOR.services_by_name.values()
        for method in service.methods
    }


def fields() -> list[CallField]:
    """Return the fields of every call in the order of the files."""
    return [
        CallField(path, side, name)
        for path, method in methods().items()
        for side, kind in ((REQUEST, method.input_type), (RESPONSE, method.output_type))
        for name in (_names(kind, ()) if kind.fields else (EMPTY,))
    ]


def message_types() -> dict[tuple[str, str], Any]:
    """Return the class of the messages of every call, by path and side."""
    return {
        (path, side): GetMessageClass(kind)
        for path, method in methods().items()
        for side, kind in ((REQUEST, method.input_type), (RESPONSE, method.output_type))
    }


def set_field_names(message: Any) -> set[str]:
    """Return the names of the fields that are set in a message."""
    if not message.DESCRIPTOR.fields:
        return {EMPTY}
    found: set[str] = set()
    _collect(message, "", (), found)
    return found


def _names(kind: Descriptor, around: tuple[Descriptor, ...]) -> Iterator[str]:
    for field in kind.fields:
        inner = field.message_type
        if _is_leaf(inner, (*around, kind)):
            yield field.name
        else:
            yield from (f"{field.name}.{name}" for name in _names(inner, (*around, kind)))


def _is_leaf(inner: Descriptor | None, around: tuple[Descriptor, ...]) -> bool:
    """Return whether a field is not expanded: a scalar, empty message, map or recursive type."""
    if inner is None or not inner.fields or inner in around:
        return True
    return bool(inner.GetOptions().map_entry)


def _collect(message: Any, before: str, around: tuple[Descriptor, ...], found: set[str]) -> None:
    around = (*around, message.DESCRIPTOR)
    for field, value in message.ListFields():
        if _is_leaf(field.message_type, around):
            found.add(before + field.name)
        else:
            several = value[:MAX_ELEMENTS] if _repeated(field) else (value,)
            for one in several:
                _collect(one, f"{before}{field.name}.", around, found)


def _repeated(field: FieldDescriptor) -> bool:
    return bool(field.is_repeated)
