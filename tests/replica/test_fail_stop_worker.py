"""After a disk error, a checkpoint worker runs no job that could build on the lost pages."""

from __future__ import annotations

import asyncio

import pytest

from dqlite_py.errors import DiskFailed, DiskFull
from dqlite_py.replica.core.owned_tasks import FailStopWorker
from tests.kit.simulation.loop import SimWorkers, run_virtual


def job_after_unobserved(error):
    """Return the result of a job that is queued behind a failing one whose caller was cancelled."""

    def fail():
        raise error

    async def main():
        worker = FailStopWorker(SimWorkers(asyncio.get_running_loop(), 0).create_worker("checkpoints"))
        worker.run(fail).cancel()
        return await worker.run(lambda: "ran")

    return run_virtual(main)


def test_the_next_job_raises_a_disk_error_that_nobody_awaited():
    error = DiskFailed(path="main.db", detail="fsync failed")
    with pytest.raises(DiskFailed) as raised:
        job_after_unobserved(error)
    assert raised.value is error


def test_the_next_job_runs_after_a_full_disk():
    assert job_after_unobserved(DiskFull(path="main.db", detail="no space")) == "ran"
