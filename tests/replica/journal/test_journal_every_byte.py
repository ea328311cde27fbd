"""Damage at every byte of the log is refused, or loses only unacknowledged data."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from random import Random

import pytest

from dqlite_py.errors import CorruptFile, Fatal
from dqlite_py.replica.journal import RaftStorage, manifest
from tests.kit.models.log_model import DIRECTORY, LOG, SMALL, ExpectedLog, ModeledLog, payload, read_all
from tests.kit.simulation.disk import PowerCut, SimulatedDisk

MASKS = (0x01, 0x80, 0xFF)
EVERYTHING = pytest.param(1, marks=pytest.mark.long, id="every-byte")
SAMPLED = pytest.param(29, id="sampled")


def scene() -> ModeledLog:
    """Return a log with votes, a replaced suffix, segments, a compaction and long zero runs."""
    log = ModeledLog(SimulatedDisk(Random(1)))
    random = Random(2)
    log.vote(1, 1)
    for index in range(1, 9):
        log.append(index, 1, [random.randbytes(200 + 40 * index)])
    log.commit(4)
    log.append(6, 2, [bytes(900), random.randbytes(300)], vote=3)
    log.commit(7)
    log.compact(2)
    for index in range(8, 16):
        log.append(index, 2, [random.randbytes(20 * index), b""])
        log.append(index + 1, 2, [bytes(260)])
    log.store_commit_index()
    log.vote(3, 2)
    return log


def after_install() -> ModeledLog:
    """Return a log that was restarted after a received snapshot, without its earlier segments."""
    log = ModeledLog(SimulatedDisk(Random(3)))
    log.append(1, 1, [b"old" * 50, b"older" * 60])
    log.install(40, 2)
    log.append(41, 2, [b"new" * 100, bytes(300)])
    log.commit(41)
    log.store_commit_index()
    return log


SCENES = {"grown": scene, "installed": after_install}


def content(disk: SimulatedDisk) -> ExpectedLog:
    """Recover the log on ``disk`` and return its content. Raises the errors of a server's start."""
    found = manifest.load(disk, DIRECTORY)
    if found is None:
        raise CorruptFile(path=f"{DIRECTORY}/manifest", detail="missing")
    storage = RaftStorage.open(disk, LOG, found, SMALL, create=False)
    state = storage.initial_state()[0]
    return ExpectedLog(found, read_all(storage), state.term, state.vote, state.commit, durable_commit=state.commit)


def try_start(disk: SimulatedDisk, path: str) -> ExpectedLog | None:
    """Return the recovered content, or None if the start is refused.

    A refusal must name the file and change nothing.
    """
    before = disk.files()
    try:
        return content(disk)
    except Fatal as refusal:
        text = str(refusal)
        assert path in text or text.startswith(f"{LOG} "), text
        assert "\n" not in text
        assert disk.files() == before
        return None


def newest_segment(disk: SimulatedDisk) -> str:
    return max(path for path in disk.files() if path.endswith(".seg"))


def places(length: int, used: int, step: int) -> Iterator[int]:
    """Return the offsets to damage: the first and last used bytes, and every ``step``-th."""
    edges = {*range(min(64, length)), *range(max(0, used - 48), min(used + 8, length))}
    yield from sorted(edges | set(range(0, length, step)))


@pytest.mark.parametrize("name", SCENES)
@pytest.mark.parametrize("step", [SAMPLED, EVERYTHING])
def test_a_flipped_byte_is_refused_or_was_never_written(name: str, step: int) -> None:
    disk = SCENES[name]().disk
    whole = content(disk.copy(Random(0)))
    refused = kept = 0
    for path, data in disk.files().items():
        used = len(data.rstrip(b"\0"))
        for offset in places(len(data), used, step):
            for mask in MASKS:
                damaged = disk.copy(Random(0))
                damaged.flip(path, offset, mask)
                found = try_start(damaged, path)
                if found is None:
                    refused += 1
                    continue
                kept += 1
                assert found == whole, (path, offset, mask)
                assert path.endswith(".tmp") or offset >= used, (path, offset, mask)
    assert refused > 100
    assert kept > 10


@pytest.mark.parametrize("name", SCENES)
@pytest.mark.parametrize("step", [SAMPLED, EVERYTHING])
def test_a_truncated_file_is_refused(name: str, step: int) -> None:
    disk = SCENES[name]().disk
    whole = content(disk.copy(Random(0)))
    for path, data in disk.files().items():
        used = len(data.rstrip(b"\0"))
        for length in places(len(data), used, step):
            damaged = disk.copy(Random(0))
            damaged.cut_file(path, length)
            found = try_start(damaged, path)
            assert found is None or (path.endswith(".tmp") and found == whole), (path, length)


@pytest.mark.parametrize("name", SCENES)
def test_a_missing_file_is_refused(name: str) -> None:
    disk = SCENES[name]().disk
    whole = content(disk.copy(Random(0)))
    newest = newest_segment(disk)
    for path in disk.files():
        damaged = disk.copy(Random(0))
        damaged.unlink(path)
        found = try_start(damaged, path)
        if path == newest and found is not None:
            # Undetectable (see DESIGN.md): nothing else refers to the newest segment.
            assert name == "grown"
            assert found.last < whole.last
            continue
        assert found is None or (path.endswith(".tmp") and found == whole), path


def test_a_zeroed_sector_loses_data_only_if_it_is_the_last_one() -> None:
    """This is undetectable (see DESIGN.md): zeros in the last batch look like a torn write."""
    log = scene()
    disk = log.disk
    whole = content(disk.copy(Random(0)))
    newest = newest_segment(disk)
    last_sector = (len(disk.files()[newest].rstrip(b"\0")) - 1) // 512 * 512
    lost = 0
    for path, data in disk.files().items():
        for at in range(0, len(data), 512):
            if not any(data[at : at + 512]):
                continue
            damaged = disk.copy(Random(0))
            damaged.open(path).pwrite(bytes(min(512, len(data) - at)), at)
            found = try_start(damaged, path)
            if found is not None and found != whole:
                lost += 1
                assert (path, at) == (newest, last_sector)
    assert lost == 1


def torn(seed: int) -> tuple[SimulatedDisk, ExpectedLog, ExpectedLog]:
    """Return a disk whose last batch a power cut tore, and the log without and with the batch."""
    random = Random(seed)
    log = scene()
    log.commit(9)
    before = log.before
    log.disk.cut_power_at = log.disk.changes + 1  # written, not synced
    try:
        log.append(before.last + 1, 3, [payload(random), random.randbytes(1300)])
    except PowerCut:
        after = log.after
    else:
        raise AssertionError("the power was not cut")
    log.disk._random = random
    log.disk.crash()
    return log.disk, before, after


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("step", [pytest.param(31, id="sampled"), EVERYTHING])
def test_a_flipped_byte_next_to_a_torn_batch_loses_nothing_acknowledged(seed: int, step: int) -> None:
    disk, before, after = torn(seed)
    found = content(disk.copy(Random(0)))
    assert found.entries in (before.entries, after.entries)
    dropped = refused = 0
    for path, data in disk.files().items():
        used = len(data.rstrip(b"\0"))
        for offset in places(len(data), used, step):
            for mask in MASKS:
                damaged = disk.copy(Random(0))
                damaged.flip(path, offset, mask)
                found = try_start(damaged, path)
                if found is None:
                    refused += 1
                    continue
                dropped += found.entries == before.entries
                assert found.entries in (before.entries, after.entries), (path, offset, mask)
                assert (found.term, found.vote) == (3, 2)
                assert found.manifest == before.manifest
                assert found.commit >= before.durable_commit
    assert refused


def test_the_model_matches_the_written_log() -> None:
    for build in SCENES.values():
        log = build()
        expected = log.before
        found = content(log.disk)
        assert found == replace(expected, durable_commit=found.commit)
