"""All RPC methods that are compared, derived from the service descriptors."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from google.protobuf import message_factory
from google.protobuf.message import Message

from dqlite_py.pb import election_pb2, lock_pb2, rpc_pb2

FILES = (rpc_pb2, lock_pb2, election_pb2)
# These need special handling, or are compared elsewhere.
STREAMS = {"Watch", "LeaseKeepAlive", "RangeStream"}
NOT_COMPARED = {
    "Snapshot": "the file's format is SQLite's, not bbolt's; its shape has tests of its own",
    "Observe": "the stream's content depends on when it is opened",
}


@dataclass(frozen=True)
class RpcMethod:
    """One RPC method with its service, path and message types."""

    name: str
    service: str
    path: str
    request: type[Message]
    response: type[Message]

    @property
    def streams(self) -> bool:
        return self.name in STREAMS


def _all() -> dict[str, RpcMethod]:
    found: dict[str, RpcMethod] = {}
    for file in FILES:
        services: dict[str, Any] = file.DESCRIPTOR.services_by_name
        for service in services.values():
            for one in service.methods:
                found[one.name] = RpcMethod(
                    one.name,
                    service.name,
                    f"/{service.full_name}/{one.name}",
                    message_factory.GetMessageClass(one.input_type),
                    message_factory.GetMessageClass(one.output_type),
                )
    return found


METHODS = _all()
COMPARED_METHODS = sorted(set(METHODS) - set(NOT_COMPARED))


def _by_service() -> dict[str, frozenset[str]]:
    services = {method.service for method in METHODS.values()}
    return {service: frozenset(name for name, one in METHODS.items() if one.service == service) for service in services}


METHODS_BY_SERVICE = _by_service()
