"""The bootstrap files: round trips, detection of damage, and power cuts."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

import pytest

from dqlite_py.cluster import initial_state as origins
from dqlite_py.cluster.initial_state import ClusterOrigin, MemberWithoutData
from dqlite_py.errors import CorruptFile
from dqlite_py.replica.contract import Member
from dqlite_py.replica.journal.datadir import CLUSTER_ORIGIN_FILE, DISK_ID_FILE, MISSING_MEMBER_FILE, DataDir
from tests.kit.simulation.disk import PowerCut, SimulatedDisk

MEMBERS = (
    Member(2**64 - 1, "nä", ("http://a:1", "http://a:2"), ("http://a:3",), False),
    Member(7, "n2", ("http://b:1",), ("http://b:3",), False),
)
ORIGIN = ClusterOrigin(2**64 - 2, MEMBERS, {2**64 - 1: b"a" * 16, 7: b"b" * 16}, admits_by_certificate=True)

MISSED = MemberWithoutData(2**64 - 1, 5, (("http://a:1", "http://a:2"), ("http://b:1",)))

READERS: dict[str, Callable[[DataDir], object]] = {
    DISK_ID_FILE: lambda datadir: origins.ensure_disk_id(datadir, Random(2).randbytes),
    CLUSTER_ORIGIN_FILE: origins.load_origin,
    MISSING_MEMBER_FILE: origins.load_lost_data_marker,
}


def directory() -> tuple[SimulatedDisk, DataDir]:
    disk = SimulatedDisk(Random(1))
    return disk, DataDir.open(disk, "/d")


def written() -> tuple[SimulatedDisk, DataDir]:
    disk, datadir = directory()
    origins.ensure_disk_id(datadir, Random(1).randbytes)
    origins.store_origin(datadir, ORIGIN)
    origins.store_lost_data_marker(datadir, MISSED)
    return disk, datadir


def test_the_files_round_trip() -> None:
    _, datadir = written()
    assert origins.load_origin(datadir) == ORIGIN
    assert origins.load_lost_data_marker(datadir) == MISSED
    assert origins.ensure_disk_id(datadir, Random(2).randbytes) == Random(1).randbytes(16)
    assert ORIGIN.founder_with_disk_id(b"b" * 16) == MEMBERS[1]
    assert ORIGIN.founder_with_disk_id(b"c" * 16) is None


def test_a_new_member_removes_its_bootstrap_files_but_keeps_the_origin() -> None:
    _, datadir = written()
    assert origins.has_bootstrap_files(datadir)
    origins.remove_bootstrap_files(datadir)
    assert not origins.has_bootstrap_files(datadir)
    assert origins.load_origin(datadir) == ORIGIN
    origins.store_origin(datadir, None)
    assert origins.load_origin(datadir) is None


@pytest.mark.parametrize("name", READERS)
def test_any_flipped_byte_is_detected(name: str) -> None:
    disk, datadir = written()
    for offset in range(len(disk.files()[f"/d/{name}"])):
        disk.flip(f"/d/{name}", offset, 1)
        with pytest.raises(CorruptFile, match=name):
            READERS[name](datadir)
        disk.flip(f"/d/{name}", offset, 1)
    READERS[name](datadir)


def test_a_returned_disk_id_survives_any_power_cut() -> None:
    for cut in range(12):
        disk, datadir = directory()
        disk.cut_power_at = disk.changes + cut
        returned_id = None
        try:
            returned_id = origins.ensure_disk_id(datadir, Random(1).randbytes)
        except PowerCut:
            assert cut < 11
        disk.crash()
        found = origins.ensure_disk_id(DataDir.open(disk, "/d"), Random(2).randbytes)
        assert returned_id in {None, found}
