"""Analysis of the API servers' metrics and logs: datastore latencies and errors."""

from __future__ import annotations

import http
import json
import re
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass

BUCKET = re.compile(
    r'^etcd_request_duration_seconds_bucket\{.*?operation="([^"]*)".*?le="([^"]*)"\} (\S+)$', re.MULTILINE
)
SUM = re.compile(r'^etcd_request_duration_seconds_sum\{.*?operation="([^"]*)".*?\} (\S+)$', re.MULTILINE)


@dataclass(frozen=True)
class Latency:
    """The latency of one kind of call. The p99 is the upper bound of its histogram bucket."""

    calls: int
    mean_ms: float
    p99_ms: float


class DatastoreCallStats:
    """The datastore calls of the API servers, summed over their processes."""

    def __init__(self) -> None:
        self._buckets: defaultdict[str, Counter[float]] = defaultdict(Counter)
        self._sums_s: Counter[str] = Counter()

    def add(self, metrics: str, sign: int = 1) -> None:
        """Add the /metrics text of one API server process, or subtract it if ``sign`` is -1."""
        for operation, end_s, count in BUCKET.findall(metrics):
            self._buckets[operation][float(end_s)] += sign * int(float(count))
        for operation, sum_s in SUM.findall(metrics):
            self._sums_s[operation] += sign * float(sum_s)  # type: ignore[assignment]

    def latencies(self) -> dict[str, Latency]:
        found = {}
        for operation, buckets in sorted(self._buckets.items()):
            calls = buckets[float("inf")]
            if calls:
                end_s = min(end for end, below in buckets.items() if below >= 0.99 * calls)
                mean_ms = 1000 * self._sums_s[operation] / calls
                found[operation] = Latency(calls, mean_ms, 1000 * end_s)
        return found


# An API server creates this namespace while its own controllers already write to it. They get 50 ms
# of grace and then retry, a race that is also lost on etcd. ``count_stale_reads`` detects the case
# in which the datastore is at fault.
EARLY = "EARLY"
# After a restart, both API servers add the returning one to their Service. If they do so at once, one must fail.
OWN_ENDPOINTS = "OWN_ENDPOINTS"
# Errors that depend on timing, with any datastore. Each key stands for all texts that match.
TIMING_ERRORS = {
    # A leader is killed, members are restarted, and so are API servers.
    "AWAY": re.compile(
        r"etcdserver: (request timed out(, [a-z ]+)?|leader changed|no leader)|\bserver stopped"
        r"|connection (refused|reset by peer|error)|broken pipe|\bEOF\b|transport is closing"
        r"|context (deadline exceeded|canceled)|error reading from server|server is shutting down"
        r"|Timeout or abort while handling|Post-timeout activity|(TLS handshake|Handler) timeout"
    ),
    OWN_ENDPOINTS: re.compile(r"unable to sync kubernetes service: .*the object has been modified"),
    # Two clients write the same object, and one retries.
    "CONFLICT": re.compile(r"the object has been modified"),
    EARLY: re.compile(r'namespaces \\"kube-system\\" not found'),
}
VARIABLE_PARTS = (
    (re.compile(r"0x[0-9a-f]+|\b[0-9a-f]{8,}(-[0-9a-f]+)*\b"), "ID"),
    (re.compile(r"\d+(\.\d+)?(µs|ms|s|m)?"), "N"),
    (re.compile(r"\s+"), " "),
)
ERROR_LINE = re.compile(r"^[EF]\d{4} \S+ +\d+ ([^:\]]+):\d+\] (.*)$")


def count_error_kinds(log: Iterable[str]) -> Counter[str]:
    """Count the errors in an API server's log by kind, ignoring ids, numbers and times."""
    found: Counter[str] = Counter()
    for line in log:
        if said := ERROR_LINE.match(line):
            found[_kind(said[1], said[2])] += 1
        elif line.startswith(("panic:", "fatal error:")):
            found[line.strip()[:300]] += 1
    return found


def count_stale_reads(audit: Iterable[str]) -> int:
    """Return how many reads did not find the namespace kube-system after it was created.

    ``audit`` has one audit event per line, from API servers on one machine. The namespace is never
    deleted.
    """
    made: list[str] = []
    missed: list[str] = []
    for line in audit:
        event = json.loads(line)
        code = event.get("responseStatus", {}).get("code")  # missing if the client disconnected
        if event["objectRef"].get("name") != "kube-system":
            continue
        if event["verb"] == "create" and code == http.HTTPStatus.CREATED:
            made.append(event["stageTimestamp"])
        elif event["verb"] == "get" and code == http.HTTPStatus.NOT_FOUND:
            missed.append(event["requestReceivedTimestamp"])
    return sum(received_at > min(made) for received_at in missed) if made else 0


def _kind(source: str, text: str) -> str:
    for word, chance in TIMING_ERRORS.items():
        if chance.search(text):
            return word
    for pattern, word in VARIABLE_PARTS:
        text = pattern.sub(word, text)
    return f"{source}: {text[:300]}"
