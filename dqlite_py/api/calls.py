"""Error mapping, metrics and slow-call logging, shared by gRPC and HTTP calls.

Counting a call only increments an integer that is looked up by method path, because it happens on
every call. The text is formatted when Prometheus scrapes. The metric families are those of
grpc-ecosystem's interceptors, as in etcd.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from time import monotonic
from typing import Any

from dqlite_py.api.routes import Call, Kind, Route
from dqlite_py.api.status import Code, in_go, status_of
from dqlite_py.config import ObservingConfig
from dqlite_py.errors import MalformedJson, ServerStopped
from dqlite_py.http.grpc.service import Refused
from dqlite_py.http.web import BodyUnusable
from dqlite_py.metrics import text
from dqlite_py.metrics.durations import LONG_SECONDS, Histogram

log = logging.getLogger(__name__)

# Bucket upper bounds of grpc-ecosystem's latency histogram.
HANDLING_S = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
# etcd's buckets for calls whose duration grows with the database, starting at 10 ms.
HASH_S = tuple(0.01 * 2**power for power in range(15))

HASH = "/etcdserverpb.Maintenance/Hash"
HASH_KV = "/etcdserverpb.Maintenance/HashKV"
SNAPSHOT = "/etcdserverpb.Maintenance/Snapshot"
DEFRAGMENT = "/etcdserverpb.Maintenance/Defragment"
# Calls that read or rewrite the whole database. etcd has a latency histogram for each of them.
LONG_CALLS = {HASH: HASH_S, HASH_KV: HASH_S, SNAPSHOT: HASH_S, DEFRAGMENT: LONG_SECONDS}
# Never counted as slow: bcrypt is slow by design, and any client can lengthen its queue.
AUTHENTICATE = "/etcdserverpb.Auth/Authenticate"
USUAL = ObservingConfig()
LATE = "context deadline exceeded"
MOST_TOLD_A_SECOND = 10


class Calls:
    """Runs and counts the calls of one server, by method path. Use only on the event loop.

    ``failed`` is called with each internal error, which the client does not see. Every method's
    counters are exported from the start, so that Prometheus sees the first call as an increase.
    """

    stopped = Refused(*status_of(ServerStopped()))

    def __init__(
        self,
        routes: Iterable[Route],
        failed: Callable[[str, BaseException], None],
        observing: ObservingConfig = USUAL,
    ) -> None:
        self._methods = {route.path: route.kind for route in routes}
        self.failed = failed
        self.begun = dict.fromkeys(self._methods, 0)
        self.received = dict.fromkeys(self._methods, 0)  # messages of client streams
        self.sent = dict.fromkeys(self._methods, 0)  # messages of server streams
        self._ended = {path: [0] * len(Code) for path in self._methods}  # by status code
        self.long_s = {path: Histogram(bounds) for path, bounds in LONG_CALLS.items()}
        timed = self._methods if observing.has_call_durations else ()
        self._handling_s = {path: Histogram(HANDLING_S) for path in timed}
        self._slow_s = observing.slow_call_s
        self.slow = 0  # unary calls that took longer than ``_slow_s``
        self._second = self._told = 0  # the current second, and the slow calls logged in it

    def handled(self, path: str, code: Code, taken_s: float, client: str) -> None:
        """Record a finished call in the metrics, and log it if it was slow."""
        self._ended[path][code] += 1
        if path in self.long_s:
            self.long_s[path].observe(taken_s)
        if self._handling_s:
            self._handling_s[path].observe(taken_s)
        if taken_s > self._slow_s and self._methods[path] is Kind.UNARY and path != AUTHENTICATE:
            self.slow += 1
            self._tell_slow(path, code, taken_s, client)

    def _tell_slow(self, path: str, code: Code, taken_s: float, client: str) -> None:
        """Log a slow call, with a rate limit because an overloaded server has many."""
        second = int(monotonic())
        if second != self._second:
            self._second, self._told = second, 0
        if self._told < MOST_TOLD_A_SECOND:
            self._told += 1
            fields = {"path": path, "taken_s": round(taken_s, 3), "status": in_go(code)}
            log.warning("a call took long", extra={**fields, "client": client})

    async def run(self, route: Route, call: Call, *arguments: Any) -> Any:
        """Run a route's handler for a call that did not arrive over gRPC, and return its result.

        ``arguments`` are passed to the handler before ``call``. Raises Refused if the deadline
        passes or the handler fails; in the latter case the handler's error is the cause.
        BodyUnusable and MalformedJson propagate unchanged.
        """
        loop = asyncio.get_running_loop()
        self.begun[route.path] += 1
        began_s = loop.time()
        code = Code.CANCELLED  # unless the handler returns or fails
        deadline: asyncio.Timeout | None = None
        try:
            if call.remaining_s is None:
                result = await route.handler(*arguments, call)
            else:
                async with asyncio.timeout(call.remaining_s) as deadline:
                    result = await route.handler(*arguments, call)
            code = Code.OK
        except (BodyUnusable, MalformedJson):
            code = Code.INVALID_ARGUMENT
            raise
        except Exception as error:
            if deadline is not None and deadline.expired():
                refusal = Refused(Code.DEADLINE_EXCEEDED, LATE)
            else:
                refusal = self.refusal(route.path, error)
            code = refusal.code
            if refusal is error:
                raise
            raise refusal from error
        finally:
            self.handled(route.path, code, loop.time() - began_s, call.client)
        return result

    def refusal(self, path: str, error: Exception) -> Refused:
        """Convert a handler's error to a gRPC status, and report it if it is internal."""
        if isinstance(error, Refused):
            return error
        code, message = status_of(error)
        if code is Code.INTERNAL:
            self.failed(path, error)
        return Refused(code, message)

    def under_way(self, path: str) -> int:
        """Return the number of calls of a method that have started but not finished."""
        return self.begun[path] - sum(self._ended[path])

    def ended(self, paths: Iterable[str], codes: Iterable[Code]) -> int:
        """Return the number of calls of ``paths`` that finished with one of ``codes``."""
        found = [self._ended[path] for path in paths if path in self._ended]
        return sum(counts[code] for counts in found for code in codes)

    def lines(self) -> Iterator[str]:
        """Yield the gRPC metric families in Prometheus' text format."""
        yield text.head("grpc_server_handled_total", "counter", "Calls finished, by status code.")
        for path in self._methods:
            prefix = f"grpc_server_handled_total{{{self._labels(path)},grpc_code="
            for code, count in zip(Code, self._ended[path], strict=True):
                yield f'{prefix}"{in_go(code)}"}} {count}\n'
        yield from self._family("grpc_server_started_total", "Calls begun.", self.begun)
        received = {
            path: self.received[path] if kind is Kind.BIDI else self.begun[path]
            for path, kind in self._methods.items()
        }
        yield from self._family(
            "grpc_server_msg_received_total", "Messages received from clients.", received
        )
        sent = {
            path: self._ended[path][Code.OK] if kind is Kind.UNARY else self.sent[path]
            for path, kind in self._methods.items()
        }
        yield from self._family("grpc_server_msg_sent_total", "Messages sent to clients.", sent)
        if self._handling_s:
            name = "grpc_server_handling_seconds"
            yield text.head(name, "histogram", "Seconds that calls took.")
            for path, taken_s in self._handling_s.items():
                yield from text.histogram(name, self._pairs(path), taken_s)

    def _family(self, name: str, documentation: str, values: Mapping[str, int]) -> Iterator[str]:
        yield text.head(name, "counter", documentation)
        for path in self._methods:
            yield f"{name}{{{self._labels(path)}}} {values[path]}\n"

    def _pairs(self, path: str) -> text.Labels:
        _, service, name = path.split("/")
        kind = self._methods[path].value
        return (("grpc_type", kind), ("grpc_service", service), ("grpc_method", name))

    def _labels(self, path: str) -> str:
        return text.labelled(self._pairs(path))[1:-1]
