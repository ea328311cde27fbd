"""Parsing of the API servers' logs, metrics and audit events."""

from __future__ import annotations

import json

import pytest

from tests.interop.kubernetes.apiserver_stats import DatastoreCallStats, Latency, count_error_kinds, count_stale_reads

LOG = """\
I1223 19:25:43.201822   28877 controller.go:176] quota evaluator worker shutdown
E1223 19:25:15.425343   28877 controller.go:195] "Failed" err="lease apiserver-17 of 10.0.0.1"
E1223 19:25:26.388757   28877 controller.go:201] "Failed" err="lease apiserver-9 of 10.0.0.2"
E1223 19:23:39.064238   28877 status.go:71] "Unhandled Error" err="etcdserver: leader changed"
E1223 19:23:39.078772   28877 status.go:71] "Unhandled Error" err="etcdserver: request timed out"
panic: cache differs from the store
"""
METRICS = """\
etcd_request_duration_seconds_bucket{group="",operation="get",resource="pods",le="0.005"} 98
etcd_request_duration_seconds_bucket{group="",operation="get",resource="pods",le="0.01"} 100
etcd_request_duration_seconds_bucket{group="",operation="get",resource="pods",le="+Inf"} 100
etcd_request_duration_seconds_sum{group="",operation="get",resource="pods"} 0.2
etcd_request_duration_seconds_count{group="",operation="get",resource="pods"} 100
"""


def test_errors_that_differ_in_numbers_or_outage_texts_are_one_kind() -> None:
    assert sorted(count_error_kinds(LOG.splitlines()).values()) == [1, 2, 2]


def test_calls_of_several_processes_are_added_up() -> None:
    calls = DatastoreCallStats()
    calls.add(METRICS)
    calls.add(METRICS.replace("pods", "secrets").replace("} 98", "} 100"))
    assert calls.latencies() == {"get": Latency(200, 2.0, 5.0)}


def _audited(verb: str, code: int, received_us: int, responded_us: int) -> str:
    event = {
        "verb": verb,
        "objectRef": {"resource": "namespaces", "name": "kube-system"},
        "responseStatus": {"code": code},
        "requestReceivedTimestamp": f"2026-12-23T22:37:29.{received_us:06}Z",
        "stageTimestamp": f"2026-12-23T22:37:29.{responded_us:06}Z",
    }
    return json.dumps(event)


@pytest.mark.parametrize(("received_us", "missed"), [(10, 0), (25, 0), (31, 1)])
def test_only_a_read_that_starts_after_the_write_counts_as_stale(received_us: int, missed: int) -> None:
    made = _audited("create", 201, 20, 30)
    found = _audited("get", 200, 50, 60)
    assert count_stale_reads([_audited("get", 404, received_us, 40), made, found]) == missed
    assert count_stale_reads([_audited("get", 404, received_us, 40)]) == 0


def test_calls_before_a_measurement_are_subtracted() -> None:
    calls = DatastoreCallStats()
    calls.add(METRICS, -1)
    calls.add(METRICS.replace("} 100", "} 150").replace("} 0.2", "} 0.6"))
    assert calls.latencies() == {"get": Latency(50, pytest.approx(8.0), 10.0)}
