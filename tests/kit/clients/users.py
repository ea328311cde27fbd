"""A client for etcd's methods that sends authentication tokens, and builders of auth requests."""

from __future__ import annotations

from typing import Any

import grpc
from google.protobuf.message_factory import GetMessageClass

from dqlite_py.pb import auth_pb2
from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import CHANNEL_OPTIONS, TIMEOUT_S, RpcFailed, Stream, to_rpc_failed

READ, WRITE, READWRITE = (auth_pb2.Permission.READ, auth_pb2.Permission.WRITE, auth_pb2.Permission.READWRITE)
METHODS = {
    method.input_type.full_name: (f"/etcdserverpb.{service}/{method.name}", GetMessageClass(method.output_type))
    for service, described in rpc.DESCRIPTOR.services_by_name.items()
    for method in described.methods
    if not method.server_streaming
}


class UserClient:
    """A channel to one member. The type of a request selects the method."""

    def __init__(self, address: str, credentials: grpc.ChannelCredentials | None = None) -> None:
        self._channel = (
            grpc.insecure_channel(address, options=CHANNEL_OPTIONS)
            if credentials is None
            else grpc.secure_channel(address, credentials, options=CHANNEL_OPTIONS)
        )

    def __enter__(self) -> UserClient:
        return self

    def __exit__(self, *_: object) -> None:
        self._channel.close()

    def call(self, request: Any, token: str | None = None, **metadata: str) -> Any:
        """Send one unary request and return its response; raise if it fails."""
        path, response_type = METHODS[request.DESCRIPTOR.full_name]
        if token is not None:
            metadata["token"] = token
        try:
            answer = self._channel.unary_unary(path)(
                request.SerializeToString(), timeout=TIMEOUT_S, metadata=tuple(metadata.items())
            )
        except grpc.RpcError as error:
            raise to_rpc_failed(error) from None
        return response_type.FromString(answer)

    def outcome(self, request: Any, token: str | None = None, **metadata: str) -> Any:
        """Return a request's response or error, without the fields that differ between clusters."""
        try:
            answer = self.call(request, token, **metadata)
        except RpcFailed as refused:
            return refused.code, refused.text
        if "header" in answer.DESCRIPTOR.fields_by_name and answer.HasField("header"):
            header = answer.header
            assert header.cluster_id
            assert header.member_id
            assert header.raft_term
            header.cluster_id = header.member_id = header.raft_term = 0
        if isinstance(answer, rpc.AuthenticateResponse):
            answer.token = "a token" if answer.token else ""
        return type(answer).__name__, str(answer)

    def log_in(self, name: str, password: str) -> str:
        """Authenticate a user and return the token."""
        request = rpc.AuthenticateRequest(name=name, password=password)
        return str(self.call(request).token)

    def bidi(self, service: str, method: str, response: Any, token: str | None = None) -> Stream:
        """Open a bidirectional stream."""
        stub = self._channel.stream_stream(
            f"/etcdserverpb.{service}/{method}",
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=response.FromString,
        )
        return Stream(stub, 60.0, token or "")

    def watch(self, token: str | None = None) -> Stream:
        """Open a watch stream."""
        return self.bidi("Watch", "Watch", rpc.WatchResponse, token)

    def renew(self, lease: int, token: str | None = None) -> Any:
        """Renew a lease once and return the response."""
        with self.bidi("Lease", "LeaseKeepAlive", rpc.LeaseKeepAliveResponse, token) as stream:
            stream.send(rpc.LeaseKeepAliveRequest(ID=lease))
            return next(stream)


def permission(key: bytes, range_end: bytes = b"", kind: int = READWRITE) -> auth_pb2.Permission:
    return auth_pb2.Permission(key=key, range_end=range_end, permType=kind)


def add_user(name: str, password: str = "", **fields: Any) -> rpc.AuthUserAddRequest:
    return rpc.AuthUserAddRequest(name=name, password=password, **fields)


def grant_role(user: str, role: str) -> rpc.AuthUserGrantRoleRequest:
    return rpc.AuthUserGrantRoleRequest(user=user, role=role)


def grant(role: str, key: bytes, range_end: bytes = b"", kind: int = READWRITE) -> Any:
    return rpc.AuthRoleGrantPermissionRequest(name=role, perm=permission(key, range_end, kind))


def enable_auth_with_users(client: UserClient) -> str:
    """Add root and alice, who may use the prefix ``a``; enable auth; return root's token."""
    for request in (
        add_user("root", "secret"),
        grant_role("root", "root"),
        add_user("alice", "wonder"),
        rpc.AuthRoleAddRequest(name="as"),
        grant("as", b"a", b"b"),
        grant_role("alice", "as"),
        rpc.AuthEnableRequest(),
    ):
        client.call(request)
    return client.log_in("root", "secret")
