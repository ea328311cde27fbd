"""Long round-trip times: the election timeout adapts, and the operator is advised if it cannot."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any, cast

import pytest

from dqlite_py.pb import admin_pb2, rpc_pb2
from dqlite_py.raft import RawNode
from dqlite_py.replica.core.limits import ReplicaLimits
from dqlite_py.replica.network.peer_latency import PeerLatencyMonitor, recommended_election_timeout_ms
from dqlite_py.replica.peers.contract import TransportCounters
from dqlite_py.server.status.findings import ClusterView, ServerReport, diagnose_cluster
from tests.kit.simulation.cluster import SimCluster
from tests.kit.simulation.loop import run_virtual
from tests.raft.cluster import Cluster
from tests.replica.replica_env import partial_env


@pytest.mark.parametrize(
    ("round_trip_s", "wanted_ms"), [(0.0, 0), (0.2, 0), (0.5, 0), (0.51, 1600), (0.7, 2100), (2.0, 6000)]
)
def test_the_election_timeout_must_cover_two_round_trips(round_trip_s: float, wanted_ms: int) -> None:
    assert recommended_election_timeout_ms(round_trip_s, 1.0) == wanted_ms


class FakeTransport:
    """A fake transport with the given RTT samples for each peer. All peers start connected."""

    def __init__(self, trips_s: dict[int, list[float]]) -> None:
        self.counters = TransportCounters()
        self.away: set[int] = set()
        self._ids = frozenset(trips_s)
        for member_id, measured in trips_s.items():
            self.counters.peers[member_id].last_round_trips_s.extend(measured)

    def peer_ids(self) -> frozenset[int]:
        return self._ids

    def connected_peers(self) -> frozenset[int]:
        return self._ids - self.away


class LeapingClock:
    """A clock that advances by ten seconds each time it is read."""

    def __init__(self) -> None:
        self._now_s = 0.0

    def cpu_s(self) -> float:
        return 0.0

    def now_s(self) -> float:
        self._now_s += 10.0
        return self._now_s


def distances(
    around: FakeTransport, limits: ReplicaLimits, warnings: list[tuple[str, str]]
) -> tuple[PeerLatencyMonitor, RawNode]:
    def warn(_event: str, facts: dict[str, Any]) -> None:
        warnings.append((facts["peer"], facts["remedy"]))

    core = Cluster((1, *around.peer_ids()), check_quorum=True)[1]
    env = partial_env(limits=limits, clock=LeapingClock(), log_warning=warn)
    return PeerLatencyMonitor(env, core, cast(Any, around)), core


@pytest.mark.parametrize(
    ("trips_s", "away", "ticks", "quick"),
    [
        ({2: 0.01, 3: 0.01}, set(), 10, True),
        ({2: 0.01, 3: 2.0}, set(), 10, True),
        ({2: 0.2, 3: 0.3}, set(), 10, False),
        ({2: 0.7, 3: 2.0}, set(), 21, False),
        ({2: 0.01, 3: 2.0}, {2}, 60, False),
        ({2: 0.01, 3: 2.0}, {2, 3}, 10, False),
        ({2: 0.01, 3: 0.01, 4: 2.0, 5: 2.5}, set(), 10, True),
        ({2: 0.01, 3: 1.0, 4: 2.0, 5: 2.5}, set(), 30, False),
        ({2: 4.0, 3: 4.5}, set(), 100, False),
    ],
)
def test_the_election_timeout_follows_the_rtt_of_the_nearest_quorum(
    trips_s: dict[int, float], away: set[int], ticks: int, quick: bool
) -> None:
    around = FakeTransport({one: [trip_s] * 10 for one, trip_s in trips_s.items()})
    around.away = away
    measured, core = distances(around, ReplicaLimits(), [])
    measured.adapt_if_due()
    assert (core.election_tick, core.is_low_latency) == (ticks, quick)
    assert ticks <= core.randomized_election_timeout < 2 * ticks


def test_a_configured_timeout_is_not_adapted_and_one_warning_is_logged() -> None:
    warnings: list[tuple[str, str]] = []
    around = FakeTransport({2: [5.0] * 9 + [0.2], 3: [0.7] * 9})
    measured, core = distances(around, ReplicaLimits(max_election_ticks=10), warnings)
    for _ in range(3):
        measured.adapt_if_due()
    assert warnings == []
    around.counters.peers[3].last_round_trips_s.append(0.9)
    around.away.add(2)
    for _ in range(3):
        measured.adapt_if_due()
    assert warnings == [("3", "start all members with --election-timeout=2100")]
    assert core.election_tick == 10


def test_leadership_is_stable_with_long_round_trips(tmp_path: Path) -> None:
    async def main() -> None:
        cluster = SimCluster(3, tmp_path)
        cluster.network.latency_s = lambda random, _source, _target: 0.2 + 0.02 * random.random()
        await cluster.start()
        for one_way_s in (0.2, 0.7):
            cluster.network.latency_s = lambda random, _source, _target, least_s=one_way_s: (
                least_s + 0.02 * random.random()
            )
            await asyncio.sleep(30)
            leader = await cluster.wait_for(lambda: cluster.leader, "a leader")
            term = leader.replica.term
            await asyncio.sleep(60)
            assert (cluster.leader, leader.replica.term) == (leader, term)
            assert set(leader.replica.stats.recommended_election_timeouts_ms().values()) == {0}
        await leader.crash()
        await cluster.wait_for(lambda: cluster.leader, "another leader")
        cluster.network.latency_s = lambda _random, _source, _target: 1e-3
        await cluster.stop()

    run_virtual(main, limit_s=600)


def test_the_status_recommends_an_election_timeout() -> None:
    names = [rpc_pb2.Member(ID=at, name=f"n{at}") for at in (1, 2)]
    seen = admin_pb2.SeenMember(id=2, connected=True, election_timeout_wanted_ms=2100)
    answer = ServerReport(
        "10.0.0.1:2379",
        rpc_pb2.StatusResponse(header=rpc_pb2.ResponseHeader(cluster_id=7, member_id=1), leader=1, raftTerm=2),
        tuple(names),
        description=admin_pb2.DescribeResponse(version="1.0", others=[seen]),
        certificate=None,
    )
    sight = ClusterView(0.0, (answer,), ())
    (finding,) = [one for one in diagnose_cluster(sight, sight, 0.0) if "--election-timeout=2100" in one.remedy]
    assert "n2" in finding.problem
