"""gRPC calls from the command line to servers, with every failure reported as one line."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any, TypeVar

import click
import grpc
from google.protobuf.message import Message

from dqlite_py.cli.diagnosis import diagnose_error
from dqlite_py.cli.endpoints import CallRefused, ServerTarget, current_credentials, parse_member_id
from dqlite_py.pb import rpc_pb2
from dqlite_py.status.formatting import CONNECTION_REFUSED_REASON
from dqlite_py.system.escaping import printable

Response = TypeVar("Response", bound=Message)

CALL_TIMEOUT_S = 5.0
AUTHENTICATE_METHOD = "/etcdserverpb.Auth/Authenticate"


class ServerCallFailed(CallRefused):
    """A call to one server failed, with the error's text and any advice for the user.

    ``is_unimplemented`` is true if the server lacks the method, as etcd or an older version may.
    """

    def __init__(
        self, target: ServerTarget, cause: str, remedy: str = "", *, is_unimplemented: bool = False
    ) -> None:
        super().__init__(f"{target}: {cause}: {remedy}" if remedy else f"{target}: {cause}")
        self.target = target
        self.cause = cause
        self.remedy = remedy
        self.is_unimplemented = is_unimplemented


class ServerConnection:
    """A gRPC connection to one server, logged in as the running command's ``--user``.

    Use it as a context manager. Create it on the command's thread; any thread may then use it.
    """

    def __init__(self, target: ServerTarget) -> None:
        self.target = target
        self._user = current_credentials()
        self._channel: grpc.Channel | None = None
        self._metadata: tuple[tuple[str, str], ...] = ()

    def __enter__(self) -> ServerConnection:
        self._channel = self.target.open_channel()
        return self

    def __exit__(self, *_: object) -> None:
        assert self._channel is not None
        self._channel.close()

    def call(
        self,
        method: str,
        request: Message,
        response_type: type[Response],
        timeout_s: float = CALL_TIMEOUT_S,
    ) -> Response:
        """Make a unary call to ``method`` (``/package.Service/Name``), logging in first if needed.

        Raises ServerCallFailed with the server's message, or with the reason why it is unreachable.
        """
        try:
            self._log_in(timeout_s)
            return self._call(method, request, response_type, timeout_s)
        except grpc.RpcError as error:
            raise _call_error(error, self.target) from None

    def call_streaming(
        self, method: str, request: Message, response_type: type[Response]
    ) -> Iterator[Response]:
        """Yield the responses of a server-streaming call, without a timeout. Raises as ``call``."""
        assert self._channel is not None
        stub = self._channel.unary_stream(
            method,
            request_serializer=type(request).SerializeToString,
            response_deserializer=response_type.FromString,
        )
        try:
            self._log_in(CALL_TIMEOUT_S)
            yield from stub(request, metadata=self._metadata)
        except grpc.RpcError as error:
            raise _call_error(error, self.target) from None

    def _log_in(self, timeout_s: float) -> None:
        if self._user is not None and not self._metadata:
            login = rpc_pb2.AuthenticateRequest(name=self._user[0], password=self._user[1])
            response = self._call(
                AUTHENTICATE_METHOD, login, rpc_pb2.AuthenticateResponse, timeout_s
            )
            self._metadata = (("token", response.token),)

    def _call(
        self, method: str, request: Message, response_type: type[Response], timeout_s: float
    ) -> Response:
        assert self._channel is not None
        stub = self._channel.unary_unary(
            method,
            request_serializer=type(request).SerializeToString,
            response_deserializer=response_type.FromString,
        )
        response = stub(request, timeout=timeout_s, metadata=self._metadata)
        assert isinstance(response, response_type), type(response)
        return response


def call_once(
    target: ServerTarget,
    method: str,
    request: Message,
    response_type: type[Response],
    timeout_s: float = CALL_TIMEOUT_S,
) -> Response:
    """Make one unary call on a new connection to ``target``. Raises ServerCallFailed."""
    with ServerConnection(target) as server:
        return server.call(method, request, response_type, timeout_s)


def _call_error(error: Any, target: ServerTarget) -> ServerCallFailed:
    """Convert a grpcio error to a ServerCallFailed with a diagnosis."""
    code = error.code()
    message = error.details() or code.name
    if code is grpc.StatusCode.DEADLINE_EXCEEDED:
        message = "no answer in time"
    diagnosis = diagnose_error(message, target)
    unknown = code is grpc.StatusCode.UNIMPLEMENTED
    return ServerCallFailed(target, diagnosis.cause, diagnosis.remedy, is_unimplemented=unknown)


def call_first_available(
    targets: list[ServerTarget], method: str, request: Message, response_type: type[Response]
) -> tuple[ServerTarget, Response]:
    """Call ``targets`` in order, and return the first that succeeds, with its response.

    Use this only for idempotent requests. If all fail, raises CallRefused, and prefers a server's
    own error to a refused connection.
    """
    refused: CallRefused | None = None
    for target in targets:
        try:
            return target, call_once(target, method, request, response_type)
        except CallRefused as error:
            is_down = (
                isinstance(error, ServerCallFailed) and error.cause == CONNECTION_REFUSED_REASON
            )
            refused = error if refused is None or not is_down else refused
    assert refused is not None
    raise refused


def fetch_members(targets: list[ServerTarget]) -> tuple[ServerTarget, list[rpc_pb2.Member]]:
    """Return the server that responded, and its linearizable member list sorted by id."""
    target, response = call_first_available(
        targets,
        "/etcdserverpb.Cluster/MemberList",
        rpc_pb2.MemberListRequest(linearizable=True),
        rpc_pb2.MemberListResponse,
    )
    return target, sorted(response.members, key=lambda member: member.ID)


def find_member(targets: list[ServerTarget], text: str) -> tuple[ServerTarget, rpc_pb2.Member]:
    """Return the server that responded, and the member with this name or hexadecimal id.

    Raises CallRefused if there is no unique match or no server responds. In the latter case, raises
    UsageError instead if ``text`` is not a valid id.
    """
    try:
        target, members = fetch_members(targets)
    except CallRefused as error:
        try:
            parse_member_id(text)
        except click.UsageError:
            unknown = f"no member can be asked who {text!r} is: {error}"
            raise click.UsageError(unknown) from None
        raise
    matches = [one for one in members if one.name == text]
    with suppress(click.UsageError):  # an id may have a 0x prefix or leading zeros
        member_id = parse_member_id(text)
        matches += [one for one in members if member_id == one.ID and one not in matches]
    if len(matches) == 1:
        return target, matches[0]
    listed = ", ".join(
        f"{one.ID:x} ({printable(one.name) or 'not started'})" for one in matches or members
    )
    if matches:
        raise CallRefused(f"{printable(text)} is the name or id of several members: {listed}")
    raise CallRefused(f"{printable(text)} is none of {listed}: etcdserver: member not found")
