"""Two of three servers are permanently lost, and the third is reset to a new cluster."""

from __future__ import annotations

import os
import re
import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest

from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import EtcdClient, RpcFailed
from harness.processes import Cluster, ServerProcess, eventually, run
from harness.products import Options
from harness.recovery import reset
from tests.kit.altered import altered
from tests.kit.clients.scraping import scrape
from tests.kit.clients.workload import WriteOutcomes, Writers, read_all
from tests.server.api.sql_http.http_client import send_request

pytestmark = pytest.mark.process

PREFIX = b"acknowledged/"
BEGUN = "grpc_server_started_total"
MAX_STEPS = 20  # more than the number of files that a reset replaces


def interrupted_reset(member: ServerProcess, **environment: str) -> tuple[int, str]:
    """Run a --cluster-reset that dies where ``environment`` specifies; return its exit code and output."""
    done = run(altered("dies-replacing", [*member.command, "--cluster-reset"]), env=os.environ | environment)
    return done.returncode, done.stdout + done.stderr


def assert_has_its_part(outcomes: WriteOutcomes, client: EtcdClient, revision: int) -> None:
    """Assert that the member has every acknowledged write up to the end of its log."""
    last = client.revision()
    assert last >= revision
    found = read_all(client, PREFIX, serializable=False)
    expected = {key: value for key, (value, at) in outcomes.acknowledged.items() if at <= last}
    assert expected
    assert {key: found[key].value for key in expected} == expected


def lose_two(cluster: Cluster) -> tuple[ServerProcess, WriteOutcomes, int]:
    """Kill two of three members under writes; return the stopped third, writes and revision."""
    survivor, *lost = cluster.members
    with Writers(cluster, PREFIX) as writers:
        writers.wait_for(300)
        for member in lost:
            member.kill()
    revision = survivor.client.revision(serializable=True)
    # The log names the remedy, since `member remove` cannot work.
    survivor.wait_log(b"--cluster-reset")
    assert b"member remove" not in survivor.log()
    eventually(lambda: not survivor.client.status().leader, "the survivor has no leader")
    answer = send_request(survivor.address.client, "/leader")
    assert (answer.status, "no leader" in answer.error) == (503, True)
    survivor.terminate()
    return survivor, writers.outcomes, revision


@pytest.mark.core
def test_a_survivor_keeps_its_writes_and_old_members_rejoin_as_new_ones() -> None:
    with Cluster(size=3) as cluster:
        cluster.start()
        survivor, outcomes, revision = lose_two(cluster)
        code, printed = reset(survivor)
        assert code == 0, printed
        assert re.search(r"index \d+.* 20\d\d-", printed)
        assert re.search(r"unreachable members: n2 \(.*; n3 \(", printed)
        code, printed = reset(survivor)
        assert code == 1
        assert "--cluster-reset" in printed

        survivor.start()
        assert_has_its_part(outcomes, survivor.client, revision)
        survivor.client.put(b"after", b"the reset")
        assert not (survivor.address.data_dir / "reset-flag").exists()

        for old in cluster.members[1:]:
            old.start(wait=False)
            assert old.wait_exit(60.0) == 1
            assert re.search(rb"move \S+/data away and start it again", old.log())
            aside = old.address.directory / "aside"
            old.address.data_dir.rename(aside)
            old.start()
            assert old.client.get(b"after") == b"the reset"
            assert (aside / "identity.json").exists()
        assert len(survivor.client.members().members) == 3
        survivor.kill()
        cluster.wait_leader()
        cluster.members[1].client.put(b"after", b"the survivor")


@pytest.mark.long
def test_a_reset_killed_at_any_step_leaves_one_cluster_or_the_other() -> None:
    with Cluster(size=3) as cluster:
        cluster.start()
        survivor, outcomes, revision = lose_two(cluster)
        data, before = survivor.address.data_dir, survivor.address.directory / "before"
        data.rename(before)
        were_committed = []
        for step in range(MAX_STEPS):
            shutil.copytree(before, data)
            code, printed = interrupted_reset(survivor, FILES_REPLACED=str(step))
            if code == 0:
                break
            assert code == -9, printed
            were_committed.append((data / "reset.json").exists())
            if not were_committed[-1]:
                survivor.start(wait=False)
                survivor.wait_log(b"2 of 3 voters")
            else:
                survivor.start()
                assert_has_its_part(outcomes, survivor.client, revision)
                survivor.client.put(b"after", b"the reset")
                assert len(survivor.client.members().members) == 1
            survivor.kill()
            shutil.rmtree(data)
        assert (code, were_committed[0], were_committed[-1]) == (0, False, True)


def test_force_new_cluster_serves_and_happens_once() -> None:
    with Cluster(size=3) as cluster:
        cluster.start()
        survivor, outcomes, revision = lose_two(cluster)
        usual = survivor.command
        survivor.command = [*usual, "--force-new-cluster"]
        survivor.start()
        assert_has_its_part(outcomes, survivor.client, revision)
        cluster_id = survivor.client.status().header.cluster_id
        lost = cluster.members[1]
        lost.address.data_dir.rename(lost.address.directory / "aside")
        lost.start()
        survivor.restart()  # like a service whose unit file still has the flag
        assert b"flag=--force-new-cluster" in survivor.log()
        assert len(survivor.client.members().members) == 2
        assert survivor.client.status().header.cluster_id == cluster_id


def test_a_reset_is_refused_while_a_majority_is_reachable() -> None:
    with Cluster(size=3) as cluster:
        cluster.start()
        first, second, third = cluster.members
        code, printed = reset(first)
        assert code == 1
        assert "in use by another running server" in printed
        second.kill()
        first.terminate()
        code, printed = reset(first)
        assert code == 1
        assert re.search(r"n3 \(\w+\).*majority", printed)
        first.start()
        first.client.call(rpc.MemberRemoveRequest(ID=named(first, "n2")))
        first.client.call(rpc.MemberRemoveRequest(ID=named(first, "n3")))
        assert third.wait_exit(30.0) == 1
        first.terminate()
        code, printed = reset(first)
        assert code == 1
        assert "only voter" in printed


def test_an_uncommitted_removal_does_not_block_a_reset() -> None:
    with Cluster(size=2) as cluster:
        cluster.start()
        survivor, lost = cluster.members
        cluster.move_leader_to(survivor)
        survivor.client.put(b"k", b"v")
        gone = named(survivor, lost.name)
        lost.kill()
        with pytest.raises(RpcFailed):  # the change is in the survivor's log but cannot commit
            survivor.client.call(rpc.MemberRemoveRequest(ID=gone))
        with pytest.raises(RpcFailed, match="UNAVAILABLE: etcdserver: request timed out"):
            survivor.client.put(b"k", b"w")
        survivor.terminate()
        code, printed = reset(survivor)
        assert code == 0, printed
        assert "unreachable members: n2 (" in printed
        survivor.start()
        survivor.client.put(b"after", b"the reset")
        assert survivor.client.get(b"k") == b"v"
        assert len(survivor.client.members().members) == 1


def test_a_write_forwarded_to_a_dying_leader_has_an_unknown_outcome() -> None:
    # The follower must still follow the paused leader when that is killed.
    with Cluster(size=2, options=Options(election_ms=20_000)) as cluster:
        cluster.start()
        leader = cluster.wait_leader()
        (other,) = [member for member in cluster.members if member is not leader]
        leader.pause()
        with ThreadPoolExecutor(1) as pool:
            writing = pool.submit(other.client.put, b"k", b"v")
            eventually(lambda: scrape(other).of(BEGUN, grpc_method="Put"), "it is on its way")
            leader.kill()
            with pytest.raises(RpcFailed, match="timed out, possibly due to connection lost"):
                writing.result()


def named(member: ServerProcess, name: str) -> int:
    return next(one.ID for one in member.client.members().members if one.name == name)
