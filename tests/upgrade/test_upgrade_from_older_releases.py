"""Releases before the previous one form no cluster with the checkout, and are upgraded with downtime."""

from __future__ import annotations

import os
import shutil
from collections.abc import Sequence
from contextlib import closing

import pytest

from dqlite_py.cli.main import main
from dqlite_py.version import PREVIOUS_RELEASE, UPGRADE_ADVICE
from harness.etcd_client import RpcFailed
from harness.mixed_versions import CURRENT_SERVER, released_server, restart_all_as, restart_as, runs_as
from harness.processes import START_TIMEOUT_S, Cluster, ServerProcess, eventually
from harness.products import READY_TEXT, Options
from harness.recovery import reset
from harness.released import COMMITS, FIRST, SECOND
from tests.kit.check import check
from tests.kit.clients.scraping import scrape
from tests.kit.clients.sql_client import SqlClient
from tests.kit.clients.workload import assert_same_hash
from tests.kit.requirements import Requirement, requires
from tests.upgrade.sample_data import QUICK, join_as_witness, read_everything, write_everything

pytestmark = pytest.mark.process

Capture = pytest.CaptureFixture[str]
ADVICE = UPGRADE_ADVICE.encode()
NEWEST_REFUSED = COMMITS[-2]
RELEASES = [
    one if one in (FIRST, NEWEST_REFUSED) else pytest.param(one, marks=pytest.mark.long) for one in COMMITS[:-1]
]
MEMFD = Requirement("memfd", lambda: None if hasattr(os, "memfd_create") else "this Python lacks os.memfd_create")
CATCH_UP_ENTRIES = 20
SHORT_LOG = Options(extra=(*QUICK.extra, "--snapshot-count=20", f"--snapshot-catchup-entries={CATCH_UP_ENTRIES}"))


def write(member: ServerProcess, numbers: Sequence[int]) -> None:
    """Put a key and insert a row for each number."""
    with closing(SqlClient(member.address.client)) as sql:
        for number in numbers:
            member.client.put(b"number/%03d" % number, b"v")
            insert = f"INSERT INTO numbers VALUES ({number}, randomblob(3000))"
            assert not sql.execute("shop", "CREATE TABLE IF NOT EXISTS numbers(n, data)", insert).HasField("error")


def assert_complete(cluster: Cluster, count: int) -> None:
    """Assert that every member has intact databases, with the first ``count`` numbers."""
    assert_same_hash(cluster)
    for member in cluster.members:
        read_everything(member)
        assert len(member.client.prefix(b"number/").kvs) == count
        with closing(SqlClient(member.address.client)) as sql:
            assert sql.query("shop", "SELECT n FROM numbers ORDER BY n") == list(range(count))
        assert {tuple(one.integrity) for one in check(member.client, checkpoint=False).databases} == {("ok",)}
        assert b"Traceback" not in member.log()


def assert_status_advises_an_upgrade(capsys: Capture, member: ServerProcess, old: ServerProcess) -> None:
    """Assert that the first finding of ``status`` on ``member`` names ``old`` and the upgrade paths."""

    def first_finding_applies() -> bool:
        capsys.readouterr()
        code = main(["status", f"--endpoints={member.address.client}"])
        lines = " ".join(capsys.readouterr().err.splitlines()[:2])
        return code == 1 and old.name in lines and UPGRADE_ADVICE in lines.replace("Upgrade", "upgrade")

    eventually(first_finding_applies, "the finding")


def member_names(member: ServerProcess) -> list[str]:
    return sorted(one.name for one in member.client.members().members)


def test_the_oldest_compatible_release_is_the_one_that_messages_name() -> None:
    with Cluster(released_server(), 1) as cluster:
        (member,) = cluster.start().members
        assert PREVIOUS_RELEASE.encode() in member.log()


# --- the upgrade ----------------------------------------------------------------------------------
@pytest.mark.parametrize("commit", RELEASES)
def test_members_with_unequal_logs_are_stopped_and_upgraded_together(commit: str) -> None:
    with Cluster(released_server(commit), options=SHORT_LOG) as cluster:
        ahead, behind, far_behind = cluster.start().members
        cluster.move_leader_to(ahead)
        write_everything(ahead)
        write(ahead, range(5))
        far_behind.kill()
        write(ahead, range(5, 3 * CATCH_UP_ENTRIES))
        check(ahead.client, checkpoint=True)
        check(behind.client, checkpoint=True)
        write(ahead, range(3 * CATCH_UP_ENTRIES, 65))
        behind.kill()
        with pytest.raises(RpcFailed):  # only the leader's log has this entry
            ahead.client.put(b"uncommitted", b"v", timeout_s=0.5)
        ahead.kill()
        restart_all_as(cluster, CURRENT_SERVER)
        assert_complete(cluster, 65)
        assert scrape(far_behind).of("etcd_network_snapshot_receive_success") > 0
        for number, member in enumerate(cluster.members, 65):
            cluster.move_leader_to(member)
            write(member, [number])
        assert_complete(cluster, 68)


def test_a_witness_is_upgraded_together_with_its_servers() -> None:
    requires(MEMFD)  # for the old release's witness
    with Cluster(released_server(SECOND), options=QUICK) as cluster:
        first, _, witness = cluster.members
        join_as_witness(cluster, witness)
        write_everything(first)
        write(first, range(5))
        for member in cluster.members:
            member.kill()
            runs_as(cluster, member, CURRENT_SERVER)
        witness.start(wait=False, command=[*witness.command, "--witness"])
        first.start()  # its quorum needs the witness
        write(first, [5])
        read_everything(first)
        assert len(first.client.prefix(b"number/").kvs) == 6


# --- refusals -------------------------------------------------------------------------------------
def test_an_older_server_that_joins_is_refused_and_removed() -> None:
    with Cluster(CURRENT_SERVER, 2) as cluster:
        founder, joiner = cluster.members
        founder.start()
        runs_as(cluster, joiner, released_server(NEWEST_REFUSED))
        joiner.start(wait=False)
        for member in (joiner, founder):
            member.wait_log(ADVICE)
        founder.wait_log(b"learner removed")
        assert member_names(founder) == [founder.name]
        founder.client.put(b"key", b"v")


def test_a_current_server_does_not_join_an_older_cluster() -> None:
    with Cluster(released_server(NEWEST_REFUSED), 2) as cluster:
        founder, joiner = cluster.members
        founder.start()
        runs_as(cluster, joiner, CURRENT_SERVER)
        joiner.start(wait=False)
        assert joiner.wait_exit(START_TIMEOUT_S) == 1
        assert ADVICE in joiner.log()
        listed = ",".join(f"{one.name}=http://127.0.0.1:{one.address.peer_port}" for one in cluster.members)
        command = [word for word in joiner.command if not word.startswith("--server=")]
        joiner.start(wait=False, command=[*command, f"--initial-cluster={listed}", "--initial-cluster-state=existing"])
        joiner.wait_log(ADVICE)
        assert member_names(founder) == [founder.name]


def test_a_member_that_is_upgraded_alone_is_refused_and_can_go_back(capsys: Capture) -> None:
    with Cluster(released_server(NEWEST_REFUSED), options=QUICK) as cluster:
        old, _, early = cluster.start().members
        write_everything(old)
        read_everything(early)  # the last write disables authentication, which `status` relies on
        assert early.terminate() == 0
        runs_as(cluster, early, CURRENT_SERVER)
        early.start(wait=False)
        for member in (early, old):
            member.wait_log(ADVICE)
        assert_status_advises_an_upgrade(capsys, early, old)
        assert b"--cluster-reset" not in early.log()
        write(old, range(3))
        restart_as(cluster, early, released_server(NEWEST_REFUSED))
        assert_complete(cluster, 3)


def test_a_reset_does_not_ignore_a_running_member_of_an_older_release() -> None:
    with Cluster(released_server(NEWEST_REFUSED), 2) as cluster:
        old, early = cluster.start().members
        assert early.terminate() == 0
        runs_as(cluster, early, CURRENT_SERVER)
        early.command.append(f"--cluster-reset-ignore={old.name}")
        code, printed = reset(early)
        assert code == 1
        assert UPGRADE_ADVICE in printed


def test_a_member_that_missed_the_upgrade_is_refused_until_it_is_upgraded(capsys: Capture) -> None:
    with Cluster(released_server(NEWEST_REFUSED), options=QUICK) as cluster:
        first, second, late = cluster.start().members
        write_everything(first)
        for member in cluster.members:
            assert member.terminate() == 0
        for member in (first, second):
            runs_as(cluster, member, CURRENT_SERVER)
            member.start(wait=member is second)
        write(second, range(3))
        late.start(wait=False)
        for member in (late, first):
            member.wait_log(ADVICE)
        assert_status_advises_an_upgrade(capsys, second, late)
        write(second, range(3, 6))
        restart_as(cluster, late, CURRENT_SERVER)
        assert_complete(cluster, 6)


def test_a_member_without_data_starts_no_second_cluster_beside_older_members() -> None:
    with Cluster(released_server(NEWEST_REFUSED)) as cluster:
        founder = cluster.start().members[0]
        founder.kill()
        shutil.rmtree(founder.address.data_dir)
        runs_as(cluster, founder, CURRENT_SERVER)
        founder.start(wait=False)
        assert founder.wait_exit(START_TIMEOUT_S) == 1
        assert READY_TEXT not in founder.log()
