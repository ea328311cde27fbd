"""A member's replies to peer probes. A malformed probe affects only its own connection."""

from __future__ import annotations

import asyncio
import random
from typing import Any, cast

import msgpack
import pytest

from dqlite_py.cluster.admission import JoinService, PeerProbeService
from dqlite_py.cluster.bootstrap import ADMISSION_REQUEST, DESCRIBE_REQUEST, BootstrapCandidate
from dqlite_py.cluster.initial_state import ClusterOrigin
from dqlite_py.cluster.peer_probe import (
    CERTIFICATE_PROBE_KEY,
    ProbeKey,
    ProbeRejected,
    probe_key_of,
    send_probe,
)
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.peers.frames import encode_frame, read_frame_body
from dqlite_py.peers.handshake import PEER_PROBE_MAGIC
from dqlite_py.replica.contract import Member
from dqlite_py.replica.replica import Replica
from tests.kit.loop import SimClock, run_virtual
from tests.kit.member_list_replica import MemberListReplica
from tests.kit.network import SimNetwork, SimStream

TOKEN = ClusterToken.parse("open-sesame")
MARK = b"m" * 16
FIRST = Member(1, "n1", ("http://127.0.0.1:1",), ("http://127.0.0.1:2",), False)
LATE = Member(2, "n2", ("http://n2:2380",), ("http://n2:2379",), False)
VISITOR = BootstrapCandidate("n2", LATE.peer_urls, LATE.client_urls, MARK, b"list")
STRANGER = BootstrapCandidate("n3", ("http://n3:2380",), ("http://n3:2379",), b"x" * 16, b"list")


class VisitedReplica(MemberListReplica):
    applied_index = 5
    failed: BaseException | None = None

    def serve_peer_probes(self, handler: Any) -> None:
        self.probe_handler = handler

    async def accept(self, stream: SimStream) -> None:
        """Handle a connection as the transport does; record errors that would stop a replica."""
        try:
            await self.probe_handler(stream, await read_frame_body(stream, 4096))
        except OSError:
            return
        except Exception as error:
            self.failed = error
        finally:
            stream.close()


async def site(*, by_certificate: bool = True) -> tuple[VisitedReplica, SimNetwork]:
    loop = asyncio.get_running_loop()
    replica, dice = VisitedReplica(), random.Random(1)
    joins = JoinService(cast(Replica, replica), TOKEN, SimClock(loop), dice.randbytes)
    PeerProbeService(
        cast(Replica, replica),
        joins,
        TOKEN,
        ClusterOrigin(99, (FIRST, LATE), {2: MARK}, admits_by_certificate=True),
        by_certificate=by_certificate,
        random_bytes=dice.randbytes,
    )
    network = SimNetwork(loop, 1)
    await network.node("n1").listen(["n1:2380"], replica.accept)
    return replica, network


async def ask(
    network: SimNetwork, key: ProbeKey, wish: str, visitor: BootstrapCandidate
) -> list[Any]:
    node, dice = network.node("v"), random.Random(2)
    request = [wish, visitor.to_list()]
    return await send_probe(node, "http://n1:2380", key, request, dice.randbytes)


def test_the_token_is_sent_only_to_a_founding_member_with_a_certificate() -> None:
    async def main() -> None:
        replica, network = await site()
        replica.records.append(LATE)
        by_token = await ask(network, probe_key_of(TOKEN), DESCRIBE_REQUEST, VISITOR)
        by_certificate = await ask(network, CERTIFICATE_PROBE_KEY, DESCRIBE_REQUEST, VISITOR)
        assert by_token[:-1] == by_certificate[:-1]
        assert (by_token[-1], by_certificate[-1]) == ("", TOKEN.text)
        assert by_token[5] is not None  # the cluster origin
        assert (await ask(network, CERTIFICATE_PROBE_KEY, DESCRIBE_REQUEST, STRANGER))[5:] == [
            None,
            "",
        ]

    run_virtual(main)


def test_a_new_server_is_admitted_through_a_peer_probe() -> None:
    async def main() -> None:
        replica, network = await site()
        entered = await ask(network, probe_key_of(TOKEN), ADMISSION_REQUEST, STRANGER)
        assert entered[:3] == ["entered", 99, 2]
        assert replica.records[-1].name == "n3"
        namesake = BootstrapCandidate("n1", STRANGER.peer_urls, STRANGER.client_urls, MARK, b"list")
        assert (await ask(network, probe_key_of(TOKEN), ADMISSION_REQUEST, namesake))[
            0
        ] == "refused"

    run_virtual(main)


def test_certificate_probes_are_rejected_without_mutual_tls() -> None:
    async def main() -> None:
        _, network = await site(by_certificate=False)
        with pytest.raises(ProbeRejected, match="--token"):
            await ask(network, CERTIFICATE_PROBE_KEY, DESCRIBE_REQUEST, VISITOR)

    run_virtual(main)


def odd(dice: random.Random, depth: int = 3) -> Any:
    kinds = [
        0,
        -1,
        2**63,
        None,
        True,
        1.5,
        "",
        "n\\0\\n",
        "http://[",
        b"",
        b"x" * 32,
        PEER_PROBE_MAGIC,
    ]
    if depth and dice.random() < 0.5:
        return [odd(dice, depth - 1) for _ in range(dice.randrange(6))]
    return dice.choice(kinds)


@pytest.mark.parametrize("seed", range(3))
def test_random_probes_never_stop_the_replica(seed: int) -> None:
    async def main() -> None:
        replica, network = await site()
        dice, node = random.Random(seed), network.node("v")
        for _ in range(150):
            own = VISITOR.to_list()
            own[dice.randrange(len(own))] = odd(dice)
            request = dice.choice(
                [odd(dice), [dice.choice([DESCRIBE_REQUEST, ADMISSION_REQUEST]), own]]
            )
            content = request if isinstance(request, list) and request else [request]
            try:
                key = dice.choice([CERTIFICATE_PROBE_KEY, probe_key_of(TOKEN)])
                await send_probe(node, "http://n1:2380", key, content, dice.randbytes)
            except OSError:
                pass
            stream = await node.connect("n1:2380")
            stream.write(encode_frame([PEER_PROBE_MAGIC, *(odd(dice) for _ in range(4))]))
            stream.write(msgpack.packb(odd(dice)))
            stream.close()
            assert replica.failed is None, (seed, content, replica.failed)
        await asyncio.sleep(30)
        assert replica.failed is None, seed

    run_virtual(main)
