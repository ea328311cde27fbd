"""Backups fail visibly while their share is not mounted. A tmpfs stands in for the share."""

from __future__ import annotations

import asyncio
import subprocess
from contextlib import ExitStack
from pathlib import Path
from random import Random

import pytest

from dqlite_py.backup.restore.targets import RecoveryTarget
from dqlite_py.backup.storage.files import SnapshotRefused
from dqlite_py.backup.storage.mounts import MountGuard
from dqlite_py.lib.config import SnapshotConfig
from tests.backup.archives import rewind_to
from tests.backup.fake_member import CLUSTER
from tests.backup.small_disks import leave_free, mounted
from tests.backup.writing_member import WritingMember, digests_in

SHARE_BYTES = 200 << 20


def refusal(guard: MountGuard) -> str:
    try:
        guard.check()
    except SnapshotRefused as error:
        return error.reason
    return ""


@pytest.mark.parametrize("seed", [1, 2])
def test_only_a_mount_that_was_seen_and_not_dismissed_is_required(tmp_path: Path, seed: int) -> None:
    random, share, record = Random(seed), tmp_path / "a share", tmp_path / "record"
    place = str(share if seed % 2 else share / "not/created")
    guard, is_mounted, is_expected = MountGuard(place, record), False, False
    with ExitStack() as mount:
        for action in random.choices(["toggle", "toggle", "restart", "delete", "damage", "reconfigure"], k=80):
            if action == "toggle":
                mount.close()
                if is_mounted := not is_mounted:
                    mount.enter_context(mounted(share, SHARE_BYTES))
            elif action == "delete" and not is_mounted:
                record.unlink(missing_ok=True)
            elif action != "delete":
                if action == "damage":
                    record.write_text(random.choice(["", "[]", f'{{"{place}": 1}}']))
                elif action == "reconfigure":
                    MountGuard(str(share / "other"), record).check()
                guard = MountGuard(place, record)
            is_expected = is_mounted or (is_expected and action in ("toggle", "restart"))
            reason = refusal(guard)
            assert (str(share) in reason and str(record) in reason) if is_expected and not is_mounted else not reason


def test_a_link_may_be_pointed_at_another_disk(tmp_path: Path) -> None:
    link = tmp_path / "link"
    guard = MountGuard(str(link), tmp_path / "record")
    with mounted(tmp_path / "share", SHARE_BYTES) as share:
        link.symlink_to(share)
        guard.check()
    assert str(share) in refusal(guard)
    link.unlink()
    link.symlink_to(tmp_path)
    assert not refusal(guard)


def test_a_full_data_disk_only_delays_the_record(tmp_path: Path) -> None:
    share = tmp_path / "share"
    with mounted(tmp_path / "data", 1 << 20) as data:
        guard = MountGuard(str(share), data / "record")
        for free_bytes in (0, 1 << 16):
            leave_free(data, free_bytes)
            with mounted(share, SHARE_BYTES):
                guard.check()
            assert str(share) in refusal(guard)
            assert bool(refusal(MountGuard(str(share), data / "record"))) == bool(free_bytes)


@pytest.mark.parametrize("interval_s", [0.0, 2.0])
def test_backups_fail_without_their_mount_and_catch_up_when_it_returns(tmp_path: Path, interval_s: float) -> None:
    member, share = WritingMember(Random(1), page_count=4), tmp_path / "share"
    member.data_dir = str(tmp_path)
    config = SnapshotConfig("0 0 * * *", directory=str(share / "edge"), archive_interval_s=interval_s)
    share.mkdir()

    def mount() -> None:
        subprocess.run(["mount", "--bind", disk, share], check=True)
        mounts.callback(subprocess.run, ["umount", "--lazy", share], check=True)

    async def toggle_between_writes() -> None:
        member.write(1)
        await asyncio.sleep(10)
        (mounts.close if share.is_mount() else mount)()
        member.write(2)

    with mounted(tmp_path / "disk", SHARE_BYTES) as disk, ExitStack() as mounts:
        mount()
        health = member.run(config, 60, toggle_between_writes)
        assert "snapshot-dir.mount" in health.snapshot_error  # although no snapshot is due
        assert health.archive_error == (health.snapshot_error if interval_s else "")
        health = member.run(config, 60, toggle_between_writes)
        assert (bool(health.snapshot_failures), health.snapshot_error, health.archive_error) == (True, "", "")
        if interval_s:
            newest = rewind_to(share / "edge", tmp_path / "out.zip", RecoveryTarget(timeline=CLUSTER))
            assert digests_in(newest) == member.digests()
    assert not [*share.iterdir()]
