"""The metrics registry of one server, which reads the components' counters at each scrape.

Components know nothing about Prometheus and keep plain counters. At startup the server binds each
counter to a name in ``catalogue.METRIC_FAMILIES``, and a scrape reads them on the event loop. A
metric that is not bound is omitted, because a made-up zero would be misleading.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping

from dqlite_py.errors import DqliteError
from dqlite_py.loop.aside import Aside
from dqlite_py.metrics import text
from dqlite_py.metrics.catalogue import SERIES, Series
from dqlite_py.metrics.durations import Histogram

CONTENT_TYPE = "text/plain; version=1.0.0; charset=utf-8"

Value = float | Histogram
Values = Value | Mapping[tuple[str, ...], Value]
"""The current value of a metric, or a mapping from tuples of label values to values."""


class Metrics:
    """Maps metric names to functions that return their values. Use it only on the event loop."""

    def __init__(self) -> None:
        self._aside = Aside(1)
        self._sources: dict[str, Callable[[], Values]] = {}
        # Returns the formatted lines of the gRPC metrics.
        self.calls: Callable[[], Iterable[str]] = tuple

    def show(self, **sources: Callable[[], Values]) -> None:
        """Bind metric names from ``METRIC_FAMILIES`` to functions that are called at every scrape.

        If a function raises DqliteError, its value is unknown and the metric is omitted from that
        scrape.
        """
        assert sources.keys() <= SERIES.keys(), sources.keys() - SERIES.keys()
        self._sources.update(sources)

    def number(self, name: str) -> float | None:
        """Return a metric's value summed over all its labels, or None if it is currently unknown.

        For a histogram, append ``_sum`` or ``_count`` to the name.
        """
        family, _, part = name.rpartition("_")
        source = self._sources.get(name, self._sources.get(family))
        try:
            found = None if source is None else source()
        except DqliteError:
            return None
        if found is None:
            return None
        values = found.values() if isinstance(found, Mapping) else (found,)
        return sum(_part(one, part) if isinstance(one, Histogram) else one for one in values)

    async def exposition(self) -> bytes:
        """Return all metrics in the Prometheus text format, as the body of a scrape response."""
        process = await self._aside.run(_of_process)
        lines = [line for name in sorted(self._sources) for line in self._family(name)]
        lines.extend(self.calls())
        return "".join(lines).encode() + process

    def _family(self, name: str) -> Iterator[str]:
        series = SERIES[name]
        try:
            values = self._sources[name]()
        except DqliteError:
            return
        yield text.head(name, series.kind, series.documentation)
        if isinstance(values, Mapping):
            for labels, value in values.items():
                pairs = tuple(zip(series.labels, labels, strict=True))
                yield from _lines(name, series, pairs, value)
        else:
            yield from _lines(name, series, (), values)


def _lines(name: str, series: Series, labels: text.Labels, value: Value) -> Iterator[str]:
    if isinstance(value, Histogram):
        assert series.kind == "histogram", name
        yield from text.histogram(name, labels, value)
    else:
        yield text.sample(name, labels, value)


def _part(observed: Histogram, part: str) -> float:
    return {"sum": observed.total, "count": observed.count}[part]


def _of_process() -> bytes:
    """Return the standard ``process_*`` metrics from the Prometheus client library.

    The library is imported on a worker thread at the first scrape, to keep startup fast.
    """
    from prometheus_client import CollectorRegistry, ProcessCollector
    from prometheus_client.exposition import generate_latest

    registry = CollectorRegistry()
    ProcessCollector(registry=registry)
    return generate_latest(registry)
