"""``--auto-restore``: servers without lasting storage start from the newest backup, or from nothing."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from dqlite_py.backup.formats.inventory import BackupLister
from dqlite_py.backup.storage.files import SnapshotRefused
from dqlite_py.errors import InvalidSetting
from dqlite_py.lib.config import load
from dqlite_py.server.restore_source import restores_own_backups
from harness.bucket import BUCKET, BucketServer, why_no_bucket
from harness.ports import free_ports
from harness.processes import Cluster, ServerProcess, eventually
from harness.products import Dqlite
from tests.backup.ephemeral_servers import SETTINGS, find_newest, options, stop_and_lose_data
from tests.cluster.bootstrapping import WITHIN_S, BootstrappingDqlite, bring_up, refusal_of
from tests.kit.requirements import MOUNTS, Requirement, requires


def wait_for_snapshot(server: ServerProcess, location: Path) -> None:
    """Wait until the destination has a snapshot of the server's cluster."""
    cluster_id = server.client.status().header.cluster_id
    eventually(lambda: BackupLister(str(location)).list().timeline(cluster_id).snapshots, "a snapshot", WITHIN_S)


@pytest.mark.parametrize(
    ("flags", "refused"),
    [
        ({"snapshot-dir": ""}, "auto-restore"),
        ({"snapshot-schedule": ""}, "auto-restore"),
        ({"restore": "good.zip"}, "auto-restore"),
        ({"server": "http://127.0.0.1:1"}, "auto-restore"),
        ({"initial-cluster-state": "existing"}, "auto-restore"),
        ({"restore-until": "2026-06-01 14:02"}, "restore-until"),
        ({"restore-revision": "5"}, "restore-revision"),
        ({"restore-timeline": "abc"}, "restore-timeline"),
    ],
)
def test_settings_that_contradict_the_flag_are_refused(flags: dict[str, str], refused: str, tmp_path: Path) -> None:
    with pytest.raises(InvalidSetting) as raised:
        load({**SETTINGS, "snapshot-dir": str(tmp_path), **flags}, {}, {})
    assert raised.value.setting == refused


@pytest.mark.parametrize(
    ("source", "directory", "is_own"),
    [
        ("local.zip", "backups", False),
        ("local.zip", ".", True),
        ("saved.zip", "backups", True),
        ("backups/saved.zip", "backups", True),
        ("backups", "backups", True),
        ("backups", "other", False),
    ],
)
def test_a_bare_name_means_an_own_backup_unless_the_working_directory_has_it(
    source: str, directory: str, is_own: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("backups").mkdir()
    for name in ("local.zip", "backups/saved.zip"):
        Path(name).touch()
    flags = {"cluster-init": "true", "restore": source, "snapshot-dir": directory, "snapshot-schedule": "@daily"}
    assert restores_own_backups(load(flags, {}, {})) == is_own


def test_a_misspelled_variable_is_refused() -> None:
    with pytest.raises(InvalidSetting, match="DQLITE_PY_AUTO_RESTORE"):
        load({}, {"DQLITE_PY_AUTO_RESTOR": "true"}, {})


@pytest.mark.parametrize(
    "name",
    [
        "dqlite-py-probe-0123456789abcdef.part",
        "base-n1-17.zip.part",
        "base-n1-17.zip.age.json",
        ".a-b+n1.claim",
        ".a-b+n1.claim.part",
    ],
)
def test_a_destination_with_only_the_leftovers_of_a_killed_first_start_is_empty(name: str, tmp_path: Path) -> None:
    (tmp_path / name).touch()
    assert find_newest({"snapshot-dir": str(tmp_path)}) == []


@pytest.mark.parametrize("setting", ["snapshot-dir", "snapshot-mirror"])
@pytest.mark.parametrize("has_other_files", [False, True], ids=["missing", "foreign"])
def test_a_missing_or_foreign_directory_is_not_empty(setting: str, has_other_files: bool, tmp_path: Path) -> None:
    empty, wrong = tmp_path / "empty", tmp_path / "wrong"
    empty.mkdir()
    if has_other_files:
        wrong.mkdir()
        (wrong / "notes.txt").touch()
    with pytest.raises(SnapshotRefused, match=str(wrong)):
        find_newest({"snapshot-dir": str(empty), setting: str(wrong)})


@pytest.mark.process
@pytest.mark.dqlite_only
@pytest.mark.core
def test_each_start_without_data_continues_with_the_last_writes(tmp_path: Path) -> None:
    with Cluster(Dqlite(), size=1, options=options(tmp_path)) as cluster:
        (server,) = cluster.members
        for start in range(3):
            bring_up(server)
            assert len(server.client.prefix(b"start").kvs) == start
            server.client.put(b"start%d" % start, b"")
            stop_and_lose_data(server)


@pytest.mark.process
@pytest.mark.dqlite_only
@pytest.mark.requires(MOUNTS)
def test_a_restore_that_finds_a_full_disk_or_is_killed_can_be_repeated(tmp_path: Path) -> None:
    backups, disk, value = tmp_path / "backups", tmp_path / "disk", bytes(range(256)) * 4096
    for directory in (backups, disk):
        directory.mkdir()
    with Cluster(Dqlite(), size=1, options=options(backups)) as cluster:
        (server,) = cluster.start().members
        wait_for_snapshot(server, backups)
        for number in range(24):
            server.client.put(b"k%d" % number, value)
        stop_and_lose_data(server)

        on_small_disk = f'mount -t tmpfs -o size=20m tmpfs {disk} && exec "$@"'
        server.launcher = "unshare", "--mount", "sh", "-c", on_small_disk, "sh"
        server.start(wait=False, command=[*server.command, f"--data-dir={disk}/member"])
        assert f"{disk}/member" in refusal_of(server)

        server.launcher = ()
        server.start(wait=False)
        server.wait_log(b"snapshot unpacked", WITHIN_S)
        server.kill()
        bring_up(server)
        assert server.client.get(b"k23") == value


@pytest.mark.process
@pytest.mark.dqlite_only
def test_three_servers_without_data_restore_one_cluster(tmp_path: Path) -> None:
    with Cluster(BootstrappingDqlite(), options=options(tmp_path)) as cluster:
        first = cluster.start().members[0]
        first.client.put(b"k", b"v")
        stop_and_lose_data(*cluster.members)
        bring_up(*cluster.members)
        assert [one.client.get(b"k") for one in cluster.members] == [b"v"] * 3
        assert [one.isLearner for one in first.client.members().members] == [False] * 3
        assert sum(b"snapshot unpacked" in one.log() for one in cluster.members) == 1


@pytest.mark.process
@pytest.mark.dqlite_only
def test_a_successor_without_its_snapshots_is_not_passed_over(tmp_path: Path) -> None:
    with Cluster(Dqlite(), size=1, options=options(tmp_path)) as cluster:
        (server,) = cluster.members
        for value in (b"first", b"second"):
            bring_up(server)
            wait_for_snapshot(server, tmp_path)
            server.client.put(b"k", value)
            lost_id = server.client.status().header.cluster_id
            stop_and_lose_data(server)
        for snapshot in BackupLister(str(tmp_path)).list().timeline(lost_id).snapshots:
            Path(snapshot.file.path).unlink()
        server.start(wait=False)
        assert f"{lost_id:x}" in refusal_of(server)


@pytest.mark.process
@pytest.mark.dqlite_only
def test_damaged_backups_are_not_replaced_by_an_empty_cluster_but_a_mirror_is_restored(tmp_path: Path) -> None:
    primary, mirror = tmp_path / "primary", tmp_path / "mirror"
    for location in (primary, mirror):
        location.mkdir()
    with Cluster(Dqlite(), size=1, options=options(primary, f"--snapshot-mirror={mirror}")) as cluster:
        (server,) = cluster.start().members
        for location in (primary, mirror):
            wait_for_snapshot(server, location)
        server.client.put(b"k", b"v")
        stop_and_lose_data(server)
        for snapshot in primary.glob("*.zip"):
            snapshot.write_bytes(b"damaged")
        server.start(wait=False)
        assert str(primary) in refusal_of(server)
        assert not server.address.data_dir.exists()

        shutil.rmtree(primary)
        primary.mkdir()
        bring_up(server)
        assert server.client.get(b"k") == b"v"


@pytest.mark.process
@pytest.mark.dqlite_only
@pytest.mark.long
def test_a_bucket_must_be_reachable_and_is_restored_with_a_key(tmp_path: Path) -> None:
    requires(Requirement("s3-server", why_no_bucket))
    from pyrage import x25519

    key, place = x25519.Identity.generate(), f"s3://{BUCKET}/edge"
    (tmp_path / "key").write_text(str(key))
    more = f"--snapshot-recipients={key.to_public()}", f"--restore-identity={tmp_path}/key"
    bucket = BucketServer(tmp_path / "s3", free_ports())
    with Cluster(
        Dqlite(), size=1, options=options(place, *more, "--bump-revision=1000", "--mark-compacted")
    ) as cluster:
        (server,) = cluster.members
        server.environment = bucket.environment() | {"AWS_MAX_ATTEMPTS": "1"}
        server.start(wait=False)
        assert place in refusal_of(server)
        with bucket:
            server.start(wait=False, command=[*server.command, "--snapshot-dir=s3://missing/edge"])
            assert "s3://missing/edge" in refusal_of(server)
            bring_up(server)
            revision = server.client.put(b"k", b"v").header.revision
            stop_and_lose_data(server)
            bring_up(server)
            assert server.client.get(b"k") == b"v"
            assert server.client.revision() == revision + 1000
