"""APScheduler with its jobs in the database."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator

import pytest

from tests.kit.requirements import require_module

# ruff: noqa: E402
require_module("apscheduler")

from apscheduler.events import EVENT_JOB_ERROR, EVENT_JOB_MISSED
from apscheduler.jobstores.sqlalchemy import SQLAlchemyJobStore
from apscheduler.schedulers.background import BackgroundScheduler

from harness.processes import Cluster, eventually

pytestmark = pytest.mark.process
RUNG: Counter[str] = Counter()


def ring(bell: str) -> None:
    RUNG[bell] += 1


@pytest.fixture
def cluster(patient_cluster: Cluster) -> Cluster:
    return patient_cluster


def test_each_job_is_run_once(url: str, steps: Callable[[], Iterator[int]]) -> None:
    scheduler = BackgroundScheduler(
        jobstores={"default": SQLAlchemyJobStore(url=url)},
        job_defaults={"misfire_grace_time": None},  # run jobs however late they are
    )
    failed: list[object] = []
    scheduler.add_listener(failed.append, EVENT_JOB_ERROR | EVENT_JOB_MISSED)
    scheduler.start()
    scheduler.add_job(ring, "interval", seconds=0.2, args=["tower"], id="tower")
    bells = []
    for number in steps():
        bells.append(f"bell {number}")
        scheduler.add_job(ring, args=[bells[-1]])
    eventually(lambda: all(RUNG[bell] for bell in bells), "each bell rings")
    before = RUNG["tower"]
    eventually(lambda: RUNG["tower"] > before, "the tower's bell goes on")
    assert [job.id for job in scheduler.get_jobs()] == ["tower"]
    scheduler.shutdown()
    assert [RUNG[bell] for bell in bells] == [1] * len(bells)
    assert failed == []
