"""Temporary files of a restore on a simulated disk, for tests that have no member."""

from __future__ import annotations

from random import Random

from dqlite_py.replica.storage.scratch import ScratchDirectory
from tests.kit.simulation.disk import SimulatedDisk

DIRECTORY = "/scratch"


def scratch_files(disk: SimulatedDisk | None = None) -> ScratchDirectory:
    """Return temporary files without a worker: the caller uses them on its own thread."""
    return ScratchDirectory(disk or SimulatedDisk(Random(0)), DIRECTORY, worker=None, spawn=None, wait_for_job=None)
