"""What becomes of clients' calls, whether they come as gRPC or as JSON.

Counting one is adding one to a number that is found by the method's path: it happens on the way of
every call, so the text is put together when somebody scrapes. The families are those of
grpc-ecosystem's interceptors, as etcd has them.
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

# Upper bounds in seconds of grpc-ecosystem's histogram.
HANDLING_S = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
# etcd's bounds of what takes as long as the database is large, from ten milliseconds on.
HASH_S = tuple(0.01 * 2**power for power in range(15))

HASH = "/etcdserverpb.Maintenance/Hash"
HASH_KV = "/etcdserverpb.Maintenance/HashKV"
SNAPSHOT = "/etcdserverpb.Maintenance/Snapshot"
DEFRAGMENT = "/etcdserverpb.Maintenance/Defragment"
# Calls that read or rewrite the whole database: etcd shows how long each of them takes.
LONG_CALLS = {HASH: HASH_S, HASH_KV: HASH_S, SNAPSHOT: HASH_S, DEFRAGMENT: LONG_SECONDS}
# Never counted as slow: bcrypt is slow by design, and anybody can lengthen its queue.
AUTHENTICATE = "/etcdserverpb.Auth/Authenticate"
USUAL = ObservingConfig()
LATE = "context deadline exceeded"
MOST_TOLD_A_SECOND = 10  # of slow calls


class Calls:
    """The calls of one server, by the path of their method. Event loop only.

    ``failed`` is told of errors that no client should see. Every method is shown from the start, so
    that the first call of a kind is seen as an increase.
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
        self.received = dict.fromkeys(self._methods, 0)  # messages, of calls that may bring many
        self.sent = dict.fromkeys(self._methods, 0)  # messages, of calls that may answer with many
        self._ended = {path: [0] * len(Code) for path in self._methods}  # by status code
        self.long_s = {path: Histogram(bounds) for path, bounds in LONG_CALLS.items()}
        timed = self._methods if observing.has_call_durations else ()
        self._handling_s = {path: Histogram(HANDLING_S) for path in timed}
        self._slow_s = observing.slow_call_s
        self.slow = 0  # calls that took longer
        self._second = self._told = 0  # a second, and how many of its slow calls are logged

    def handled(self, path: str, code: Code, taken_s: float, client: str) -> None:
        """Take note of a finished call: every one passes here, with its client's address."""
        self._ended[path][code] += 1
        if path in self.long_s:
            self.long_s[path].observe(taken_s)
        if self._handling_s:
            self._handling_s[path].observe(taken_s)
        if taken_s > self._slow_s and self._methods[path] is Kind.UNARY and path != AUTHENTICATE:
            self.slow += 1
            self._tell_slow(path, code, taken_s, client)

    def _tell_slow(self, path: str, code: Code, taken_s: float, client: str) -> None:
        """Log a slow call, unless this second has many: all are slow where there is no time."""
        second = int(monotonic())
        if second != self._second:
            self._second, self._told = second, 0
        if self._told < MOST_TOLD_A_SECOND:
            self._told += 1
            fields = {"path": path, "taken_s": round(taken_s, 3), "status": in_go(code)}
            log.warning("a call took long", extra={**fields, "client": client})

    async def run(self, route: Route, call: Call, *arguments: Any) -> Any:
        """Make a call that did not come as gRPC; return what its handler does.

        ``arguments`` are those of the handler before the call. Raises Refused for the handler's
        errors, which are its cause, and when the deadline passes; BodyUnusable and MalformedJson
        are passed on.
        """
        loop = asyncio.get_running_loop()
        self.begun[route.path] += 1
        began_s = loop.time()
        code = Code.CANCELLED  # unless the handler comes to an end of its own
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
        """Return what a client is told of an error that a handler raised."""
        if isinstance(error, Refused):
            return error
        code, message = status_of(error)
        if code is Code.INTERNAL:
            self.failed(path, error)
        return Refused(code, message)

    def under_way(self, path: str) -> int:
        """Return how many calls of a method have no status yet."""
        return self.begun[path] - sum(self._ended[path])

    def ended(self, paths: Iterable[str], codes: Iterable[Code]) -> int:
        """Return how many calls of ``paths`` ended with one of ``codes``."""
        found = [self._ended[path] for path in paths if path in self._ended]
        return sum(counts[code] for counts in found for code in codes)

    def lines(self) -> Iterator[str]:
        """Yield the families in Prometheus' text format."""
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
