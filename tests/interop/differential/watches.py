"""The watch streams of one server, and their output by watcher.

How events are split into responses depends on timing, so each watcher's events are compared as one
list. Each server is checked separately for two rules: no revision is split across responses, and no
header is older than its events.
"""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable
from typing import Any

import grpc

from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import RpcFailed, to_rpc_failed
from tests.interop.differential.responses import to_plain, with_symbolic_ids
from tests.interop.differential.side import Side
from tests.interop.differential.steps import Step

FENCE = b"~fence"
FENCE_ID = 900_000  # watches the fence key from the start of the stream
PROBE_ID = 900_001  # shows that watchers with a past start revision have caught up
SETTLE_TIMEOUT_S = 5.0
PROGRESS_ATTEMPTS = 20
UNWATCHED = -3  # the ID for progress on a stream whose user may not even watch the fence
PROGRESS_WAIT_S = 0.05


class WatchStreams:
    """The streams of one sequence on one server, by their numbers in the steps."""

    def __init__(self, side: Side) -> None:
        self._side = side
        self._streams: dict[int, RecordedWatchStream] = {}

    def stream_for(self, step: Step, token: str) -> RecordedWatchStream:
        """Return a step's stream, opened on the step's member if it is new."""
        found = self._streams.get(step.stream)
        if found is None:
            metadata = self._side.metadata(step) or ([("token", token)] if token else [])
            found = RecordedWatchStream(self._side.channel(step.at), metadata)
            self._streams[step.stream] = found
            found.create(FENCE, FENCE_ID, 0)
            found.wait_open()
        return found

    def __len__(self) -> int:
        return len(self._streams)

    def request_progress(self, step: Step, token: str) -> None:
        """Request progress until a response arrives.

        A server ignores the request while it is behind.
        """
        stream = self.stream_for(step, token)
        request = step.request(self._side.observed.resolve)
        before = stream.progressed
        for _ in range(PROGRESS_ATTEMPTS):
            stream.send(request)
            if wait_until(lambda: stream.progressed > before, PROGRESS_WAIT_S):
                return

    def views(self) -> dict[int, Any]:
        """Return the output of each stream so far."""
        observed = self._side.observed
        return {number: with_symbolic_ids(stream.view(), observed) for number, stream in self._streams.items()}

    def wait_for(self, revision: int) -> None:
        """Wait until every stream has delivered the fence at ``revision``, or has ended."""
        for stream in self._streams.values():
            stream.wait_for(revision)

    def close(self) -> None:
        for stream in self._streams.values():
            stream.close()
        self._streams.clear()


def wait_until(condition: Callable[[], bool], timeout_s: float = SETTLE_TIMEOUT_S) -> bool:
    """Return whether ``condition`` became true within ``timeout_s``."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.002)
    return True


class RecordedWatchStream:
    """One watch stream, which its own thread reads until it is closed."""

    def __init__(self, channel: grpc.Channel, metadata: list[tuple[str, str]]) -> None:
        self._requests: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._responses: dict[int, list[Any]] = {}
        self._events: dict[int, list[Any]] = {}
        self._faults: list[str] = []
        self._last: dict[int, tuple[int, bool]] = {}
        self._fence_revision = 0
        self._open = False  # the fence watcher has been created or denied
        self._is_fence_denied = False  # the user may not watch the fence
        self._probes = 0
        self.progressed = 0
        call = channel.stream_stream("/etcdserverpb.Watch/Watch")
        self._call = call(iter(self._requests.get, None), metadata=metadata)
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def close(self) -> None:
        self._requests.put(None)
        self._call.cancel()
        self._reader.join()

    def send(self, request: bytes) -> None:
        self._requests.put(request)

    def create(self, key: bytes, watch_id: int, start: int) -> None:
        create = rpc.WatchCreateRequest(key=key, watch_id=watch_id, start_revision=start)
        self.send(rpc.WatchRequest(create_request=create).SerializeToString())

    def wait_open(self) -> bool:
        """Wait until the fence watcher has a response or the stream ends; False on timeout."""
        return wait_until(lambda: self._open or -2 in self._responses)

    def wait_for(self, revision: int) -> bool:
        """Wait until the fence at ``revision`` arrives or the stream ends; False on timeout."""
        return self._is_fence_denied or wait_until(lambda: self._fence_revision >= revision or -2 in self._responses)

    def probe(self, start: int) -> bool:
        """Wait until watchers with a past start revision have caught up, or the stream ends."""
        if self._is_fence_denied:
            return False
        before = self._probes
        self.create(FENCE, PROBE_ID, start)
        served = wait_until(lambda: self._probes > before or -2 in self._responses)
        cancel = rpc.WatchCancelRequest(watch_id=PROBE_ID)
        self.send(rpc.WatchRequest(cancel_request=cancel).SerializeToString())
        return served

    def view(self) -> dict[str, Any]:
        """Return the responses and events by watch ID, and any protocol violations."""
        with self._lock:
            responses = {f"watch {number}": list(found) for number, found in self._responses.items()}
            events = {f"events {number}": list(found) for number, found in self._events.items()}
            return {**responses, **events, "faults": list(self._faults)}

    def _read(self) -> None:
        try:
            for data in self._call:
                self._record(rpc.WatchResponse.FromString(data))
        except grpc.RpcError as error:
            ended = to_rpc_failed(error)
            if ended.code != "CANCELLED":
                self._end(ended)

    def _end(self, ended: RpcFailed) -> None:
        with self._lock:
            self._responses[-2] = [{"ended": ended.code, "text": ended.text}]

    def _record(self, response: rpc.WatchResponse) -> None:
        number = response.watch_id
        with self._lock:
            if not self._open and response.canceled:
                self._open = self._is_fence_denied = True
                return
            if number == FENCE_ID:
                for event in response.events:
                    self._fence_revision = max(self._fence_revision, event.kv.mod_revision)
                self._open = True
            elif number == PROBE_ID:
                self._probes += bool(response.events or response.compact_revision)
            elif response.created or response.canceled:
                self._responses.setdefault(number, []).append(to_plain(response))
            elif number == -1:
                self.progressed += 1
                # Progress may have been requested several times, so keep only the last response.
                self._responses[UNWATCHED if self._is_fence_denied else -1] = [to_plain(response)]
            if number not in (FENCE_ID, PROBE_ID):
                self._record_events(number, response)

    def _record_events(self, number: int, response: rpc.WatchResponse) -> None:
        if not response.events:
            return
        self._events.setdefault(number, []).extend(to_plain(event) for event in response.events)
        first, last = response.events[0].kv.mod_revision, response.events[-1].kv.mod_revision
        before, fragment = self._last.get(number, (0, False))
        if first <= before and not (fragment and first == before):
            self._faults.append(f"watch {number}: revision {first} after {before}")
        if response.header.revision < last:
            self._faults.append(f"watch {number}: header {response.header.revision} before {last}")
        self._last[number] = (last, response.fragment)
