"""The log and the state files on a disk without free space."""

from __future__ import annotations

import errno
from dataclasses import replace
from random import Random

import pytest

from dqlite_py.errors import DiskFailed, DiskFull
from dqlite_py.raft import Entry, EntryKind, HardState
from dqlite_py.replica.journal import AppendBatch, RaftStorage, manifest
from dqlite_py.replica.journal.reserve import DiskReserve
from dqlite_py.replica.journal.spare_segments import SpareSegmentPool
from tests.kit.models.log_model import DIRECTORY, LOG, START, ModeledLog, random_step, read_all
from tests.kit.simulation.disk import PowerCut, SimulatedDisk, no_space

_READING = ("pread", "read", "exists", "listdir", "size")
_BALLAST_BYTES = 64 << 10


def _disk() -> SimulatedDisk:
    disk = SimulatedDisk(Random(1))
    disk.capacity = 1 << 20
    return disk


def _fill_greedily(disk: SimulatedDisk) -> None:
    disk.fill()
    disk.greed = 1.0


def _prepare(storage: RaftStorage) -> None:
    """Prepare a spare segment, as far as space permits."""
    try:
        while storage.prepare_spare():
            pass
    except DiskFull:
        return


@pytest.mark.parametrize("seed", [*range(12), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(12, 120))])
def test_a_write_that_lacks_space_has_no_effect(seed: int) -> None:
    """Other writes follow the failed one, and a power cut may come at any point of them."""
    random, disk = Random(seed), SimulatedDisk(Random(seed))
    log = ModeledLog(disk)

    def fault(operation: str, path: str) -> OSError | None:
        is_hit = "/raft" in path and operation not in _READING and random.random() < 0.4
        return no_space() if is_hit else None

    for _ in range(60):
        model = log.before
        refused = [random.randbytes(random.choice((50, 900, 3000))) for _ in range(2)]
        disk.fault = fault
        try:
            log.append(model.last + 1, max(model.term, 1), refused)
        except DiskFull:
            disk.fault = None
            disk.evict(random.choice((0.0, 1.0)))
            if random.random() < 0.5:
                log.append(model.last + 1, max(model.term, 1), [b"shorter"])
            else:
                _cut_power_in_cleanup(log, random)
        disk.fault = None
        random_step(log, random)
        if random.random() < 0.3:
            disk.crash()
            log.reopen()
        assert read_all(log.storage) == log.before.entries


def _cut_power_in_cleanup(log: ModeledLog, random: Random) -> None:
    """Cut the power during the cleanup. The failed batch must then be complete or absent."""
    log.disk.cut_power_at = log.disk.changes + random.randrange(2)
    with pytest.raises(PowerCut):
        log.storage.write([AppendBatch()])
    log.disk.crash()
    log.reopen()


def test_the_commit_index_of_a_failed_write_is_not_stored_without_its_entries() -> None:
    log = ModeledLog(_disk())
    log.append(1, 1, [b"first"])
    _fill_greedily(log.disk)
    large = Entry(1, 2, EntryKind.NORMAL, Random(1).randbytes(9000))
    with pytest.raises(DiskFull):
        log.storage.write([AppendBatch([large], HardState(1, 1, 2))])
    assert log.storage.store_commit_index(1).hard_state == HardState(1, 1, 1)


def test_an_io_error_while_a_failed_write_is_erased_stops_the_log() -> None:
    log = ModeledLog(_disk())
    for code in (errno.ENOSPC, errno.EIO):
        error = OSError(code, "simulated")
        log.disk.fault = lambda operation, _, e=error: e if operation == "fdatasync" else None
        with pytest.raises(DiskFailed):
            log.vote(1, 1)
    log.disk.fault = None
    with pytest.raises(DiskFailed, match="Errno 5"):
        log.vote(1, 1)


def test_the_log_continues_in_its_own_blocks_while_another_program_takes_all_space() -> None:
    log = ModeledLog(_disk())
    _prepare(log.storage)
    _fill_greedily(log.disk)
    for index in range(1, 200):  # many times the size of all its files
        log.append(index, 1, [Random(index).randbytes(500)])
        _prepare(log.storage)
        start = replace(START, index=index, term=1)
        log.storage.publish_compact(log.storage.compact(start))()
    assert log.storage.last_index() == 199


def test_the_spare_segment_survives_restarts_on_a_full_disk() -> None:
    log = ModeledLog(_disk())
    _prepare(log.storage)
    _fill_greedily(log.disk)
    for _ in range(3):
        log.disk.crash()
        log.reopen()
        _prepare(log.storage)
    log.append(1, 1, [Random(1).randbytes(9000)])


def test_state_files_are_replaced_when_all_released_space_is_taken() -> None:
    disk = _disk()
    disk.mkdir(LOG)
    reserve = DiskReserve(disk, LOG, _BALLAST_BYTES)
    reserve.refill()
    _fill_greedily(disk)
    for index in range(1, 30):
        manifest.store(reserve.disk, DIRECTORY, replace(START, index=index))
        assert manifest.load(disk, DIRECTORY) == replace(START, index=index)
    disk.crash()
    assert manifest.load(disk, DIRECTORY) == replace(START, index=29)
    with pytest.raises(DiskFull):
        reserve.refill()
    disk.unfill()
    reserve.refill()
    assert reserve.is_fully_allocated
    assert reserve.ballast_size_bytes() == _BALLAST_BYTES


def test_the_ballast_is_released_only_as_far_as_needed() -> None:
    disk = _disk()
    disk.mkdir(LOG)
    reserve = DiskReserve(disk, LOG, _BALLAST_BYTES)
    reserve.refill()
    disk.fill()
    reserve.disk.open(f"{DIRECTORY}/file", create=True).pwrite(bytes(10 << 10), 0)
    assert reserve.ballast_size_bytes() == _BALLAST_BYTES - (10 << 10)
    assert not reserve.is_fully_allocated


def _disk_with_reserve() -> tuple[SimulatedDisk, DiskReserve]:
    disk = _disk()
    disk.mkdir(LOG)
    reserve = DiskReserve(disk, LOG, _BALLAST_BYTES)
    reserve.refill()
    return disk, reserve


def test_refilling_a_complete_reserve_writes_nothing() -> None:
    disk, reserve = _disk_with_reserve()
    changes = disk.changes
    reserve.refill()
    assert disk.changes == changes


def test_the_reserving_disk_shares_the_space_and_locks_of_the_underlying_disk() -> None:
    disk, reserve = _disk_with_reserve()
    assert reserve.disk.capacity_bytes(LOG) == disk.capacity
    assert reserve.disk.free_bytes(LOG) == disk.capacity - disk.used_bytes()
    unlock = reserve.disk.lock(f"{LOG}/lock")
    with pytest.raises(BlockingIOError):
        disk.lock(f"{LOG}/lock")
    unlock()


def test_a_write_reports_its_own_error_if_the_ballast_cannot_be_released() -> None:
    disk, reserve = _disk_with_reserve()
    disk.fill()
    disk.fault = lambda operation, _: OSError(errno.EIO, "simulated") if operation == "truncate" else None
    with pytest.raises(OSError, match=f"Errno {errno.ENOSPC}"):
        reserve.disk.open(f"{DIRECTORY}/file", create=True).pwrite(bytes(10 << 10), 0)


@pytest.mark.parametrize("taken_slots", [0, 1], ids=["alone", "another thread takes the first slot"])
def test_an_empty_file_is_created_when_no_inode_is_left(taken_slots: int) -> None:
    disk, reserve = _disk_with_reserve()
    rename_errors = iter([FileNotFoundError()] * taken_slots)

    def fault(operation: str, _path: str) -> OSError | None:
        if operation == "rename":
            return next(rename_errors, None)
        return no_space() if operation == "create" else None

    disk.fault = fault
    reserve.disk.open(f"{DIRECTORY}/file", create=True).pwrite(b"data", 0)
    assert disk.read(f"{DIRECTORY}/file") == b"data"


def test_the_ballast_is_not_released_for_a_segment_that_cannot_fit() -> None:
    disk, reserve = _disk_with_reserve()
    spares = SpareSegmentPool(disk, reserve, LOG, 4096, 4096)
    disk.fill()
    disk.fault = lambda operation, _: no_space() if operation == "create" else None
    with pytest.raises(DiskFull):
        spares.zero_next_chunk()
    with pytest.raises(DiskFull):
        spares.take(2 * _BALLAST_BYTES, 0)
    assert reserve.ballast_size_bytes() == _BALLAST_BYTES


def test_an_oversized_segment_is_shortened_and_zeroed_for_reuse() -> None:
    disk, reserve = _disk_with_reserve()
    spares = SpareSegmentPool(disk, reserve, LOG, 4096, 4096)
    disk.open(f"{LOG}/old", create=True).pwrite(b"x" * 9000, 0)
    spares.add_for_recycling(f"{LOG}/old")
    spares.zero_next_chunk()
    assert spares.take(4096, 0).path == f"{LOG}/old"
    assert disk.read(f"{LOG}/old") == bytes(4096)


def test_an_io_error_while_a_segment_is_renamed_for_reuse_stops_the_log() -> None:
    log = ModeledLog(_disk())
    for index in range(1, 4):
        log.append(index, 1, [Random(index).randbytes(9000)])
    _fill_greedily(log.disk)
    _prepare(log.storage)
    log.disk.fault = lambda operation, _: OSError(errno.EIO, "simulated") if operation == "rename" else None
    with pytest.raises(DiskFailed, match="Errno 5"):
        log.storage.compact(replace(START, index=3, term=1))
    log.disk.fault = None
    with pytest.raises(DiskFailed, match="Errno 5"):
        log.vote(2, 1)


def test_the_reserve_does_not_hide_a_lack_of_inodes() -> None:
    disk = _disk()
    disk.mkdir(DIRECTORY)
    reserving = DiskReserve(disk, DIRECTORY, _BALLAST_BYTES).disk
    assert reserving.has_free_inodes(DIRECTORY)
    disk.lacks_inodes = True
    assert not reserving.has_free_inodes(DIRECTORY)
