"""A disk is overdue when its operations take too long for their size, and not when it is merely busy."""

from __future__ import annotations

import math

import pytest

from dqlite_py.lib.disk_activity import FLUSH_STEP_BYTES, STALL_S, DiskActivity


class TimedDisk(DiskActivity):
    def __init__(self) -> None:
        self.time_s = 100.0
        super().__init__(lambda: self.time_s)

    def sync(self, duration_s: float, size_bytes: int = 0) -> None:
        operation = self.begin(size_bytes)
        self.time_s += duration_s
        assert self.end(operation) == pytest.approx(duration_s)


def test_large_syncs_that_keep_completing_are_never_overdue() -> None:
    disk = TimedDisk()
    for _ in range(100):
        disk.sync(1.0, FLUSH_STEP_BYTES)
        assert disk.overdue_s == 0


@pytest.mark.parametrize("sizes", [(0, FLUSH_STEP_BYTES), (FLUSH_STEP_BYTES, 0)])
def test_a_small_sync_may_wait_for_a_large_one_that_shares_the_device(sizes: tuple[int, int]) -> None:
    disk = TimedDisk()
    operations = [disk.begin(size) for size in sizes]
    disk.time_s += 1.0
    assert disk.overdue_s == 0
    for operation in operations:
        disk.end(operation)
    assert disk.overdue_s == 0


def test_a_long_queue_is_no_stall_while_it_advances() -> None:
    disk = TimedDisk()
    for operation in [disk.begin(FLUSH_STEP_BYTES) for _ in range(8)]:
        disk.time_s += 0.75
        assert (disk.overdue_s, disk.pending_s) == (0, 0.75)
        disk.end(operation)


@pytest.mark.parametrize("size_bytes", [None, 0, 1 << 30])
def test_an_operation_of_any_size_is_overdue_in_a_stall_although_others_complete(size_bytes: int | None) -> None:
    disk = TimedDisk()
    disk.begin(size_bytes)
    disk.time_s += STALL_S
    disk.run(int)
    disk.sync(0.0)
    assert disk.overdue_s == disk.pending_s == STALL_S


def test_late_syncs_add_up_until_one_is_on_time() -> None:
    disk = TimedDisk()
    for count in range(1, 5):
        disk.sync(0.5)
        disk.run(int)
        disk.time_s += 1.0
        assert (disk.overdue_s, disk.pending_s) == (0.5 * count, 0)
    disk.sync(0.01)
    assert disk.overdue_s == 0


def test_concurrent_late_syncs_count_once() -> None:
    disk = TimedDisk()
    first = disk.begin(0)
    disk.sync(0.5)
    disk.end(first)
    assert disk.overdue_s == 0.5


def test_an_idle_disk_is_not_judged_by_old_syncs() -> None:
    disk = TimedDisk()
    disk.sync(30.0)
    disk.time_s += 5.0
    assert disk.overdue_s == 0
    disk.sync(0.5)
    assert disk.overdue_s == 0.5


def test_a_failed_operation_has_ended() -> None:
    disk = TimedDisk()
    with pytest.raises(ValueError, match="invalid literal"):
        disk.run(int, "x")
    disk.time_s += 60.0
    assert disk.pending_s == 0


def test_the_delay_has_no_bound_until_an_overdue_sync_has_ended() -> None:
    disk = TimedDisk()
    operation = disk.begin(0)
    disk.time_s += 0.1
    assert disk.max_delay_s == 0
    disk.time_s += 0.7
    assert disk.max_delay_s == math.inf
    disk.end(operation)
    disk.begin(0)
    disk.time_s += 0.5
    assert disk.max_delay_s == pytest.approx(0.8)


def test_a_delay_outlasts_a_punctual_sync_but_not_a_long_rest() -> None:
    disk = TimedDisk()
    disk.sync(0.8)
    disk.sync(0.8, FLUSH_STEP_BYTES)
    assert (disk.overdue_s, disk.max_delay_s) == (0, pytest.approx(0.8))
    disk.time_s += 10.0
    assert disk.max_delay_s == 0
