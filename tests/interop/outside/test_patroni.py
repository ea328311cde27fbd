"""Patroni with two PostgreSQL servers under writes, while the datastore's leader fails."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from unittest.mock import ANY

import pytest

from harness.processes import Cluster, ServerProcess, eventually
from harness.toolchains import BUILD_TIMEOUT_S
from tests.interop.outside.datastores import DATASTORES, datastore
from tests.interop.outside.patroni_nodes import SCOPE, TTL_S, Clients, Node, install

pytestmark = [pytest.mark.long, pytest.mark.process, pytest.mark.dqlite_only, pytest.mark.timeout(2 * BUILD_TIMEOUT_S)]

PATRONI_TIMEOUT_S: Final = 300.0  # Patroni takes one step every 10 s
FAULT_S: Final = TTL_S + 10  # the leader key expires in this time unless Patroni renews it


@dataclass(frozen=True)
class Site:
    """A datastore of three members, two Patroni nodes, and their clients."""

    cluster: Cluster
    nodes: list[Node]
    clients: Clients

    def wait_healthy(self) -> tuple[Node, Node]:
        """Return the primary and the replica, once Patroni could fail over and rows are acknowledged."""

        def roles() -> tuple[Node, Node] | None:
            record = self.cluster.wait_leader().client.get(f"/service/{SCOPE}/sync".encode()) or b""
            for primary, replica in (self.nodes, self.nodes[::-1]):
                if f'"sync_standby":"{replica.name}"'.encode() in record and primary.is_primary():
                    return primary, replica
            return None

        found = eventually(roles, "Patroni has a synchronous replica", PATRONI_TIMEOUT_S, 1.0)
        self.wait_for_writes()
        return found

    def wait_for_writes(self) -> None:
        wanted = len(self.clients.acknowledged) + 10
        eventually(lambda: len(self.clients.acknowledged) >= wanted, "rows are acknowledged", PATRONI_TIMEOUT_S)

    def missing_rows(self, node: Node) -> set[int]:
        """Return the acknowledged rows that a node lacks."""
        acknowledged = set(self.clients.acknowledged)
        return acknowledged - {row for (row,) in node.query("SELECT id FROM sales") or ()}

    @contextmanager
    def failed_leader(self, fault: str, primary: Node) -> Iterator[ServerProcess]:
        """Make the member that the primary uses the leader, kill or pause it for the block, and yield another."""
        member = next(one for one in self.cluster.members if one.address.client_url == primary.datastore_url())
        self.cluster.move_leader_to(member)
        inject, repair = {"kill": (member.kill, member.start), "pause": (member.pause, member.resume)}[fault]
        inject()
        try:
            yield next(other for other in self.cluster.members if other is not member)
        finally:
            repair()


@pytest.fixture(scope="module", params=DATASTORES)
def site(request: pytest.FixtureRequest) -> Iterator[Site]:
    with ExitStack() as stack:
        # The user postgres cannot enter pytest's temporary directories.
        arguments = install(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="patroni-"))))
        cluster = stack.enter_context(Cluster(datastore(request.param))).start()
        nodes = [Node(name, cluster.endpoints, arguments) for name in ("a", "b")]
        clients, pool = Clients(nodes), stack.enter_context(ThreadPoolExecutor(2))
        for loop in (clients.write, clients.count_primaries):
            stack.callback(pool.submit(loop).result)
        stack.callback(clients.stopping.set)
        for node in nodes:
            stack.callback(node.crash)  # this also ends a commit that waits for the replica
            node.start()
        yield Site(cluster, nodes, clients)


@pytest.fixture(autouse=True)
def logs(site: Site, request: pytest.FixtureRequest) -> Iterator[None]:
    """Add the logs to the report of a test that fails."""
    yield
    for node in site.nodes:
        request.node.add_report_section("teardown", f"Patroni {node.name}", node.log()[-20_000:])
    for member in site.cluster.members:
        request.node.add_report_section("teardown", member.name, member.log_tail())


def tenure(primary: Node, member: ServerProcess) -> tuple[object, object]:
    """Return values that change if the leader key expires, or if PostgreSQL is demoted or restarted."""
    response = eventually(lambda: member.client.range(f"/service/{SCOPE}/leader".encode()), "the leader key is read")
    holders = [(key.value.decode(), key.create_revision) for key in response.kvs]
    return holders, primary.query("SELECT pg_postmaster_start_time(), pg_is_in_recovery()")


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_the_primary_stays_while_the_leader_fails(site: Site, fault: str) -> None:
    primary, _ = site.wait_healthy()
    before = tenure(primary, site.cluster.wait_leader())
    assert before == ([(primary.name, ANY)], [(ANY, False)])
    with site.failed_leader(fault, primary) as survivor:
        time.sleep(FAULT_S)
        site.wait_for_writes()
        assert tenure(primary, survivor) == before
    site.cluster.wait_voters()
    site.wait_for_writes()
    after = tenure(primary, survivor)
    if (site.cluster.product.name, fault) == ("etcd", "pause"):
        # etcd 3.7.3 has a race: a resumed leader can revoke leases that its successor has renewed.
        print(f"etcd {'kept' if after == before else 'lost'} the leader key when the paused member resumed")
    else:
        assert after == before
    assert site.missing_rows(primary) == set()
    assert max(site.clients.primary_counts) == 1


def test_the_replica_takes_over_with_all_rows_after_the_leader_and_the_primary_die(site: Site) -> None:
    primary, replica = site.wait_healthy()
    with site.failed_leader("kill", primary):
        primary.crash()
        eventually(replica.is_primary, "the replica is promoted", PATRONI_TIMEOUT_S, 1.0)
        assert site.missing_rows(replica) == set()
        primary.start()
        assert site.wait_healthy() == (replica, primary)
    eventually(lambda: not site.missing_rows(primary), "the former primary has all rows", poll_s=1.0)
    assert site.missing_rows(replica) == set()
    assert max(site.clients.primary_counts) == 1
    print(f"{len(site.clients.acknowledged)} acknowledged rows, {len(site.clients.primary_counts)} samples of roles")
