"""Simulated Kubernetes controllers, compactors and readers that use the watch caches."""

from __future__ import annotations

import asyncio
import json
import random
from typing import Any

import grpc
import grpc.aio

from tests.kit.clients.apiserver_cache import COMPACT_KEY, CacheNotFresh, WatchCache, WatchViolation, update_count
from tests.kit.clients.apiserver_store import ResourceStore

ATTEMPTS = 5
NAMES = 15  # objects per resource
EVENT_TTL_S = 2


def value_of(count: int, rng: random.Random) -> bytes:
    """Return an object that has been updated ``count`` times."""
    filler = rng.randbytes(rng.choice((20, 200, 2000))).hex()
    return json.dumps({"n": count, "filler": filler}).encode()


class Controller:
    """Creates, updates and deletes objects based on a cache that may be stale."""

    def __init__(self, caches: list[WatchCache], stores: list[ResourceStore], seed: str) -> None:
        self._rng = random.Random(seed)
        self._caches = caches
        self._stores = stores
        self._lease = 0
        self.done = self.conflicts = self.unknown = 0
        self.acknowledged: dict[bytes, tuple[int, bytes | None]] = {}  # the newest of each key

    async def run(self) -> None:
        while True:
            await asyncio.sleep(self._rng.uniform(0.0, 0.02))
            number = self._rng.randrange(len(self._caches))
            try:
                await self._act(self._caches[number], self._stores[number])
            except grpc.aio.AioRpcError as error:
                if error.code() is grpc.StatusCode.NOT_FOUND:
                    self._lease = 0
                    continue
                assert error.code() in {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED}, error
                self.unknown += 1

    async def _act(self, cache: WatchCache, store: ResourceStore) -> None:
        rng = self._rng
        key = cache.prefix + b"default/%02d" % rng.randrange(NAMES)
        held = cache.objects.get(key)
        if held is None:
            await self._create(store, key)
        elif rng.random() < 0.15:
            await self._delete(store, held)
        else:
            await self._update(store, held)

    async def _create(self, store: ResourceStore, key: bytes) -> None:
        rng = self._rng
        lease = 0
        if rng.random() < 0.1:
            self._lease = self._lease or await store.grant(EVENT_TTL_S)
            lease = self._lease
        value = value_of(0, rng)
        response = await store.create(key, value, lease)
        if response.succeeded:
            self._note(response, key, None if lease else value)
        self.conflicts += not response.succeeded

    async def _update(self, store: ResourceStore, held: Any) -> None:
        for _ in range(ATTEMPTS):
            value = value_of(update_count(held) + 1, self._rng)
            response = await store.update(held.key, held.mod_revision, value)
            if response.succeeded:
                self._note(response, held.key, value)
                return
            self.conflicts += 1
            pairs = response.responses[0].response_range.kvs
            if not pairs:
                return
            held = pairs[0]

    async def _delete(self, store: ResourceStore, held: Any) -> None:
        response = await store.delete(held.key, held.mod_revision)
        if response.succeeded:
            self._note(response, held.key, None)
        self.conflicts += not response.succeeded

    def _note(self, response: Any, key: bytes, value: bytes | None) -> None:
        revision = response.header.revision
        self.done += 1
        if revision > self.acknowledged.get(key, (0, None))[0]:
            self.acknowledged[key] = (revision, value)


class Compactor:
    """One API server's compactor.

    The one that updates the compaction key compacts to its old value. It first waits for ``caches``
    to reach that revision, for which Kubernetes gives them five minutes.
    """

    def __init__(self, store: ResourceStore, caches: list[WatchCache], interval_s: float, seed: str) -> None:
        self._caches = caches
        self._rng = random.Random(seed)
        self._store = store
        self._interval_s = interval_s
        self._version = self._revision = 0
        self.won: list[int] = []
        self.compacted = 0

    async def run(self) -> None:
        while True:
            await asyncio.sleep(self._interval_s * self._rng.uniform(0.5, 1.5))
            try:
                await self._turn()
            except grpc.aio.AioRpcError as error:
                codes = grpc.StatusCode
                assert error.code() in {codes.UNAVAILABLE, codes.DEADLINE_EXCEEDED, codes.OUT_OF_RANGE}, error

    async def _turn(self) -> None:
        response = await self._store.claim_compaction(COMPACT_KEY, self._version, self._revision)
        revision, self._revision = self._revision, response.header.revision
        if not response.succeeded:
            self._version = response.responses[0].response_range.kvs[0].version
            return
        self._version += 1
        self.won.append(self._version)
        if revision:
            for cache in self._caches:
                await cache.wait_for_revision(revision)
            await self._store.compact(revision)
            self.compacted = revision


class Reader:
    """Makes consistent lists from the caches, and compares them with the store."""

    def __init__(self, caches: list[WatchCache], seed: str) -> None:
        self._rng = random.Random(seed)
        self._caches = caches
        self.checked = self.late = 0

    async def run(self) -> None:
        while True:
            await asyncio.sleep(self._rng.uniform(0.0, 0.1))
            try:
                self.checked += await self._rng.choice(self._caches).check()
            except CacheNotFresh:
                self.late += 1  # acceptable during an election, unlike a wrong result


def latest_acknowledged(controllers: list[Controller]) -> dict[bytes, tuple[int, bytes | None]]:
    """Return the last acknowledged revision of each key, and the value unless it is deleted."""
    found: dict[bytes, tuple[int, bytes | None]] = {}
    for controller in controllers:
        for key, write in controller.acknowledged.items():
            if write[0] > found.get(key, (0, None))[0]:
                found[key] = write
    return found


def assert_acknowledged(cache: WatchCache, acknowledged: dict[bytes, tuple[int, bytes | None]]) -> None:
    """Assert that the cache is not older than any acknowledged write of its keys."""
    for key, (revision, value) in acknowledged.items():
        if not key.startswith(cache.prefix):
            continue
        held = cache.objects.get(key)
        if held is not None and held.mod_revision < revision:
            raise WatchViolation(f"{key!r} is older than acknowledged at {revision}: {held}")
        if held is not None and held.mod_revision == revision and value is not None:
            assert held.value == value
