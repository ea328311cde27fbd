"""``python -m tests.metrics.metrics_page [--check]``: write docs/metrics.md from the tables."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from dqlite_py.metrics.catalogue import METRIC_FAMILIES

PAGE = Path(__file__).resolve().parents[2] / "docs" / "metrics.md"

CALLS = {
    "grpc_server_started_total": ("counter", "Calls begun."),
    "grpc_server_handled_total": ("counter", "Calls finished, by status code (grpc_code)."),
    "grpc_server_msg_received_total": ("counter", "Messages received from clients."),
    "grpc_server_msg_sent_total": ("counter", "Messages sent to clients."),
    "grpc_server_handling_seconds": ("histogram", "Seconds that calls took; only with --metrics=extensive."),
}
PROCESS = (
    "process_cpu_seconds_total",
    "process_max_fds",
    "process_open_fds",
    "process_resident_memory_bytes",
    "process_start_time_seconds",
    "process_virtual_memory_bytes",
)
_BBOLT = "a part of bbolt's commit; the store is SQLite"
_V2 = "the v2 store is gone"
_PROXY = "there is no proxy"
_SNAP = "there are no .snap files: a snapshot is the database files"
_NOT_TOLD = "who sends a snapshot is known when it is installed, not before"

# etcd's metrics that have no meaning or no correct value here. A trailing * matches any suffix.
ABSENT = {
    "etcd_server_go_version": "no Go",
    "etcd_server_apply_duration_seconds": "members apply pages, not operations: "
    "dqlite_apply_duration_seconds tells how long",
    "etcd_server_request_duration_seconds": "grpc_server_handling_seconds tells it by method",
    "etcd_server_range_duration_seconds": "grpc_server_handling_seconds tells it by method",
    "etcd_server_feature_enabled": "no gate has a stage here",
    "etcd_server_learner_promote_failures": "the leader promotes a learner as soon as it may",
    "etcd_debugging_mvcc_keys_total": "nobody counts the keys: that would be a walk over the index",
    "etcd_debugging_mvcc_pending_events_total": "what waits is bounded and counted in bytes: dqlite_watch_queued_bytes",
    "etcd_debugging_mvcc_db_compaction_keys_total": "steps do not tell what they delete",
    "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds": "a compaction pauses nobody",
    "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds": "the index is SQLite's",
    "etcd_debugging_disk_backend_commit_rebalance_duration_seconds": _BBOLT,
    "etcd_debugging_disk_backend_commit_spill_duration_seconds": _BBOLT,
    "etcd_debugging_disk_backend_commit_write_duration_seconds": _BBOLT,
    "etcd_debugging_snap_save_*": _SNAP,
    "etcd_snap_fsync_duration_seconds": _SNAP,
    "etcd_debugging_store_*": _V2,
    "etcd_debugging_server_watch_send_loop_*": "a watch has no such loop",
    "etcd_grpc_proxy_*": _PROXY,
    "etcd_disk_wal_write_duration_seconds": "writing and syncing are one step: see the fsync",
    "etcd_network_server_stream_failures_total": "grpc_server_handled_total has the streams' codes",
    "etcd_network_snapshot_receive_failures": _NOT_TOLD,
    "etcd_network_snapshot_receive_inflights_total": _NOT_TOLD,
    "go_*": "no Go",
    "promhttp_*": "scrapes are not counted",
    "process_virtual_memory_max_bytes": "only Go's client library has it",
    "process_network_*": "only Go's client library has it",
}

HEAD = """# Metrics: every series

[monitoring.md](monitoring.md) says which to watch, with alerts. This is the whole list, written by
`python -m tests.metrics.metrics_page`.

`/metrics` is on the ports of `--listen-metrics-urls` and `--listen-client-urls`. Names, types,
labels and buckets are etcd's, so its dashboards and the alerts of its mixin work; types that look
wrong, such as gauges that end in `_total`, are etcd's too. What can not be known at a moment is
left out of that scrape, never shown as zero.

Where a name means something a little different here:

- `etcd_disk_backend_commit_duration_seconds`: database files are written by checkpoints only; this
  is the time of one, its fsync included. A write waits for the log alone
  (`etcd_disk_wal_fsync_duration_seconds`), never for this.
- `etcd_mvcc_put_total`, `_delete_total`, `_txn_total` and the counters of leases travel with each
  batch, so all members show the same increase, though only the leader executes.
- `etcd_mvcc_range_total` counts Range requests; those inside transactions are not counted.
- `etcd_server_proposals_failed_total`: writes whose answer was Unavailable or DeadlineExceeded.
- `etcd_network_client_grpc_*_bytes_total`: all bytes of HTTP/2, before TLS; etcd counts messages.
- `etcd_network_peer_round_trip_time_seconds`: a ping every second on the connection that carries
  everything else, so it waits behind what was sent before.
- `etcd_debugging_lease_ttl_total`: of more than 40 changes of leases in one batch none is told.

## Series

| name | type | labels | what it is |
|---|---|---|---|
"""

FEET = """
Series of calls have the labels `grpc_type`, `grpc_service` and `grpc_method`, and are there from
the start for every method. A stream is active while it is started and not handled.

`{process}` are
what Prometheus' client libraries tell of any process.

## Not shown

| name | why |
|---|---|
"""


def page() -> str:
    """Return the content of docs/metrics.md."""
    rows = {name: (one.kind, one.label_names, one.help_text) for name, one in METRIC_FAMILIES.items()}
    rows |= {name: (kind, (), text) for name, (kind, text) in CALLS.items()}
    lines = [HEAD]
    for name, (kind, labels, text) in sorted(rows.items()):
        lines.append(f"| `{name}` | {kind} | {', '.join(labels)} | {text} |\n")
    lines.append(FEET.format(process="`, `".join(PROCESS)))
    lines += [f"| `{name}` | {reason} |\n" for name, reason in sorted(ABSENT.items())]
    return "".join(lines)


def is_absent(name: str) -> bool:
    """Return whether ``name`` is listed as an etcd metric that is not exported."""
    return any(name.startswith(pattern[:-1]) if pattern.endswith("*") else name == pattern for pattern in ABSENT)


def main() -> int:
    """Write the page, or with --check only verify that it is up to date."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true")
    if parser.parse_args().check:
        return 0 if PAGE.read_text() == page() else 1
    PAGE.write_text(page())
    return 0


if __name__ == "__main__":
    sys.exit(main())
