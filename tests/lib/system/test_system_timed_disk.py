"""``SyncTimingDisk`` reports the latency of syncs, and large syncs proceed in timed steps."""

from __future__ import annotations

import ctypes
import errno
import random
from contextlib import closing, nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest

from dqlite_py.lib.disk_activity import FLUSH_STEP_BYTES
from dqlite_py.lib.system.disk import OsDisk, SyncTimingDisk


def test_only_syncs_under_the_directory_are_reported(tmp_path: Path) -> None:
    seconds: list[float] = []
    disk = SyncTimingDisk(f"{tmp_path}/raft", seconds.append)
    for directory in ("raft", "raft-not"):
        disk.mkdir(f"{tmp_path}/{directory}")
        file = disk.open(f"{tmp_path}/{directory}/file", create=True)
        file.pwrite(b"x", 0)
        file.fdatasync()
        file.close()
    assert len(seconds) == 1
    assert seconds[0] >= 0


def test_a_large_sync_reports_progress_in_steps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disk, sizes, data = OsDisk(), [], random.Random(0).randbytes(5 * FLUSH_STEP_BYTES + 1)
    end = disk.activity.end
    monkeypatch.setattr(disk.activity, "end", lambda operation: sizes.append(operation.sync_bytes) or end(operation))
    with closing(disk.open(f"{tmp_path}/file", create=True)) as file:
        file.pwrite(data, 7)
        file.fdatasync()
        file.fdatasync()
        assert file.pread(len(data) + 1, 7) == data
    assert sizes == [*[FLUSH_STEP_BYTES] * 4, FLUSH_STEP_BYTES + 1, 0]
    assert disk.activity.pending_s == 0


@pytest.mark.parametrize("is_supported", [True, False])
@pytest.mark.parametrize("number", [errno.EIO, errno.ENOSPC, errno.ENOSYS, errno.EINVAL, errno.ENOTSUP, errno.EPERM])
def test_a_failed_step_fails_the_sync_unless_the_system_refuses_the_call_itself(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int, is_supported: bool
) -> None:
    def sync_file_range(_descriptor: int, _offset: object, _length: object, flags: int) -> int:
        ctypes.set_errno(number)
        return 0 if is_supported and not flags else -1

    monkeypatch.setattr(ctypes, "CDLL", lambda *_, **__: SimpleNamespace(sync_file_range=sync_file_range))
    with closing(OsDisk().open(f"{tmp_path}/file", create=True)) as file:
        file.pwrite(bytes(3 * FLUSH_STEP_BYTES), 0)
        with pytest.raises(OSError, match=f"Errno {number}") if is_supported else nullcontext():
            file.fdatasync()
