"""After a stop with exit code 0, the next ``--auto-restore`` has every acknowledged write."""

from __future__ import annotations

import shutil
import socket
from collections.abc import Iterator
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path
from random import Random
from subprocess import TimeoutExpired

import pytest

import dqlite_py
from dqlite_py.backup.formats.inventory import BackupLister
from dqlite_py.backup.formats.manifest import SnapshotOrigin
from dqlite_py.backup.storage.files import SnapshotRefused
from dqlite_py.version import RELEASE
from harness import released
from harness.bucket import BUCKET, BucketServer, why_no_bucket
from harness.ports import free_ports
from harness.processes import Cluster, ServerProcess, eventually, run
from harness.products import Dqlite, Options
from tests.backup.ephemeral_servers import find_newest, options, stop_and_lose_data
from tests.backup.fake_member import NOON_S, write_empty_snapshot
from tests.cluster.bootstrapping import WITHIN_S, BootstrappingDqlite, bring_up, refusal_of
from tests.kit.requirements import MOUNTS, Requirement, requires

pytestmark = pytest.mark.dqlite_only
RARELY = "--snapshot-changes=1h"  # so that all writes are still unarchived at the stop
PLANS = pytest.mark.parametrize("plan", [RARELY, "--snapshot-schedule=@yearly"], ids=["changes", "schedule"])


@pytest.fixture
def backups(tmp_path: Path) -> Path:
    (tmp_path / "backups").mkdir()
    return tmp_path / "backups"


@pytest.fixture
def server(backups: Path) -> Iterator[ServerProcess]:
    with Cluster(Dqlite(), size=1, options=options(backups, RARELY)) as cluster:
        yield cluster.members[0]


def keys_of(server: ServerProcess) -> list[bytes]:
    server.hang_up()
    return [one.key for one in server.client.prefix(b"k").kvs]


def connect(server: ServerProcess) -> closing[dqlite_py.Connection]:
    return closing(dqlite_py.connect(f"dqlite://{server.address.client}/app?create=true", autocommit=True, timeout_s=5))


def has_snapshot(server: ServerProcess, backups: Path) -> bool:
    server.hang_up()
    return bool(BackupLister(str(backups)).list().timeline(server.client.status().header.cluster_id).snapshots)


def live_many_lives(server: ServerProcess, random: Random, lives: int) -> None:
    """Start, write and end a server at random. Only the loss of a killed server's disk may lose the newest keys."""
    written: list[bytes] = []
    safe_count = 0
    for life in range(lives):
        if not server.address.data_dir.exists() and random.random() < 0.5:
            server.start(wait=False)
            server.wait_log(b"created a cluster", WITHIN_S)
            server.kill_after(random.uniform(0, 0.3))
            if random.random() < 0.7:
                shutil.rmtree(server.address.directory)
        bring_up(server)
        found = keys_of(server)
        assert found == written[: max(safe_count, len(found))]
        written = [*found, *(b"k%03d-%d" % (life, number) for number in range(random.randrange(4)))]
        for key in written[len(found) :]:
            server.client.put(key, random.randbytes(20_000))
        if random.random() < 0.7:
            assert server.terminate(WITHIN_S) == 0
            safe_count = len(written)
        else:
            server.kill()
        if random.random() < 0.8:
            shutil.rmtree(server.address.directory)


@pytest.mark.process
@PLANS
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 4))])
def test_short_runs_and_kills_lose_no_write_from_before_a_clean_stop(plan: str, seed: int, backups: Path) -> None:
    flags = "--auto-restore", f"--snapshot-dir={backups}", "--snapshot-retention=1", plan
    with Cluster(Dqlite(), size=1, options=Options(extra=flags)) as cluster:
        live_many_lives(cluster.members[0], Random(seed), 7)


@pytest.mark.process
@pytest.mark.long
def test_short_runs_and_kills_lose_no_write_in_an_encrypted_bucket(tmp_path: Path) -> None:
    requires(Requirement("s3-server", why_no_bucket))
    from pyrage import x25519

    key = x25519.Identity.generate()
    (tmp_path / "key").write_text(str(key))
    more = RARELY, f"--snapshot-recipients={key.to_public()}", f"--restore-identity={tmp_path}/key"
    bucket = BucketServer(tmp_path / "s3", free_ports())
    with bucket, Cluster(Dqlite(), size=1, options=options(f"s3://{BUCKET}/edge", *more)) as cluster:
        cluster.members[0].environment = bucket.environment()
        live_many_lives(cluster.members[0], Random(1), 7)


@pytest.mark.process
@PLANS
def test_a_stop_loses_no_write_that_a_read_replica_forwards_meanwhile(plan: str, backups: Path) -> None:
    with Cluster(Dqlite(), size=2) as cluster:
        voter, replica = cluster.members
        voter.command += ["--auto-restore", f"--snapshot-dir={backups}", plan]
        voter.start()
        replica.start(command=[*replica.command, "--replica"])
        acknowledged = 0
        with connect(replica) as connection:
            connection.execute("CREATE TABLE large AS SELECT randomblob(1000000)")  # it prolongs the last backup
            connection.execute("CREATE TABLE t(a)")
            assert voter.process is not None
            voter.process.terminate()
            with suppress(dqlite_py.OperationalError, dqlite_py.OutcomeUnknown):
                while acknowledged < 10_000:
                    connection.execute("INSERT INTO t VALUES(1)")
                    acknowledged += 1
        assert voter.wait_exit(WITHIN_S) == 0
        replica.kill()
        shutil.rmtree(voter.address.directory)
        bring_up(voter)
        with connect(voter) as connection:
            assert len(connection.execute("SELECT a FROM t").fetchall()) >= acknowledged


@pytest.mark.process
@PLANS
def test_three_servers_that_stop_together_after_a_leader_change_lose_no_write(plan: str, backups: Path) -> None:
    flags = "--auto-restore", f"--snapshot-dir={backups}", plan
    with Cluster(BootstrappingDqlite(), options=Options(extra=flags)) as cluster:
        for life, writer in enumerate(cluster.members):
            bring_up(*cluster.members)
            assert [len(keys_of(one)) for one in cluster.members] == [life] * 3
            cluster.move_leader_to(cluster.members[1])
            writer.client.put(b"k%d" % life, b"")
            for one in cluster.members:
                assert one.process is not None
                one.process.terminate()
            for one in cluster.members:
                assert one.wait_exit(WITHIN_S) == 0
                shutil.rmtree(one.address.directory)


@pytest.mark.process
def test_a_stop_without_the_destination_fails_and_a_later_one_saves_the_writes(
    server: ServerProcess, backups: Path
) -> None:
    bring_up(server)
    away = backups.rename(backups.with_name("away"))
    backups.touch()
    server.client.put(b"k", b"")
    server.terminate(WITHIN_S)
    assert str(backups) in refusal_of(server)
    bring_up(server)  # a server with data starts during the outage
    backups.unlink()
    away.rename(backups)
    stop_and_lose_data(server)
    bring_up(server)
    assert keys_of(server) == [b"k"]


@pytest.mark.process
def test_a_stop_replaces_a_base_snapshot_that_was_deleted(server: ServerProcess, backups: Path) -> None:
    bring_up(server)
    server.client.put(b"k", b"")
    (base,) = backups.glob("*.zip")
    base.unlink()
    stop_and_lose_data(server)
    bring_up(server)
    assert keys_of(server) == [b"k"]


@pytest.mark.process
def test_timelines_from_a_reset_and_a_manual_restore_begin_with_a_snapshot(backups: Path) -> None:
    with Cluster(Dqlite(), size=2, options=Options(extra=(f"--snapshot-dir={backups}", RARELY))) as cluster:
        server, lost = cluster.start().members
        lost.kill()
        assert server.terminate() == 0
        for key, flag in ((b"k1", "--force-new-cluster"), (b"k2", f"--restore={backups}")):
            bring_up(server, command=[*server.command, flag])
            assert has_snapshot(server, backups)
            server.client.put(key, b"")
            stop_and_lose_data(server)
        bring_up(server, command=[*server.command, "--auto-restore"])
        assert keys_of(server) == [b"k1", b"k2"]


@pytest.mark.process
@pytest.mark.long
def test_a_stop_outlasts_a_slow_bucket_with_a_large_backlog(tmp_path: Path) -> None:
    requires(Requirement("s3-server", why_no_bucket))
    bucket = BucketServer(tmp_path / "s3", free_ports())
    with bucket, Cluster(Dqlite(), size=1, options=options(f"s3://{BUCKET}/edge", RARELY)) as cluster:
        (server,) = cluster.members
        server.environment = bucket.environment()
        bring_up(server)
        bucket.pause()
        for number in range(400):  # more than the log retains for the archiver
            server.client.put(b"k%d" % number, Random(number).randbytes(1 << 20))
        with pytest.raises(TimeoutExpired):
            server.terminate(10)
        bucket.resume()
        assert server.wait_exit(300) == 0
        shutil.rmtree(server.address.directory)
        server.start(wait=False)
        server.wait_ready(300)
        server.hang_up()
        assert server.client.get(b"k399") == Random(399).randbytes(1 << 20)


@pytest.mark.process
@pytest.mark.long
def test_this_version_and_the_previous_release_restore_each_other(server: ServerProcess, backups: Path) -> None:
    server.may_fork = False
    for life in range(4):
        server.environment = {} if life % 2 else dict(released.environment())
        bring_up(server)
        assert (b"version=" + RELEASE.encode() in server.log()) == bool(life % 2)
        assert len(keys_of(server)) == life
        eventually(lambda: has_snapshot(server, backups), "a snapshot", WITHIN_S)
        server.client.put(b"k%d" % life, b"")
        stop_and_lose_data(server)


@pytest.mark.process
@pytest.mark.requires(MOUNTS)
def test_a_new_cluster_serves_no_client_until_its_destination_has_room(server: ServerProcess, backups: Path) -> None:
    on_small_disk = f'mount -t tmpfs -o size=1m tmpfs {backups} && exec "$@"'
    server.launcher = "unshare", "--mount", "sh", "-c", on_small_disk, "sh"
    server.start(wait=False)
    server.wait_log(b"not ready", WITHIN_S)
    with socket.socket() as client:
        assert client.connect_ex(("127.0.0.1", server.address.client_port))
    with closing(HTTPConnection("127.0.0.1", server.address.metrics_port)) as probe:
        probe.request("GET", "/readyz")
        assert probe.getresponse().status == 503
    assert not run(["nsenter", "-m", f"-t{server.pid}", "mount", "-o", "remount,size=99m", str(backups)]).returncode
    server.wait_ready(WITHIN_S)


@pytest.mark.process
@pytest.mark.long
@pytest.mark.requires(MOUNTS)
def test_data_that_fills_most_of_its_disk_is_restored_and_saved_again(server: ServerProcess, tmp_path: Path) -> None:
    bring_up(server)
    for number in range(400):
        server.client.put(b"large%d" % number, bytes(1 << 20))
    assert server.terminate(300) == 0
    (disk := tmp_path / "disk").mkdir()
    server.launcher = "unshare", "--mount", "sh", "-c", f'mount -t tmpfs -o size=580m tmpfs {disk} && exec "$@"', "sh"
    for life in range(2):  # the disk disappears with the process
        server.start(wait=False, command=[*server.command, f"--data-dir={disk}/member"])
        server.wait_ready(300)
        assert len(keys_of(server)) == life
        server.client.put(b"k%d" % life, b"")
        assert server.terminate(300) == 0


@pytest.mark.process
def test_an_embedded_node_reports_a_stop_that_could_not_save_its_writes(tmp_path: Path, backups: Path) -> None:
    ports = free_ports()
    urls = {f"listen_{kind}_urls": f"http://127.0.0.1:{next(ports)}" for kind in ("client", "peer")}
    flags = {"auto_restore": True, "snapshot_dir": str(backups), "snapshot_schedule": "@yearly", **urls}
    node = dqlite_py.Node(tmp_path / "data", flags=flags).start()
    backups.rename(tmp_path / "away")
    backups.touch()
    with pytest.raises(SnapshotRefused, match=str(backups)):
        node.stop()


def test_the_last_of_a_chain_of_restores_is_chosen_although_the_clocks_went_back(backups: Path) -> None:
    for number in (1, 2, 3):
        unix_s = NOON_S - 3600 * number
        origin = SnapshotOrigin(
            "", number, 10 * number, 1, unix_s, parent_cluster_id=number - 1, branch_index=10 * (number - 1)
        )
        write_empty_snapshot(backups / f"base-n1-{unix_s:.0f}.zip", origin)
    assert find_newest({"snapshot-dir": str(backups)}) == [(str(backups), 3, 30)]
