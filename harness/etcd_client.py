"""A thin blocking client for the etcd v3 and SQL APIs: one channel to one member, no retries.

The client never hides an outcome. Every error becomes ``RpcFailed``, with the name of the status
code and the server's message.
"""

from __future__ import annotations

import queue
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Self

import grpc
from google.protobuf.message_factory import GetMessageClass

from dqlite_py.pb import election_pb2, lock_pb2, sql_pb2, webhook_pb2
from dqlite_py.pb import rpc_pb2 as rpc

TIMEOUT_S = 30.0
CONNECT_TIMEOUT_S = 5.0
CHANNEL_OPTIONS = [
    ("grpc.max_receive_message_length", -1),
    ("grpc.max_send_message_length", -1),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_retries", 0),
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.min_reconnect_backoff_ms", int(CONNECT_TIMEOUT_S * 1000)),  # also the timeout of a connection attempt
    ("grpc.max_reconnect_backoff_ms", 200),
]
METHODS = {
    method.input_type.full_name: (f"/{service.full_name}/{method.name}", GetMessageClass(method.output_type))
    for file in (
        rpc.DESCRIPTOR,
        lock_pb2.DESCRIPTOR,
        election_pb2.DESCRIPTOR,
        sql_pb2.DESCRIPTOR,
        webhook_pb2.DESCRIPTOR,
    )
    for service in file.services_by_name.values()
    for method in service.methods
    if not method.client_streaming and not method.server_streaming
}
"""The path and response class of every unary method, by the type of its request."""
UNKNOWN_OUTCOMES = frozenset({"UNAVAILABLE", "DEADLINE_EXCEEDED", "CANCELLED", "UNKNOWN"})
NO_USER = "etcdserver: user name is empty"
BAD_TOKEN = "etcdserver: invalid auth token"


class RpcFailed(Exception):
    """A call failed with a gRPC status, from the server or from the transport."""

    def __init__(self, code: str, text: str) -> None:
        super().__init__(f"{code}: {text}")
        self.code = code
        self.text = text

    @property
    def outcome_unknown(self) -> bool:
        """Whether a write may have taken effect, judging by the status code."""
        return self.code in UNKNOWN_OUTCOMES


@dataclass(frozen=True)
class Login:
    """A user name and password."""

    name: str
    password: str


class EtcdClient:
    """A client of the member at ``address`` (host:port). It is safe to share between threads.

    With ``login``, the client fetches a token when the server demands authentication, and then
    repeats the request. This is safe because the refused request had no effect.

    With ``transparent_retries``, gRPC repeats a request that no server has received, as other
    clients do by default. Otherwise a request that starts while a GOAWAY arrives can fail.
    """

    def __init__(
        self,
        address: str,
        credentials: grpc.ChannelCredentials | None = None,
        login: Login | None = None,
        *,
        connect_timeout_s: float = CONNECT_TIMEOUT_S,
        transparent_retries: bool = False,
    ) -> None:
        self.address = address
        # gRPC uses the minimum backoff as the timeout of a connection attempt.
        timeout = {"grpc.min_reconnect_backoff_ms": int(connect_timeout_s * 1000)}
        retries = {"grpc.enable_retries": int(transparent_retries)}
        options = list((dict(CHANNEL_OPTIONS) | timeout | retries).items())
        self._channel = (
            grpc.insecure_channel(address, options=options)
            if credentials is None
            else grpc.secure_channel(address, credentials, options=options)
        )
        self._login = login
        self._token = ""
        self._stubs = {
            name: self._channel.unary_unary(
                path,
                request_serializer=lambda message: message.SerializeToString(),
                response_deserializer=response.FromString,
            )
            for name, (path, response) in METHODS.items()
        }

    def wait_connected(self, timeout_s: float = TIMEOUT_S) -> None:
        """Connect now, or wait for the channel to reconnect. Raises grpc.FutureTimeoutError."""
        grpc.channel_ready_future(self._channel).result(timeout_s)

    def close(self) -> None:
        """Cancel all calls and close the connection."""
        self._channel.close()

    def call(self, request: Any, timeout_s: float = TIMEOUT_S, *, token: str = "") -> Any:
        """Call the method that the request's type belongs to. Raises RpcFailed on any error."""
        try:
            return self._send(request, timeout_s, token or self._token)
        except RpcFailed as error:
            if self._login is None or error.text not in (NO_USER, BAD_TOKEN):
                raise
        self._token = self.log_in(self._login, timeout_s)
        return self._send(request, timeout_s, self._token)

    def log_in(self, login: Login, timeout_s: float = TIMEOUT_S) -> str:
        """Authenticate and return a new token. Raises RpcFailed."""
        request = rpc.AuthenticateRequest(name=login.name, password=login.password)
        return str(self._send(request, timeout_s, "").token)

    def use_token(self, token: str) -> None:
        """Send this token with all later calls and streams."""
        self._token = token

    def _send(self, request: Any, timeout_s: float, token: str) -> Any:
        stub = self._stubs[request.DESCRIPTOR.full_name]
        try:
            return stub(request, timeout=timeout_s, metadata=token_metadata(token))
        except grpc.RpcError as error:
            raise to_rpc_failed(error) from None

    def raw(self, path: str, request: bytes, timeout_s: float = TIMEOUT_S) -> bytes:
        """Send one unary request as bytes to any method path, and return the response's bytes."""
        try:
            response: bytes = self._channel.unary_unary(path)(request, timeout=timeout_s)
        except grpc.RpcError as error:
            raise to_rpc_failed(error) from None
        return response

    def put(self, key: bytes, value: bytes, *, timeout_s: float = TIMEOUT_S, **fields: Any) -> Any:
        """Put one key; ``fields`` are those of PutRequest."""
        return self.call(rpc.PutRequest(key=key, value=value, **fields), timeout_s)

    def range(self, key: bytes, range_end: bytes = b"", *, timeout_s: float = TIMEOUT_S, **fields: Any) -> Any:
        """Read a key or a range of keys; ``fields`` are those of RangeRequest."""
        return self.call(rpc.RangeRequest(key=key, range_end=range_end, **fields), timeout_s)

    def prefix(self, prefix: bytes, **fields: Any) -> Any:
        """Read every key that begins with ``prefix``."""
        return self.range(prefix, prefix_end(prefix), **fields)

    def revision(self, *, serializable: bool = False, timeout_s: float = 5.0) -> int:
        """Return the revision of the store, as a read observes it."""
        response = self.range(b"\0", b"\0", count_only=True, serializable=serializable, timeout_s=timeout_s)
        return int(response.header.revision)

    def get(self, key: bytes, **fields: Any) -> bytes | None:
        """Return the value of one key, or None."""
        kvs = self.range(key, **fields).kvs
        return kvs[0].value if kvs else None

    def delete(self, key: bytes, range_end: bytes = b"", **fields: Any) -> Any:
        return self.call(rpc.DeleteRangeRequest(key=key, range_end=range_end, **fields))

    def txn(self, request: rpc.TxnRequest, timeout_s: float = TIMEOUT_S) -> Any:
        return self.call(request, timeout_s)

    def compact(self, revision: int, *, physical: bool = True) -> Any:
        return self.call(rpc.CompactionRequest(revision=revision, physical=physical))

    def grant(self, ttl_s: int, lease_id: int = 0) -> Any:
        return self.call(rpc.LeaseGrantRequest(TTL=ttl_s, ID=lease_id))

    def revoke(self, lease_id: int) -> Any:
        return self.call(rpc.LeaseRevokeRequest(ID=lease_id))

    def time_to_live(self, lease_id: int, *, keys: bool = False) -> Any:
        return self.call(rpc.LeaseTimeToLiveRequest(ID=lease_id, keys=keys))

    def leases(self) -> list[int]:
        return sorted(lease.ID for lease in self.call(rpc.LeaseLeasesRequest()).leases)

    def status(self, timeout_s: float = TIMEOUT_S) -> Any:
        return self.call(rpc.StatusRequest(), timeout_s)

    def hash_kv(self, revision: int = 0) -> Any:
        return self.call(rpc.HashKVRequest(revision=revision))

    def members(self, *, linearizable: bool = True) -> Any:
        return self.call(rpc.MemberListRequest(linearizable=linearizable))

    def keep_alive(self, lease: int, timeout_s: float = TIMEOUT_S) -> Any:
        """Renew a lease once, on a new stream. A TTL of 0 in the response means no such lease."""
        path, response = "/etcdserverpb.Lease/LeaseKeepAlive", rpc.LeaseKeepAliveResponse
        with self._stream(path, response, timeout_s) as stream:
            stream.send(rpc.LeaseKeepAliveRequest(ID=lease))
            return next(stream)

    def watch(self, timeout_s: float | None = 60.0) -> Stream:
        """Open a watch stream, which takes ``rpc.WatchRequest`` messages and yields responses."""
        return self._stream("/etcdserverpb.Watch/Watch", rpc.WatchResponse, timeout_s)

    def query(self, request: sql_pb2.QueryRequest, timeout_s: float = TIMEOUT_S) -> list[Any]:
        """Return all response messages of an SQL query. Raises RpcFailed."""
        stub = self._channel.unary_stream(
            "/dqlite.v1.SQL/Query",
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=sql_pb2.QueryResponse.FromString,
        )
        try:
            return list(stub(request, timeout=timeout_s, metadata=token_metadata(self._token)))
        except grpc.RpcError as error:
            raise to_rpc_failed(error) from None

    def changes(self, request: sql_pb2.ChangesRequest, timeout_s: float | None) -> Stream:
        """Open the change feed of a database; iterate the responses."""
        stub = self._channel.unary_stream(
            "/dqlite.v1.SQL/Changes",
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=sql_pb2.ChangesResponse.FromString,
        )
        return Stream(lambda _requests, **options: stub(request, **options), timeout_s, self._token)

    def download(self, path: str, request: bytes, timeout_s: float | None) -> Stream:
        """Call a server-streaming method with an encoded request; iterate the encoded responses."""
        stub = self._channel.unary_stream(path)
        return Stream(lambda _requests, **options: stub(request, **options), timeout_s, self._token)

    def transact(self, timeout_s: float = TIMEOUT_S) -> Stream:
        """Open the stream of an interactive SQL transaction, limited to ``timeout_s``."""
        return self._stream("/dqlite.v1.SQL/Transact", sql_pb2.TransactResponse, timeout_s)

    def _stream(self, path: str, response: Any, timeout_s: float | None) -> Stream:
        stub = self._channel.stream_stream(
            path,
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=response.FromString,
        )
        return Stream(stub, timeout_s, self._token)


class Stream:
    """A bidirectional gRPC stream. As a context manager, it cancels the stream on exit."""

    def __init__(self, stub: Any, timeout_s: float | None, token: str) -> None:
        self._requests: queue.SimpleQueue[Any] = queue.SimpleQueue()
        requests = iter(self._requests.get, None)
        self._call = stub(requests, timeout=timeout_s, metadata=token_metadata(token))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.cancel()

    def cancel(self) -> None:
        """Cancel the stream. A thread that is waiting for a response gets RpcFailed."""
        self._requests.put(None)
        self._call.cancel()

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        try:
            return next(self._call)
        except grpc.RpcError as error:
            raise to_rpc_failed(error) from None

    def send(self, request: Any) -> None:
        """Queue one message for sending, without blocking."""
        self._requests.put(request)

    def watch_key(self, key: bytes, range_end: bytes = b"", **fields: Any) -> Any:
        """Create a watcher and return the response that confirms it."""
        create = rpc.WatchCreateRequest(key=key, range_end=range_end, **fields)
        self.send(rpc.WatchRequest(create_request=create))
        return next(self)


def token_metadata(token: str) -> tuple[tuple[str, str], ...]:
    """Return the gRPC metadata that carries an authentication token."""
    return (("token", token),) if token else ()


def to_rpc_failed(error: grpc.RpcError) -> RpcFailed:
    """Convert a gRPC error to ``RpcFailed``."""
    assert isinstance(error, grpc.Call)
    return RpcFailed(error.code().name, error.details() or "")


def prefix_end(prefix: bytes) -> bytes:
    """Return the range_end that selects every key beginning with ``prefix``."""
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes([stripped[-1] + 1]) if stripped else b"\0"
