"""``--cluster-reset-restore-path`` on real servers."""

from __future__ import annotations

import os
import re
import shutil
from pathlib import Path

import pytest

from dqlite_py.backup.formats import snapshot_file
from dqlite_py.etcd.kv.compaction import RECOVERY_REVISION_STEP
from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import RpcFailed
from harness.processes import Cluster, eventually, run
from harness.products import Dqlite, Options
from harness.recovery import roll_back, run_snapshot, save, snapshot
from tests.backup.snapshots import keyspace
from tests.kit.requirements import MOUNTS, ROOT_USER

pytestmark = pytest.mark.process

SERVICE_USER = 65534
POD = b"/registry/pods/default/web"


@pytest.mark.core
def test_a_cluster_rolls_back_to_a_snapshot_and_the_other_server_rejoins(tmp_path: Path) -> None:
    with Cluster(size=2) as cluster:
        first, second = cluster.start().members
        first.client.put(POD, b"good")
        saved = save(first, tmp_path / "saved.zip")
        first.client.put(POD, b"bad")
        seen, before = first.client.revision(), first.client.status().header
        first.terminate()
        code, printed = roll_back(first, saved)
        assert code == 1
        assert re.search(r"n2 \(", printed)

        second.terminate()
        code, printed = roll_back(first, saved)
        assert code == 0, printed
        (aside,) = first.address.data_dir.glob("before-restore-*")
        assert f"kept in {aside}" in printed
        first.start()
        after = first.client.status().header
        assert after.cluster_id != before.cluster_id
        assert after.member_id == before.member_id
        assert first.client.get(POD) == b"good"
        assert first.client.revision() > max(seen, RECOVERY_REVISION_STEP)
        with pytest.raises(RpcFailed, match="compacted"):
            first.client.call(rpc.RangeRequest(key=POD, revision=seen))

        second.start(wait=False)
        assert second.wait_exit(60.0) == 1
        assert b"permanently removed" in second.log()
        first.terminate()
        second.start(wait=False)
        assert second.wait_exit(60.0) == 1  # it remembers the removal
        first.start()
        second.address.data_dir.rename(tmp_path / "second")
        second.start()
        assert second.client.get(POD) == b"good"


@pytest.mark.long
@pytest.mark.requires(ROOT_USER, MOUNTS)
def test_root_rolls_back_a_service_on_a_full_mount_point(tmp_path: Path) -> None:
    with Cluster(size=1) as cluster:
        (member,) = cluster.members
        data = member.address.data_dir
        data.mkdir(parents=True)
        assert run(["mount", "-t", "tmpfs", "-o", "size=200m", "tmpfs", str(data)]).returncode == 0
        try:
            member.start()
            member.client.put(b"key", b"good")
            saved, revision = save(member, tmp_path / "saved.zip"), member.client.revision()
            member.client.put(b"key", b"bad")
            member.terminate()
            for spare in data.glob("raft/*.tmp"):  # opening the log would free their space
                spare.unlink()
            with (data / "filler").open("wb") as filler:
                os.posix_fallocate(filler.fileno(), 0, shutil.disk_usage(data).free - (16 << 10))
            for path in (data, *data.rglob("*")):
                os.chown(path, SERVICE_USER, SERVICE_USER)
            names = sorted(os.listdir(data))
            code, printed = roll_back(member, saved)
            assert code == 1
            assert "Traceback" not in printed
            assert sorted(os.listdir(data)) == names

            (data / "filler").unlink()
            for _ in range(2):
                code, printed = roll_back(member, saved)
                assert code == 0, printed
            assert "already complete" in printed
            assert len(list(data.glob("before-restore-*"))) == 1
            owners = {(path.stat().st_uid, path.stat().st_gid) for path in data.rglob("*")}
            assert owners == {(SERVICE_USER, SERVICE_USER)}
            member.start()
            assert (member.client.get(b"key"), member.client.revision() > revision + 1) == (b"good", True)
        finally:
            member.close()
            run(["umount", "--lazy", str(data)])


@pytest.mark.long
def test_a_member_with_a_damaged_log_and_database_can_be_rolled_back(tmp_path: Path) -> None:
    with Cluster(size=1) as cluster:
        (member,) = cluster.start().members
        member.client.put(POD, b"good")
        saved = save(member, tmp_path / "saved.zip")
        member.terminate()
        data = member.address.data_dir
        for path in (*data.glob("raft/*.seg"), *data.glob("db/*/etcd.sqlite")):
            path.write_bytes(b"damaged" * 1000)
        code, printed = roll_back(member, saved)
        assert (code, "--restore-auth" in printed, list(data.glob("before-restore-*"))) == (1, True, [])
        code, printed = roll_back(member, saved, "--restore-auth")
        assert code == 0, printed
        assert "recently added members cannot be checked" in printed
        member.start()
        assert member.client.get(POD) == b"good"


@pytest.mark.long
def test_every_kind_of_restore_takes_a_point_from_a_backup_directory(tmp_path: Path) -> None:
    backups = tmp_path / "backups"
    options = Options(extra=(f"--snapshot-dir={backups}", "--snapshot-changes=200ms"))
    with Cluster(Dqlite(), 1, options=options) as cluster:
        (member,) = cluster.start().members
        saved = eventually(lambda: list(backups.glob("*.zip")), "the base snapshot is taken")[0]
        member.client.put(b"key", b"good")
        revision = member.client.revision()
        member.client.put(b"key", b"bad")
        member.terminate()
        for source, flag, expected in (
            (saved, f"--restore-revision={revision}", "is not a backup directory"),
            (backups, "--restore-until=recently", "--restore-until: "),
            (backups, "--restore-timeline=abc", "has no timeline abc"),
            (backups, f"--restore-identity={tmp_path}/absent", "absent"),
        ):
            code, printed = roll_back(member, source, flag)
            assert (code != 0, expected in printed) == (True, True), printed

        for flags, value in (((), b"bad"), ((f"--restore-revision={revision}",), b"good")):
            with Cluster(size=1) as new:
                new.members[0].command += [f"--restore={backups}", *flags]
                assert new.start().members[0].client.get(b"key") == value
        with Cluster(size=1) as new:
            data = new.members[0].address.data_dir
            snapshot("restore", str(backups), f"--revision={revision}", f"--data-dir={data}")
            assert new.start().members[0].client.get(b"key") == b"good"
        code, printed = roll_back(member, backups, f"--restore-revision={revision}")
        assert code == 0, printed
        member.start()
        assert (member.client.get(b"key"), member.client.revision() > revision + 1) == (b"good", True)


def test_a_stale_snapshot_is_restored_with_a_warning(tmp_path: Path) -> None:
    path = str(tmp_path / "stale.zip")
    snapshot_file.write_snapshot(
        path, snapshot_file.SnapshotOrigin("1", 1, 9, 1, 1.7e9, stale=True), [keyspace(tmp_path / "k")]
    )
    done = run_snapshot("restore", path, f"--data-dir={tmp_path}/data")
    assert (done.returncode, "acknowledged writes may be missing" in done.stderr) == (0, True)
