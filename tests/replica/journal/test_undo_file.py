"""The undo file saves the pages that a checkpoint overwrites, for recovery after a crash."""

from __future__ import annotations

from random import Random

import pytest

from dqlite_py.errors import DiskFailed
from dqlite_py.replica.journal.undo_file import UndoFile
from tests.kit.simulation.disk import PowerCut, SimulatedDisk, no_space

PAGE = 512
PATH = "/data/one.undo"


def page(number: int, base: int = 0) -> bytes:
    return bytes([number % 256, base % 256]) * (PAGE // 2)


def disk() -> SimulatedDisk:
    made = SimulatedDisk(Random(1))
    made.mkdir("/data")
    return made


def found(disk: SimulatedDisk, base: int) -> dict[int, bytes]:
    return dict(UndoFile(disk, PATH, PAGE).saved_pages(base))


def test_pages_survive_a_power_cut_and_are_valid_only_for_their_base() -> None:
    world = disk()
    undo = UndoFile(world, PATH, PAGE)
    assert found(world, 7) == {}
    undo.save(7, range(1, 2000), page)
    world.crash()
    assert found(world, 7) == {number: page(number) for number in range(1, 2000)}
    assert found(world, 8) == {}


def test_the_first_saved_image_is_kept_until_the_base_changes() -> None:
    """An incomplete checkpoint may have overwritten the page since."""
    world = disk()
    undo = UndoFile(world, PATH, PAGE)
    undo.save(7, [1, 2], page)
    undo.save(7, [1, 2, 3], lambda number: page(number, 9))
    assert found(world, 7) == {1: page(1), 2: page(2), 3: page(3, 9)}
    undo.save(9, [1], lambda number: page(number, 9))
    assert found(world, 9) == {1: page(1, 9)}
    assert found(world, 7) == {}
    undo.clear()
    assert found(world, 9) == {}
    assert world.files()[PATH] == b""


def test_a_page_that_the_file_does_not_have_is_left_out() -> None:
    world = disk()
    undo = UndoFile(world, PATH, PAGE)
    undo.save(7, [1, 2], lambda number: b"" if number == 1 else page(2))
    undo.save(7, [1], page)
    assert found(world, 7) == {2: page(2)}


def test_a_power_cut_at_any_operation_leaves_complete_pages_or_none() -> None:
    for cut in range(9):
        world = disk()
        undo = UndoFile(world, PATH, PAGE)
        undo.save(7, range(1, 700), page)
        world.cut_power_at = world.changes + cut
        try:
            undo.save(8, range(1, 900), lambda number: page(number, 8))
        except PowerCut:
            world.crash()
            assert all(image == page(number, 8) for number, image in found(world, 8).items())
            assert all(image == page(number) for number, image in found(world, 7).items())
        else:
            assert len(found(world, 8)) == 899


def test_restored_pages_are_not_offered_again_and_the_file_stays_usable() -> None:
    world = disk()
    UndoFile(world, PATH, PAGE).save(7, range(1, 2000), page)
    undo = UndoFile(world, PATH, PAGE)
    assert dict(undo.saved_pages(7))
    undo.invalidate()
    assert found(world, 7) == {}
    undo.save(7, [3], page)
    world.crash()
    assert found(world, 7) == {3: page(3)}


def test_a_disk_error_is_reported() -> None:
    world = disk()
    undo = UndoFile(world, PATH, PAGE)
    undo.save(7, [1], page)
    world.fault = lambda *_: OSError(5, "Input/output error")
    for failing in (lambda: undo.save(7, [2], page), undo.clear, lambda: found(world, 7)):
        with pytest.raises(DiskFailed):
            failing()


def test_invalidation_tolerates_a_full_disk_but_no_other_error() -> None:
    world = disk()
    UndoFile(world, PATH, PAGE).save(7, [1], page)
    undo = UndoFile(world, PATH, PAGE)
    assert dict(undo.saved_pages(7))
    world.fault = lambda operation, _: no_space() if operation == "pwrite" else None
    undo.invalidate()
    assert found(world, 7) == {1: page(1)}
    world.fault = lambda *_: OSError(5, "Input/output error")
    with pytest.raises(DiskFailed):
        undo.invalidate()
