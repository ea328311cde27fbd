"""The gRPC fast path: calls that arrive in one read are served without a stream."""

from __future__ import annotations

from dqlite_py.lib.http.grpc.service import CallContext, Code, GrpcError, GrpcMethod, MethodKind
from dqlite_py.lib.http.h2.frames import ErrorCode
from dqlite_py.lib.http.h2.settings import H2Limits
from dqlite_py.lib.http.h2_protocol import H2Protocol
from dqlite_py.lib.loop.promise import Promise
from tests.kit.clients import raw_h2 as h2
from tests.kit.fakes.transport import settle
from tests.lib.http.grpc_harness import WIDE_WINDOWS, H2Peer, PortHarness, serving

PATH = "/t.T/Echo"


class Echo:
    """An echo method with a fast path. The request selects how the fast path behaves."""

    def __init__(self) -> None:
        self.at_once: list[bytes] = []
        self.handled: list[bytes] = []
        self.answers: list[Promise[bytes]] = []
        self.method = GrpcMethod(PATH, MethodKind.UNARY, bytes, self._handle, fast_path=self._answer)

    async def _handle(self, request: bytes, _call: CallContext) -> bytes:
        self.handled.append(request)
        if request == b"bad":
            raise GrpcError(Code.INVALID_ARGUMENT, "bad")
        return request

    def _answer(self, request: bytes, _call: CallContext) -> bytes | Promise[bytes] | None:
        self.at_once.append(request)
        if request == b"bad":
            raise GrpcError(Code.INVALID_ARGUMENT, "never reported")
        if request == b"later":
            self.answers.append(Promise())
            return self.answers[-1]
        return None if request == b"busy" else request


async def call_unary(peer: H2Peer, request: bytes, *more: tuple[bytes, bytes]) -> tuple[int, list[bytes]]:
    answer = await peer.call(PATH, h2.message(request), *more)
    return answer.status[0], [message for _, message in answer.messages]


def test_a_repeated_call_takes_the_fast_path() -> None:
    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        for request in (b"first", b"second", b"busy", b"third"):
            assert await call_unary(peer, request) == (Code.OK, [request])
        assert (echo.at_once, echo.handled) == ([b"second", b"busy", b"third"], [b"first", b"busy"])
        assert await call_unary(peer, b"bad") == (Code.INVALID_ARGUMENT, [])
        assert await call_unary(peer, b"fourth", (b"x-other", b"1")) == (Code.OK, [b"fourth"])
        assert echo.handled[2:] == [b"bad", b"fourth"]
        for broken in (b"", b"\0\0", h2.message(b"more", declared=9), h2.message(b"1") * 2):
            answer = await peer.call(PATH, broken)
            assert answer.status[0] == Code.INTERNAL, broken
        await peer.send(h2.ping(b"12345678"))
        assert await call_unary(peer, b"fifth") == (Code.OK, [b"fifth"])

    echo = Echo()
    site = serving(scene, echo.method)
    codes = [code for _, code in site.handled]
    fails = [Code.INTERNAL] * 4
    assert codes == [*[Code.OK] * 4, Code.INVALID_ARGUMENT, Code.OK, *fails, Code.OK]


def test_a_call_that_waits_for_its_tenants_share_still_takes_the_fast_path() -> None:
    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        assert await call_unary(peer, b"first") == (Code.OK, [b"first"])
        protocol = peer.transport.protocol
        assert isinstance(protocol, H2Protocol)
        protocol.client.set_tenant("ann")
        for request in (b"second", b"busy", b"third"):
            protocol._tenant_share.charge(1.0)
            assert await call_unary(peer, request) == (Code.OK, [request])
        assert (echo.at_once, echo.handled) == ([b"second", b"busy", b"third"], [b"first", b"busy"])

    echo = Echo()
    serving(scene, echo.method)


def test_an_awaitable_result_gets_a_stream_that_the_client_may_reset() -> None:
    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        assert await call_unary(peer, b"first") == (Code.OK, [b"first"])
        waits = await peer.call(PATH, h2.message(b"later"))
        given_up = await peer.call(PATH, h2.message(b"later"))
        await peer.send(h2.rst_stream(peer.number(given_up), 8))
        assert echo.answers[1].cancelled()
        assert await call_unary(peer, b"between") == (Code.OK, [b"between"])
        echo.answers[0].set_result(b"!")
        await settle()
        peer.hear()
        assert (waits.status, waits.messages) == ((Code.OK, ""), [(0, b"!")])

    echo = Echo()
    site = serving(scene, echo.method)
    assert sorted(code for _, code in site.handled) == [*[Code.OK] * 3, Code.CANCELLED]


def test_the_fast_path_obeys_and_replenishes_flow_control_windows() -> None:
    async def scene(site: PortHarness) -> None:
        peer = await site.connect(h2.settings())
        request = b"x" * 900
        for _ in range(h2.DEFAULT_WINDOW // 1_000):
            assert await call_unary(peer, request) == (Code.OK, [request])
        waits = [await peer.call(PATH, h2.message(request)) for _ in range(20)]
        assert not waits[-1].ended, "the client has no room for it"
        await peer.send(WIDE_WINDOWS)
        assert waits[-1].status == (Code.OK, "")
        for _ in range(2 * h2.DEFAULT_WINDOW // 1_000):
            assert await call_unary(peer, request) == (Code.OK, [request])
        assert not peer.of_kind(h2.GOAWAY)

    echo = Echo()
    serving(scene, echo.method)
    assert len(echo.at_once) > 60


def test_falling_back_for_a_header_table_update_uses_the_send_window_only_once() -> None:
    async def scene(site: PortHarness) -> None:
        peer = await site.connect(h2.settings())
        request = b"x" * 895  # 900 bytes with the gRPC prefix
        assert await call_unary(peer, request) == (Code.OK, [request])
        await peer.send(h2.settings((h2.HEADER_TABLE_SIZE, 0)))
        for _ in range(h2.DEFAULT_WINDOW // 900 - 1):
            assert await call_unary(peer, request) == (Code.OK, [request])

    serving(scene, Echo().method)


def test_pending_fast_path_calls_count_against_the_stream_limit() -> None:
    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        assert await call_unary(peer, b"first") == (Code.OK, [b"first"])
        waits = [await peer.call(PATH, h2.message(b"later")) for _ in range(4)]
        assert [one.reset for one in waits] == [None, None, None, ErrorCode.REFUSED_STREAM]
        for answer in echo.answers:
            answer.set_result(b"!")

    echo = Echo()
    serving(scene, echo.method, h2_limits=H2Limits(max_concurrent_streams=3))
