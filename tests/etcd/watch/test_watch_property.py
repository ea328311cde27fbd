"""No sequence of writes, requests, stalls, compactions and failures loses or reorders an event.

No event may be duplicated or overtaken by a progress notification either. Hypothesis shrinks a
failure to the shortest scenario. ``WATCH_STORIES=5000`` runs more scenarios.
"""

from __future__ import annotations

import asyncio
import os
import random
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from dqlite_py.errors import NoLeader, ReadInterrupted
from dqlite_py.etcd.watch.hub import WatchHub, WatchLimits
from tests.kit.fakes.watching import FakeStore, SlowReplica, WatchClient
from tests.kit.models.watch_model import NO_DELETE, NO_PUT, StreamModel
from tests.kit.simulation.loop import run_virtual

STORIES = int(os.environ.get("WATCH_STORIES", "80"))
CLIENTS = 3
KEYS = [b"a", b"b", b"c", b"d"]
LONG_S = 600.0
STARTS = [0, 0, -1, 101, 98, 90, 20, 106]

client = st.integers(0, CLIENTS - 1)
writes = st.lists(st.tuples(st.sampled_from(KEYS), st.booleans(), st.integers(0, 60)), min_size=1, max_size=4)
create = st.fixed_dictionaries(
    {
        "key": st.sampled_from(KEYS),
        "range_end": st.sampled_from([b"", b"\0", b"b", b"d", b"e"]),
        "prev_kv": st.booleans(),
        "fragment": st.booleans(),
        "progress_notify": st.booleans(),
        "filters": st.sampled_from([[], [], [NO_PUT], [NO_DELETE]]),
        "watch_id": st.sampled_from([0, 0, 1, 5]),
    }
)
STEPS = st.one_of(
    st.tuples(st.just("commit"), writes),
    st.tuples(st.just("commit"), writes),
    st.tuples(st.just("burst"), st.integers(5, 60)),
    st.tuples(st.just("create"), client, create, st.sampled_from(STARTS)),
    st.tuples(st.just("cancel"), client, st.sampled_from([0, 1, 2, 5])),
    st.tuples(st.just("request_progress"), client),
    st.tuples(st.just("stall"), client),
    st.tuples(st.just("read"), client),
    st.tuples(st.just("compact"), st.floats(0, 1), st.booleans()),
    st.tuples(st.just("install"), st.integers(1, 40), st.booleans()),
    st.tuples(st.just("fail_reads"), st.integers(1, 3)),
    st.tuples(st.just("leave"), client),
    st.tuples(st.just("pass_time"), st.sampled_from([0.0, 0.0005, 0.01, 0.5, 3.0])),
)


class WatchScenario:
    """One scenario: a hub with its clients, and a method for each kind of step."""

    def __init__(self, steps: list[Any], seed: int) -> None:
        self.steps = steps
        self.rng = random.Random(seed)
        self.store = FakeStore()
        self.replica = SlowReplica(lambda: self.rng.choice((0.0, 0.001, 0.02)))
        self.hub = WatchHub(
            self.replica,
            self.store,
            self.store,
            WatchLimits(
                progress_interval_s=1.0,
                fragment_bytes=150,
                max_queued_bytes=1000,
                stream_min_bytes=100,
                stream_max_bytes=600,
            ),
            self.rng,
        )
        self.store.listeners.append(self.hub.on_revision)
        self.ended: list[tuple[WatchClient, StreamModel]] = []

    async def main(self) -> None:
        async with asyncio.TaskGroup() as self.group:
            running = self.group.create_task(self.hub.run())
            self.open = [self.connect() for _ in range(CLIENTS)]
            for name, *arguments in self.steps:
                await getattr(self, name)(*arguments)
            self.replica.errors.clear()
            for one, _, _ in self.open:
                one.open.set()
            await asyncio.sleep(LONG_S)
            assert (self.hub.unsynced_count, self.hub.queued_bytes) == (0, 0)
            for _, _, task in self.open:
                task.cancel()
            running.cancel()
        assert self.hub.watchers_bytes == 0

    def connect(self) -> tuple[WatchClient, StreamModel, asyncio.Task[None]]:
        pace_s = self.rng.choice((0.0, 0.0, 0.01))
        one = WatchClient(self.hub, delay_s=lambda: self.rng.random() * pace_s)
        return one, StreamModel(self.store), self.group.create_task(one.run())

    # --- steps ---
    async def commit(self, wanted: list[tuple[bytes, bool, int]]) -> None:
        found: dict[bytes, bytes | None] = {}
        for key, delete, size in wanted:
            latest = self.store.latest.get(key)
            live = latest is not None and not latest.is_delete
            found[key] = None if delete and live else self.rng.randbytes(size)
        self.store.commit(*found.items())

    async def burst(self, count: int) -> None:
        for _ in range(count):
            await self.commit([(self.rng.choice(KEYS), self.rng.random() < 0.2, 20)])

    async def create(self, number: int, fields: dict[str, Any], start: int) -> None:
        """Create a watcher.

        ``start`` is 0 for now, negative as given, or else relative to 100 = newest.
        """
        one, model, _ = self.open[number]
        if start > 0:
            start = max(1, self.store.revision + start - 100)
        fields = fields | {"start_revision": start}
        model.pending_creates.append(fields)
        one.create(**fields)

    async def cancel(self, number: int, watch_id: int) -> None:
        self.open[number][0].cancel(watch_id)

    async def request_progress(self, number: int) -> None:
        self.open[number][0].request_progress()

    async def stall(self, number: int) -> None:
        self.open[number][0].open.clear()

    async def read(self, number: int) -> None:
        self.open[number][0].open.set()

    async def compact(self, part: float, rows: bool) -> None:
        oldest = max(self.store.compact_revision, 1)
        self.store.compact(oldest + int(part * (self.store.revision - oldest)), rows=rows)

    async def install(self, count: int, rows: bool) -> None:
        """Install a snapshot: many revisions at once, of which the oldest may be compacted."""
        listeners, self.store.listeners = self.store.listeners, []
        await self.burst(count)
        if rows:
            self.store.compact(self.store.revision - count // 2)
        self.store.listeners = listeners
        listeners[0](self.store.revision)

    async def fail_reads(self, count: int) -> None:
        self.replica.errors += [self.rng.choice((NoLeader, ReadInterrupted))() for _ in range(count)]

    async def leave(self, number: int) -> None:
        one, model, task = self.open[number]
        task.cancel()
        self.ended.append((one, model))
        self.open[number] = self.connect()

    async def pass_time(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def check(self) -> tuple[int, int]:
        """Check every stream, and return the numbers of events and progress notifications."""
        for one, model in self.ended:
            model.check(one.responses, complete=False)
        for one, model, _ in self.open:
            model.check(one.responses, complete=True)
        models = [model for _, model in self.ended] + [model for _, model, _ in self.open]
        return sum(model.events for model in models), sum(model.progress for model in models)


@pytest.mark.extended
@settings(
    max_examples=STORIES,
    deadline=None,
    derandomize=STORIES == 80,
    database=None,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large],
)
@given(st.lists(STEPS, min_size=5, max_size=80), st.integers(0, 1000))
def test_any_scenario_matches_the_model(steps: list[Any], seed: int) -> None:
    story = WatchScenario(steps, seed)
    run_virtual(story.main)
    story.check()


@pytest.mark.parametrize("seed", range(10))
def test_long_scenarios_match_the_model(seed: int) -> None:
    """Long scenarios reach states that short ones do not, and must produce some events."""
    rng = random.Random(seed)
    steps = [draw(rng) for _ in range(400)]
    story = WatchScenario(steps, seed)
    run_virtual(story.main)
    events, progress = story.check()
    assert events > 100
    assert progress > 10


WEIGHTS = {
    "commit": 30,
    "burst": 3,
    "create": 10,
    "cancel": 3,
    "request_progress": 8,
    "stall": 3,
    "read": 5,
    "compact": 3,
    "install": 1,
    "fail_reads": 3,
    "leave": 1,
    "pass_time": 20,
}


def draw(rng: random.Random) -> tuple[Any, ...]:
    """Return one random step, like Hypothesis but faster."""
    number = rng.randrange(CLIENTS)
    kind = rng.choices(*zip(*WEIGHTS.items(), strict=True))[0]
    chosen: dict[str, tuple[Any, ...]] = {
        "commit": ([(k, rng.random() < 0.3, rng.randrange(60)) for k in rng.sample(KEYS, 2)],),
        "burst": (rng.randrange(5, 60),),
        "create": (number, draw_create(rng), rng.choice(STARTS)),
        "cancel": (number, rng.randrange(8)),
        "compact": (rng.random(), rng.random() < 0.5),
        "install": (rng.randrange(1, 40), rng.random() < 0.5),
        "fail_reads": (rng.randrange(1, 4),),
        "pass_time": (rng.choice((0.0, 0.0005, 0.01, 0.5, 3.0)),),
    }
    return (kind, *chosen.get(kind, (number,)))


def draw_create(rng: random.Random) -> dict[str, Any]:
    return {
        "key": rng.choice(KEYS),
        "range_end": rng.choice([b"", b"\0", b"b", b"d", b"e"]),
        "prev_kv": rng.random() < 0.5,
        "fragment": rng.random() < 0.5,
        "progress_notify": rng.random() < 0.5,
        "filters": rng.choice([[], [], [NO_PUT], [NO_DELETE]]),
        "watch_id": rng.choice([0, 0, 1, 5]),
    }
