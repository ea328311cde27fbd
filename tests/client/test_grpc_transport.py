"""The driver's gRPC transport, on connections that behave in ways that real ones rarely do."""

from __future__ import annotations

import gc
import math
import select
import socket
import time
import weakref
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Any

import pytest

from dqlite_py import client
from dqlite_py.client.grpc_transport import GrpcTransport
from dqlite_py.client.sockets import BlockingSocket, ClientSocket
from dqlite_py.errors import ClusterIdMismatch, to_wire
from dqlite_py.lib.http.grpc.client import GrpcClientConnection
from dqlite_py.lib.http.grpc.messages import frame_message
from dqlite_py.lib.http.grpc.service import GrpcError
from dqlite_py.lib.http.h2 import frames
from dqlite_py.lib.http.h2.hpack import HeaderEncoder
from dqlite_py.pb import sql_pb2
from dqlite_py.replica.peers.frames import encode_frame
from dqlite_py.sql.session.transport import EXECUTE_RPC, READ_RPC, CallFailed, run_blocking
from tests.client.single_table import DriverAndFake, connect_with_table, count
from tests.kit.fakes.sql import FakeSql

VERY_LONG_TIMEOUT_S = 600.0


class ScriptedSocket:
    """A socket that returns the given chunks and then times out.

    It fails after ``writes`` writes.
    """

    def __init__(self, *chunks: bytes, writes: int = 99) -> None:
        self._chunks = list(chunks)
        self._writes = writes

    async def read(self, timeout_s: float) -> bytes:
        if not self._chunks:
            time.sleep(min(timeout_s, 0.1))  # noqa: ASYNC251 - there is no event loop
            raise TimeoutError
        return self._chunks.pop(0)

    def write(self, data: bytes) -> None:
        del data
        self._writes -= 1
        if self._writes < 0:
            raise BrokenPipeError

    async def drain(self) -> None:
        pass

    def shutdown(self) -> None:
        pass

    def close(self) -> None:
        pass


def call_execute(sock: ScriptedSocket, request: sql_pb2.ExecuteRequest, timeout_s: float) -> object:
    async def dial(_address: str, _timeout_s: float, *, plain: bool = False) -> ClientSocket:
        del plain
        return sock

    transport = GrpcTransport("server", dial, secure=False)
    return run_blocking(transport.call_unary(EXECUTE_RPC, request, (), timeout_s))


@pytest.mark.ci
def test_a_request_blocked_by_flow_control_times_out() -> None:
    request = sql_pb2.ExecuteRequest(database="x" * 2 * frames.DEFAULT_WINDOW_BYTES)
    with pytest.raises(CallFailed) as caught:
        call_execute(ScriptedSocket(frames.encode_settings([])), request, 0.05)
    assert caught.value.code == "DEADLINE_EXCEEDED"


def test_a_response_is_used_although_the_connection_breaks_after_it() -> None:
    encoder = HeaderEncoder()
    response = sql_pb2.ExecuteResponse(version=7)
    heads, trailers = (
        frames.encode_frame(frames.HEADERS, flags | frames.END_HEADERS, 1, encoder.encode([(name, value)]))
        for flags, name, value in ((0, b":status", b"200"), (frames.END_STREAM, b"grpc-status", b"0"))
    )
    body = frames.encode_frame(frames.DATA, 0, 1, frame_message(response.SerializeToString(), gzip=False))
    ping = frames.encode_ping(b"12345678", acknowledges=False)
    sock = ScriptedSocket(frames.encode_settings([]), heads + body + ping, ping + trailers, writes=3)
    assert call_execute(sock, sql_pb2.ExecuteRequest(), 5.0) == response


@pytest.mark.parametrize("timeout_s", [1e6, 1e12, math.inf])
def test_a_very_long_timeout_is_accepted(own: DriverAndFake, timeout_s: float) -> None:
    assert count(connect_with_table(own, autocommit=True, timeout_s=timeout_s)) == 0


@pytest.mark.parametrize("address", ["a..b:2379", "127.0.0.1:65537"])
def test_an_invalid_address_is_skipped(own: DriverAndFake, address: str) -> None:
    driver, fake = own
    both = driver.connect(addresses=(address, fake.address))
    assert both.execute("SELECT 1").fetchone() == (1,)
    with pytest.raises(client.OperationalError, match="failed to connect"):
        driver.connect(addresses=(address,), timeout_s=0.1)


# --- wrong settings fail immediately, without retries until the timeout ---------------------------
def test_tls_to_a_plaintext_server_fails_immediately(own: DriverAndFake) -> None:
    driver, fake = own
    with pytest.raises(client.OperationalError, match="connect without tls=true"):
        driver.connect(addresses=(fake.address,), tls=True, timeout_s=VERY_LONG_TIMEOUT_S)


@contextmanager
def scripted_server(*responses: bytes, then: str = "") -> Iterator[str]:
    """Reply to successive connections with these bytes and close each; then relay to ``then``."""

    def serve() -> None:
        for response in responses:
            connection, _ = listener.accept()
            with connection:
                connection.recv(1 << 16)
                connection.sendall(response)
        if then:
            relay(listener, then)

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as thread:
        listener.settimeout(30)  # or a client that fails early would leave accept() waiting
        serving = thread.submit(serve)
        yield f"127.0.0.1:{listener.getsockname()[1]}"
        serving.result()


def relay(listener: socket.socket, address: str) -> None:
    """Relay one connection to ``address`` until either side closes it."""
    host, _, port = address.rpartition(":")
    near, _ = listener.accept()
    # A side that closes with unread frames resets the connection.
    with near, socket.create_connection((host, int(port))) as far, suppress(ConnectionError):
        while True:
            for one in select.select([near, far], [], [])[0]:
                data = one.recv(1 << 16)
                if not data:
                    return
                (far if one is near else near).sendall(data)


@pytest.mark.parametrize("response", [b"SSH-2.0-OpenSSH_9.2\r\n", b"HTTP/1.1 400 Bad Request\r\n\r\n"])
def test_a_port_with_another_protocol_fails_immediately(own: DriverAndFake, response: bytes) -> None:
    driver, _ = own
    said = pytest.raises(client.OperationalError, match=r"does not speak gRPC.*client port")
    with scripted_server(response) as address, said:
        driver.connect(addresses=(address,), timeout_s=VERY_LONG_TIMEOUT_S)


@pytest.mark.parametrize("tls", [False, True])
def test_the_peer_port_is_recognized_immediately(own: DriverAndFake, tls: bool) -> None:
    driver, _ = own
    refusal = encode_frame(["rejected", to_wire(ClusterIdMismatch())])
    said = pytest.raises(client.OperationalError, match=r"peer port: .*2379")
    with scripted_server(b"", b"", refusal) as address, said:
        driver.connect(addresses=(address,), tls=tls, timeout_s=VERY_LONG_TIMEOUT_S)


def test_a_starting_server_behind_a_proxy_that_disconnects_is_retried(own: DriverAndFake) -> None:
    driver, fake = own
    silent = [b""] * 6  # each attempt also probes with TLS and with a peer handshake
    with scripted_server(*silent, then=fake.address) as address:
        connection = driver.connect(addresses=(address,), timeout_s=VERY_LONG_TIMEOUT_S)
        assert connection.execute("SELECT 1").fetchone() == (1,)
        connection.close()


@pytest.mark.ci
def test_the_next_address_of_a_host_is_tried_if_the_first_is_silent(
    own: DriverAndFake, monkeypatch: pytest.MonkeyPatch
) -> None:
    driver, fake = own
    port = int(fake.address.rpartition(":")[2])
    known = socket.getaddrinfo

    def resolve(host: str, *args: Any, **named: Any) -> list[Any]:
        if host != "both.test":
            return known(host, *args, **named)
        stream = (socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "")
        return [(*stream, ("127.0.0.2", port)), (*stream, ("127.0.0.1", port))]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    with socket.socket() as full, socket.socket() as waiting, socket.socket() as refused:
        full.bind(("127.0.0.2", port))
        full.listen(0)  # the backlog holds one connection; later ones get no reply
        for one in (waiting, refused):
            one.setblocking(False)
            one.connect_ex(("127.0.0.2", port))
        connection = driver.connect(addresses=(f"both.test:{port}",), timeout_s=5.0)
        assert connection.execute("SELECT 1").fetchone() == (1,)


@pytest.mark.ci
def test_a_frozen_server_is_skipped_quickly(own: DriverAndFake) -> None:
    driver, fake = own
    with socket.create_server(("127.0.0.1", 0)) as hanging:  # the kernel still accepts
        address = "{}:{}".format(*hanging.getsockname())
        connection = driver.connect(addresses=(address, fake.address), timeout_s=5.0)
        assert connection.execute("SELECT 1").fetchone() == (1,)


def test_an_unreferenced_connection_is_freed_without_the_garbage_collector(service: FakeSql) -> None:
    connection = client.connect(service.url())
    connection.execute("SELECT 1").fetchall()
    gone = weakref.ref(connection)
    gc.disable()
    try:
        del connection
        assert gone() is None
    finally:
        gc.enable()


def response_frames(stream_id: int, message: bytes, *, status: bytes = b"0") -> bytes:
    """Return the frames of a complete response, as a server sends them."""
    encoder = HeaderEncoder()
    heads, trailers = (
        frames.encode_frame(frames.HEADERS, flags | frames.END_HEADERS, stream_id, encoder.encode([field]))
        for flags, field in ((0, (b":status", b"200")), (frames.END_STREAM, (b"grpc-status", status)))
    )
    return heads + frames.encode_frame(frames.DATA, 0, stream_id, message) + trailers


def test_responses_in_one_read_and_in_several_are_decoded_alike() -> None:
    response = sql_pb2.ExecuteResponse(version=7)
    body = frame_message(response.SerializeToString(), gzip=False)
    exchange = GrpcClientConnection("server", secure=False)
    exchange.feed(frames.encode_settings([]))
    for number, cut in enumerate((0, 0, 20, 0, 9, 0)):
        exchange.start_call("/a", ())
        exchange.send(b"", last=True)
        data = response_frames(2 * number + 1, body)
        for chunk in filter(None, (data[:cut], data[cut:])):
            exchange.feed(chunk)
        exchange.raise_for_status()
        assert (exchange.call_ended, exchange.is_reusable) == (True, True)
        assert [*exchange.messages] == [response.SerializeToString()]
    exchange.start_call("/a", ())
    exchange.feed(response_frames(13, b"", status=b"5"))
    with pytest.raises(GrpcError) as caught:
        exchange.raise_for_status()
    assert caught.value.code.name == "NOT_FOUND"
    exchange.start_call("/a", ())
    exchange.feed(response_frames(13, body))  # a late response to the previous call is ignored
    assert not (exchange.call_ended or exchange.messages)
    exchange.feed(response_frames(15, body + body))
    assert [*exchange.messages] == [response.SerializeToString()] * 2


def test_the_fast_path_sends_the_same_bytes_as_the_general_path() -> None:
    response = sql_pb2.QueryResponse(version=7).SerializeToString()
    exchange, served = (GrpcClientConnection("server", secure=False), GrpcClientConnection("server", secure=False))
    for one in (exchange, served):
        one.feed(frames.encode_settings([]))
        one.start_call("/a", ())
        one.send(b"first", last=True)
        one.feed(response_frames(1, frame_message(response, gzip=False)))
        one.raise_for_status()
        one.data_to_send()
    served.start_call("/a", ())
    served.send(b"second", last=True)
    assert exchange.encode_call_with_cached_headers("/a", (), b"second") == served.data_to_send()
    assert exchange.decode_fast_path_response(response_frames(3, frame_message(response, gzip=False))) == response
    assert not exchange.encode_call_with_cached_headers("/b", (), b"")
    assert not exchange.encode_call_with_cached_headers("/a", (("token", "t"),), b"")
    assert not exchange.encode_call_with_cached_headers("/a", (), b"x" * frames.DEFAULT_FRAME_BYTES), (
        "it needs two frames"
    )
    assert exchange.encode_call_with_cached_headers("/a", (), b"third")
    whole = response_frames(5, frame_message(response, gzip=False))
    assert exchange.decode_fast_path_response(whole[:20]) is None
    for chunk in (whole[:20], whole[20:]):
        exchange.feed(chunk)
    exchange.raise_for_status()
    assert [*exchange.messages] == [response]


def test_a_cached_query_returns_all_rows_when_its_result_grows(own: DriverAndFake) -> None:
    connection = connect_with_table(own, autocommit=True)
    query = "SELECT a FROM t WHERE a > ?"
    for rows in (0, 1, 3_000):
        before = connection.execute("SELECT max(a) FROM t").fetchone()[0] or 0
        new = [(number,) for number in range(before + 1, rows + 1)]
        connection.executemany("INSERT INTO t VALUES (?)", new) if new else None
        for _ in range(2):
            assert len(connection.execute(query, (0,)).fetchall()) == rows
    assert connection.execute("SELECT a AS b FROM t WHERE a > ?", (2_999,)).fetchall() == [(3_000,)]


def test_a_cached_query_fails_over_when_its_server_is_gone(own: DriverAndFake) -> None:
    driver, fake = own
    driver.connect(create=True).close()
    with FakeSql() as other:
        both = driver.connect(addresses=(other.address, fake.address), create=True)
        for _ in range(3):
            assert both.execute("SELECT 1").fetchone() == (1,)
        assert "Read" in other.calls
    assert both.execute("SELECT 1").fetchone() == (1,)


@pytest.mark.ci
def test_a_fast_path_call_fails_if_the_server_ignores_pings() -> None:
    response = response_frames(1, frame_message(sql_pb2.QueryResponse(version=7).SerializeToString(), gzip=False))
    sock = ScriptedSocket(frames.encode_settings([]), response)

    async def dial(_address: str, _timeout_s: float, *, plain: bool = False) -> ClientSocket:
        del plain
        return sock

    transport, request = GrpcTransport("server", dial, secure=False), sql_pb2.QueryRequest()
    assert run_blocking(transport.call_unary(READ_RPC, request, (), 5.0)).version == 7
    with pytest.raises(CallFailed, match="ping") as caught:
        run_blocking(transport.try_fast_path_unary(READ_RPC, request.SerializeToString(), ()))
    assert caught.value.code == "UNAVAILABLE"
    assert run_blocking(transport.try_fast_path_unary(READ_RPC, request.SerializeToString(), ())) is None, (
        "it has no connection"
    )


class GeventLikeSocket(socket.socket):
    """A socket like gevent's: non-blocking in the kernel, with the timeout kept in Python."""

    timeout_s: float | None = None

    def settimeout(self, value: float | None) -> None:
        super().settimeout(0)
        self.timeout_s = value

    def setblocking(self, flag: bool) -> None:
        self.settimeout(None if flag else 0)

    def recv(self, bufsize: int, flags: int = 0) -> bytes:
        assert self.timeout_s is not None, "it would wait for ever"
        raise TimeoutError


def test_a_gevent_socket_gets_its_timeout_through_settimeout() -> None:
    ours, theirs = socket.socketpair()
    with theirs:
        sock = BlockingSocket(GeventLikeSocket(fileno=ours.detach()))
        with pytest.raises(TimeoutError):
            run_blocking(sock.read(7))
        sock.close()
