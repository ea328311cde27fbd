"""Members with different versions of the peer protocol, and the peer info that they exchange."""

from __future__ import annotations

import asyncio
from random import Random
from typing import Any

import pytest

from dqlite_py.cluster.bootstrap import BootstrapCredential
from dqlite_py.cluster.first_start import detect_existing_cluster
from dqlite_py.cluster.initial_state import MemberWithoutData
from dqlite_py.cluster.peer_probe import require_supported_release
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import PeerTooOld, StartRefused, to_wire
from dqlite_py.replica.peers.contract import SUPPORTED_VERSIONS, PeerInfo, VersionRange
from dqlite_py.replica.peers.frames import LENGTH_PREFIX_BYTES, decode_frame_body, encode_frame, read_frame_body
from dqlite_py.replica.peers.handshake import HANDSHAKE_MAGIC, ConnectionEpoch, Handshaker
from dqlite_py.version import PREVIOUS_RELEASE, UPGRADE_ADVICE
from tests.kit.simulation.loop import run_virtual
from tests.kit.simulation.members import CLUSTER_ID, SimMember, address, heartbeat, running, until
from tests.kit.simulation.network import SimNetwork, SimStream

NEWEST = SUPPORTED_VERSIONS.highest
NEXT = VersionRange(NEWEST, NEWEST + 1)
TOO_OLD = VersionRange(2, SUPPORTED_VERSIONS.lowest - 1)


def network(seed: object = 1) -> SimNetwork:
    return SimNetwork(asyncio.get_running_loop(), seed)


@pytest.mark.parametrize(
    ("first", "second", "agreed"),
    [
        (SUPPORTED_VERSIONS, SUPPORTED_VERSIONS, NEWEST),
        (SUPPORTED_VERSIONS, VersionRange(2, NEWEST), NEWEST),
        (NEXT, SUPPORTED_VERSIONS, NEWEST),
        (NEXT, NEXT, NEWEST + 1),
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


def test_members_exchange_peer_info() -> None:
    async def main() -> None:
        net = network()
        one, two = SimMember(net, 1, [2]), SimMember(net, 2, [1])
        async with running(one, two):
            await one.until_connected()
            assert one.transport.peer_infos() == {
                2: PeerInfo(NEWEST, "1.2", (f"http://{address(2)}",), "3.2", settles_twins=True)
            }

    run_virtual(main)


def test_a_member_that_is_too_old_is_refused_in_both_directions_until_it_is_upgraded() -> None:
    async def main() -> None:
        net = network()
        new, old = SimMember(net, 1, [2]), SimMember(net, 2, [1], versions=TOO_OLD)
        async with running(new):
            async with running(old):
                for member in (new, old):
                    await until(lambda member=member: UPGRADE_ADVICE in str(member.handler.disconnected))
                    await until(lambda member=member: UPGRADE_ADVICE in str(member.handler.rejected))
                    assert member.transport.connected_peers() == member.transport.inbound_members() == frozenset()
                assert (new.transport.too_old_peers(), old.transport.too_old_peers()) == ({2}, set())
            async with running(SimMember(net, 2, [1])):
                await new.until_connected()
                assert new.transport.too_old_peers() == frozenset()

    run_virtual(main)


@pytest.mark.parametrize("product", ["0.5.0", "0.6.0+g0e208db", "0.6.12"])
def test_a_release_that_is_too_old_is_refused_although_it_has_the_protocol_version(product: str) -> None:
    async def main() -> None:
        net = network()
        new, old = SimMember(net, 1, [2]), SimMember(net, 2, [1], product=product)
        async with running(new, old):
            for reasons in (new.handler.disconnected, new.handler.rejected, old.handler.disconnected):
                await until(lambda reasons=reasons: UPGRADE_ADVICE in str(reasons))
            assert new.handler.connected == old.handler.connected == []
            assert new.transport.too_old_peers() == {2}

    run_virtual(main)


@pytest.mark.parametrize("product", [PREVIOUS_RELEASE, f"{PREVIOUS_RELEASE}+gbad9b38", "0.100.0.dev0", "unknown"])
def test_the_previous_release_and_later_ones_are_admitted(product: str) -> None:
    async def main() -> None:
        net = network()
        one, two = SimMember(net, 1, [2]), SimMember(net, 2, [1], product=product)
        async with running(one, two):
            await one.until_connected()
            await two.until_connected()
            assert one.handler.rejected == []

    run_virtual(main)


def test_a_server_without_the_secret_does_not_count_as_a_member_that_is_too_old() -> None:
    async def main() -> None:
        net = network()
        new, stranger = SimMember(net, 1, [2]), SimMember(net, 2, [], versions=TOO_OLD, secret=b"the secret of another")
        async with running(new, stranger):
            await until(lambda: "tokens differ" in str(new.handler.disconnected))
            assert new.transport.too_old_peers() == frozenset()

    run_virtual(main)


CLAIMED_TOO_OLD = encode_frame(["rejected", to_wire(PeerTooOld(detail="without a proof"))])


def test_a_rejection_cannot_claim_that_its_sender_is_too_old() -> None:
    async def reject(stream: SimStream) -> None:
        await read_frame_body(stream, 4096)
        stream.write(CLAIMED_TOO_OLD)

    async def main() -> None:
        net = network()
        await net.node("stranger").listen([address(2)], reject)
        async with running(new := SimMember(net, 1, [2])):
            await until(lambda: "without a proof" in str(new.handler.disconnected))
            assert new.transport.too_old_peers() == frozenset()

    run_virtual(main)


def test_a_server_without_data_trusts_the_urls_only_of_a_dialer_that_proves_the_token() -> None:
    token = ClusterToken.parse("secret")

    async def main() -> None:
        net = network()
        detection = asyncio.create_task(
            detect_existing_cluster(net.node("empty"), [address(1)], 1.0, BootstrapCredential(token), Random(1))
        )
        await asyncio.sleep(0.01)
        stream = await net.node("stranger").connect(address(1))
        extensions = {"product": "1", "peer_urls": ["http://stranger:2380"]}
        stream.write(encode_frame([HANDSHAKE_MAGIC, 2, 6, CLUSTER_ID, 3, 1, bytes(32), bytes(16), 1, extensions]))
        await read_frame_body(stream, 4096)
        stream.write(CLAIMED_TOO_OLD)
        async with running(SimMember(net, 2, [1], versions=TOO_OLD, secret=token.key)):
            assert await detection == MemberWithoutData(CLUSTER_ID, 1, ((f"http://{address(2)}",),))

    run_virtual(main)


def test_a_member_stays_too_old_while_another_of_its_addresses_is_unreachable() -> None:
    async def main() -> None:
        net = network()
        new, old = SimMember(net, 1, []), SimMember(net, 2, [], versions=TOO_OLD)
        new.transport.set_peers({2: [f"http://{address(2)}", f"http://{address(3)}"]})
        async with running(new):
            async with running(old):
                await until(new.transport.too_old_peers)
                for _ in range(100):
                    await asyncio.sleep(0.1)
                    assert new.transport.too_old_peers() == {2}
            await until(lambda: not new.transport.too_old_peers())

    run_virtual(main)


@pytest.mark.parametrize("release", [{"versions": TOO_OLD}, {"product": "0.6.0"}])
def test_a_joining_server_checks_the_release_without_being_rejected_or_staying(release: dict[str, Any]) -> None:
    token = ClusterToken.parse("secret")

    async def main() -> None:
        net = network()
        current, old = SimMember(net, 1, [], secret=token.key), SimMember(net, 2, [], secret=token.key, **release)
        joiner = net.node("joiner")
        async with running(current, old):
            await asyncio.sleep(0.01)
            for member_id in (1, 1, 3):  # the last one is unreachable
                await require_supported_release(joiner, [address(member_id)], CLUSTER_ID, member_id, token)
            with pytest.raises(StartRefused) as refused:
                await require_supported_release(joiner, [address(3), address(2)], CLUSTER_ID, 2, token)
            assert UPGRADE_ADVICE in refused.value.reason
            await until(lambda: not current.transport.inbound_members())
            assert current.handler.rejected == []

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


def test_a_removed_member_is_notified() -> None:
    async def main() -> None:
        net = network()
        one, new = SimMember(net, 1, []), SimMember(net, 2, [1])
        one.handler.removed = {2}
        async with running(one, new):
            await until(lambda: new.handler.removal_notices)
            assert new.transport.connected_peers() == frozenset()

    run_virtual(main)


def test_members_of_the_cluster_before_a_reset_get_a_removal_notice() -> None:
    async def main() -> None:
        net = network()
        reset = SimMember(net, 1, [], cluster_id=0xC2, former_clusters=frozenset({0xC1}))
        left = SimMember(net, 2, [1])
        stranger = SimMember(net, 4, [1], cluster_id=0xC3)
        async with running(reset, left, stranger):
            await until(lambda: left.handler.removal_notices)
            await until(lambda: stranger.handler.disconnected)
            assert stranger.handler.removal_notices == []
            assert reset.transport.inbound_members() == frozenset()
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
                PeerInfo(SUPPORTED_VERSIONS.highest, "1.3", sqlite_version="3.3", settles_twins=True),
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
        earlier = SimMember(net, 2, [1], secret=first)
        wrong = SimMember(net, 3, [1], secret=third)
        async with running(changed, earlier, wrong):
            await earlier.until_connected()
            await until(lambda: wrong.handler.disconnected)
            assert "tokens differ" in wrong.handler.disconnected[0][1]

    run_virtual(main)
