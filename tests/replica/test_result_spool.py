"""The temporary file of a query that outlives its client, or meets a full or failing disk."""

from __future__ import annotations

import errno
from random import Random

import pytest

from dqlite_py.errors import CopyRefused, DiskFailed, ReadInterrupted
from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.replica.core.free_space import SMALLEST_FLOORS
from dqlite_py.replica.storage.spool import ResultSpool
from tests.kit.simulation.disk import SimulatedDisk


def test_a_spool_that_is_closed_before_its_first_chunk_leaves_no_file(tmp_path):
    spool = ResultSpool(OsDisk(), str(tmp_path / "rows"), files=None, spawn=None)
    spool.close()
    with pytest.raises(ReadInterrupted):
        spool.append(b"rows")
    assert not list(tmp_path.iterdir())


def test_a_spool_does_not_use_the_space_that_is_reserved_for_the_log():
    disk = SimulatedDisk(Random(0))
    disk.free = SMALLEST_FLOORS.temporary_bytes + len(b"rows")
    spool = ResultSpool(disk, "/spool/rows", files=None, spawn=None)
    spool.append(b"rows")
    with pytest.raises(CopyRefused):
        spool.append(b"rows!")
    assert disk.files() == {"/spool/rows": b"rows"}


def test_a_disk_error_names_the_file_of_the_spool():
    disk = SimulatedDisk(Random(0))
    disk.fault = lambda *_: OSError(errno.EIO, "Input/output error")
    with pytest.raises(DiskFailed) as failed:
        ResultSpool(disk, "/spool/rows", files=None, spawn=None).append(b"rows")
    assert failed.value.path == "/spool/rows"
