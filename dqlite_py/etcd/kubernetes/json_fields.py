"""Access to an object that is stored as JSON, through the messages that describe its protobuf form."""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import MutableMapping, MutableSequence
from datetime import UTC, datetime
from typing import Any

from google.protobuf.message import Message

from dqlite_py.pb import kubernetes_pb2 as pb


def read_fields(document: Any, message: Message) -> None:
    """Fill a message from a JSON value. Raises ValueError, TypeError or AttributeError if they do not fit."""
    message.SetInParent()
    if isinstance(message, pb.Time):
        message.seconds = int(datetime.fromisoformat(document).timestamp())
        return
    for field in message.DESCRIPTOR.fields:
        if (value := document.get(field.json_name)) is None:
            continue
        target = getattr(message, field.name)
        if isinstance(target, Message):
            read_fields(value, target)
        elif isinstance(target, MutableMapping):
            target.update({key: _from_scalar(field.json_name, text) for key, text in value.items()})
        elif field.message_type:
            for item in value:
                read_fields(item, target.add())
        elif isinstance(target, MutableSequence):
            target.extend(value)
        else:
            setattr(message, field.name, _from_scalar(field.json_name, value))


def write_fields(document: dict[str, Any], old: Message, new: Message) -> None:
    """Apply the differences between two messages to the document from which ``old`` was read.

    Unknown fields are preserved. A list of messages must therefore keep its length and order, unless it
    was or becomes empty.
    """
    before, after = ({field.json_name: value for field, value in one.ListFields()} for one in (old, new))
    for name in before.keys() - after.keys():
        del document[name]
    for name, value in after.items():
        if name not in before or value != before[name]:
            document[name] = _changed(name, document.get(name), before.get(name), value)


def _changed(name: str, document: Any, old: Any, new: Any) -> Any:
    if isinstance(new, pb.Time):
        return datetime.fromtimestamp(new.seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    if isinstance(new, Message):
        write_fields(document := document or {}, old or type(new)(), new)
        return document
    if isinstance(new, MutableMapping):
        return {key: _to_scalar(name, value) for key, value in sorted(new.items())}
    if not isinstance(new, MutableSequence):
        return _to_scalar(name, new)
    if old and isinstance(new[0], Message):
        return [_changed(name, *item) for item in zip(document, old, new, strict=True)]
    return [_changed(name, None, None, item) for item in new]


def _from_scalar(name: str, value: Any) -> Any:
    """Annotations are text, which our messages hold as bytes because Kubernetes does not enforce UTF-8."""
    return value.encode() if name == "annotations" else b64decode(value or "") if name == "data" else value


def _to_scalar(name: str, value: Any) -> Any:
    return value.decode() if name == "annotations" else b64encode(value).decode() if name == "data" else value
