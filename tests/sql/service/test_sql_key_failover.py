"""Sequenced keys on a simulated cluster: lost responses, late duplicates, evictions, failovers."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from pathlib import Path

import pytest

from dqlite_py.errors import DqliteError
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.sql.service import idempotency, idempotency_table
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.scenarios import assert_identical, block_inbound, leader_of
from tests.kit.simulation.sql_cluster import NAME, SimTransaction, execute, query, statement
from tests.sql.service.table_scenes import COUNT, play_sql

INSERT = "INSERT INTO t(b) VALUES(?) RETURNING a, zeroblob(?)"
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 40))]


class RetryingClients:
    """Sends requests to random members, and records the row that each response reports."""

    def __init__(self, cluster: SimCluster, rng: random.Random) -> None:
        self.cluster, self.rng = cluster, rng
        self.sent: list[tuple[str, int]] = []
        self.rowids: dict[str, int] = {}
        self.outcomes: Counter[str] = Counter()
        self.version = 0

    async def send(self, key: str, size_bytes: int, member: SimReplica | None = None) -> str:
        member = member or self.rng.choice(self.cluster.members)
        try:
            response = await execute(member, statement(INSERT, (key, size_bytes)), idempotency_key=key)
        except DqliteError as error:
            outcome = "refused" if isinstance(error, idempotency.KeyForgotten) else "lost"
        else:
            rowid = response.results[0].rows[0].values[0].integer
            outcome = "repeated" if key in self.rowids else "executed"
            assert self.rowids.setdefault(key, rowid) == rowid
            self.version = max(self.version, response.version)
        self.outcomes[outcome] += 1
        return outcome

    async def work(self) -> None:
        rng, prefix = self.rng, ""
        for number in range(25):
            if not prefix or rng.random() < 0.2:
                prefix = f"{self.version}:seq:{rng.randbytes(16).hex()}:"
            self.sent.append((f"{prefix}{number:016x}", rng.choice((0, 0, 3000))))
            request = self.sent[-1]
            # With zero attempts, the only copy arrives late.
            for _ in range(rng.choice((0, 1, 3, 3))):
                if await self.send(*request) != "lost":
                    break
            await self.send(*rng.choice(self.sent[-rng.choice((4, 100)) :]))
            await asyncio.sleep(rng.random() / 3)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.regression_seeds(33)
def test_writes_take_effect_once_and_in_order_across_failovers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(idempotency_table, "MAX_RECORD_BYTES", 2500)
    monkeypatch.setattr(idempotency_table, "MAX_RESPONSE_BYTES", 7000)

    async def scene(cluster: SimCluster) -> None:
        clients = RetryingClients(cluster, random.Random(seed))
        working = asyncio.gather(*(clients.work() for _ in range(4)))
        for _ in range(2):
            await asyncio.sleep(1)
            old = await cluster.wait_for(lambda: cluster.leader, "a leader")
            block_inbound(cluster, old)  # its entries get out, but no acknowledgement comes back
            if not clients.outcomes["lost"]:  # the random requests may all avoid this member
                clients.sent.append((f"{clients.version}:seq:{clients.rng.randbytes(16).hex()}:{0:016x}", 0))
                assert await clients.send(*clients.sent[-1], old) == "lost"
            await cluster.wait_for(lambda old=old: cluster.leader if cluster.leader is not old else None, "a failover")
            cluster.network.heal()
        await working
        rows, _ = await query(leader_of(cluster), "SELECT b, a FROM t ORDER BY a")
        assert len(dict(rows)) == len(rows)
        assert clients.rowids.items() <= dict(rows).items()
        highest: dict[str, str] = {}
        for key, _ in rows:
            assert key > highest.get(key[:-16], "")
            highest[key[:-16]] = key
        assert set(clients.outcomes) == {"executed", "repeated", "refused", "lost"}
        await assert_identical(cluster)

    play_sql(tmp_path, scene)


def test_records_do_not_count_against_the_quota(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await leader.sql.set_quota(pb.SetQuotaRequest(name=NAME, quota_bytes=128 << 10))
        _, version = await query(leader, COUNT)
        names = (f"{version}:{number}" for number in range(100))

        async def error_of(sql: str) -> str:
            return (await execute(leader, sql, idempotency_key=next(names))).error.name

        for _ in range(5):
            assert not await error_of("SELECT zeroblob(200000)")
        errors = [await error_of("INSERT INTO t(b) VALUES(zeroblob(35000))") for _ in range(5)]
        assert errors == ["", "", "", "SQLITE_FULL", "SQLITE_FULL"]
        await leader.sql.set_quota(pb.SetQuotaRequest(name=NAME, quota_bytes=32 << 10))
        assert not await error_of("DELETE FROM t WHERE a = 1 RETURNING b, b, b")

    play_sql(tmp_path, scene)


def test_the_first_transaction_with_a_key_can_delete_above_the_quota(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await execute(leader, "INSERT INTO t(b) VALUES(1), (zeroblob(100000))")
        await leader.sql.set_quota(pb.SetQuotaRequest(name=NAME, quota_bytes=32 << 10))
        talk = SimTransaction(leader)
        await talk.begin(idempotency_key="0:first")
        await talk.execute("DELETE FROM t WHERE a = 1")
        assert not (await talk.commit()).HasField("error")
        assert (await query(leader, COUNT))[0] == [1]

    play_sql(tmp_path, scene)
