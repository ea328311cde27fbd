"""The checksum file returns exactly the stored checksums, or none."""

from __future__ import annotations

import errno
import random
from array import array

import pytest

from dqlite_py.replica.journal.base_index import BaseIndex
from dqlite_py.replica.journal.checksum_file import ChecksumFile
from tests.kit.simulation.disk import PowerCut, SimulatedDisk

PATH = "/db/one.sums"
COPY = f"{PATH}-copy"


def disk_of(seed: int) -> SimulatedDisk:
    disk = SimulatedDisk(random.Random(seed))
    disk.mkdir("/db")
    disk.sync_dir("/")
    return disk


def change(rng: random.Random, sums: array[int]) -> set[int]:
    """Change some pages as a checkpoint does. The file may grow or shrink."""
    page_count = max(1, len(sums) + rng.choice((-30, -1, 0, 0, 1, 40, 400)))
    added = range(len(sums) + 1, page_count + 1)
    del sums[page_count:]
    sums.extend([0] * len(added))
    changed = {rng.randrange(1, page_count + 1) for _ in range(rng.randrange(40))} | {*added}
    for number in changed:
        sums[number - 1] = rng.randrange(1, 1 << 32)
    return changed | {page_count + 5}  # written, but truncated before it was stored


@pytest.mark.parametrize("seed", range(12))
def test_stored_checksums_are_loaded(seed: int) -> None:
    rng, disk, sums = random.Random(seed), disk_of(seed), array("I")
    file = ChecksumFile(disk, PATH)
    for index in range(1, 80):
        file.store(BaseIndex(index, index), sums, change(rng, sums))
        if rng.random() < 0.3:
            file = ChecksumFile(disk, PATH)
            assert file.load(BaseIndex(index, index)) == sums
    assert len(disk.read(PATH)) < 8 * len(sums) + (80 << 10), "outdated sums are left behind"


@pytest.mark.parametrize("seed", range(40))
def test_a_power_cut_leaves_the_last_state_or_the_one_before(seed: int) -> None:
    rng, disk, sums = random.Random(seed), disk_of(seed), array("I")
    file, stored = ChecksumFile(disk, PATH), 0
    file.store(BaseIndex(0, 0), sums, ())
    for index in range(1, 12):
        before = array("I", sums)
        changed = change(rng, sums)
        disk.cut_power_at = disk.changes + rng.randrange(1, 9)
        try:
            file.store(BaseIndex(index, index), sums, changed)
            disk.cut_power_at, stored = None, index
            continue
        except PowerCut:
            disk.crash()
        file = ChecksumFile(disk, PATH)
        found = file.load(BaseIndex(stored, stored))
        assert not file.repair_action, "a power cut is taken for damage"
        assert found in (before, sums)
        sums = found


def put(disk: SimulatedDisk, path: str, data: bytes) -> None:
    if disk.exists(path):
        disk.unlink(path)
    file = disk.open(path, create=True)
    file.pwrite(data, 0)
    file.close()


@pytest.mark.parametrize("damaged_path", [PATH, COPY])
def test_any_changed_byte_in_one_of_the_two_files_loses_nothing(damaged_path: str) -> None:
    """Both files are repaired immediately, so the next damage may be in the other file."""
    rng, disk, sums = random.Random(1), disk_of(1), array("I")
    file = ChecksumFile(disk, PATH)
    for index in (1, 2, 3, 3):  # the last has the same base, as after computing missing checksums
        file.store(BaseIndex(index, index), sums, change(rng, sums))
    whole = disk.read(PATH)
    assert disk.read(COPY) == whole
    for offset in range(len(whole)):
        damaged = bytearray(whole)
        damaged[offset] ^= 1 << rng.randrange(8)
        put(disk, damaged_path, bytes(damaged))
        file = ChecksumFile(disk, PATH)
        assert file.load(BaseIndex(3, 3)) == sums, offset
        assert bool(file.repair_action) == (damaged_path == PATH)
        assert disk.read(PATH) == disk.read(COPY) == whole
    file.store(BaseIndex(4, 4), sums, change(rng, sums))
    assert ChecksumFile(disk, PATH).load(BaseIndex(4, 4)) == sums
    assert disk.read(PATH) == disk.read(COPY)


def test_a_full_disk_does_not_prevent_loading_valid_checksums() -> None:
    rng, disk, sums = random.Random(1), disk_of(1), array("I")
    ChecksumFile(disk, PATH).store(BaseIndex(1, 1), sums, change(rng, sums))
    put(disk, PATH, b"DQPS")
    disk.fault = lambda operation, path: (
        OSError(errno.ENOSPC, "no space left on device", path) if operation == "pwrite" else None
    )
    file = ChecksumFile(disk, PATH)
    assert file.load(BaseIndex(1, 1)) == sums
    assert disk.read(PATH) == b"DQPS"
    disk.fault = None
    file.store(BaseIndex(2, 2), sums, change(rng, sums))
    assert disk.read(PATH) == disk.read(COPY)
    assert ChecksumFile(disk, PATH).load(BaseIndex(2, 2)) == sums


def test_any_changed_byte_in_both_files_is_detected() -> None:
    rng, disk, sums = random.Random(1), disk_of(1), array("I")
    file = ChecksumFile(disk, PATH)
    for index in range(1, 4):
        file.store(BaseIndex(index, index), sums, change(rng, sums))
    whole = disk.read(PATH)
    for offset in range(len(whole)):
        damaged = bytearray(whole)
        damaged[offset] ^= 1 << rng.randrange(8)
        put(disk, PATH, bytes(damaged))
        put(disk, COPY, bytes(damaged))
        file = ChecksumFile(disk, PATH)
        assert file.load(BaseIndex(3, 3)) is None, offset
        assert file.repair_action.startswith("recomputed")


def test_checksums_of_an_older_state_are_ignored() -> None:
    """This happens when a version without checksums has written the database since."""
    disk, sums = disk_of(1), array("I", [1, 2, 3])
    ChecksumFile(disk, PATH).store(BaseIndex(7, 5), sums, ())
    assert ChecksumFile(disk, PATH).load(BaseIndex(9, 5)) == sums, "nothing has changed since"
    file = ChecksumFile(disk, PATH)
    assert file.load(BaseIndex(9, 8)) is None
    assert not file.repair_action
    assert ChecksumFile(disk, "/db/none.sums").load(BaseIndex(1, 1)) is None


def test_the_entry_metadata_is_stored_with_its_base() -> None:
    disk, sums = disk_of(1), array("I", [1, 2, 3])
    file = ChecksumFile(disk, PATH)
    file.store(BaseIndex(7, 5, b"five"), sums, ())
    file.store(BaseIndex(9, 8, b"eight"), sums, (2,))
    for base, note in ((BaseIndex(7, 5), b"five"), (BaseIndex(9, 8), b"eight")):
        found = ChecksumFile(disk, PATH)
        assert found.load(base) == sums
        assert found.entry_metadata == note
    older = ChecksumFile(disk, PATH)  # a version without entry metadata has written since
    older.load(BaseIndex(12, 11))
    assert older.entry_metadata == b""
