"""A member's hour of metric history, and the modules that a server imports at start."""

from __future__ import annotations

import sys

from dqlite_py.errors import NotLeader
from dqlite_py.lib.metrics.histogram import Histogram
from dqlite_py.lib.metrics.registry import MetricsRegistry
from dqlite_py.server.status.samples import RETAINED_SAMPLES, SAMPLE_INTERVAL_S, MetricHistory
from harness.processes import run


class Server:
    """Fake metrics and a fake clock; the number of watchers equals the sample number."""

    def __init__(self) -> None:
        self.now_s = 1000.0 * SAMPLE_INTERVAL_S
        syncs = Histogram()
        syncs.observe(0.5)
        syncs.observe(0.25)
        metrics = MetricsRegistry()
        metrics.register(
            etcd_debugging_mvcc_watcher_total=lambda: self.now_s // SAMPLE_INTERVAL_S,
            etcd_debugging_server_alarms=lambda: {("1", "NOSPACE"): 1, ("2", "NOSPACE"): 1},
            etcd_disk_wal_fsync_duration_seconds=lambda: syncs,
            dqlite_leases=self.leases,
        )
        self.samples = MetricHistory(metrics, lambda: self.now_s)

    def leases(self) -> float:
        raise NotLeader

    def take_at(self, number: int) -> list[float | None]:
        self.now_s = number * SAMPLE_INTERVAL_S + 0.01
        self.samples.take_sample()
        return self.samples.last_hour()["watchers"]


def test_the_history_covers_one_hour_and_ends_with_the_newest_sample() -> None:
    server = Server()
    assert server.take_at(1000) == [None] * (RETAINED_SAMPLES - 1) + [1000]
    for number in range(1001, 1000 + 2 * RETAINED_SAMPLES):
        server.take_at(number)
    assert server.samples.last_hour()["watchers"] == list(range(1000 + RETAINED_SAMPLES, 1000 + 2 * RETAINED_SAMPLES))


def test_skipped_intervals_are_unknown() -> None:
    server = Server()
    server.take_at(1000)
    assert server.take_at(1003)[-5:] == [None, 1000, None, None, 1003]
    assert server.take_at(1003 + RETAINED_SAMPLES) == [None] * (RETAINED_SAMPLES - 1) + [1003 + RETAINED_SAMPLES]


def test_the_history_restarts_when_the_clock_is_set_back() -> None:
    server = Server()
    server.take_at(1000)
    assert server.take_at(900) == [None] * (RETAINED_SAMPLES - 1) + [900]


def test_labelled_series_are_summed_and_histograms_give_a_sum_and_a_count() -> None:
    server = Server()
    server.take_at(1000)
    hour = server.samples.last_hour()
    assert hour["alarms"][-1] == 2
    assert (hour["syncing_s"][-1], hour["syncs"][-1]) == (0.75, 2)
    assert hour["leases"][-1] is None


def test_a_server_does_not_import_rarely_used_modules_at_start() -> None:
    script = (
        "import sys; from dqlite_py.cli.main import parse_server_flags;"
        "assert parse_server_flags(['server', '-name', 'n1']) == {'name': 'n1'};"
        "import dqlite_py.cli.process; print(*sys.modules)"
    )
    loaded = set(run([sys.executable, "-c", script]).stdout.split())
    ours = {name for name in loaded if name.startswith("dqlite_py.server.status.")}
    assert ours == {f"dqlite_py.server.status.{name}" for name in ("contract", "samples", "site")}
    # These would cost each server megabytes, and a tenth of its start time.
    packing = {"zipfile", "shutil", "tempfile", "lzma", "pathlib"}
    others = {"click", "decimal", "difflib", "google.protobuf.json_format", "cryptography", "grpc"}
    assert not loaded & (packing | others | {"yaml"})
