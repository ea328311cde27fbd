"""The error of a write tells a client whether it may send the write again, also across leader changes."""

from __future__ import annotations

import asyncio
from pathlib import Path
from random import Random
from typing import Any

import pytest

from dqlite_py.errors import DqliteError, LeaderChanged
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.server.api.error_codes import STATUS_BY_ERROR, grpc_status_of
from tests.kit.simulation.scenarios import isolate, leader_of, others_than, run_scenario, version_of
from tests.kit.simulation.served_cluster import ServedCluster

# The texts with which etcd reports a write that may have committed.
UNKNOWN_OUTCOME = (
    "etcdserver: request timed out",
    "etcdserver: request timed out, possibly due to connection lost",
    "etcdserver: request timed out, possibly due to previous leader failure",
)
FAULTS = 12


def test_no_error_has_the_text_on_which_clients_resend_a_write() -> None:
    assert [text for _, text in STATUS_BY_ERROR.values() if "leader changed" in text] == []


async def write_once(member: Any, key: bytes, rng: Random) -> DqliteError | None:
    """Create ``key`` with a put or a transaction, and return the error."""
    put = rpc.PutRequest(key=key, value=b"v")
    name, request = rng.choice([("KV/Put", put), ("KV/Txn", rpc.TxnRequest(success=[rpc.RequestOp(request_put=put)]))])
    try:
        await member.call(name, request)
    except DqliteError as error:
        return error
    return None


async def disturb_the_leader(cluster: Any, rng: Random) -> None:
    """Cut off the leader in both directions or in one, or break one of its connections, for a random time."""
    leader = await cluster.wait_for(lambda: cluster.leader, "a leader")
    others, fault = others_than(cluster, leader), rng.randrange(4)
    if fault == 0:
        isolate(cluster, leader)
    elif fault == 1:
        cluster.network.drop_connections(leader.name, rng.choice(others).name)
    else:
        for other in others:  # its entries arrive, but the acknowledgements do not
            cluster.network.cut(other.name, leader.name)
    await asyncio.sleep(rng.uniform(0.5, 5))
    cluster.network.heal()
    await asyncio.sleep(rng.uniform(0, 1))


@pytest.mark.parametrize("seed", [1, 2, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(3, 41))])
def test_a_failed_write_has_committed_only_if_its_error_is_a_timeout(tmp_path: Path, seed: int) -> None:
    rng, errors = Random(seed), dict[bytes, DqliteError | None]()

    async def write(member: Any, key: bytes) -> None:
        errors[key] = await write_once(member, key, rng)

    async def scene(cluster: Any) -> None:
        async with asyncio.TaskGroup() as tasks:
            for fault in range(FAULTS):
                disturbance, number = tasks.create_task(disturb_the_leader(cluster, rng)), 0
                while not disturbance.done():
                    tasks.create_task(write(rng.choice(cluster.members), b"%d/%d" % (fault, number := number + 1)))
                    await asyncio.sleep(rng.uniform(0, 0.3))
        await cluster.settle()
        committed_without_leader = 0
        for key, error in errors.items():
            version = await version_of(leader_of(cluster), key)
            if error is None:
                assert version == 1
            else:
                assert version <= (grpc_status_of(error)[1] in UNKNOWN_OUTCOME), (key, error)
                committed_without_leader += version and isinstance(error, LeaderChanged)
        assert committed_without_leader, "no write committed after its leader had stepped down"

    run_scenario(tmp_path, scene, seed=seed, kind=ServedCluster)
