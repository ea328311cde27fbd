"""``python -m tests.lib.metrics.metrics_page [--check]``: write docs/metrics.md from the tables."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from dqlite_py.lib.metrics.catalogue import METRIC_FAMILIES

PAGE = Path(__file__).resolve().parents[3] / "docs" / "metrics.md"

CALLS = {
    "grpc_server_started_total": ("counter", "Calls started."),
    "grpc_server_handled_total": ("counter", "Calls finished, by status code (grpc_code)."),
    "grpc_server_msg_received_total": ("counter", "Messages received from clients."),
    "grpc_server_msg_sent_total": ("counter", "Messages sent to clients."),
    "grpc_server_handling_seconds": ("histogram", "Call latency in seconds. It requires --metrics=extensive."),
}
PROCESS = (
    "process_cpu_seconds_total",
    "process_max_fds",
    "process_open_fds",
    "process_resident_memory_bytes",
    "process_start_time_seconds",
    "process_virtual_memory_bytes",
)
_BBOLT = "It measures a step of bbolt's commit. This server stores its data in SQLite."
_SNAP = "There are no .snap files. A Raft snapshot consists of the database files."
_SENDER = "The sender of a Raft snapshot is known only when the snapshot is installed."
_BY_METHOD = "Use `grpc_server_handling_seconds`, which has the latency of each method."
_GO = "It is specific to Go or to Go's Prometheus client library."

# etcd's metrics that have no meaning or no correct value here. A trailing * matches any suffix.
ABSENT = {
    "etcd_server_go_version": _GO,
    "etcd_server_apply_duration_seconds": "Members apply pages, not operations. Use `dqlite_apply_duration_seconds`.",
    "etcd_server_request_duration_seconds": _BY_METHOD,
    "etcd_server_range_duration_seconds": _BY_METHOD,
    "etcd_server_feature_enabled": "Feature gates have no stages here.",
    "etcd_server_learner_promote_failures": "The leader promotes a learner as soon as it is eligible.",
    "etcd_debugging_mvcc_keys_total": "Counting the keys would require a scan of the index.",
    "etcd_debugging_mvcc_pending_events_total": "Pending events are measured in bytes: `dqlite_watch_queued_bytes`.",
    "etcd_debugging_mvcc_db_compaction_keys_total": "Compaction does not count the keys that it deletes.",
    "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds": "Compaction does not pause requests.",
    "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds": "There is no separate index to compact.",
    "etcd_debugging_disk_backend_commit_rebalance_duration_seconds": _BBOLT,
    "etcd_debugging_disk_backend_commit_spill_duration_seconds": _BBOLT,
    "etcd_debugging_disk_backend_commit_write_duration_seconds": _BBOLT,
    "etcd_debugging_snap_save_*": _SNAP,
    "etcd_snap_fsync_duration_seconds": _SNAP,
    "etcd_debugging_store_*": "There is no v2 store.",
    "etcd_debugging_server_watch_send_loop_*": "Watches have no send loop.",
    "etcd_grpc_proxy_*": "There is no gRPC proxy.",
    "etcd_disk_wal_write_duration_seconds": "`etcd_disk_wal_fsync_duration_seconds` includes the write.",
    "etcd_network_server_stream_failures_total": "`grpc_server_handled_total` has the status codes of streams.",
    "etcd_network_snapshot_receive_failures": _SENDER,
    "etcd_network_snapshot_receive_inflights_total": _SENDER,
    "go_*": _GO,
    "promhttp_*": "Scrapes are not counted.",
    "process_virtual_memory_max_bytes": _GO,
    "process_network_*": _GO,
}

HEAD = """# Metrics reference

This page lists the Prometheus metrics at `/metrics`. [Monitoring](monitoring.md#prometheus) explains
how to scrape them, and provides alerts and a dashboard. `python -m tests.lib.metrics.metrics_page`
generates this page.

Metrics that etcd also has keep etcd's names, types, labels and buckets, so etcd's dashboards and
[standard alerts](monitoring.md#etcds-standard-alerts) work if the job's name contains `etcd`. That
includes gauges whose names end in `_total`. If a value is unknown
during a scrape, the metric is omitted instead of being reported as zero.

## Exported metrics

| Name | Type | Labels | Description |
|---|---|---|---|
"""

FEET = """
The `grpc_server_*` metrics have the labels `grpc_type`, `grpc_service` and `grpc_method`, and exist
for every method from the start. The number of active streams is the number started minus the number
handled.

The server also exports the standard process metrics: `{process}`.

## Differences from etcd

- `etcd_disk_backend_commit_duration_seconds` measures checkpoints, because only they write to the
  database files. A write request never waits for one. It waits only for the Raft log
  (`etcd_disk_wal_fsync_duration_seconds`).
- `etcd_mvcc_put_total`, `etcd_mvcc_delete_total`, `etcd_mvcc_txn_total` and the lease counters are
  replicated with each batch. All members show the same increase, although only the leader executes
  requests.
- `etcd_mvcc_range_total` does not count ranges inside transactions.
- `etcd_server_proposals_failed_total` counts writes that returned Unavailable or DeadlineExceeded.
- `etcd_network_client_grpc_*_bytes_total` count all HTTP/2 bytes, without the overhead of TLS. etcd
  counts only the messages.
- `etcd_network_peer_round_trip_time_seconds` measures one ping per second on the connection that
  carries all peer traffic, so it includes queueing time.
- `etcd_debugging_lease_ttl_total` omits any batch that changes more than 40 leases.

## etcd metrics that are not exported

| Name | Reason |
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
