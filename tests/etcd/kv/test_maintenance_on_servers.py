"""Background maintenance on real servers: compaction, corruption checks and downgrades."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from dqlite_py.cli.main import main
from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import RpcFailed
from harness.mixed_versions import released_server, runs_as
from harness.processes import Cluster, ServerProcess, eventually
from harness.products import Options
from tests.kit.check import check

pytestmark = pytest.mark.process

MARK = b"a value that a bad disk will change, all by itself"


def alarms_of(member: ServerProcess) -> list[tuple[int, int]]:
    answer = member.client.call(rpc.AlarmRequest())
    return [(found.memberID, found.alarm) for found in answer.alarms]


def hash_of(member: ServerProcess) -> int:
    found: int = member.client.call(rpc.HashKVRequest()).hash
    return found


@pytest.fixture
def compared() -> Iterator[Cluster]:
    # The alarm names the member that differs from the leader, so a stall must not elect the damaged one.
    options = Options(election_ms=5000, extra=("--experimental-corrupt-check-time=500ms", "--snapshot-count=20"))
    with Cluster(options=options) as cluster:
        yield cluster.start()


def damage(member: ServerProcess) -> None:
    """Change a value in the database file of a stopped member.

    The checksums are deleted too, as if the page had been damaged before they existed.
    """
    found = [path for path in member.address.data_dir.rglob("*.sqlite") if holds(path)]
    assert found, "the value is not in the file yet"
    for path in found:
        content = path.read_bytes()
        path.write_bytes(content.replace(MARK, MARK.upper()))
        for suffix in (".sums", ".sums-copy"):
            path.with_suffix(suffix).unlink()


def holds(path: Path) -> bool:
    return MARK in path.read_bytes()


def into_the_file(member: ServerProcess) -> None:
    """Write until checkpoints have moved the value into the member's database file.

    Enough is written after it that a restart replays no entry with its page.
    """
    member.client.put(b"precious", MARK)

    def written() -> bool:
        for _ in range(150):
            member.client.put(b"busy", bytes(1000))
        return any(holds(path) for path in member.address.data_dir.rglob("*.sqlite"))

    eventually(written, "a checkpoint")
    check(member.client, checkpoint=True)  # a restart would undo an unfinished checkpoint, and with it the damage


@pytest.mark.core
def test_silent_corruption_on_one_member_raises_an_alarm_and_stops_writes(compared: Cluster, capsys) -> None:
    member = next(m for m in compared.members if m is not compared.wait_leader())
    into_the_file(member)
    member_id = member.client.status().header.member_id
    assert alarms_of(member) == []
    member.kill()
    damage(member)
    member.start()
    raised = eventually(lambda: alarms_of(member), "an alarm")
    assert raised == [(member_id, rpc.CORRUPT)]
    for other in compared.members:
        with pytest.raises(RpcFailed) as refusal:
            other.client.put(b"k", b"v")
        assert (refusal.value.code, refusal.value.text) == ("DATA_LOSS", "etcdserver: corrupt cluster")
        assert other.client.range(b"busy").count == 1
    healthy = next(other for other in compared.members if other is not member)
    compare = ["member", "compare", "--clear-alarm", "-ojson", f"--endpoints={healthy.address.client}"]
    assert main(compare) == 1
    checksums = {row["name"]: row["checksum"] for row in json.loads(capsys.readouterr().out)}
    assert [name for name in checksums if checksums[name] != checksums[healthy.name]] == [member.name]
    member.kill()
    compared.wait_leader()
    assert main(compare) == 1  # it could return with its damage
    assert alarms_of(healthy) == raised
    eventually(lambda: healthy.client.call(rpc.MemberRemoveRequest(ID=member_id)), "the removal")
    assert main(compare) == 0
    healthy.client.put(b"k", b"v")


@pytest.mark.parametrize("is_previous_release", [False, True])
def test_status_names_a_damaged_read_replica_while_the_voter_accepts_writes(
    is_previous_release: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    def is_reported() -> bool:
        main(["status", f"--endpoints={voter.address.client_url}"])
        return any(replica.name in line and "differed" in line for line in "".join(capsys.readouterr()).splitlines())

    with Cluster(size=2, options=Options(extra=("--corrupt-check-time=500ms", "--snapshot-count=20"))) as cluster:
        voter, replica = cluster.members
        if is_previous_release:
            runs_as(cluster, replica, released_server())
        replica.command = [*replica.command, "--replica"]
        voter.start()
        into_the_file(voter)
        replica.start()
        replica.terminate()
        damage(replica)
        replica.start(wait=False)
        eventually(is_reported, "a finding", 60.0)
        voter.client.put(b"k", b"v")
        assert replica.wait_exit() == 1
        assert b"docs/read-replicas.md" in replica.log()


def test_the_initial_corruption_check_refuses_to_start_a_damaged_member(compared: Cluster) -> None:
    member = next(m for m in compared.members if m is not compared.wait_leader())
    into_the_file(member)
    member.kill()
    member.start(command=[*member.command, "--initial-corrupt-check"])  # nothing is wrong yet
    compared.wait_same_revision()
    member.kill()
    damage(member)
    member.start(wait=False, command=[*member.command, "--initial-corrupt-check"])
    assert member.wait_exit() == 1
    last = member.log().decode().strip().splitlines()[-1]
    assert "differs" in last


@pytest.mark.parametrize("flags", [("--auto-compaction-mode=periodic", "--auto-compaction-retention=2s")])
def test_auto_compaction_discards_old_history(flags: tuple[str, ...]) -> None:
    with Cluster(options=Options(extra=flags)) as cluster:
        cluster.start()
        client = cluster.members[1].client
        first = client.put(b"k", b"1").header.revision

        def gone() -> bool:
            client.put(b"k", b"2")
            try:
                client.range(b"k", revision=first)
            except RpcFailed as refusal:
                return refusal.text == "etcdserver: mvcc: required revision has been compacted"
            return False

        eventually(gone, "auto compaction")
        assert client.range(b"k").kvs[0].value == b"2"


def test_a_downgrade_is_visible_on_all_members_and_survives_a_restart() -> None:
    with Cluster() as cluster:
        cluster.start()
        first, second, third = cluster.members

        def downgrade(member: ServerProcess, action: str, version: str = "") -> str:
            request = rpc.DowngradeRequest(action=action, version=version)  # type: ignore[arg-type]
            answer = member.client.raw("/etcdserverpb.Maintenance/Downgrade", request.SerializeToString())
            return rpc.DowngradeResponse.FromString(answer).version

        def shown(member: ServerProcess) -> tuple[bool, str]:
            info = member.client.status().downgradeInfo
            return info.enabled, info.targetVersion

        assert downgrade(first, "VALIDATE", "3.5") == "3.6"
        assert downgrade(second, "ENABLE", "3.5.0") == "3.6"
        with pytest.raises(RpcFailed) as refusal:
            downgrade(third, "ENABLE", "3.5.0")
        assert refusal.value.text == "etcdserver: cluster has a downgrade job in progress"
        third.restart()
        cluster.wait_same_revision()
        for member in cluster.members:
            assert shown(member) == (True, "3.5.0")
        assert downgrade(third, "CANCEL") == "3.6"
        cluster.wait_same_revision()
        eventually(lambda: [*map(shown, cluster.members)] == [(False, "")] * 3, "the end")
