"""A change feed cannot take a database far past its quota."""

from __future__ import annotations

from pathlib import Path

import pytest

from dqlite_py.sql.service import machine
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.scenarios import leader_of, run_scenario
from tests.kit.simulation.sql_cluster import NAME, SimTransaction, SqlCluster, execute, query

QUOTA_BYTES = 1 << 20
ALLOWANCE_BYTES = 1 << 20
UPDATE = "UPDATE big SET v = randomblob(100000)"
SIZE = "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size"
SMALL_ROWS = 100


async def error_of(member: SimReplica, sql: str, *, interactive: bool) -> str:
    """Run one statement as a transaction, and return its error message, if any."""
    if not interactive:
        return str((await execute(member, sql)).error.message)
    talk = SimTransaction(member)
    await talk.begin()
    assert not (await talk.execute(sql)).HasField("error")
    return str((await talk.commit()).error.message)


@pytest.mark.sampled
@pytest.mark.parametrize("interactive", [False, True])
def test_a_large_feed_stops_updates_but_not_deletions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, interactive: bool
) -> None:
    monkeypatch.setattr(machine, "FEED_ALLOWANCE_BYTES", ALLOWANCE_BYTES)

    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await leader.replica.databases.create(NAME)
        await execute(leader, "CREATE TABLE big (v)", "INSERT INTO big VALUES (zeroblob(100000))")
        small_rows = ["INSERT INTO small VALUES (zeroblob(500))"] * SMALL_ROWS
        await execute(leader, "CREATE TABLE small (v)", *small_rows)
        await execute(leader, "PRAGMA change_log=100000000000")
        await leader.replica.databases.set_quota(NAME, QUOTA_BYTES)

        errors = [await error_of(leader, UPDATE, interactive=interactive) for _ in range(15)]
        assert "too large" in errors[-1]
        [size_bytes], _ = await query(leader, SIZE)
        assert QUOTA_BYTES < size_bytes <= QUOTA_BYTES + ALLOWANCE_BYTES

        await leader.replica.databases.set_quota(NAME, 4096)
        for rowid in range(1, SMALL_ROWS, 5):  # frees no page, so the feed enlarges the file
            delete = f"DELETE FROM small WHERE rowid = {rowid}"
            assert await error_of(leader, delete, interactive=interactive) == ""

        await leader.replica.databases.set_quota(NAME, QUOTA_BYTES)
        await execute(leader, "PRAGMA change_log=1048576")
        for _ in range(15):
            assert await error_of(leader, UPDATE, interactive=interactive) == ""

    run_scenario(tmp_path, scene, kind=SqlCluster)
