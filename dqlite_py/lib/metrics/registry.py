"""The metrics registry of one server, which reads the components' counters at each scrape.

Components know nothing about Prometheus and keep plain counters. At startup the server binds each
counter to a name in ``catalogue.METRIC_FAMILIES``, and a scrape reads them on the event loop. A
metric that is not bound is omitted, because a made-up zero would be misleading.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping

from dqlite_py.errors import DqliteError
from dqlite_py.lib.loop.executor import BoundedExecutor
from dqlite_py.lib.metrics import text_format
from dqlite_py.lib.metrics.catalogue import METRIC_FAMILIES, MetricFamily
from dqlite_py.lib.metrics.histogram import Histogram

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

MetricValue = float | Histogram
MetricValues = MetricValue | Mapping[tuple[str, ...], MetricValue]
"""The current value of a metric, or a mapping from tuples of label values to values."""


class MetricsRegistry:
    """Maps metric names to functions that return their values. Use it only on the event loop."""

    def __init__(self) -> None:
        self._executor = BoundedExecutor(1)
        self._sources: dict[str, Callable[[], MetricValues]] = {}
        # Returns the formatted lines of the gRPC metrics.
        self.rpc_metric_lines: Callable[[], Iterable[str]] = tuple

    def register(self, **sources: Callable[[], MetricValues]) -> None:
        """Bind metric names from ``METRIC_FAMILIES`` to functions that are called at every scrape.

        If a function raises DqliteError, its value is unknown and the metric is omitted from that
        scrape.
        """
        assert sources.keys() <= METRIC_FAMILIES.keys(), sources.keys() - METRIC_FAMILIES.keys()
        self._sources.update(sources)

    def current_value(self, name: str) -> float | None:
        """Return a metric's value summed over all its labels, or None if it is currently unknown.

        For a histogram, append ``_sum`` or ``_count`` to the name.
        """
        family, _, part = name.rpartition("_")
        source = self._sources.get(name, self._sources.get(family))
        try:
            value_or_map = None if source is None else source()
        except DqliteError:
            return None
        if value_or_map is None:
            return None
        values = value_or_map.values() if isinstance(value_or_map, Mapping) else (value_or_map,)
        return sum(_histogram_part(one, part) if isinstance(one, Histogram) else one for one in values)

    async def render_exposition(self) -> bytes:
        """Return all metrics in the Prometheus text format, as the body of a scrape response."""
        process = await self._executor.run(_process_metrics)
        lines = [line for name in sorted(self._sources) for line in self._format_family(name)]
        lines.extend(self.rpc_metric_lines())
        return "".join(lines).encode() + process

    def _format_family(self, name: str) -> Iterator[str]:
        family_info = METRIC_FAMILIES[name]
        try:
            values = self._sources[name]()
        except DqliteError:
            return
        yield text_format.format_family_header(name, family_info.kind, family_info.help_text)
        if isinstance(values, Mapping):
            for labels, value in values.items():
                pairs = tuple(zip(family_info.label_names, labels, strict=True))
                yield from _format_value(name, family_info, pairs, value)
        else:
            yield from _format_value(name, family_info, (), values)


def _format_value(
    name: str, family_info: MetricFamily, labels: text_format.Labels, value: MetricValue
) -> Iterator[str]:
    if isinstance(value, Histogram):
        assert family_info.kind == "histogram", name
        yield from text_format.format_histogram(name, labels, value)
    else:
        yield text_format.format_sample(name, labels, value)


def _histogram_part(observed: Histogram, part: str) -> float:
    return {"sum": observed.total, "count": observed.count}[part]


def _process_metrics() -> bytes:
    """Return the standard ``process_*`` metrics from the Prometheus client library.

    The library is imported on a worker thread at the first scrape, to keep startup fast.
    """
    from prometheus_client import CollectorRegistry, ProcessCollector
    from prometheus_client.exposition import generate_latest

    registry = CollectorRegistry()
    ProcessCollector(registry=registry)
    return generate_latest(registry)
