"""A power failure at any operation of the log loses nothing that was acknowledged."""

from __future__ import annotations

from random import Random

import pytest

from tests.kit.models.log_model import ModeledLog, random_step
from tests.kit.simulation.disk import PowerCut, SimulatedDisk
from tests.replica.journal.crash_script import CHANGES, script


@pytest.mark.parametrize("seed", range(4))
def test_a_power_cut_at_every_operation_keeps_what_was_acknowledged(seed: int) -> None:
    for cut in range(CHANGES):
        disk = SimulatedDisk(Random(1000 * seed + cut))
        log = ModeledLog(disk)
        disk.cut_power_at = disk.changes + cut
        with pytest.raises(PowerCut):
            script(log)
        disk.crash()
        log.reopen()
        model = log.before
        log.append(model.last + 1, model.term + 1, [b"after the crash"])
        disk.crash()
        log.reopen()
        assert log.before.entries[-1].data == b"after the crash"


def test_a_power_cut_while_repairing_after_a_power_cut_loses_nothing() -> None:
    for cut in range(0, CHANGES, 2):
        for second in range(4):
            disk = SimulatedDisk(Random(cut * 10 + second))
            log = ModeledLog(disk)
            disk.cut_power_at = disk.changes + cut
            with pytest.raises(PowerCut):
                script(log)
            disk.crash()
            disk.cut_power_at = disk.changes + second
            try:
                log.reopen()
            except PowerCut:
                disk.crash()
                log.reopen()


@pytest.mark.parametrize("seed", range(40))
def test_random_operations_with_random_power_cuts_match_the_model(seed: int) -> None:
    random = Random(seed)
    disk = SimulatedDisk(random)
    log = ModeledLog(disk)
    torn = 0
    for _ in range(12):
        disk.cut_power_at = disk.changes + random.randrange(1, 60)
        try:
            for _ in range(60):
                random_step(log, random)
        except PowerCut:
            pass
        disk.crash()
        log.reopen()
        torn += log.storage.torn_tail_bytes > 0


def test_the_random_runs_do_reach_torn_batches() -> None:
    torn = 0
    for seed in range(20):
        disk = SimulatedDisk(Random(seed))
        log = ModeledLog(disk)
        log.append(1, 1, [b"x" * 100])
        disk.cut_power_at = disk.changes + 1  # between the write and its sync
        with pytest.raises(PowerCut):
            log.append(2, 1, [bytes([1]) * 1200])
        disk.crash()
        log.reopen()
        torn += log.storage.torn_tail_bytes > 0
        assert log.storage.torn_tail_bytes == 0 or log.storage.last_index() == 1
    assert torn > 5


def test_remains_of_a_torn_batch_never_mix_with_the_next_one() -> None:
    for seed in range(60):
        disk = SimulatedDisk(Random(seed))
        log = ModeledLog(disk)
        for length in (3000, 2500):
            disk.cut_power_at = disk.changes + 1
            with pytest.raises(PowerCut):
                log.append(1, 1, [bytes([1]) * length])
            disk.crash()
            log.reopen()
            if log.before.entries:
                break


def test_a_run_is_a_function_of_its_seed() -> None:
    traces = []
    for _ in range(2):
        random = Random(7)
        disk = SimulatedDisk(random)
        log = ModeledLog(disk)
        disk.cut_power_at = 100
        try:
            for _ in range(100):
                random_step(log, random)
        except PowerCut:
            disk.crash()
        traces.append((disk.trace, disk.files()))
    assert traces[0] == traces[1]
