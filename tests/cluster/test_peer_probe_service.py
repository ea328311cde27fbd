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
from dqlite_py.cluster.peer_probe import CERTIFICATE_PROBE_KEY, ProbeKey, ProbeRejected, derive_probe_key, send_probe
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.replica.contract import Member
from dqlite_py.replica.peers.frames import encode_frame, read_frame_body
from dqlite_py.replica.peers.handshake import PEER_PROBE_MAGIC
from dqlite_py.replica.replica import Replica
from tests.cluster.member_list_replica import MemberListReplica
from tests.kit.simulation.loop import SimClock, run_virtual
from tests.kit.simulation.network import SimNetwork, SimStream

TOKEN = ClusterToken.parse("open-sesame")
DISK_ID = b"m" * 16
FIRST = Member(1, "n1", ("http://127.0.0.1:1",), ("http://127.0.0.1:2",), False)
LATE = Member(2, "n2", ("http://n2:2380",), ("http://n2:2379",), False)
LATE_FOUNDER = BootstrapCandidate("n2", LATE.peer_urls, LATE.client_urls, DISK_ID, b"list")
NEW_SERVER = BootstrapCandidate("n3", ("http://n3:2380",), ("http://n3:2379",), b"x" * 16, b"list")


class ProbedReplica(MemberListReplica):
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


async def start_member(*, by_certificate: bool = True) -> tuple[ProbedReplica, SimNetwork]:
    loop = asyncio.get_running_loop()
    replica, rng = ProbedReplica(), random.Random(1)
    joins = JoinService(cast(Replica, replica), TOKEN, SimClock(loop), rng.randbytes)
    PeerProbeService(
        cast(Replica, replica),
        joins,
        TOKEN,
        ClusterOrigin(99, (FIRST, LATE), {2: DISK_ID}, admits_by_certificate=True),
        by_certificate=by_certificate,
        random_bytes=rng.randbytes,
    )
    network = SimNetwork(loop, 1)
    await network.node("n1").listen(["n1:2380"], replica.accept)
    return replica, network


async def probe(network: SimNetwork, key: ProbeKey, kind: str, candidate: BootstrapCandidate) -> list[Any]:
    node, rng = network.node("v"), random.Random(2)
    request = [kind, candidate.to_list()]
    return await send_probe(node, "http://n1:2380", key, request, rng.randbytes)


def test_the_token_is_sent_only_to_a_founding_member_with_a_certificate() -> None:
    async def main() -> None:
        replica, network = await start_member()
        replica.records.append(LATE)
        by_token = await probe(network, derive_probe_key(TOKEN), DESCRIBE_REQUEST, LATE_FOUNDER)
        by_certificate = await probe(network, CERTIFICATE_PROBE_KEY, DESCRIBE_REQUEST, LATE_FOUNDER)
        assert by_token[:-1] == by_certificate[:-1]
        assert (by_token[-1], by_certificate[-1]) == ("", TOKEN.text)
        assert by_token[5] is not None  # the cluster origin
        assert (await probe(network, CERTIFICATE_PROBE_KEY, DESCRIBE_REQUEST, NEW_SERVER))[5:] == [None, ""]

    run_virtual(main)


def test_a_new_server_is_admitted_through_a_peer_probe() -> None:
    async def main() -> None:
        replica, network = await start_member()
        entered = await probe(network, derive_probe_key(TOKEN), ADMISSION_REQUEST, NEW_SERVER)
        assert entered[:3] == ["entered", 99, 2]
        assert replica.records[-1].name == "n3"
        namesake = BootstrapCandidate("n1", NEW_SERVER.peer_urls, NEW_SERVER.client_urls, DISK_ID, b"list")
        assert (await probe(network, derive_probe_key(TOKEN), ADMISSION_REQUEST, namesake))[0] == "refused"

    run_virtual(main)


def test_certificate_probes_are_rejected_without_mutual_tls() -> None:
    async def main() -> None:
        _, network = await start_member(by_certificate=False)
        with pytest.raises(ProbeRejected, match="--token"):
            await probe(network, CERTIFICATE_PROBE_KEY, DESCRIBE_REQUEST, LATE_FOUNDER)

    run_virtual(main)


def random_value(rng: random.Random, depth: int = 3) -> Any:
    kinds = [0, -1, 2**63, None, True, 1.5, "", "n\\0\\n", "http://[", b"", b"x" * 32, PEER_PROBE_MAGIC]
    if depth and rng.random() < 0.5:
        return [random_value(rng, depth - 1) for _ in range(rng.randrange(6))]
    return rng.choice(kinds)


@pytest.mark.parametrize("seed", range(3))
def test_random_probes_never_stop_the_replica(seed: int) -> None:
    async def main() -> None:
        replica, network = await start_member()
        rng, node = random.Random(seed), network.node("v")
        for _ in range(150):
            own = LATE_FOUNDER.to_list()
            own[rng.randrange(len(own))] = random_value(rng)
            request = rng.choice([random_value(rng), [rng.choice([DESCRIBE_REQUEST, ADMISSION_REQUEST]), own]])
            content = request if isinstance(request, list) and request else [request]
            try:
                key = rng.choice([CERTIFICATE_PROBE_KEY, derive_probe_key(TOKEN)])
                await send_probe(node, "http://n1:2380", key, content, rng.randbytes)
            except OSError:
                pass
            stream = await node.connect("n1:2380")
            stream.write(encode_frame([PEER_PROBE_MAGIC, *(random_value(rng) for _ in range(4))]))
            stream.write(msgpack.packb(random_value(rng)))
            stream.close()
            assert replica.failed is None, (seed, content, replica.failed)
        await asyncio.sleep(30)
        assert replica.failed is None, seed

    run_virtual(main)
