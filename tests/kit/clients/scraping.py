"""Scraping and parsing of a member's Prometheus metrics."""

from __future__ import annotations

import urllib.error
import urllib.request
from dataclasses import dataclass, field

from prometheus_client.parser import text_string_to_metric_families

from harness.processes import WAIT_TIMEOUT_S, ServerProcess, eventually

Labels = frozenset[tuple[str, str]]


@dataclass(frozen=True)
class Scrape:
    """Every sample by its name and labels, and the type of every family."""

    samples: dict[tuple[str, Labels], float]
    types: dict[str, str]

    def family(self, name: str) -> dict[tuple[str, Labels], float]:
        """Return all samples of one family, those of a histogram included."""
        names = {name, *(f"{name}_{part}" for part in ("bucket", "sum", "count"))}
        return {key: value for key, value in self.samples.items() if key[0] in names}

    def of(self, name: str, **labels: str) -> float:
        """Return the sum of the samples called ``name`` that have these labels, among others."""
        wanted = frozenset(labels.items())
        return sum(value for (sample, have), value in self.samples.items() if sample == name and wanted <= have)

    def value(self, name: str) -> float:
        """Return the only sample called ``name``."""
        (found,) = [value for (sample, _), value in self.samples.items() if sample == name]
        return found


def read(exposition: str) -> Scrape:
    """Parse metrics in the text exposition format, keeping the names as they are written.

    The Prometheus parser would otherwise append _total to the name of every counter.
    """
    samples: dict[tuple[str, Labels], float] = {}
    types = {}
    for line in exposition.splitlines():
        if line.startswith("# TYPE "):
            _, _, name, kind = line.split()
            types[name] = kind
    for family in text_string_to_metric_families(exposition):
        for sample in family.samples:
            plain = sample.name.removesuffix("_total")
            name = plain if types.get(plain) == "counter" else sample.name
            samples[name, frozenset(sample.labels.items())] = sample.value
    return Scrape(samples, types)


def page(member: ServerProcess, path: str, timeout_s: float = 10.0) -> tuple[int, str]:
    """Return the status and body of a page on the metrics port."""
    url = f"http://127.0.0.1:{member.address.metrics_port}{path}"
    try:
        with urllib.request.urlopen(url, timeout=timeout_s) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


def scrape(member: ServerProcess) -> Scrape:
    """Return the member's current metrics."""
    status, body = page(member, "/metrics")
    assert status == 200, body
    return read(body)


@dataclass
class MetricTracker:
    """Waits for metrics to change, and records the names of those that it has checked."""

    names: set[str] = field(default_factory=set)

    def moved(self, member: ServerProcess, before: Scrape, *names: str, timeout_s: float = WAIT_TIMEOUT_S) -> Scrape:
        """Wait until all ``names`` differ from ``before``; return the scrape that shows it."""
        last = before

        def differs() -> bool:
            nonlocal last
            last = scrape(member)
            return all(last.family(name) != before.family(name) for name in names)

        try:
            eventually(differs, "series move", timeout_s, poll_s=0.1)
        finally:
            still = [name for name in names if last.family(name) == before.family(name)]
            if still:
                print("did not move:", still)
        self.names.update(names)
        return last

    def is_shown(self, now: Scrape, name: str, value: float = 1, **labels: str) -> None:
        """Assert the value of a constant metric, and record it as checked."""
        assert now.of(name, **labels) == value, name
        self.names.add(name)
