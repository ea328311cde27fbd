from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import Any

import pytest

from dqlite_py.errors import AuthenticationFailed
from dqlite_py.replica.peers.contract import SUPPORTED_VERSIONS, PeerIdentity, TransportLimits
from dqlite_py.replica.peers.frames import decode_frame_body, encode_frame, read_frame_body
from dqlite_py.replica.peers.handshake import HANDSHAKE_MAGIC, ConnectionEpoch, Handshaker
from dqlite_py.sql.session.port_probe import PEER_HANDSHAKE_PROBE, PEER_REJECTION_PREFIX
from tests.kit.simulation.loop import run_virtual
from tests.kit.simulation.members import CLUSTER_ID, SECRET, SimMember, address, heartbeat, running, until
from tests.kit.simulation.network import SimNetwork, SimStream


def network(seed: object = 1) -> SimNetwork:
    return SimNetwork(asyncio.get_running_loop(), seed)


async def receive(stream: SimStream) -> list[Any]:
    return decode_frame_body(await read_frame_body(stream, 1 << 20))


async def ended(stream: SimStream) -> None:
    with pytest.raises(ConnectionError):
        while True:
            await stream.read_exactly(1)


def test_another_secret_is_refused_on_both_sides_in_one_line() -> None:
    async def main() -> None:
        net = network()
        one, two = SimMember(net, 1, [2], secret=b"a wrong cluster secret"), SimMember(net, 2, [1])
        async with running(one, two):
            await asyncio.sleep(5)
            assert one.transport.connected_peers() == two.transport.connected_peers() == frozenset()
            reason = "the cluster tokens differ"
            assert one.handler.disconnected == [(2, f"{address(2)}: {reason}")]
            assert set(two.handler.rejected) == {reason}
            assert two.transport.counters.handshakes_rejected == len(two.handler.rejected)

    run_virtual(main)


def test_another_cluster_is_refused() -> None:
    async def main() -> None:
        net = network()
        one, two = SimMember(net, 1, [2], cluster_id=5), SimMember(net, 2, [])
        async with running(one, two):
            await until(lambda: one.handler.disconnected)
            assert one.handler.disconnected == [(2, f"{address(2)}: it belongs to another cluster")]
            assert two.handler.rejected == ["it belongs to another cluster"]

    run_virtual(main)


def test_a_client_that_probes_the_peer_port_gets_a_rejection() -> None:
    async def main() -> None:
        net = network()
        two = SimMember(net, 2, [])
        async with running(two):
            await asyncio.sleep(0.01)
            stream = await net.node("client").connect(address(2))
            stream.write(PEER_HANDSHAKE_PROBE)
            assert (await read_frame_body(stream, 1 << 20)).startswith(PEER_REJECTION_PREFIX)

    run_virtual(main)


def test_a_member_at_an_address_that_belongs_to_another_is_refused() -> None:
    async def main() -> None:
        net = network()
        one, two = SimMember(net, 1, [2]), SimMember(net, 2, [])
        one.transport.set_peers({3: [f"http://{address(2)}"]})
        async with running(one, two):
            await until(lambda: one.handler.disconnected)
            assert "member 2, not 3" in one.handler.disconnected[0][1]

    run_virtual(main)


def test_a_member_that_dials_itself_is_refused() -> None:
    async def main() -> None:
        net = network()
        one, two = SimMember(net, 1, []), SimMember(net, 2, [3])
        two.transport.set_peers({3: [f"http://{address(2)}"]})
        async with running(one, two):
            await until(lambda: two.handler.rejected)
            assert two.transport.connected_peers() == frozenset()

    run_virtual(main)


def _hello(**changes: Any) -> list[Any]:
    fields: dict[str, Any] = {
        "magic": HANDSHAKE_MAGIC,
        "lowest": SUPPORTED_VERSIONS.lowest,
        "highest": SUPPORTED_VERSIONS.highest,
        "cluster_id": CLUSTER_ID,
        "from_id": 1,
        "to_id": 2,
        "nonce": bytes(32),
        "incarnation": bytes(16),
        "attempt": 1,
    }
    return list((fields | changes).values())


def test_a_reflected_proof_is_rejected() -> None:
    async def main() -> None:
        net = network()
        two = SimMember(net, 2, [])
        async with running(two):
            await asyncio.sleep(0.01)
            stream = await net.node("thief").connect(address(2))
            stream.write(encode_frame(_hello()))
            _, _, _, proof = await receive(stream)
            stream.write(encode_frame(["proof", proof]))
            assert (await receive(stream))[0] == "rejected"
            await ended(stream)

    run_virtual(main)


def test_a_challenge_relayed_to_its_own_sender_fails() -> None:
    """An attacker relays the dialer's handshake back to the dialer on a second connection."""

    async def main() -> None:
        net = network()
        victim = SimMember(net, 1, [2])
        outcome: list[object] = []

        async def thief(stream: SimStream) -> None:
            hello = await receive(stream)
            back = await net.node("member2").connect(address(1))
            back.write(encode_frame(hello))
            outcome.append(await receive(back))

        await net.node("member2").listen([address(2)], thief)
        async with running(victim):
            await until(lambda: outcome)
            assert outcome[0][0] == "rejected"  # type: ignore[index]

    run_virtual(main)


def test_a_replayed_handshake_is_rejected() -> None:
    async def main() -> None:
        net = network()
        recorded: list[bytes] = []
        one, two = SimMember(net, 1, [2]), SimMember(net, 2, [])
        write = SimStream.write

        def recording(stream: SimStream, data: bytes) -> None:
            if stream.owner == "member1":
                recorded.append(data)
            write(stream, data)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(SimStream, "write", recording)
            async with running(two):
                async with running(one):
                    await one.until_connected()
                stream = await net.node("thief").connect(address(2))
                stream.write(recorded[0])
                assert (await receive(stream))[0] == "challenge"
                stream.write(recorded[1])
                assert (await receive(stream))[0] == "rejected"
                await ended(stream)

    run_virtual(main)


def test_no_common_protocol_version_is_refused_and_a_newer_hello_is_not() -> None:
    async def main() -> None:
        net = network()
        two = SimMember(net, 2, [])
        async with running(two):
            await asyncio.sleep(0.01)
            stream = await net.node("newer").connect(address(2))
            stream.write(
                encode_frame(_hello(lowest=SUPPORTED_VERSIONS.highest + 1, highest=SUPPORTED_VERSIONS.highest + 2))
            )
            kind, (name, (detail,)) = await receive(stream)
            assert (kind, name) == ("rejected", AuthenticationFailed.__name__)
            spoken = f"protocol versions {SUPPORTED_VERSIONS.lowest} to {SUPPORTED_VERSIONS.highest}"
            assert spoken in detail
            stream = await net.node("newer").connect(address(2))
            stream.write(encode_frame([*_hello(highest=9), "unknown field"]))
            challenge = await receive(stream)
            assert challenge[:2] == ["challenge", SUPPORTED_VERSIONS.highest]

    run_virtual(main)


@pytest.mark.parametrize(
    ("sent", "expected"),
    [
        (b"GET / HTTP/1.1\r\n\r\n", "--listen-client-urls"),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", "HTTP request"),
        (b"\x16\x03\x01\x02\x00\x01", "TLS handshake"),
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "HTTP response"),
        (b"\xff\xff\xff\xff", "a frame of 4294967295 bytes exceeds the limit of 4096"),
        (b"\0\0\x10\x01", "a frame of 4097 bytes exceeds the limit of 4096"),
        (b"\0\0\0\0", "a frame is not msgpack"),
        (b"\0\0\0\x03\xc1\xc1\xc1", "a frame is not msgpack"),
        (b"\0\0\0\x02\x01\x02", "a frame is not msgpack"),
        (b"\0\0\0\x01\x01", "a frame is not a msgpack array"),
        (b"\0\0\0\x01\x90", "a frame is not a msgpack array"),
        (encode_frame([1, 2, 3]), "peer protocol"),
        (encode_frame(_hello(nonce=b"short")), "peer protocol"),
        (encode_frame(["rejected", "me"]), "malformed error"),
        (encode_frame(["rejected", [["list"], []]]), "malformed error"),
        (encode_frame(["rejected", ["DiskFailed", ["/", "x"]]]), "on another member"),
    ],
)
def test_invalid_handshake_bytes_end_the_connection_at_once(sent: bytes, expected: str) -> None:
    async def main() -> None:
        net = network()
        two = SimMember(net, 2, [])
        async with running(two):
            await asyncio.sleep(0.01)
            stream = await net.node("stranger").connect(address(2))
            started_s = net.loop.time()
            stream.write(sent)
            await ended(stream)
            assert net.loop.time() - started_s < 0.1
            assert [expected in reason for reason in two.handler.rejected] == [True]

    run_virtual(main)


@pytest.mark.parametrize("sent", [b"", b"\0\0", b"\0\0\0\x20half"])
def test_half_a_frame_and_then_silence_ends_with_the_handshake_timeout(sent: bytes) -> None:
    async def main() -> None:
        net = network()
        two = SimMember(net, 2, [])
        async with running(two):
            await asyncio.sleep(0.01)
            stream = await net.node("stranger").connect(address(2))
            stream.write(sent)
            started_s = net.loop.time()
            await ended(stream)
            assert 5 <= net.loop.time() - started_s < 5.1
            assert two.handler.rejected == ["the handshake timed out"]

    run_virtual(main)


def test_unauthenticated_connections_are_bounded_and_members_get_in_afterwards() -> None:
    async def main() -> None:
        net = network()
        two = SimMember(net, 2, [], limits=TransportLimits(max_unauthenticated_connections=3))
        one = SimMember(net, 1, [2])
        async with running(two):
            await asyncio.sleep(0.01)
            strangers = [await net.node("stranger").connect(address(2)) for _ in range(8)]
            await asyncio.sleep(0.1)
            assert two.transport.counters.connections_refused == 5
            async with running(one):
                await one.until_connected()
                assert net.loop.time() > 5
            assert len(strangers) == 8

    run_virtual(main)


def _oversized(stream: SimStream) -> None:
    stream.write(b"\xff\xff\xff\xff")


def _unknown_kind(stream: SimStream) -> None:
    stream.write(encode_frame([77, 1]))


def _local_kind(stream: SimStream) -> None:
    stream.write(encode_frame([0, 0, 2, 1, 0, 0, 0, [], 0, 0, None, False, 0, b""]))


def _short_message(stream: SimStream) -> None:
    stream.write(encode_frame([0, 8, 2, 1]))


@pytest.mark.parametrize("misbehave", [_oversized, _unknown_kind, _local_kind, _short_message])
def test_a_bad_frame_after_the_handshake_ends_the_connection_and_the_member_comes_back(
    misbehave: Callable[[SimStream], None],
) -> None:
    async def main() -> None:
        net = network()
        one, two = SimMember(net, 1, [2]), SimMember(net, 2, [])
        async with running(one, two):
            await one.until_connected()
            for stream in list(net.streams()):
                if stream.owner == "member1":
                    misbehave(stream)
            await until(lambda: two.handler.rejected)
            assert two.transport.counters.frames_malformed == 1
            await until(lambda: len(one.handler.connected) == 2)
            one.transport.send(heartbeat(1, 2, 1))
            await until(lambda: two.handler.messages)

    run_virtual(main)


def test_a_newer_connection_replaces_the_older_whose_bytes_no_longer_count() -> None:
    async def main() -> None:
        net = network()
        old, two = SimMember(net, 1, [2]), SimMember(net, 2, [])
        async with running(two, old):
            await old.until_connected()
            # The old process's bytes are delayed in the network while a new one connects.
            old.transport.send(heartbeat(1, 2, 66))
            await asyncio.sleep(0)
            old_streams = [stream for stream in net.streams() if stream.owner == "member1"]
            for stream in old_streams:
                stream.hold()
            new = SimMember(net, 1, [2], life=1)
            net.listeners.pop(address(1))
            async with running(new):
                await new.until_connected()
                new.transport.send(heartbeat(1, 2, 67))
                await until(lambda: two.handler.messages)
                for stream in old_streams:
                    stream.deliver_due()
                await asyncio.sleep(0.01)
                assert [message.commit for message in two.handler.messages] == [67]
                assert two.transport.counters.connections_replaced == 1

    run_virtual(main)


def test_bytes_already_received_from_a_replaced_connection_are_not_handled() -> None:
    async def main() -> None:
        net = network()
        one, two = SimMember(net, 1, [2]), SimMember(net, 2, [])
        async with running(two, one):
            await one.until_connected()

            def drop_after_first(message: Any) -> None:
                two.handler.messages.append(message)
                two.transport.set_peers({1: []})
                two.transport.set_peers({})

            two.handler.on_message = drop_after_first  # type: ignore[method-assign]
            for number in range(3):
                one.transport.send(heartbeat(1, 2, number))
            await until(lambda: two.handler.messages)
            await asyncio.sleep(0.01)
            assert [message.commit for message in two.handler.messages] == [0]

    run_virtual(main)


def test_an_attempt_older_than_the_live_connection_of_the_same_process_is_refused() -> None:
    async def main() -> None:
        net = network()
        two = SimMember(net, 2, [])
        identity = PeerIdentity(CLUSTER_ID, 1)
        greet = Handshaker(identity, SECRET, random.Random(1), 4 << 10).initiate
        async with running(two):
            await asyncio.sleep(0.01)
            first = await net.node("member1").connect(address(2))
            second = await net.node("member1").connect(address(2))
            await greet(second, 2, ConnectionEpoch(bytes(16), attempt=2))
            with pytest.raises(AuthenticationFailed, match="a newer connection exists"):
                await greet(first, 2, ConnectionEpoch(bytes(16), attempt=1))
            third = await net.node("member1").connect(address(2))
            await greet(third, 2, ConnectionEpoch(bytes(15) + b"1", attempt=1))

    run_virtual(main)
