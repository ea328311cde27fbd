"""The Prometheus text format, the histogram and the registry."""

from __future__ import annotations

import asyncio

import pytest
from prometheus_client.parser import text_string_to_metric_families

from dqlite_py.errors import NoLeader
from dqlite_py.lib.metrics import text_format
from dqlite_py.lib.metrics.catalogue import COUNTER, GAUGE, HISTOGRAM, METRIC_FAMILIES
from dqlite_py.lib.metrics.histogram import Histogram
from dqlite_py.lib.metrics.registry import MetricsRegistry, MetricValues


def samples(exposition: str) -> dict[tuple[str, frozenset[tuple[str, str]]], float]:
    found = {}
    for family in text_string_to_metric_families(exposition):
        for sample in family.samples:
            found[sample.name, frozenset(sample.labels.items())] = sample.value
    return found


def test_a_bucket_bound_is_inclusive() -> None:
    histogram = Histogram((1.0, 2.0))
    for value in (0.5, 1.0, 1.5, 2.0, 7.0):
        histogram.observe(value)
    assert histogram.counts == [2, 2, 1]
    assert (histogram.count, histogram.total) == (5, 12.0)
    lines = list(text_format.format_histogram("h", (("To", "a"),), histogram))
    assert lines == [
        'h_bucket{To="a",le="1"} 2\n',
        'h_bucket{To="a",le="2"} 4\n',
        'h_bucket{To="a",le="+Inf"} 5\n',
        'h_sum{To="a"} 12\n',
        'h_count{To="a"} 5\n',
    ]


def test_label_values_are_escaped() -> None:
    line = text_format.format_sample("n", (("l", 'a"b\\c\nd'),), 1.5)
    assert line == 'n{l="a\\"b\\\\c\\nd"} 1.5\n'
    assert samples(line) == {("n", frozenset({("l", 'a"b\\c\nd')})): 1.5}


@pytest.mark.parametrize("name", sorted(METRIC_FAMILIES))
def test_every_metric_is_parsed_with_its_declared_type(name: str) -> None:
    series = METRIC_FAMILIES[name]
    value: float | Histogram = Histogram((1.0,)) if series.kind == HISTOGRAM else 3
    values: MetricValues = {("x",) * len(series.label_names): value} if series.label_names else value
    metrics = MetricsRegistry()
    metrics.register(**{name: lambda: values})
    exposition = asyncio.run(metrics.render_exposition()).decode()
    assert f"# TYPE {name} {series.kind}\n" in exposition
    labels = frozenset((label, "x") for label in series.label_names)
    if series.kind == HISTOGRAM:
        assert samples(exposition)[f"{name}_count", labels] == 0
    else:  # Python's parser appends _total to every counter's name; Prometheus does not
        ending = "_total" if series.kind == COUNTER and not name.endswith("_total") else ""
        assert samples(exposition)[name + ending, labels] == 3
    assert series.kind in {GAUGE, COUNTER, HISTOGRAM}


def test_a_metric_with_an_unknown_value_is_omitted() -> None:
    def unknown() -> float:
        raise NoLeader

    metrics = MetricsRegistry()
    metrics.register(etcd_server_has_leader=unknown)
    metrics.register(etcd_server_is_leader=lambda: 0)
    exposition = asyncio.run(metrics.render_exposition()).decode()
    assert "etcd_server_has_leader" not in exposition
    assert "etcd_server_is_leader 0\n" in exposition
    assert "process_resident_memory_bytes" in exposition
