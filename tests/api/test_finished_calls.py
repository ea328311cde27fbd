"""Metrics and slow-call logging of the call dispatcher."""

from __future__ import annotations

import logging
from functools import partial

import pytest

from dqlite_py.api.calls import DEFRAGMENT, MOST_TOLD_A_SECOND, SNAPSHOT, USUAL, Calls
from dqlite_py.api.routes import Access, Route, route
from dqlite_py.api.status import Code
from dqlite_py.config import ObservingConfig, load
from dqlite_py.errors import KeyNotFound
from dqlite_py.http.grpc.service import Refused
from tests.kit.scraping import Scrape, read

READ = "/etcdserverpb.KV/Range"
WATCH = "/etcdserverpb.Watch/Watch"


async def handler(*_: object) -> None:
    """A handler that is never called."""


ROUTES = [
    route(READ, handler, Access.JUDGED),
    route(DEFRAGMENT, handler, Access.ROOT),
    route(WATCH, handler, Access.ANYBODY),
    route(SNAPSHOT, handler, Access.ROOT),
]


def counted(observing: ObservingConfig = USUAL) -> Calls:
    def failed(path: str, error: BaseException) -> None:
        raise AssertionError(path) from error

    return Calls(ROUTES, failed, observing)


def call(calls: Calls, path: str, code: Code = Code.OK, taken_s: float = 0.0) -> None:
    calls.begun[path] += 1
    calls.handled(path, code, taken_s, "198.51.100.1")


def shown(calls: Calls) -> Scrape:
    return read("".join(calls.lines()))


def of(found: Scrape, name: str, route: Route, **more: str) -> float:
    _, service, method = route.path.split("/")
    labels = {"grpc_type": route.kind.value, "grpc_service": service, "grpc_method": method}
    return found.of(f"grpc_server_{name}", **labels, **more)


def test_metrics_count_the_calls_messages_and_statuses_of_every_method() -> None:
    calls = counted()
    call(calls, READ)
    call(calls, READ, Code.CANCELLED)
    call(calls, SNAPSHOT, Code.UNAVAILABLE)
    calls.begun[WATCH] += 2
    calls.received[WATCH] += 5
    calls.sent[WATCH] += 9
    found = shown(calls)
    ranges, _, watch, snapshot = ROUTES
    assert of(found, "started_total", ranges) == 2
    assert of(found, "started_total", watch) == 2
    assert of(found, "handled_total", ranges, grpc_code="OK") == 1
    assert of(found, "handled_total", ranges, grpc_code="Canceled") == 1
    assert of(found, "handled_total", watch, grpc_code="DeadlineExceeded") == 0
    assert of(found, "msg_received_total", ranges) == 2
    assert of(found, "msg_sent_total", ranges) == 1
    assert of(found, "msg_received_total", watch) == 5
    assert of(found, "msg_sent_total", watch) == 9
    assert of(found, "msg_received_total", snapshot) == 1
    assert calls.ended([READ, "/no.such/Method"], [Code.OK, Code.UNAVAILABLE]) == 1
    assert calls.ended([SNAPSHOT], [Code.UNAVAILABLE]) == 1
    assert "grpc_server_handling_seconds" not in found.types


def test_extensive_metrics_add_latency_histograms() -> None:
    calls = counted(ObservingConfig(metrics="extensive"))
    call(calls, READ, taken_s=0.02)
    found = shown(calls)
    assert of(found, "handling_seconds_count", ROUTES[0]) == 1
    assert of(found, "handling_seconds_bucket", ROUTES[0], le="0.01") == 0
    assert of(found, "handling_seconds_bucket", ROUTES[0], le="0.025") == 1


@pytest.mark.parametrize(("longest", "told"), [("300ms", [0.301, 9.0]), ("5s", [9.0]), ("0", [])])
def test_slow_unary_calls_are_logged_and_streams_are_not(
    longest: str, told: list[float], caplog: pytest.LogCaptureFixture
) -> None:
    calls = counted(load({"warning-unary-request-duration": longest}, {}, {}).observing)
    with caplog.at_level(logging.WARNING):
        for taken_s in (0.0, 0.3, 0.301, 9.0):
            call(calls, READ, taken_s=taken_s)
            call(calls, WATCH, taken_s=taken_s)
            call(calls, SNAPSHOT, taken_s=taken_s)
    assert [(vars(one)["path"], vars(one)["taken_s"]) for one in caplog.records] == [
        (READ, taken_s) for taken_s in told
    ]


def test_slow_call_logging_is_rate_limited_but_counting_is_not(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = counted()
    with caplog.at_level(logging.WARNING):
        for now_s in (7.0, 7.9, 8.0):
            monkeypatch.setattr("dqlite_py.api.calls.monotonic", partial(float, now_s))
            for _ in range(MOST_TOLD_A_SECOND - 1):
                call(calls, READ, taken_s=1.0)
    assert len(caplog.records) == MOST_TOLD_A_SECOND + MOST_TOLD_A_SECOND - 1
    assert calls.slow == 3 * (MOST_TOLD_A_SECOND - 1)


@pytest.mark.parametrize("code", [Code.OK, Code.UNAVAILABLE, Code.CANCELLED])
def test_defragment_is_counted_in_flight_and_timed_with_any_status(code: Code) -> None:
    calls = counted()
    calls.begun[DEFRAGMENT] += 1
    assert (calls.under_way(DEFRAGMENT), calls.long_s[DEFRAGMENT].count) == (1, 0)
    calls.handled(DEFRAGMENT, code, 1.5, "")
    assert (calls.under_way(DEFRAGMENT), calls.long_s[DEFRAGMENT].total) == (0, 1.5)
    call(calls, READ, taken_s=9.0)
    assert calls.long_s[DEFRAGMENT].count == 1


def test_only_internal_errors_are_reported() -> None:
    failures: list[str] = []
    calls = Calls(ROUTES, lambda path, error: failures.append(f"{path} {error}"))
    said = Refused(Code.INTERNAL, "meant so")
    assert calls.refusal(READ, said) is said
    known = calls.refusal(READ, KeyNotFound())
    assert (known.code, known.text) == (Code.INVALID_ARGUMENT, "etcdserver: key not found")
    assert not failures
    hidden = calls.refusal(READ, ValueError("secret"))
    assert (hidden.code, hidden.text) == (Code.INTERNAL, "internal error")
    assert failures == [f"{READ} secret"]
