"""A writer for the Prometheus text exposition format, version 0.0.4.

The official client library cannot produce etcd's names: it appends ``_total`` to every counter, and
etcd has counters without that suffix and gauges with it. The library would also be ten times slower
for the many gRPC metrics, in whose lines only the value changes.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from dqlite_py.lib.metrics.histogram import Histogram

Labels = Sequence[tuple[str, str]]


def format_family_header(name: str, kind: str, help_text: str) -> str:
    """Return the HELP and TYPE lines that start a metric family."""
    text = help_text.replace("\\", "\\\\").replace("\n", "\\n")
    return f"# HELP {name} {text}\n# TYPE {name} {kind}\n"


def format_labels(labels: Labels) -> str:
    """Format label pairs in braces, or return an empty string if there are none."""
    if not labels:
        return ""
    return "{" + ",".join(f'{name}="{_escape(value)}"' for name, value in labels) + "}"


def format_sample(name: str, labels: Labels, value: float) -> str:
    """Format one sample as a line: the metric name, its labels and its value."""
    return f"{name}{format_labels(labels)} {format_number(value)}\n"


def format_histogram(name: str, labels: Labels, observed: Histogram) -> Iterator[str]:
    """Yield the cumulative ``_bucket``, ``_sum`` and ``_count`` lines of a histogram."""
    seen = 0
    counts = list(observed.counts)  # a copy, because another thread may be observing
    for bound, count in zip((*observed.bounds, float("inf")), counts, strict=True):
        seen += count
        yield format_sample(f"{name}_bucket", (*labels, ("le", format_number(bound))), seen)
    yield format_sample(f"{name}_sum", labels, observed.total)
    yield format_sample(f"{name}_count", labels, seen)


def format_number(value: float) -> str:
    """Format a number as Go's Prometheus client does, for example 5, 0.001 or +Inf."""
    if value == float("inf"):
        return "+Inf"
    whole = int(value)
    return str(whole) if whole == value else repr(float(value))


def _escape(value: str) -> str:
    return value.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
