"""gRPC calls from the command line to servers, with every failure reported as one line."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import click
import grpc
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from dqlite_py.admin.remote.endpoints import CallRefused, ServerTarget, current_credentials, parse_member_id
from dqlite_py.lib.system.escaping import printable
from dqlite_py.pb import rpc_pb2
from dqlite_py.server.status.formatting import CONNECTION_REFUSED_REASON

CALL_TIMEOUT_S = 5.0


def _stub_for_request(make_stub: Callable[..., Any], request: Message) -> Any:
    """Return a gRPC stub for the method that takes ``request``, such as Put for a PutRequest.

    ``make_stub`` is the channel's method that creates the stub, such as ``channel.unary_unary``.
    """
    services: Any = request.DESCRIPTOR.file.services_by_name.values()
    method = next(
        method for service in services for method in service.methods if method.input_type is request.DESCRIPTOR
    )
    response_type = GetMessageClass(method.output_type)
    path = f"/{method.containing_service.full_name}/{method.name}"
    return make_stub(path, type(request).SerializeToString, response_type.FromString)


class ServerCallFailed(CallRefused):
    """A gRPC call to one server failed. ``cause`` says why, and ``remedy`` advises the user.

    ``is_unimplemented`` is true if the server does not implement the method. This can happen with etcd.
    """

    def __init__(
        self, target: ServerTarget, cause: str, remedy: str = "", *, code: grpc.StatusCode = grpc.StatusCode.UNKNOWN
    ) -> None:
        super().__init__(f"{target}: {cause}: {remedy}" if remedy else f"{target}: {cause}")
        self.target = target
        self.cause = cause
        self.remedy = remedy
        self.code = code
        self.is_unimplemented = code is grpc.StatusCode.UNIMPLEMENTED


class ServerConnection:
    """A gRPC connection to one server, logged in as the running command's ``--user``.

    Use it as a context manager. Create it on the command's thread; any thread may then use it.
    """

    def __init__(self, target: ServerTarget, *, timeout_s: float = CALL_TIMEOUT_S) -> None:
        self.target = target
        self._timeout_s = timeout_s
        self._user = current_credentials()
        self._metadata: tuple[tuple[str, str], ...] = ()

    def __enter__(self) -> ServerConnection:
        self._channel = self.target.open_channel()
        return self

    def __exit__(self, *_: object) -> None:
        self._channel.close()

    def call(self, request: Message, timeout_s: float | None = None, *, may_log_in: bool = True) -> Any:
        """Send ``request`` to the unary gRPC method for its message type, and return the response.

        Logs in first if needed. Raises ServerCallFailed with the server's error message, or with
        the reason why the server is unreachable.
        """
        timeout_s = self._timeout_s if timeout_s is None else timeout_s
        try:
            if may_log_in:
                self._log_in(timeout_s)
            return self._call(request, timeout_s)
        except grpc.RpcError as error:
            raise _call_error(error, self.target) from None

    def call_streaming(self, request: Message, timeout_s: float | None = None) -> Iterator[Any]:
        """Make a server-streaming call, by default without a timeout, and yield its responses.

        Raises ServerCallFailed if the call fails.
        """
        stub = _stub_for_request(self._channel.unary_stream, request)
        try:
            self._log_in(CALL_TIMEOUT_S)
            yield from stub(request, timeout=timeout_s, metadata=self._metadata)
        except grpc.RpcError as error:
            raise _call_error(error, self.target) from None

    def _log_in(self, timeout_s: float) -> None:
        if self._user is not None and not self._metadata:
            login = rpc_pb2.AuthenticateRequest(name=self._user[0], password=self._user[1])
            self._metadata = (("token", self._call(login, timeout_s).token),)

    def _call(self, request: Message, timeout_s: float) -> Any:
        stub = _stub_for_request(self._channel.unary_unary, request)
        return stub(request, timeout=timeout_s, metadata=self._metadata)


def call_on_new_connection(target: ServerTarget, request: Message) -> Any:
    """Make one unary call on a new connection to ``target``. Raises ServerCallFailed."""
    with ServerConnection(target) as server:
        return server.call(request)


def _call_error(error: Any, target: ServerTarget) -> ServerCallFailed:
    """Convert a grpcio error to a ServerCallFailed with a diagnosis."""
    from dqlite_py.admin.remote.diagnosis import diagnose_status  # its probes load two HTTP clients

    code = error.code()
    diagnosis = diagnose_status(code.name, error.details() or code.name, target)
    return ServerCallFailed(target, diagnosis.cause, diagnosis.remedy, code=code)


def call_first_available(targets: list[ServerTarget], request: Message) -> tuple[ServerTarget, Any]:
    """Send ``request`` to each server in turn until one succeeds.

    Return that server and its response. Use this only for idempotent requests. Raises CallRefused
    if all servers fail. For the error message, any other failure is preferred to "connection
    refused", which says the least.
    """
    refused: CallRefused | None = None
    for target in targets:
        try:
            return target, call_on_new_connection(target, request)
        except CallRefused as error:
            is_down = isinstance(error, ServerCallFailed) and error.cause == CONNECTION_REFUSED_REASON
            refused = error if refused is None or not is_down else refused
    assert refused is not None
    raise refused


def call_once(targets: list[ServerTarget], request: Message) -> Any:
    """Send a change to the first of ``targets`` that is available, and return the response.

    The change is never retried on another server, because it may have succeeded without a response.
    Raises CallRefused.
    """
    return call_on_new_connection(fetch_members(targets)[0], request)


def fetch_members(targets: list[ServerTarget]) -> tuple[ServerTarget, list[rpc_pb2.Member]]:
    """Fetch the member list with a linearizable read from the first of ``targets`` that responds.

    Return that server, and the members sorted by id.
    """
    target, response = call_first_available(targets, rpc_pb2.MemberListRequest(linearizable=True))
    return target, sorted(response.members, key=lambda member: member.ID)


class UnknownMember(CallRefused):
    """No current member has the given name or id."""


def find_member(targets: list[ServerTarget], text: str) -> tuple[ServerTarget, rpc_pb2.Member]:
    """Look up the member whose name or hexadecimal id is ``text``.

    Return the server that supplied the member list, and the member. Raises UnknownMember if no member
    matches, and CallRefused if several do. If no server responds, raises CallRefused if ``text`` is a
    valid id, and UsageError otherwise.
    """
    try:
        target, members = fetch_members(targets)
    except CallRefused as error:
        try:
            parse_member_id(text)
        except click.UsageError:
            unknown = f"cannot look up member {text!r}: {error}"
            raise click.UsageError(unknown) from None
        raise
    matches = [one for one in members if names_member(text, one.name, one.ID)]
    if len(matches) == 1:
        return target, matches[0]
    listed = ", ".join(f"{one.ID:x} ({printable(one.name) or 'not started'})" for one in matches or members)
    if matches:
        raise CallRefused(f"{printable(text)} matches several members: {listed}. Use the ID of one")
    raise UnknownMember(f"{printable(text)}: etcdserver: member not found. The members are {listed}")


def names_member(text: str, name: str, member_id: int) -> bool:
    """Return whether ``text`` is a member's name or its hexadecimal id."""
    with suppress(click.UsageError):  # an id may have a 0x prefix or leading zeros
        return text == name or parse_member_id(text) == member_id
    return False
