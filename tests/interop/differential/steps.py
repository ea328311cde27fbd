"""One step of a sequence: a request in a symbolic form that is valid for both servers.

A message is a dictionary by field name. A number that depends on the server is a string: ``base+2``
is relative to the revision at the start of the sequence, and ``now-1`` to the latest revision seen
in a response. ``lease0`` is the first lease whose ID the server chose, and ``member`` is the
member's ID. Bytes are Latin-1 strings, and long values are written as ``{"times": 9, "of": "x"}``.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from google.protobuf import message_factory
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from tests.interop.differential.methods import METHODS, RpcMethod

Resolve = Callable[[str], Any]

INTEGERS = frozenset(
    {
        FieldDescriptor.CPPTYPE_INT32,
        FieldDescriptor.CPPTYPE_INT64,
        FieldDescriptor.CPPTYPE_UINT32,
        FieldDescriptor.CPPTYPE_UINT64,
    }
)


@dataclass(frozen=True)
class Step:
    """One request: the method (``do``), its message, the member to call (``at``) and the user."""

    do: str
    message: Mapping[str, Any] = field(default_factory=dict)
    at: int = 0
    user: str = ""  # whose token is sent; ``?`` sends an invalid one
    suffix: str = ""  # hex bytes to append, which make the message malformed or add unknown fields
    metadata: Mapping[str, str] = field(default_factory=dict)
    stream: int = 0  # the watch stream to use

    @property
    def method(self) -> RpcMethod:
        return METHODS[self.do]

    def to_json(self) -> dict[str, Any]:
        """Return the step as a JSON object, without fields that have their default."""
        empty = Step(self.do)
        names = ("message", "at", "user", "suffix", "metadata", "stream")
        found = {name: getattr(self, name) for name in names}
        kept = {name: value for name, value in found.items() if value != getattr(empty, name)}
        return {"do": self.do, **kept}

    def request(self, resolve: Resolve) -> bytes:
        """Return the request's bytes for one server."""
        message = build_message(self.method.request, self.message, resolve)
        return message.SerializeToString() + bytes.fromhex(self.suffix)

    def __str__(self) -> str:
        return json.dumps(self.to_json(), ensure_ascii=True)


def read_steps(lines: Iterable[Mapping[str, Any]]) -> list[Step]:
    """Return the steps for JSON objects that ``Step.to_json`` produced."""
    return [Step(**line) for line in lines]


def build_message(kind: type[Message], spec: Mapping[str, Any], resolve: Resolve) -> Any:
    """Return the message that ``spec`` describes."""
    message = kind()
    for name, value in spec.items():
        _set(message, message.DESCRIPTOR.fields_by_name[name], value, resolve)
    return message


def _set(message: Message, descriptor: FieldDescriptor, value: Any, resolve: Resolve) -> None:
    repeated = isinstance(value, list)
    if descriptor.message_type is None:
        found = [_scalar(descriptor, one, resolve) for one in (value if repeated else [value])]
        if repeated:
            getattr(message, descriptor.name).extend(found)
        else:
            setattr(message, descriptor.name, found[0])
        return
    kind = message_factory.GetMessageClass(descriptor.message_type)
    for one in value if repeated else [value]:
        built = resolve(one) if isinstance(one, str) else build_message(kind, one, resolve)
        if repeated:
            getattr(message, descriptor.name).append(built)
        else:
            part = getattr(message, descriptor.name)
            part.SetInParent()
            part.CopyFrom(built)


def _scalar(descriptor: FieldDescriptor, value: Any, resolve: Resolve) -> Any:
    if isinstance(value, dict):
        value = value["of"] * value["times"]
    if descriptor.type == FieldDescriptor.TYPE_BYTES:
        return value.encode("latin-1")
    if descriptor.cpp_type in INTEGERS and isinstance(value, str):
        value = resolve(value)
    if descriptor.cpp_type == FieldDescriptor.CPPTYPE_UINT64:
        return value % 2**64
    if descriptor.type == FieldDescriptor.TYPE_STRING and value.startswith("@"):
        return resolve(value)
    return value
