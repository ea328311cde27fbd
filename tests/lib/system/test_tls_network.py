"""Members' connections under mutual TLS, on real sockets."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.errors import StartRefused
from dqlite_py.lib.system.clock import SystemClock
from dqlite_py.lib.system.network import NetworkTls, TcpNetwork, TcpStream
from dqlite_py.lib.system.tls.contexts import HandshakeLimiter, TlsFiles, client_context, server_context
from dqlite_py.replica.peers.contract import PeerIdentity, TransportLimits
from dqlite_py.replica.peers.outbound import peer_url_to_address
from dqlite_py.replica.peers.transport import PeerTransport
from harness.pki import Authority, KeyPair
from harness.ports import free_ports
from tests.kit.requirements import require_module
from tests.kit.simulation.members import RecordingHandler, heartbeat, until

SECRET = b"the secret of this cluster"


@pytest.fixture(params=["asyncio", "uvloop"])
def run(request: pytest.FixtureRequest) -> Callable[[Coroutine[Any, Any, None]], None]:
    runner = asyncio.run if request.param == "asyncio" else require_module("uvloop").run

    def limited(main: Coroutine[Any, Any, None]) -> None:
        async def bounded() -> None:
            async with asyncio.timeout(20):
                await main

        runner(bounded())

    return limited


@pytest.fixture
def ca(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "pki")


def peer_tls(ca: Authority, pair: KeyPair, refusals: HandshakeLimiter | None = None) -> NetworkTls:
    own = TlsFiles(str(pair.certificate), str(pair.key), str(ca.path))
    return NetworkTls(server_context(own, verify_clients=True, monitor=refusals), client_context(own))


def member(number: int, port: int, network: TcpNetwork) -> tuple[PeerTransport, RecordingHandler]:
    handler = RecordingHandler()
    transport = PeerTransport(
        network,
        PeerIdentity(7, number),
        SECRET,
        SystemClock(),
        random.Random(number),
        TransportLimits(),
        handler,
        listen_addresses=[f"https://127.0.0.1:{port}"],
    )
    return transport, handler


@asynccontextmanager
async def running(*transports: PeerTransport) -> AsyncIterator[None]:
    """Run the transports for the duration of the block, and leave no connection open."""
    own_tasks = asyncio.all_tasks()
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(transport.run()) for transport in transports]
        yield
        # asyncio leaks a connection that it accepts in the iteration before the listener closes.
        # Stop dialling, and allow one iteration to accept the last connection and one to set it up.
        for transport in transports:
            transport.set_peers({})
        for _ in range(2):
            await asyncio.sleep(0)
        for task in tasks:
            task.cancel()
    await until(lambda: asyncio.all_tasks() <= own_tasks)  # asyncio may still be running a handshake


def test_https_stays_with_the_address() -> None:
    assert peer_url_to_address("https://h:2380") == "https://h:2380"
    assert peer_url_to_address("http://h:2380") == "h:2380"
    assert peer_url_to_address("h:2380") == "h:2380"


def test_members_talk_under_mutual_tls(run, ca: Authority) -> None:
    async def main() -> None:
        ports = free_ports()
        one, two = next(ports), next(ports)
        first, heard_first = member(1, one, TcpNetwork(peer_tls(ca, ca.issue("n1"))))
        second, heard_second = member(2, two, TcpNetwork(peer_tls(ca, ca.issue("n2"))))
        first.set_peers({2: [f"https://127.0.0.1:{two}"]})
        second.set_peers({1: [f"https://127.0.0.1:{one}"]})
        async with running(first, second):
            await until(lambda: first.connected_peers() and second.connected_peers())
            payload = random.Random(1).randbytes(3 << 20)
            assert await first.call(2, "echo", payload, 10.0) == b"echo" + payload
            second.send(heartbeat(2, 1, 5))
            await until(lambda: heard_first.messages)
        assert heard_first.messages[0].commit == 5
        assert not heard_second.errors

    run(main())


def test_a_member_without_a_good_certificate_is_refused(run, ca: Authority, tmp_path) -> None:
    reasons: list[str] = []

    class RecordingLimiter(HandshakeLimiter):
        def record_failure(self, reason: str) -> None:
            reasons.append(reason)

    async def main() -> None:
        ports = free_ports()
        one, two = next(ports), next(ports)
        stranger = Authority(tmp_path / "other", "other").issue("n2")
        tls = peer_tls(ca, ca.issue("n1"), refusals=RecordingLimiter("peer"))
        first, heard_first = member(1, one, TcpNetwork(tls))
        # It has the cluster's secret, and trusts the cluster's authority.
        theirs = NetworkTls(
            server_context(TlsFiles(str(stranger.certificate), str(stranger.key)), verify_clients=False),
            client_context(TlsFiles(str(stranger.certificate), str(stranger.key), str(ca.path))),
        )
        second, heard_second = member(2, two, TcpNetwork(theirs))
        first.set_peers({2: [f"https://127.0.0.1:{two}"]})
        second.set_peers({1: [f"https://127.0.0.1:{one}"]})
        async with running(first, second):
            # Nor does the first member trust the second's listener.
            untrusted = "verification failed"
            await until(lambda: any(untrusted in why for _, why in heard_first.disconnected))
            # The TLS alert gives the second member the reason.
            alert = "does not trust the CA"
            await until(lambda: any(alert in why for _, why in heard_second.disconnected))
            await until(lambda: reasons)
            assert not first.connected_peers()
            assert not second.connected_peers()
            assert not first.inbound_members()

    run(main())
    assert any("verification failed" in one for one in reasons)


def test_tls_and_plaintext_members_cannot_connect(run, ca: Authority) -> None:
    refusals = HandshakeLimiter("peer")

    async def main() -> None:
        ports = free_ports()
        one, two = next(ports), next(ports)
        tls = TcpNetwork(peer_tls(ca, ca.issue("n1"), refusals=refusals))
        first, _ = member(1, one, tls)
        second, heard = member(2, two, tls)
        second.set_peers({1: [f"http://127.0.0.1:{one}"]})
        async with running(first, second):
            await until(lambda: heard.disconnected and refusals.failure_count)
            assert not first.inbound_members()

    run(main())


def test_https_without_certificates_is_refused_by_name(run) -> None:
    async def main() -> None:
        with pytest.raises(ConnectionError, match=r"https://127\.0\.0\.1:1 requires TLS"):
            await TcpNetwork().connect("https://127.0.0.1:1")

        async def accept(_stream: object) -> None:
            raise AssertionError

        with pytest.raises(StartRefused, match=r"https://127\.0\.0\.1:1.*TLS"):
            await TcpNetwork().listen(["https://127.0.0.1:1"], accept)

    run(main())


def test_the_host_dialled_must_be_in_the_members_certificate(run, ca: Authority) -> None:
    async def dial(certified: str, dialled: str) -> None:
        port = next(free_ports())
        network = TcpNetwork(peer_tls(ca, ca.issue("n1", [certified])))

        async def accept(stream: TcpStream) -> None:
            stream.close()

        stop = await network.listen([f"https://127.0.0.1:{port}"], accept)
        try:
            (await network.connect(f"https://{dialled}:{port}")).close()
        finally:
            stop()

    async def main() -> None:
        await dial("127.0.0.1", "127.0.0.1")
        await dial("localhost", "localhost")
        for certified, dialled in (("127.0.0.1", "localhost"), ("localhost", "127.0.0.1")):
            with pytest.raises(ConnectionError, match="mismatch"):
                await dial(certified, dialled)

    run(main())
