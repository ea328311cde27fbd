"""Idempotency keys on a rarely written database, in a cluster that is otherwise busy."""

from __future__ import annotations

from pathlib import Path

import pytest

from dqlite_py.sql.service import idempotency
from tests.kit.simulation.cluster import SimCluster
from tests.kit.simulation.scenarios import leader_of, put_many
from tests.kit.simulation.sql_cluster import execute, query
from tests.sql.service.table_scenes import COUNT, play_sql

INSERT = "INSERT INTO t(b) VALUES('x') RETURNING a"


def test_a_new_key_is_accepted_after_a_long_idle_period(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idempotency, "RETAINED_ENTRIES", 20)

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await execute(leader, INSERT, idempotency_key=f"{(await query(leader, COUNT))[1]}:first")
        await put_many(leader, "k", 50, 10)
        _, version = await query(leader, COUNT)  # two clients get this same version
        await execute(leader, INSERT, idempotency_key=f"{version}:one")
        answer = await execute(leader, INSERT, idempotency_key=f"{version}:other")
        assert answer.results[0].rows[0].values[0].integer == 3

    play_sql(tmp_path, scene)


def test_a_request_is_remembered_although_the_one_before_it_was_long_ago(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(idempotency, "RETAINED_ENTRIES", 20)

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await execute(leader, INSERT, idempotency_key=f"{(await query(leader, COUNT))[1]}:first")
        await put_many(leader, "k", 50, 10)
        key = f"{(await query(leader, COUNT))[1]}:one"
        await execute(leader, INSERT, idempotency_key=key)
        other = f"{(await query(leader, COUNT))[1]}:other"
        await execute(leader, INSERT, idempotency_key=other)
        answer = await execute(leader, INSERT, idempotency_key=key)  # two entries later
        assert answer.results[0].rows[0].values[0].integer == 2
        assert (await query(leader, COUNT))[0] == [3]

    play_sql(tmp_path, scene)
