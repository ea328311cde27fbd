"""Time slices of SQL threads: the assignment against a model, and real threads on it."""

from __future__ import annotations

import random
import threading
from collections import Counter

import pytest

from dqlite_py.lib.system import time_slices
from dqlite_py.lib.system.time_slices import SLOT_LEASE_S, TenantRoundRobin, TimeSlicedJob, TimeSliceScheduler


class Model:
    """The specification: a slot goes to the tenant that has waited longest."""

    def __init__(self, places: int) -> None:
        self.places = places
        self.running: list[tuple[TimeSlicedJob, float]] = []
        self.waiting: list[TimeSlicedJob] = []
        self.waits_since: dict[str, int] = {}
        self.step = 0

    def remove(self, job: TimeSlicedJob) -> None:
        self.running = [one for one in self.running if one[0] is not job]

    def add(self, job: TimeSlicedJob) -> None:
        self.remove(job)
        if all(one.tenant != job.tenant for one in self.waiting):
            self.stamp(job.tenant)
        self.waiting.append(job)

    def stamp(self, tenant: str) -> None:
        self.step += 1
        self.waits_since[tenant] = self.step

    def assign(self, now_s: float) -> list[TimeSlicedJob]:
        started = []
        while self.waiting:
            if len(self.running) == self.places:
                if now_s - self.running[0][1] < SLOT_LEASE_S:
                    break
                del self.running[0]
            job = min(self.waiting, key=lambda one: self.waits_since[one.tenant])
            self.waiting.remove(job)
            self.stamp(job.tenant)
            self.running.append((job, now_s))
            started.append(job)
        return started


@pytest.mark.parametrize("seed", [*range(10), *(pytest.param(n, marks=pytest.mark.long) for n in range(10, 300))])
def test_slots_are_assigned_as_in_the_model(seed: int) -> None:
    rng = random.Random(seed)
    places = rng.randint(1, 4)
    real, model, now_s = TenantRoundRobin(places), Model(places), 0.0
    started: list[TimeSlicedJob] = []  # including those whose lease has expired
    for _ in range(1000):
        now_s += rng.choice((0.0, 0.001, 0.004, 0.004, SLOT_LEASE_S))
        action = rng.choice(("start", "yield", "yield", "end", "poll"))
        if action == "start":
            job = TimeSlicedJob(rng.choice("aaaaabbc"))
            model.add(job)
            granted = real.add(job, now_s)
        elif action == "poll" or not started:
            granted = real.assign_slots(now_s)
        else:
            job = started.pop(rng.randrange(len(started)))
            (model.add if action == "yield" else model.remove)(job)
            granted = (real.add if action == "yield" else real.remove)(job, now_s)
        assert granted == model.assign(now_s)
        assert len(real.running) <= places
        assert real.waiting == len(model.waiting)
        started += granted


def test_many_jobs_give_a_tenant_no_more_slices() -> None:
    places, slices = TenantRoundRobin(1), Counter[str]()
    running = [job for name in "a" * 50 + "bc" for job in places.add(TimeSlicedJob(name), 0.0)]
    for _ in range(300):
        (job,) = running
        slices[job.tenant] += 1
        running = places.add(job, 0.0)
    assert min(slices.values()) >= 99


def test_threads_run_one_at_a_time_and_all_finish(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time_slices, "_SCHEDULER", TimeSliceScheduler(long_slots=1, short_slots=1))
    monkeypatch.setattr(time_slices, "SLICE_S", 0.0)
    monkeypatch.setattr(time_slices, "SLOT_LEASE_S", 3600.0)
    inside, overlaps = threading.Lock(), []

    def work(tenant: str) -> None:
        time_slices.enable_slicing_for_thread()
        time_slices.wait_for_slice(tenant)  # the first slice is among the short jobs
        for _ in range(20):
            time_slices.wait_for_slice(tenant)
            is_alone = inside.acquire(blocking=False)
            overlaps.append(not is_alone)
            threading.Event().wait(0.0002)  # gives the others the GIL
            if is_alone:
                inside.release()
        time_slices.release_slice()

    threads = [threading.Thread(target=work, args=(name,), daemon=True) for name in "aaabbc"]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert overlaps == [False] * 120


def test_a_job_that_stops_reporting_loses_its_slot() -> None:
    scheduler, stuck, other = (TimeSliceScheduler(long_slots=1, short_slots=1), TimeSlicedJob("a"), TimeSlicedJob("b"))
    scheduler.wait_for_slot(stuck)
    scheduler.wait_for_slot(other)
    assert other.slice_started_s is not None


def test_the_event_loop_never_sleeps(monkeypatch: pytest.MonkeyPatch) -> None:
    waiting_jobs: list[TimeSlicedJob] = []
    monkeypatch.setattr(TimeSliceScheduler, "wait_for_slot", lambda _, job: waiting_jobs.append(job))
    time_slices.wait_for_slice("a")
    assert waiting_jobs == []
