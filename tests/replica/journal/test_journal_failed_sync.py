"""A sync fails or the process is killed, the next process starts, and power is lost later.

Everything that a start has read and acted on must survive that power failure, even if it came from
the page cache.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable
from contextlib import suppress
from itertools import product
from random import Random

import pytest

from dqlite_py.errors import DiskFailed
from dqlite_py.replica.journal.base_index import BaseIndex
from dqlite_py.replica.journal.checksum_file import ChecksumFile
from dqlite_py.replica.journal.datadir import DataDir, MemberIdentity
from tests.kit.models.log_model import DIRECTORY, ModeledLog, random_step
from tests.kit.simulation.disk import PowerCut, SimulatedDisk, failing_sync
from tests.kit.simulation.scenarios import LoseAllUnsynced
from tests.replica.journal.crash_script import CHANGES, script

SUMS = "/db/one.sums"


def restart(log: ModeledLog) -> None:
    """Open the data directory and the log as a server does, and compare with the model."""
    DataDir.open(log.disk, DIRECTORY).close()
    log.reopen()


def append_and_lose_power(log: ModeledLog) -> None:
    model = log.before
    log.append(model.last + 1, model.term + 1, [b"acknowledged"])
    log.disk.crash()
    restart(log)


def test_the_simulated_disk_drops_the_pages_of_a_failed_sync() -> None:
    for lose in (SimulatedDisk.evict, SimulatedDisk.crash):
        disk = SimulatedDisk(LoseAllUnsynced())
        file = disk.open("/file", create=True)
        disk.sync_dir("")
        file.pwrite(b"x" * 1024, 0)
        disk.fault = failing_sync()
        with pytest.raises(OSError, match="sync"):
            file.fdatasync()
        file.pwrite(b"y" * 512, 512)
        file.fdatasync()
        disk.kill()
        assert disk.read("/file") == b"x" * 512 + b"y" * 512
        lose(disk)
        assert disk.read("/file") == bytes(512) + b"y" * 512


@pytest.mark.parametrize("seed", range(3))
def test_writes_after_a_failure_of_any_sync_survive_a_power_cut(seed: int) -> None:
    for skipped in range(CHANGES):
        disk = SimulatedDisk(Random(1000 * seed + skipped))
        log = ModeledLog(disk)
        disk.fault = failing_sync(skipped=skipped, directories=True)
        try:
            script(log)
        except DiskFailed:
            disk.kill()
            restart(log)
            append_and_lose_power(log)
        else:
            assert skipped > 20, "the script has few syncs"
            return


@pytest.mark.parametrize("seed", range(3))
def test_data_left_by_a_killed_process_survives_a_power_cut_in_the_next_start(seed: int) -> None:
    for cut in range(CHANGES):
        random = Random(1000 * seed + cut)
        disk = SimulatedDisk(random)
        log = ModeledLog(disk)
        disk.cut_power_at = disk.changes + cut
        with pytest.raises(PowerCut):
            script(log)
        disk.kill()
        disk.cut_power_at = disk.changes + random.randrange(4, 16)
        with suppress(PowerCut):
            restart(log)
        disk.crash()
        restart(log)


@pytest.mark.parametrize("seed", range(4))
def test_an_installation_survives_a_kill_and_a_power_cut_at_any_two_operations(seed: int) -> None:
    for first, second in product(range(14), range(16)):
        disk = SimulatedDisk(Random(f"{seed}/{first}/{second}"))
        log = ModeledLog(disk)
        log.append(1, 1, [b"first"])
        disk.cut_power_at = disk.changes + first
        with suppress(PowerCut):
            log.install(20, 1)
        disk.kill()
        disk.cut_power_at = disk.changes + second
        with suppress(PowerCut):
            restart(log)
        disk.crash()
        restart(log)


@pytest.mark.parametrize("step", range(4))
def test_a_torn_tail_that_was_erased_only_in_the_page_cache_does_not_return(step: int) -> None:
    torn = 0
    for seed in range(30):
        disk = SimulatedDisk(Random(seed))
        log = ModeledLog(disk)
        disk.cut_power_at = disk.changes + 1  # between the write and its sync
        with pytest.raises(PowerCut):
            log.append(1, 1, [b"x" * 3000])
        disk.crash()
        disk.fault = failing_sync(skipped=step)
        try:
            restart(log)
        except DiskFailed:
            torn += 1
        disk.fault = None
        disk.kill()
        restart(log)
        log.append(log.before.last + 1, 1, [b"y" * 6000])  # starts a new segment
        append_and_lose_power(log)
    assert torn > 10


def run_with_faults(seed: int) -> None:
    """Interrupt random operations and starts by failed syncs, kills and power cuts."""
    random = Random(seed)
    disk = SimulatedDisk(random)
    log = ModeledLog(disk)
    for _ in range(20):
        if random.random() < 0.6:
            disk.fault = failing_sync(skipped=random.choice((0, 1, 4, 9)), directories=True)
        else:
            disk.cut_power_at = disk.changes + random.randrange(40)
        with suppress(DiskFailed, PowerCut):
            restart(log)
            disk.evict(random.choice((0.0, 1.0)))
            for _ in range(random.choice((0, 1, 30))):
                random_step(log, random)
        disk.fault = None
        random.choice((disk.kill, disk.kill, disk.crash))()
        disk.evict(random.choice((0.0, 0.0, 0.5)))
    restart(log)
    append_and_lose_power(log)


@pytest.mark.parametrize("seed", range(40))
def test_the_log_matches_the_model_under_failed_syncs_and_kills(seed: int) -> None:
    run_with_faults(seed)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(100, 5100, 100))
def test_the_log_matches_the_model_under_many_failed_syncs_and_kills(seed: int) -> None:
    for each in range(seed, seed + 100):
        print("seed", each)
        run_with_faults(each)


@pytest.mark.parametrize("failed_file", [0, 1])
def test_checksums_stored_after_a_failed_sync_survive_in_both_files(failed_file: int) -> None:
    disk = SimulatedDisk(LoseAllUnsynced())
    disk.mkdir("/db")
    old, new = BaseIndex(1, 1), BaseIndex(3, 3)
    sums_file, sums = ChecksumFile(disk, SUMS), array("I", range(1, 1001))
    sums_file.store(old, sums, ())
    disk.fault = failing_sync(skipped=failed_file)
    with pytest.raises(DiskFailed):
        sums_file.store(BaseIndex(2, 2), sums, range(1, 1001))
    disk.kill()
    sums_file = ChecksumFile(disk, SUMS)
    assert sums_file.load(old) == sums
    sums[0] = 7
    sums_file.store(new, sums, [1])
    disk.crash()
    assert disk.read(SUMS) == disk.read(f"{SUMS}-copy")
    assert ChecksumFile(disk, SUMS).load(new) == sums


def test_checksums_that_the_base_confirms_are_not_written_at_a_start() -> None:
    disk = SimulatedDisk(Random(0))
    disk.mkdir("/db")
    sums_file, sums = ChecksumFile(disk, SUMS), array("I", [5, 6])
    for index in (1, 2):
        sums_file.store(BaseIndex(index, index), sums, [1])
    changes = disk.changes
    assert ChecksumFile(disk, SUMS).load(BaseIndex(2, 2)) == sums
    assert disk.changes == changes


def test_the_copy_of_the_checksums_replaces_a_missing_file() -> None:
    disk = SimulatedDisk(Random(0))
    disk.mkdir("/db")
    base, sums = BaseIndex(1, 1), array("I", [5, 6])
    ChecksumFile(disk, SUMS).store(base, sums, ())
    disk.unlink(SUMS)
    assert ChecksumFile(disk, SUMS).load(base) == sums
    assert disk.read(SUMS) == disk.read(f"{SUMS}-copy")


@pytest.mark.parametrize("skipped", [0, 1], ids=["content", "directory"])
@pytest.mark.parametrize(
    "store",
    [
        lambda directory: directory.store_identity(MemberIdentity(1, 2, "one")),
        lambda directory: directory.store_token("secret"),
        lambda directory: directory.store_state_file("state.json", {"step": 2}),
    ],
    ids=["identity", "token", "document"],
)
def test_a_state_file_read_at_startup_survives_a_power_cut(store: Callable[[DataDir], None], skipped: int) -> None:
    disk = SimulatedDisk(LoseAllUnsynced())

    def start() -> tuple[object, ...]:
        directory = DataDir.open(disk, DIRECTORY)
        directory.close()
        return directory.identity, directory.load_token(), directory.load_state_file("state.json")

    directory = DataDir.open(disk, DIRECTORY)
    disk.fault = failing_sync(skipped=skipped, directories=True)
    with pytest.raises(DiskFailed):
        store(directory)
    disk.kill()
    before = start()
    assert any(before) == bool(skipped)
    disk.crash()
    assert start() == before
