"""Error mapping, metrics and slow-call logging, shared by gRPC and HTTP calls.

Every call is counted, so counting only increments an integer. The metrics are formatted as text
only when Prometheus scrapes them. As in etcd, they are the metrics of go-grpc-prometheus, such as
``grpc_server_handled_total``.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from time import monotonic
from typing import Any

from dqlite_py.errors import MalformedJson, ServerStopped
from dqlite_py.lib.config import ObservabilityConfig
from dqlite_py.lib.http.grpc.service import GrpcError
from dqlite_py.lib.http.web import BodyReadError
from dqlite_py.lib.loop.deadlines import RequestDeadline
from dqlite_py.lib.metrics import text_format
from dqlite_py.lib.metrics.histogram import LONG_DURATION_BUCKETS_S, Histogram
from dqlite_py.server.api.error_codes import Code, go_code_name, grpc_error_of
from dqlite_py.server.api.routes import CallContext, MethodKind, Route

log = logging.getLogger(__name__)

# Bucket upper bounds of grpc-ecosystem's latency histogram.
LATENCY_BUCKETS_S = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
# etcd's buckets for calls whose duration grows with the database, starting at 10 ms.
HASH_BUCKETS_S = tuple(0.01 * 2**power for power in range(15))

HASH_PATH = "/etcdserverpb.Maintenance/Hash"
HASH_KV_PATH = "/etcdserverpb.Maintenance/HashKV"
SNAPSHOT_PATH = "/etcdserverpb.Maintenance/Snapshot"
DEFRAGMENT_PATH = "/etcdserverpb.Maintenance/Defragment"
# Calls that read or rewrite the whole database. etcd has a latency histogram for each of them.
LONG_CALL_BUCKETS_S = {
    HASH_PATH: HASH_BUCKETS_S,
    HASH_KV_PATH: HASH_BUCKETS_S,
    SNAPSHOT_PATH: HASH_BUCKETS_S,
    DEFRAGMENT_PATH: LONG_DURATION_BUCKETS_S,
}
# Never counted as slow: bcrypt is slow by design, and any client can lengthen its queue.
AUTHENTICATE_PATH = "/etcdserverpb.Auth/Authenticate"
DEFAULT_OBSERVING = ObservabilityConfig()
DEADLINE_EXCEEDED_MESSAGE = "context deadline exceeded"
MAX_SLOW_CALL_LOGS_PER_S = 10


class CallInstrumentation:
    """Keeps the per-method metrics of a server's calls, and converts handler errors to gRPC
    statuses.

    The dispatcher also runs the handlers of calls that arrive over plain HTTP. Use it only on the
    event loop.

    The callback ``failed`` receives each internal error, whose details are hidden from the client.
    Every method's counters are exported from the start, so that Prometheus sees the first call as
    an increase.
    """

    shutdown_error = grpc_error_of(ServerStopped())

    def __init__(
        self,
        routes: Iterable[Route],
        failed: Callable[[str, BaseException], None],
        observing: ObservabilityConfig = DEFAULT_OBSERVING,
    ) -> None:
        self._methods = {route.path: route.kind for route in routes}
        self.failed = failed
        self.calls_started = dict.fromkeys(self._methods, 0)
        self.messages_received = dict.fromkeys(self._methods, 0)  # messages of client streams
        self.messages_sent = dict.fromkeys(self._methods, 0)  # messages of server streams
        self._finished = {path: [0] * len(Code) for path in self._methods}  # by status code
        self.long_call_latency_s = {path: Histogram(bounds) for path, bounds in LONG_CALL_BUCKETS_S.items()}
        timed = self._methods if observing.exports_grpc_latency_histogram else ()
        self._handling_s = {path: Histogram(LATENCY_BUCKETS_S) for path in timed}
        self._slow_s = observing.slow_call_threshold_s
        self.slow_call_count = 0  # unary calls that took longer than ``_slow_s``
        self._second = self._slow_logged = 0  # the current second, and the slow calls logged in it

    def on_call_finished(self, path: str, code: Code, taken_s: float, client: str) -> None:
        """Record a finished call in the metrics, and log it if it was slow."""
        self._finished[path][code] += 1
        if path in self.long_call_latency_s:
            self.long_call_latency_s[path].observe(taken_s)
        if self._handling_s:
            self._handling_s[path].observe(taken_s)
        if taken_s > self._slow_s and self._methods[path] is MethodKind.UNARY and path != AUTHENTICATE_PATH:
            self.slow_call_count += 1
            self._log_slow_call(path, code, taken_s, client)

    def _log_slow_call(self, path: str, code: Code, taken_s: float, client: str) -> None:
        """Log a slow call, with a rate limit because an overloaded server has many."""
        second = int(monotonic())
        if second != self._second:
            self._second, self._slow_logged = second, 0
        if self._slow_logged < MAX_SLOW_CALL_LOGS_PER_S:
            self._slow_logged += 1
            fields = {"path": path, "taken_s": round(taken_s, 3), "status": go_code_name(code)}
            log.warning("slow request", extra={**fields, "client": client})

    async def run(self, route: Route, call: CallContext, *arguments: Any) -> Any:
        """Run a route's handler for a call that did not arrive over gRPC, and return its result.

        The handler is called as ``handler(*arguments, call)``. Raises GrpcError if the deadline
        passes. An error of the handler is also converted to GrpcError, with the original error as
        its cause. Only BodyReadError and MalformedJson propagate unchanged.
        """
        loop = asyncio.get_running_loop()
        self.calls_started[route.path] += 1
        started_s = loop.time()
        code = Code.CANCELLED  # unless the handler returns or fails
        deadline: asyncio.Timeout | None = None
        try:
            if call.time_to_deadline_s is None:
                result = await route.handler(*arguments, call)
            else:
                async with asyncio.timeout(call.time_to_deadline_s) as deadline:
                    with RequestDeadline(call.time_to_deadline_s):
                        result = await route.handler(*arguments, call)
            code = Code.OK
        except (BodyReadError, MalformedJson):
            code = Code.INVALID_ARGUMENT
            raise
        except Exception as error:
            if deadline is not None and deadline.expired():
                refusal = GrpcError(Code.DEADLINE_EXCEEDED, DEADLINE_EXCEEDED_MESSAGE)
            else:
                refusal = self.to_grpc_error(route.path, error)
            code = refusal.code
            if refusal is error:
                raise
            raise refusal from error
        finally:
            self.on_call_finished(route.path, code, loop.time() - started_s, call.client_address)
        return result

    def to_grpc_error(self, path: str, error: Exception) -> GrpcError:
        """Convert a handler's error to a gRPC status.

        An unexpected (INTERNAL) error is also passed to the ``failed`` callback.
        """
        if isinstance(error, GrpcError):
            return error
        status = grpc_error_of(error)
        if status.code is Code.INTERNAL:
            self.failed(path, error)
        return status

    def in_flight_count(self, path: str) -> int:
        """Return the number of calls of a method that have started but not finished."""
        return self.calls_started[path] - sum(self._finished[path])

    def finished_count(self, paths: Iterable[str], codes: Iterable[Code]) -> int:
        """Return the number of calls of ``paths`` that finished with one of ``codes``."""
        per_path = [self._finished[path] for path in paths if path in self._finished]
        return sum(counts[code] for counts in per_path for code in codes)

    def metric_lines(self) -> Iterator[str]:
        """Yield the gRPC metric families in Prometheus' text format."""
        yield text_format.format_family_header(
            "grpc_server_handled_total", "counter", "Calls finished, by status code."
        )
        for path in self._methods:
            prefix = f"grpc_server_handled_total{{{self._labels(path)},grpc_code="
            for code, count in zip(Code, self._finished[path], strict=True):
                yield f'{prefix}"{go_code_name(code)}"}} {count}\n'
        yield from self._family("grpc_server_started_total", "Calls started.", self.calls_started)
        received = {
            path: self.messages_received[path] if kind is MethodKind.BIDI else self.calls_started[path]
            for path, kind in self._methods.items()
        }
        yield from self._family("grpc_server_msg_received_total", "Messages received from clients.", received)
        sent = {
            path: self._finished[path][Code.OK] if kind is MethodKind.UNARY else self.messages_sent[path]
            for path, kind in self._methods.items()
        }
        yield from self._family("grpc_server_msg_sent_total", "Messages sent to clients.", sent)
        if self._handling_s:
            name = "grpc_server_handling_seconds"
            yield text_format.format_family_header(name, "histogram", "Call latency in seconds.")
            for path, taken_s in self._handling_s.items():
                yield from text_format.format_histogram(name, self._label_pairs(path), taken_s)

    def _family(self, name: str, documentation: str, values: Mapping[str, int]) -> Iterator[str]:
        yield text_format.format_family_header(name, "counter", documentation)
        for path in self._methods:
            yield f"{name}{{{self._labels(path)}}} {values[path]}\n"

    def _label_pairs(self, path: str) -> text_format.Labels:
        _, service, name = path.split("/")
        kind = self._methods[path].value
        return (("grpc_type", kind), ("grpc_service", service), ("grpc_method", name))

    def _labels(self, path: str) -> str:
        return text_format.format_labels(self._label_pairs(path))[1:-1]
