"""Members with different versions of the peer protocol, and the peer info that they exchange."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from dqlite_py.peers.contract import SUPPORTED_VERSIONS, PeerInfo, VersionRange
from dqlite_py.peers.frames import LENGTH_PREFIX_BYTES, decode_frame_body, encode_frame, read_frame_body
from dqlite_py.peers.handshake import ConnectionEpoch, Handshaker
from tests.kit.simulation.loop import run_virtual
from tests.kit.simulation.members import SimMember, address, heartbeat, running, until
from tests.kit.simulation.network import SimNetwork

OLD = VersionRange(2, 2)


def network(seed: object = 1) -> SimNetwork:
    return SimNetwork(asyncio.get_running_loop(), seed)


@pytest.mark.parametrize(
    ("first", "second", "agreed"),
    [
        (SUPPORTED_VERSIONS, SUPPORTED_VERSIONS, 7),
        (SUPPORTED_VERSIONS, OLD, 2),
        (OLD, SUPPORTED_VERSIONS, 2),
        (SUPPORTED_VERSIONS, VersionRange(3, 8), 7),
    ],
)
def test_two_members_agree_on_the_highest_version_that_both_speak(
    first: VersionRange, second: VersionRange, agreed: int
) -> None:
    async def main() -> None:
        net = network()
        one = SimMember(net, 1, [2], versions=first)
        two = SimMember(net, 2, [1], versions=second)
        async with running(one, two):
            await one.until_connected()
            await two.until_connected()
            assert [one.transport.peer_infos()[2].protocol_version] == [agreed]
            assert [two.transport.peer_infos()[1].protocol_version] == [agreed]
            one.transport.send(heartbeat(1, 2, 5))
            await until(lambda: two.handler.messages)

    run_virtual(main)


def test_members_exchange_peer_info_except_in_version_2() -> None:
    async def main() -> None:
        net = network()
        new, other = SimMember(net, 1, [2, 3]), SimMember(net, 2, [1])
        old = SimMember(net, 3, [1], versions=OLD)
        async with running(new, other, old):
            await new.until_connected(2)
            assert new.transport.peer_infos() == {
                2: PeerInfo(SUPPORTED_VERSIONS.highest, "1.2", (f"http://{address(2)}",), "3.2"),
                3: PeerInfo(2),
            }

    run_virtual(main)


def test_a_member_of_version_2_sends_and_gets_the_frames_of_version_2() -> None:
    """Its dialer accepts exactly these frames, without extensions."""

    async def main() -> None:
        net = network()
        got: list[Any] = []
        read = read_frame_body

        async def recording(stream: Any, limit_bytes: int, begun: bytes = b"") -> bytes:
            body = await read(stream, limit_bytes, begun)
            got.append(decode_frame_body(body))
            return body

        old, new = SimMember(net, 1, [2], versions=OLD), SimMember(net, 2, [])
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("dqlite_py.peers.handshake.read_frame_body", recording)
            patch.setattr("dqlite_py.peers.inbound.read_frame_body", recording)
            async with running(old, new):
                await old.until_connected()
        hello, challenge, proof, welcome = got
        assert len(hello) == 9
        assert (challenge[:2], len(challenge)) == (["challenge", 2], 4)
        assert (proof[0], len(proof)) == ("proof", 2)
        assert welcome == ["welcome"]

    run_virtual(main)


def test_a_member_that_moved_is_dialed_at_its_advertised_url() -> None:
    async def main() -> None:
        net = network()
        stayed, moved = SimMember(net, 1, [2]), SimMember(net, 2, [1], at="elsewhere:2380")
        async with running(stayed, moved):
            await stayed.until_connected()
            stayed.transport.send(heartbeat(1, 2, 5))
            await until(lambda: moved.handler.messages)
            stayed.transport.set_peers({2: ["http://elsewhere:2380"]})  # now it is listed there
            await asyncio.sleep(1)
            assert stayed.handler.connected == [2]

    run_virtual(main)


def test_a_removed_member_is_notified_if_its_version_supports_it() -> None:
    async def main() -> None:
        net = network()
        one, new = SimMember(net, 1, []), SimMember(net, 2, [1])
        old = SimMember(net, 3, [1], versions=OLD)
        one.handler.removed = {2, 3}
        async with running(one, new, old):
            await until(lambda: new.handler.removal_notices)
            assert new.transport.connected_peers() == frozenset()
            await old.until_connected()
            assert old.handler.removal_notices == []

    run_virtual(main)


def test_members_of_the_cluster_before_a_reset_get_a_removal_notice() -> None:
    async def main() -> None:
        net = network()
        reset = SimMember(net, 1, [], cluster_id=0xC2, former_clusters=frozenset({0xC1}))
        left, old = SimMember(net, 2, [1]), SimMember(net, 3, [1], versions=OLD)
        stranger = SimMember(net, 4, [1], cluster_id=0xC3)
        async with running(reset, left, old, stranger):
            await until(lambda: left.handler.removal_notices)
            await until(lambda: old.handler.disconnected and stranger.handler.disconnected)
            assert old.handler.removal_notices == stranger.handler.removal_notices == []
            assert reset.transport.inbound_members() == frozenset()
            assert "another cluster" in old.handler.disconnected[0][1]
            assert "another cluster" in stranger.handler.disconnected[0][1]

    run_virtual(main)


def test_more_urls_than_a_hello_holds_are_left_out() -> None:
    async def main() -> None:
        net = network()
        one, two = SimMember(net, 1, [2], at="a" * 1500 + ":1"), SimMember(net, 2, [1])
        far = SimMember(net, 3, [2], at="a" * 3500 + ":1")
        async with running(one, two, far):
            await one.until_connected()
            await far.until_connected()
            met = two.transport.peer_infos()
            assert (len(met[1].peer_urls), met[3]) == (
                1,
                PeerInfo(SUPPORTED_VERSIONS.highest, "1.3", sqlite_version="3.3"),
            )

    run_virtual(main)


@pytest.mark.parametrize(
    "words",
    [
        7,
        {},
        {"product": 5, "peer_urls": []},
        {"product": "9", "peer_urls": "x"},
        {"product": "9", "peer_urls": ["http://[", 5, "x"], "more": 1},
    ],
)
def test_unknown_extensions_are_ignored(words: object) -> None:
    async def main() -> None:
        net = network()
        one, two = SimMember(net, 1, []), SimMember(net, 2, [])
        async with running(two):
            await asyncio.sleep(0.01)
            stream = await net.node("member1").connect(address(2))
            handshaker = one.transport._env.handshaker
            with pytest.MonkeyPatch.context() as patch:
                hello = Handshaker._hello_frame

                def altered(own: Handshaker, *arguments: Any) -> bytes:
                    return encode_frame([*decode_frame_body(hello(own, *arguments)[LENGTH_PREFIX_BYTES:])[:-1], words])

                patch.setattr(Handshaker, "_hello_frame", altered)
                await handshaker.initiate(stream, 2, ConnectionEpoch(bytes(16), 1))
            assert two.transport.peer_infos()[1].peer_urls == ()

    run_virtual(main)


def test_members_that_change_their_secret_one_by_one_stay_connected() -> None:
    first, second, third = (b"the secret number %d" % number for number in (1, 2, 3))
    pairs = [((first, b""), (second, first)), ((second, first), (second, first)), ((second, first), (second, b""))]

    async def main() -> None:
        for own, others in pairs:
            net = network()
            one = SimMember(net, 1, [2], secret=own[0], former_secret=own[1])
            two = SimMember(net, 2, [1], secret=others[0], former_secret=others[1])
            async with running(one, two):
                await one.until_connected()
                await two.until_connected()
        net = network()
        changed = SimMember(net, 1, [], secret=second, former_secret=first)
        earlier = SimMember(net, 2, [1], secret=first, versions=OLD)
        wrong = SimMember(net, 3, [1], secret=third)
        async with running(changed, earlier, wrong):
            await earlier.until_connected()
            await until(lambda: wrong.handler.disconnected)
            assert "tokens differ" in wrong.handler.disconnected[0][1]

    run_virtual(main)
