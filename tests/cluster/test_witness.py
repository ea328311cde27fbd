"""Two real servers and a witness: writes continue when either server is killed."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from bench.measure import rss_mb
from dqlite_py.cli.main import main
from dqlite_py.pb import rpc_pb2 as rpc
from harness.processes import ServerProcess, eventually, run
from harness.witness import WitnessCluster
from tests.kit.clients.workload import Writers, assert_same_hash, assert_writes_durable

pytestmark = pytest.mark.process

# 30 MiB on Python 3.11. The same imports take 2 MB more on 3.13, and 3.5 MB more on 3.14.
RSS_MAX_MB = {11: 31.4, 12: 31.4, 13: 33.4}.get(sys.version_info.minor, 35.4)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[WitnessCluster]:
    site = WitnessCluster(tmp_path_factory.mktemp("site"))
    with site.servers as servers:
        servers.start()
        try:
            site.witness.start()
            yield site
        finally:
            site.witness.close()


def test_a_witness_is_a_voter_without_client_urls(site: WitnessCluster) -> None:
    members = site.servers.members[0].client.members().members
    (record,) = [one for one in members if one.name == site.witness.name]
    assert not record.isLearner
    assert not record.clientURLs
    well = {"health": "true", "reason": ""}
    eventually(lambda: json.loads(site.page("/health")) == well, "it knows what the servers have")
    assert "witness" in site.page("/")
    assert "dqlite_witness_covers_servers 1\n" in site.page("/metrics")
    client = site.servers.members[0].client
    kept = re.compile(r"^dqlite_witness_log_entries [1-9]", re.MULTILINE)
    # The witness trims its log once more after it becomes healthy, which can remove the first write.
    eventually(lambda: client.put(b"kept", b"x") and kept.search(site.page("/metrics")), "it keeps what is written")


def test_every_member_list_marks_the_witness(site: WitnessCluster) -> None:
    client = site.servers.members[0].client
    added = client.call(rpc.MemberAddRequest(peerURLs=["http://127.0.0.1:1"], isLearner=True))
    new = added.member.ID
    updated = client.call(rpc.MemberUpdateRequest(ID=new, peerURLs=["http://127.0.0.1:2"]))
    removed = client.call(rpc.MemberRemoveRequest(ID=new))
    for answer in (client.members(), added, updated, removed):
        assert [one.name for one in answer.members if one.isWitness] == [site.witness.name]


def test_status_on_the_machine_of_a_witness_points_to_its_health_page(
    site: WitnessCluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("dqlite_py.admin.remote.diagnosis.DEFAULT_METRICS_PORT", site.witness.address.metrics_port)
    nobody = site.witness.address.client
    monkeypatch.setattr("dqlite_py.admin.remote.diagnosis.DEFAULT_CLIENT_PORT", int(nobody.rpartition(":")[2]))
    assert main(["status", "--endpoints", nobody]) == 1
    stderr = capsys.readouterr().err
    assert "witness" in stderr
    assert f"{site.witness.address.metrics_port}/health" in stderr


def test_leadership_cannot_be_moved_to_a_witness(site: WitnessCluster, capsys: pytest.CaptureFixture[str]) -> None:
    endpoint = site.servers.members[0].address.client
    assert main(["leader", "move", site.witness.name, "--endpoints", endpoint]) == 1
    assert "etcdserver: bad leader transferee" in capsys.readouterr().err


def test_witness_needs_little_memory(site: WitnessCluster) -> None:
    with Writers(site.servers, b"memory/") as writers:
        writers.wait_for(300)
    assert rss_mb(site.witness.pid) <= RSS_MAX_MB


def test_nothing_is_lost_when_either_server_is_killed(site: WitnessCluster) -> None:
    for number in range(2):
        with Writers(site.servers, b"kill/%d/" % number) as writers:
            writers.wait_for(100)
            leader = site.servers.wait_leader()
            leader.kill()
            writers.wait_for(100)  # the other server is the leader now
            leader.restart()
            writers.wait_for(50)
        site.servers.wait_same_revision()
        clients = [member.client for member in site.servers.members]
        assert_writes_durable(writers.outcomes, writers.prefix, clients)
    assert_same_hash(site.servers)


@pytest.mark.core
def test_a_lagging_server_catches_up_from_the_witness(site: WitnessCluster) -> None:
    leader = site.servers.wait_leader()
    (other,) = [member for member in site.servers.members if member is not leader]
    other.kill()
    for number in range(50):
        leader.client.put(b"alone/%d" % number, b"%d" % number)
    leader.kill()
    other.restart()  # ready once it is the leader
    values = [other.client.get(b"alone/%d" % number) for number in range(50)]
    assert values == [b"%d" % number for number in range(50)]
    assert b"this witness is the leader" in site.witness.log()
    other.client.put(b"alone/after", b"x")
    leader.restart()
    site.servers.wait_same_revision()
    assert leader.client.get(b"alone/after", serializable=True) == b"x"


def test_a_witness_restarts_on_its_data(site: WitnessCluster) -> None:
    site.witness.restart()
    eventually(lambda: "true" in site.page("/health"), "it is well")
    lines = [line for line in site.witness.log().splitlines() if b"--server" in line]
    assert [b"peer URLs" in line for line in lines] == [True]


def test_a_witness_restarts_without_its_join_flags(site: WitnessCluster) -> None:
    joining = ("--server=", "--token=", "--listen-peer-urls=", "--initial-advertise-peer-urls=")
    assert site.witness.terminate() == 0
    assert b"signal=SIGTERM" in site.witness.log()
    site.witness.start(
        command=[word for word in site.witness.command if not word.startswith(joining)]
    )  # ready once the leader has reached it


def refused(process: ServerProcess, *flags: str) -> str:
    """Return the last line of a start that must fail."""
    done = run([*process.command, *flags], timeout_s=60)
    assert done.returncode
    return str(done.stderr.strip().splitlines()[-1])


def test_invalid_witness_starts_are_refused_in_one_line(site: WitnessCluster, tmp_path: Path) -> None:
    second = site.new_joiner(tmp_path / "second", "--witness")
    message = refused(second)
    assert "witness" in message
    assert "dqlite-py member remove" in message
    founding = site.new_joiner(tmp_path / "founding", "--witness", "--cluster-init")
    message = refused(founding)
    assert "witness" in message
    assert "--server" in message
    site.witness.kill()
    assert "--witness" in refused(site.witness, "--witness=false")
    site.witness.start()
    joined = site.servers.members[1]
    joined.kill()
    assert "--witness" in refused(joined, "--witness")
    joined.restart()
