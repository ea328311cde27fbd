"""Metrics and slow-call logging of the call dispatcher."""

from __future__ import annotations

import logging
from functools import partial

import pytest

from dqlite_py.errors import KeyNotFound
from dqlite_py.lib.config import ObservabilityConfig, load
from dqlite_py.lib.http.grpc.service import GrpcError
from dqlite_py.server.api.dispatch import (
    DEFAULT_OBSERVING,
    DEFRAGMENT_PATH,
    MAX_SLOW_CALL_LOGS_PER_S,
    SNAPSHOT_PATH,
    CallInstrumentation,
)
from dqlite_py.server.api.error_codes import Code
from dqlite_py.server.api.routes import Access, Route, make_route
from tests.kit.clients.scraping import Scrape, read

READ = "/etcdserverpb.KV/Range"
WATCH = "/etcdserverpb.Watch/Watch"


async def handler(*_: object) -> None:
    """A handler that is never called."""


ROUTES = [
    make_route(READ, handler, Access.SERVICE_AUTHORIZES),
    make_route(DEFRAGMENT_PATH, handler, Access.ROOT),
    make_route(WATCH, handler, Access.PUBLIC),
    make_route(SNAPSHOT_PATH, handler, Access.ROOT),
]


def make_dispatcher(observing: ObservabilityConfig = DEFAULT_OBSERVING) -> CallInstrumentation:
    def failed(path: str, error: BaseException) -> None:
        raise AssertionError(path) from error

    return CallInstrumentation(ROUTES, failed, observing)


def call(dispatcher: CallInstrumentation, path: str, code: Code = Code.OK, taken_s: float = 0.0) -> None:
    dispatcher.calls_started[path] += 1
    dispatcher.on_call_finished(path, code, taken_s, "198.51.100.1")


def scrape_metrics(dispatcher: CallInstrumentation) -> Scrape:
    return read("".join(dispatcher.metric_lines()))


def series_value(scraped: Scrape, name: str, route: Route, **more: str) -> float:
    _, service, method = route.path.split("/")
    labels = {"grpc_type": route.kind.value, "grpc_service": service, "grpc_method": method}
    return scraped.of(f"grpc_server_{name}", **labels, **more)


def test_metrics_count_the_calls_messages_and_statuses_of_every_method() -> None:
    dispatcher = make_dispatcher()
    call(dispatcher, READ)
    call(dispatcher, READ, Code.CANCELLED)
    call(dispatcher, SNAPSHOT_PATH, Code.UNAVAILABLE)
    dispatcher.calls_started[WATCH] += 2
    dispatcher.messages_received[WATCH] += 5
    dispatcher.messages_sent[WATCH] += 9
    scraped = scrape_metrics(dispatcher)
    ranges, _, watch, snapshot = ROUTES
    assert series_value(scraped, "started_total", ranges) == 2
    assert series_value(scraped, "started_total", watch) == 2
    assert series_value(scraped, "handled_total", ranges, grpc_code="OK") == 1
    assert series_value(scraped, "handled_total", ranges, grpc_code="Canceled") == 1
    assert series_value(scraped, "handled_total", watch, grpc_code="DeadlineExceeded") == 0
    assert series_value(scraped, "msg_received_total", ranges) == 2
    assert series_value(scraped, "msg_sent_total", ranges) == 1
    assert series_value(scraped, "msg_received_total", watch) == 5
    assert series_value(scraped, "msg_sent_total", watch) == 9
    assert series_value(scraped, "msg_received_total", snapshot) == 1
    assert dispatcher.finished_count([READ, "/no.such/Method"], [Code.OK, Code.UNAVAILABLE]) == 1
    assert dispatcher.finished_count([SNAPSHOT_PATH], [Code.UNAVAILABLE]) == 1
    assert "grpc_server_handling_seconds" not in scraped.types


def test_extensive_metrics_add_latency_histograms() -> None:
    dispatcher = make_dispatcher(ObservabilityConfig(metrics="extensive"))
    call(dispatcher, READ, taken_s=0.02)
    scraped = scrape_metrics(dispatcher)
    assert series_value(scraped, "handling_seconds_count", ROUTES[0]) == 1
    assert series_value(scraped, "handling_seconds_bucket", ROUTES[0], le="0.01") == 0
    assert series_value(scraped, "handling_seconds_bucket", ROUTES[0], le="0.025") == 1


@pytest.mark.parametrize(("longest", "logged"), [("300ms", [0.301, 9.0]), ("5s", [9.0]), ("0", [])])
def test_slow_unary_calls_are_logged_and_streams_are_not(
    longest: str, logged: list[float], caplog: pytest.LogCaptureFixture
) -> None:
    dispatcher = make_dispatcher(load({"warning-unary-request-duration": longest}, {}, {}).observability)
    with caplog.at_level(logging.WARNING):
        for taken_s in (0.0, 0.3, 0.301, 9.0):
            call(dispatcher, READ, taken_s=taken_s)
            call(dispatcher, WATCH, taken_s=taken_s)
            call(dispatcher, SNAPSHOT_PATH, taken_s=taken_s)
    assert [(vars(one)["path"], vars(one)["taken_s"]) for one in caplog.records] == [
        (READ, taken_s) for taken_s in logged
    ]


def test_slow_call_logging_is_rate_limited_but_counting_is_not(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    dispatcher = make_dispatcher()
    with caplog.at_level(logging.WARNING):
        for now_s in (7.0, 7.9, 8.0):
            monkeypatch.setattr("dqlite_py.server.api.dispatch.monotonic", partial(float, now_s))
            for _ in range(MAX_SLOW_CALL_LOGS_PER_S - 1):
                call(dispatcher, READ, taken_s=1.0)
    assert len(caplog.records) == MAX_SLOW_CALL_LOGS_PER_S + MAX_SLOW_CALL_LOGS_PER_S - 1
    assert dispatcher.slow_call_count == 3 * (MAX_SLOW_CALL_LOGS_PER_S - 1)


@pytest.mark.parametrize("code", [Code.OK, Code.UNAVAILABLE, Code.CANCELLED])
def test_defragment_is_counted_in_flight_and_timed_with_any_status(code: Code) -> None:
    dispatcher = make_dispatcher()
    dispatcher.calls_started[DEFRAGMENT_PATH] += 1
    assert (dispatcher.in_flight_count(DEFRAGMENT_PATH), dispatcher.long_call_latency_s[DEFRAGMENT_PATH].count) == (
        1,
        0,
    )
    dispatcher.on_call_finished(DEFRAGMENT_PATH, code, 1.5, "")
    assert (dispatcher.in_flight_count(DEFRAGMENT_PATH), dispatcher.long_call_latency_s[DEFRAGMENT_PATH].total) == (
        0,
        1.5,
    )
    call(dispatcher, READ, taken_s=9.0)
    assert dispatcher.long_call_latency_s[DEFRAGMENT_PATH].count == 1


def test_only_internal_errors_are_reported() -> None:
    failures: list[str] = []
    dispatcher = CallInstrumentation(ROUTES, lambda path, error: failures.append(f"{path} {error}"))
    refusal = GrpcError(Code.INTERNAL, "meant so")
    assert dispatcher.to_grpc_error(READ, refusal) is refusal
    known = dispatcher.to_grpc_error(READ, KeyNotFound())
    assert (known.code, known.text) == (Code.INVALID_ARGUMENT, "etcdserver: key not found")
    assert not failures
    hidden = dispatcher.to_grpc_error(READ, ValueError("secret"))
    assert (hidden.code, hidden.text) == (Code.INTERNAL, "internal error")
    assert failures == [f"{READ} secret"]
