"""Real servers under more puts than they can commit, from etcd's Go client."""

from __future__ import annotations

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from random import Random

import pytest

from bench.kubernetes_cluster import Objects, generator_program, load_generator, tls_cluster
from harness.processes import eventually
from harness.products import Dqlite

pytestmark = [pytest.mark.process, pytest.mark.long, pytest.mark.timeout(600)]
CAPACITY_LOAD_S = 3


def statuses(generator, **load):
    return Counter(put["status"] for put in generator.run(puts={"bytes": 3000, "deadline_s": 1.0, **load})["puts"])


@pytest.mark.parametrize("seed", range(3))
def test_a_refused_put_has_no_effect_and_refusals_end_although_the_leader_fails(seed):
    program = generator_program(build=True)
    with (
        tls_cluster(Dqlite()) as cluster,
        load_generator(program, cluster.start(), Objects(number=1), requires_leader=False) as generator,
    ):
        capacity_per_s = (
            statuses(generator, writers=256, seconds=CAPACITY_LOAD_S, deadline_s=30)["ok"] / CAPACITY_LOAD_S
        )
        leader = cluster.wait_leader()
        first_revision = leader.client.revision()
        with ThreadPoolExecutor(1) as pool:
            overload = pool.submit(statuses, generator, per_s=2 * capacity_per_s, seconds=15)
            leader.kill_after(Random(seed).uniform(3, 7))
        counts = overload.result()
        leader.start()
        cluster.wait_leader().client.put(b"barrier", b"")
        executed = cluster.wait_same_revision() - first_revision - 1
        assert counts["refused"], counts
        assert counts["ok"] <= executed <= counts["ok"] + counts["failed"], counts

        def burst_without_expiry():
            burst = statuses(generator, writers=256, seconds=0.1)
            return None if burst["failed"] else burst

        assert eventually(burst_without_expiry, "a burst that meets its deadlines", poll_s=2).keys() == {"ok"}
