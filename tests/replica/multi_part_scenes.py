"""Simulated clusters whose transactions span several log entries."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from dqlite_py.replica.copy.snapshot_receiver import IncomingSnapshot
from dqlite_py.replica.core.entries import TransactionPartEntry, decode
from tests.kit.simulation.cluster import SMALL_LIMITS, SimCluster, SimReplica
from tests.kit.simulation.scenarios import block_inbound, leader_of, others_than, outcome_of
from tests.kit.simulation.scenarios import run_scenario as play_scene
from tests.replica.user_databases import create_database, rows, write

KIB = 1 << 10
LIMITS = replace(
    SMALL_LIMITS,
    multi_part_threshold_bytes=8 * KIB,
    max_part_frames_bytes=4 * KIB,
    max_parts_in_flight=4,
    max_message_bytes=1,  # each part is sent in its own message
    max_appends_in_flight=2,  # so later parts carry the commit of earlier ones
    apply_delay_s=0.0,
)
ROWS = 40
FILL = f"""WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {ROWS})
INSERT INTO t(b) SELECT 'old' || hex(randomblob(1000)) FROM n"""
UPDATE = "UPDATE t SET b = 'new' || hex(randomblob(1000))"
KINDS = "SELECT DISTINCT substr(b, 1, 3) FROM t"


def play(folder: Path, scene: Callable[[SimCluster], Awaitable[None]], **fields: Any) -> None:
    play_scene(folder, scene, **{"limits": LIMITS, **fields})


async def fill_database(cluster: SimCluster) -> SimReplica:
    """Create a database whose rows all start with "old" on every member; return the leader."""
    leader = await create_database(cluster)
    await write(leader, "app", FILL)
    await cluster.settle()
    await asyncio.sleep(11)  # wait until the log is no longer retained for a snapshot
    return leader_of(cluster)


async def kinds(member: SimReplica) -> Any:
    return await rows(member, "app", KINDS)


def parts_in(member: SimReplica) -> list[TransactionPartEntry]:
    """Return the parts of transactions in the member's log."""
    found = member.log.entries(member.first_index, member.last_index + 1, 1 << 30)
    contents = [decode(entry.data) for entry in found if entry.kind == 0]
    return [content for content in contents if isinstance(content, TransactionPartEntry)]


def pending_part_count(member: SimReplica) -> int:
    """Return how many parts of an incomplete transaction the member has applied."""
    hosted = member.database("app")
    return len(hosted.partial_indexes or ()) if hosted is not None else 0


def deafen_after_snapshot(cluster: SimCluster, member: SimReplica) -> None:
    """Drop all messages to the member after it has received the next snapshot."""
    taking = member.parts.snapshot_receiver.take_for_install

    def take(*arguments: object) -> IncomingSnapshot:
        block_inbound(cluster, member)
        return taking(*arguments)

    member.parts.snapshot_receiver.take_for_install = take  # type: ignore[method-assign]


def parts_files(member: SimReplica) -> list[str]:
    """Return the files that hold parts which came with a snapshot."""
    return [path for path in member.disk.files() if "+parts" in path]


async def update_begun(cluster: SimCluster, leader: SimReplica, parts: int = 5) -> tuple[asyncio.Task[Any], SimReplica]:
    """Start rewriting all rows; return the task and a follower that has applied some parts."""
    writing = asyncio.create_task(outcome_of(write(leader, "app", UPDATE)))
    while not (found := [m for m in others_than(cluster, leader) if pending_part_count(m) >= parts]):
        assert not writing.done()
        await asyncio.sleep(0.00002)
    return writing, found[0]
