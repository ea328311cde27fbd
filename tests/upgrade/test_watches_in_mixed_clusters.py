"""Members of this version and of the previous release deliver the same watch events."""

from __future__ import annotations

from contextlib import ExitStack
from random import Random
from typing import Any

import pytest

from dqlite_py.pb import rpc_pb2 as rpc
from harness.mixed_versions import CURRENT_SERVER, released_server, restart_as
from harness.processes import Cluster
from tests.kit.fakes.single_etcd import op_delete, op_put

KEYS = [prefix + bytes(length) for prefix in (b"k", b"unwatched") for length in (0, 1, 2, 60, 1500, 5000)]
LEASES = [1, 200, 1 << 20, 1 << 30, 1 << 40, (1 << 63) - 1, -5]


def random_txn(rng: Random) -> rpc.TxnRequest:
    operations = []
    for key in rng.sample(KEYS, rng.choice((1, 1, 3))):
        value = rng.randbytes(rng.randrange(rng.choice((2, 200, 5000, 20_000))))
        lease = rng.choice([0, 0, 0, *LEASES])
        operations.append(op_delete(key) if rng.random() < 0.05 else op_put(key, value, lease=lease))
    return rpc.TxnRequest(success=operations)


@pytest.mark.process
def test_a_member_of_the_previous_release_delivers_the_same_events_under_either_leader() -> None:
    rng = Random(1)
    with Cluster(CURRENT_SERVER, 3) as cluster, ExitStack() as stack:
        members = cluster.start().members
        restart_as(cluster, members[0], released_server())
        for lease in LEASES:
            first = members[1].client.grant(600, lease).header.revision + 1
        watches = [stack.enter_context(member.client.watch(120)) for member in members]
        for watch in watches:
            watch.watch_key(b"k", b"l", prev_kv=True, start_revision=first)
        for leader in members[:2]:
            cluster.move_leader_to(leader)
            for _ in range(50):
                rng.choice(members).client.txn(random_txn(rng))
        last = members[0].client.put(b"k", b"").header.revision
        delivered: list[list[Any]] = [[], [], []]
        for watch, events in zip(watches, delivered, strict=True):
            while not events or events[-1].kv.mod_revision < last:
                events.extend(next(watch).events)
        assert delivered[0] == delivered[1] == delivered[2]
