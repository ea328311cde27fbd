"""The aged starting state of a simulated cluster.

An aged cluster was restored from a snapshot file, has replaced its first members, has gone through
many terms, and has a read replica. Its logs no longer contain any of these events. Each server's
own files fill 60 to 80 % of its disk, so a second copy of the databases does not fit.

The product's own code goes through this history, and the seed varies it.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Any

from dqlite_py.errors import DqliteError, MemberNotFound, MemberNotLearner, PeerUrlExists
from dqlite_py.replica.core.limits import ReplicaLimits
from dqlite_py.replica.startup import joining_manifest
from tests.kit.simulation.cluster import CLUSTER_ID, SMALL_LIMITS, SMALL_STORAGE, SimCluster, SimReplica
from tests.kit.simulation.disk import SimulatedDisk
from tests.kit.simulation.restored import prepare_restored
from tests.kit.simulation.scenarios import put
from tests.kit.simulation.witness import SimWitness

ARCHIVE_BYTES = 6 << 20  # of old data; several times as much as the log and the workloads need
MIN_ELECTIONS = 8
_FORMER_NUMBERS = (101, 102)
_ATTEMPTS = 300


def aged_limits(limits: ReplicaLimits) -> ReplicaLimits:
    """Adapt limits so that a short history trims the log, and a snapshot of the old data takes seconds."""
    return replace(
        limits,
        catch_up_entries=min(limits.catch_up_entries, 60),
        # The default exceeds the whole disk, so every member would always be short of space.
        catch_up_bytes=min(limits.catch_up_bytes, SMALL_STORAGE.segment_bytes),
        snapshot_chunk_bytes=max(limits.snapshot_chunk_bytes, 4 * SMALL_LIMITS.snapshot_chunk_bytes),
    )


async def start_aged(cluster: SimCluster, witness: SimWitness | None = None) -> SimReplica:
    """Start a cluster that has never run in the aged state, and return its read replica.

    The cluster's members and ``witness`` become its voters, and the read replica is appended to its
    members. On return, all members have caught up with a leader. Later members get disks of the same size.
    """
    cluster.limits = aged_limits(cluster.limits)
    return await _Aging(cluster).run(witness)


class AgedCluster(SimCluster):
    """A cluster for scripted scenarios that starts in the aged state. Its last member is the read replica."""

    async def start(self) -> None:
        await start_aged(self)


async def add_read_replica(cluster: SimCluster, member: SimReplica) -> None:
    """Let ``member`` join as a read replica, and wait until it has caught up."""
    urls = [f"http://{member.name}:2380"]
    await _join(cluster, member, lambda leader: leader.replica.add_read_replica(urls, name=member.name, token_id="t"))
    await cluster.wait_for(lambda: member.primary, f"{member.name} receives a snapshot")
    published = [f"http://{member.name}:2379"]
    await _on_leader(cluster, lambda leader: leader.replica.update_member(member.number, client_urls=published))


async def _add_voter(cluster: SimCluster, member: SimReplica | SimWitness) -> None:
    urls = [f"http://{member.name}:2380"]
    fields = {"name": member.name, "is_learner": True, "is_witness": isinstance(member, SimWitness)}
    await _join(cluster, member, lambda leader: leader.replica.add_member(urls, **fields))
    await _on_leader(cluster, lambda leader: leader.replica.promote_member(member.number), MemberNotLearner)


async def _join(
    cluster: SimCluster, member: SimReplica | SimWitness, add: Callable[[SimReplica], Awaitable[Any]]
) -> None:
    """Add a member with ``add``, and start it on an empty disk with the id that the leader assigned."""
    records = tuple((await _on_leader(cluster, add, PeerUrlExists)).replica.members())
    member.number = next(record.id for record in records if record.name == member.name)
    member.disk = SimulatedDisk(random.Random(f"{cluster.seed}/disk/{member.name}"))
    member.disk.capacity = cluster.disk_capacity_bytes
    if isinstance(member, SimWitness):
        member.prepare(joining_manifest(CLUSTER_ID, records))
    else:
        member.prepare_to_join(records)
        cluster.members.append(member)
    await member.start()


async def _on_leader(
    cluster: SimCluster, request: Callable[[SimReplica], Awaitable[Any]], *done: type[DqliteError]
) -> SimReplica:
    """Retry a request until it succeeds, and return the leader that served it.

    The errors ``done`` mean that an earlier attempt has taken effect.
    """
    for _ in range(_ATTEMPTS):
        leader: SimReplica = await cluster.wait_for(lambda: cluster.leader, "a leader")
        try:
            await request(leader)
        except done:
            return leader
        except DqliteError as error:
            refusal = error
            await asyncio.sleep(0.2)
        else:
            return leader
    raise AssertionError("the leader keeps refusing a request") from refusal


class _Aging:
    """Takes one cluster through its history."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._rng = random.Random(f"{cluster.seed}/aging")
        self._writes = 0

    async def run(self, witness: SimWitness | None) -> SimReplica:
        cluster, voters = self._cluster, list(self._cluster.members)
        founder, second = map(cluster.make_member, _FORMER_NUMBERS)
        archives = self._rng.choice((1, 1, 2, 6))
        prepare_restored(founder, [ARCHIVE_BYTES // archives] * archives)
        cluster.members[:] = [founder]
        await founder.start()
        await _add_voter(cluster, second)
        for _ in range(self._rng.randint(MIN_ELECTIONS, 2 * MIN_ELECTIONS)):
            await self._write()
            await _on_leader(cluster, lambda leader: leader.replica.transfer_leadership(0))
        # The term floor relies on less than one election per second, on average.
        clock = founder.parts.seams.clock
        await cluster.wait_for(lambda: clock.wall_s() > founder.replica.term + 2, "the clock passes the term")
        await _add_voter(cluster, voters[0])
        await self._remove(founder)
        await self._remove(second)
        for voter in (*voters[1:], *filter(None, [witness])):
            await _add_voter(cluster, voter)
        read_replica = cluster.make_member(len(voters) + 1)
        await add_read_replica(cluster, read_replica)
        await self._restart_all()
        await self._trim_logs()
        self._limit_disks()
        return read_replica

    async def _write(self) -> None:
        def request(leader: SimReplica) -> Awaitable[Any]:
            self._writes += 1  # the checkers need a unique value for each attempt
            return put(leader, b"aged/%d" % (self._writes % 8), b"aged %d" % self._writes)

        await _on_leader(self._cluster, request)

    async def _remove(self, member: SimReplica) -> None:
        cluster = self._cluster
        heir = cluster.members[-1]
        await _on_leader(cluster, lambda _: heir.replica.remove_member(member.number), MemberNotFound)
        await member.crash()
        cluster.members.remove(member)

    async def _restart_all(self) -> None:
        """Cut the power of all servers, which raises the term to the Unix time."""
        for member in self._cluster.members:
            await member.crash()
        for member in self._cluster.members:
            await member.start()

    async def _trim_logs(self) -> None:
        """Write until every log starts after the history so far."""
        cluster = self._cluster
        await self._write()
        history_end = max(member.last_index for member in cluster.members)
        for _ in range(_ATTEMPTS):
            for _ in range(cluster.limits.catch_up_entries + 1):
                await self._write()
            await cluster.wait_for(partial(_is_level, cluster), "all members catch up")
            for member in cluster.members:
                await member.replica.checkpoint()
            await asyncio.sleep(1.0)
            if all(member.first_index > history_end for member in cluster.members):
                await cluster.wait_for(partial(_is_level, cluster), "all members catch up")
                return
        raise AssertionError("the logs are never trimmed")

    def _limit_disks(self) -> None:
        cluster = self._cluster
        used_bytes = [member.disk.used_bytes() for member in cluster.members]
        cluster.disk_capacity_bytes = int(self._rng.uniform(max(used_bytes) / 0.8, min(used_bytes) / 0.6))
        for member in cluster.members:
            member.disk.capacity = cluster.disk_capacity_bytes


def _is_level(cluster: SimCluster) -> bool:
    return cluster.leader is not None and len({member.replica.applied_index for member in cluster.members}) == 1
