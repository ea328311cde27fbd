"""A watch cache like kube-apiserver's, which verifies everything that it receives.

Every event is checked against the cached state, so a skipped, repeated or reordered one is
detected. Progress notifications are checked too, including across reconnections to other members.
"""

from __future__ import annotations

import asyncio
import json
from typing import Any

import grpc
import grpc.aio

from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import prefix_end
from tests.kit.clients.apiserver_store import COMPACTED, ResourceStore

PAGE = 7
RETRY_S = 0.05
PRESENT_S = 1.0
PROGRESS_REQUEST_INTERVAL_S = 0.1
FRESH_WAIT_S = 3.0  # then kube-apiserver responds that the resource version is too large
COMPACT_KEY = b"compact_rev_key"
# The exceptions of an ended stream. The last one is also raised if its call was cancelled.
STREAM_END_ERRORS = (grpc.aio.AioRpcError, asyncio.InvalidStateError, asyncio.CancelledError)


class WatchViolation(AssertionError):
    """The cache received a response that violates the guarantees of a watch."""


class HistoryCompacted(Exception):
    """The history that the cache needs has been compacted, so it must list again."""


class CacheNotFresh(Exception):
    """The cache did not reach the required revision in time."""


class WatchCache:
    """The objects under one prefix, built from a list and a sequence of watch streams."""

    def __init__(self, store: ResourceStore, prefix: bytes, *, watches_compaction: bool, absent_s: float = 0.0) -> None:
        """With ``absent_s``, the cache periodically closes its stream for that long."""
        self.store = store
        self.prefix = prefix
        self.absent_s = absent_s
        self.objects: dict[bytes, Any] = {}
        self.revision = 0  # everything up to here is in the cache
        self.lists = self.streams = self.events = self.notified = self.promised = 0
        self.compactions: list[int] = []
        self._watches_compaction = watches_compaction
        self._call: Any = None
        self._writing = asyncio.Lock()
        self._moved = asyncio.Condition()

    async def run(self) -> None:
        """List the objects, then watch from that revision until cancelled."""
        while True:
            try:
                pairs, revision = await self.store.list(self.prefix, PAGE)
            except grpc.aio.AioRpcError as error:
                assert error.details() == COMPACTED, error.details()
                continue  # the first page's revision was compacted
            self.lists += 1
            self.objects = {pair.key: pair for pair in pairs}
            await self._reached(max(revision, self.revision))
            try:
                while True:
                    await self._stand()
            except HistoryCompacted:
                self.revision = 0

    # --- the stream ----------------------------------------------------------------------------
    async def _stand(self) -> None:
        if not self.absent_s:
            await self._watch()
            await asyncio.sleep(RETRY_S)
            return
        try:
            async with asyncio.timeout(PRESENT_S):
                await self._watch()
        except TimeoutError:
            await asyncio.sleep(self.absent_s)

    async def _watch(self) -> None:
        """Process one watch stream until it ends."""
        generation = self.store.connection.generation
        self.streams += 1
        self._call = call = self.store.connection.watch()
        try:
            await self._create(self.prefix, prefix_end(self.prefix), self.revision + 1, full=True)
            own = await self._created()
            if self._watches_compaction:
                await self._create(COMPACT_KEY, b"", self.revision, full=False)
            while (response := await call.read()) is not grpc.aio.EOF:
                await self._take(response, own)
        except STREAM_END_ERRORS:
            raise_if_cancelled()
        finally:
            self._call = None
            call.cancel()
        self.store.connection.move(generation)

    async def _send(self, **what: Any) -> None:
        async with self._writing:
            if self._call is not None:
                await self._call.write(rpc.WatchRequest(**what))

    async def _create(self, key: bytes, end: bytes, start: int, *, full: bool) -> None:
        create = rpc.WatchCreateRequest(
            key=key, range_end=end, start_revision=start, prev_kv=full, progress_notify=full
        )
        await self._send(create_request=create)

    async def _created(self) -> int:
        response = await self._call.read()
        if response is grpc.aio.EOF:
            raise asyncio.InvalidStateError
        if not response.created or response.events or not response.header.revision:
            raise WatchViolation(f"first on the stream: {response}")
        if response.canceled:
            raise WatchViolation(f"refused: {response.cancel_reason}")
        return int(response.watch_id)

    async def _take(self, response: Any, own: int) -> None:
        if response.canceled and response.watch_id == own:
            if not response.compact_revision > self.revision + 1:
                raise WatchViolation(f"cancelled at {self.revision}: {response}")
            raise HistoryCompacted
        if response.created or response.canceled:
            return  # of the watch for compactions
        if response.watch_id not in {own, -1}:
            self.compactions += [int(event.kv.value) for event in response.events]
            return
        if response.events:
            self._apply(response.events)
            await self._reached(response.events[-1].kv.mod_revision)
        else:
            await self._progress(response)

    async def _progress(self, response: Any) -> None:
        revision = response.header.revision
        if revision < self.revision:
            raise WatchViolation(f"progress goes back from {self.revision}: {response}")
        self.promised += response.watch_id == -1
        self.notified += response.watch_id != -1
        await self._reached(revision)

    async def _reached(self, revision: int) -> None:
        async with self._moved:
            self.revision = revision
            self._moved.notify_all()

    # --- events --------------------------------------------------------------------------------
    def _apply(self, events: Any) -> None:
        if events[0].kv.mod_revision <= self.revision:
            raise WatchViolation(f"at {self.revision}, after an event or progress: {events[0]}")
        last = 0
        for event in events:
            if event.kv.mod_revision < last:
                raise WatchViolation(f"out of order after {last}: {event}")
            last = event.kv.mod_revision
            self._apply_one(event)
        self.events += len(events)

    def _apply_one(self, event: Any) -> None:
        pair = event.kv
        held = self.objects.get(pair.key)
        is_create = not event.type and pair.create_revision == pair.mod_revision
        if is_create:
            if held is not None or event.HasField("prev_kv"):
                raise WatchViolation(f"created, but there was {held}: {event}")
        elif not event.HasField("prev_kv"):
            raise WatchViolation(f"PrevKv=nil at {self.revision}: {event}")
        elif event.prev_kv != held:
            raise WatchViolation(f"an event was missed: {held} is here, {event.prev_kv} was replaced")
        if event.type:
            if pair.value or pair.create_revision or pair.version or pair.lease:
                raise WatchViolation(f"a deletion with more than a key: {event}")
            del self.objects[pair.key]
            return
        if held is not None and update_count(pair) != update_count(held) + 1:
            raise WatchViolation(f"an update was lost: {held} became {pair}")
        self.objects[pair.key] = pair

    # --- consistent reads ----------------------------------------------------------------------
    async def fresh(self, wait_s: float = FRESH_WAIT_S) -> tuple[int, dict[bytes, Any]]:
        """Return a revision at least as new as this call, and all objects at that revision.

        Raises an exception if the cache does not reach it in time.
        """
        wanted = await self.store.current_revision(self.prefix)
        try:
            async with asyncio.timeout(wait_s):
                while self.revision < wanted:
                    await self._request_progress()
                    await self._wait(wanted)
        except TimeoutError:
            raise CacheNotFresh(f"at {self.revision}, wanted {wanted}") from None
        return self.revision, dict(self.objects)

    async def _request_progress(self) -> None:
        try:
            await self._send(progress_request=rpc.WatchProgressRequest())
        except STREAM_END_ERRORS:
            raise_if_cancelled()  # otherwise the stream has ended, and its reader will notice

    async def _wait(self, wanted: int) -> None:
        try:
            async with asyncio.timeout(PROGRESS_REQUEST_INTERVAL_S):
                await self.wait_for_revision(wanted)
        except TimeoutError:
            return

    async def wait_for_revision(self, wanted: int) -> None:
        """Wait until the cache has reached a revision, without requesting a progress notification."""
        async with self._moved:
            await self._moved.wait_for(lambda: self.revision >= wanted)

    async def check(self, wait_s: float = FRESH_WAIT_S) -> bool:
        """Compare with the store at the cache's own revision; False if that is compacted."""
        revision, objects = await self.fresh(wait_s)
        try:
            pairs, _ = await self.store.list(self.prefix, 10_000, revision)
        except grpc.aio.AioRpcError as error:
            assert error.details() == COMPACTED, error.details()
            return False
        if {pair.key: pair for pair in pairs} != objects:
            raise WatchViolation(f"{self.prefix!r} differs from the store at {revision}")
        return True


def raise_if_cancelled() -> None:
    """Raise CancelledError if the current task was cancelled, and not only a gRPC call."""
    task = asyncio.current_task()
    if task is not None and task.cancelling():
        raise asyncio.CancelledError


def update_count(pair: Any) -> int:
    """Return the update counter stored in an object's value."""
    return int(json.loads(pair.value)["n"])
