"""A view of a database file can be closed while a checkpoint preserves its pages."""

from __future__ import annotations

import os
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing

import pytest

from dqlite_py.backup.formats.snapshot_file import PAGE_BYTES
from dqlite_py.errors import CopyAborted
from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.replica.sqlite.database import Database
from dqlite_py.replica.sqlite.frozen_file import FrozenResources
from dqlite_py.vfs.overflow import WalOverflow
from tests.backup.snapshots import table


def test_closing_a_view_and_deleting_its_directory_does_not_fail_a_checkpoint(tmp_path):
    disk, staging, closings = OsDisk(), str(tmp_path / "staging"), []

    def close_stage():
        view.close()
        disk.rmtree(staging)

    def require_space(_size_bytes):
        disk.mkdir(staging)
        closings.append(file_worker.submit(close_stage))
        wait(closings, timeout=0.2)  # the other thread gets as far as the view allows
        disk.free_bytes(staging)

    source = table(tmp_path / "app", 10)
    with closing(Database(source.path, page_size=PAGE_BYTES)) as database, ThreadPoolExecutor(1) as file_worker:
        store = WalOverflow(disk, f"{staging}/pages")
        view = database.freeze_file(FrozenResources(store, require_space, threading.Lock()))
        view.preserve([1])
        closings[0].result()
        with pytest.raises(CopyAborted):
            view.pread(PAGE_BYTES, 0)
    assert not os.path.exists(staging)
