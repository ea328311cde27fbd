"""A follower that receives only frames has the same bytes as the leader."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from dqlite_py.errors import KeyNotFound
from tests.kit.simulation.replicated import (
    PAGE_SIZES,
    Workload,
    assert_equal,
    create,
    execute,
    image,
    replicate,
    round_tripped,
    statement,
)

SHRINK = statement("PRAGMA incremental_vacuum")


def run_workload(folder: Path, page_size: int, seed: int, batches: int) -> None:
    random = Random(seed)
    # A cache of few pages spills: pages reach the WAL before COMMIT, and some twice.
    leader = create(folder, "leader", page_size, writer_cache_kib=32)
    follower = create(folder, "follower", page_size)
    workload = Workload(random)
    for number in range(batches):
        outcome = execute(leader, *workload.batch())
        assert {type(result) for result in outcome.results} <= {type(None), KeyNotFound}
        if outcome.batch is not None:
            assert len({page for page, _ in outcome.batch.pages}) == len(outcome.batch.pages)
            leader.set_committed(outcome.position)
            follower.inject_commit(round_tripped(outcome.batch))
        if random.random() < 0.08:
            random.choice((leader, follower)).checkpoint()
        if random.random() < 0.05:
            random.choice((leader, follower)).restart_wal()
        if random.random() < 0.02:
            replicate(leader, [follower], SHRINK)
        if number % 25 == 0:
            assert image(leader) == image(follower)
    assert_equal(leader, follower)
    for database in (leader, follower):
        assert database.checkpoint().complete
        assert database.restart_wal()
    assert_equal(leader, follower)
    leader.close()
    follower.close()
    # Even the counters in page 1 are equal, so the whole files are equal after a checkpoint.
    assert (folder / "leader.sqlite").read_bytes() == (folder / "follower.sqlite").read_bytes()


@pytest.mark.sampled
@pytest.mark.parametrize("page_size", PAGE_SIZES)
def test_random_workload_gives_equal_bytes(tmp_path: Path, page_size: int) -> None:
    run_workload(tmp_path, page_size, seed=page_size, batches=120)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("page_size", PAGE_SIZES)
def test_long_random_workload_gives_equal_bytes(tmp_path: Path, page_size: int, seed: int) -> None:
    run_workload(tmp_path, page_size, seed=seed, batches=600)


def test_a_database_shrinks_on_all_members(tmp_path: Path) -> None:
    leader, follower = create(tmp_path, "leader"), create(tmp_path, "follower")
    make = statement("CREATE TABLE t(a INTEGER PRIMARY KEY, b BLOB)")
    fill = statement("INSERT INTO t(b) VALUES(zeroblob(300000))")
    replicate(leader, [follower], make, fill, fill)
    size_bytes = follower.size_bytes
    replicate(leader, [follower], statement("DELETE FROM t WHERE a = 1"))
    replicate(leader, [follower], SHRINK)
    assert follower.size_bytes == leader.size_bytes < size_bytes - 250_000
    assert_equal(leader, follower)
    assert follower.checkpoint().complete
    assert (tmp_path / "follower.sqlite").stat().st_size == follower.size_bytes
    assert_equal(leader, follower)
    leader.close()
    follower.close()


def test_the_wal_index_grows_past_two_regions(tmp_path: Path) -> None:
    leader, follower = create(tmp_path, "leader", 512), create(tmp_path, "follower", 512)
    replicate(leader, [follower], statement("CREATE TABLE t(a INTEGER PRIMARY KEY, b)"))
    # The first region holds 4062 frames and the first two 8158. Commits end before, at and after
    # both boundaries.
    for frames_wanted in (4061, 4062, 4063, 8157, 8158, 8159, 13_000):
        while True:
            missing = frames_wanted - leader.position().max_frame
            if missing <= 0:
                break
            insert = statement("INSERT INTO t(b) VALUES(randomblob(?))", (400 * min(200, max(1, missing - 4)),))
            replicate(leader, [follower], insert)
        assert follower.position().max_frame == leader.position().max_frame
        assert image(leader) == image(follower)
    outcome = execute(leader, statement("UPDATE t SET b = zeroblob(length(b))"))
    assert outcome.batch is not None
    assert leader.rollback_to_committed().max_frame == follower.position().max_frame
    assert_equal(leader, follower)
    leader.close()
    follower.close()
