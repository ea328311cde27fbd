"""The definitions of all exported metrics, under etcd's names where etcd has the metric.

Types and labels match etcd's, including gauges whose names end in ``_total``, because existing
dashboards depend on them. docs/metrics.md is generated from this table.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

GAUGE, COUNTER, HISTOGRAM = "gauge", "counter", "histogram"


@dataclass(frozen=True, slots=True)
class MetricFamily:
    """The definition of one Prometheus metric: its type, help text and label names."""

    kind: str
    help_text: str
    label_names: tuple[str, ...] = ()


def _gauge(help_text: str, *label_names: str) -> MetricFamily:
    return MetricFamily(GAUGE, help_text, label_names)


def _counter(help_text: str, *label_names: str) -> MetricFamily:
    return MetricFamily(COUNTER, help_text, label_names)


def _histogram(help_text: str, *label_names: str) -> MetricFamily:
    return MetricFamily(HISTOGRAM, help_text, label_names)


METRIC_FAMILIES: Mapping[str, MetricFamily] = {
    # The server.
    "etcd_cluster_version": _gauge("1 for the label with the version of the cluster.", "cluster_version"),
    "etcd_server_version": _gauge("1 for the label with the version that is presented.", "server_version"),
    "etcd_server_id": _gauge("1 for the label with the id in hexadecimal.", "server_id"),
    "etcd_server_has_leader": _gauge("Whether a leader is known: 1 or 0."),
    "etcd_server_is_leader": _gauge("Whether this member leads: 1 or 0."),
    "etcd_server_is_learner": _gauge("Whether this member is a learner: 1 or 0."),
    "etcd_server_leader_changes_seen_total": _counter("Changes of leader seen."),
    "etcd_server_proposals_committed_total": _gauge("Index of the last committed entry."),
    "etcd_server_proposals_applied_total": _gauge("Index of the last applied entry."),
    "etcd_server_proposals_pending": _gauge("Requests waiting to be committed."),
    "etcd_server_proposals_failed_total": _counter(
        "Writes asked of this member that ended without being known to be committed."
    ),
    "etcd_server_read_indexes_failed_total": _counter("Linearizable reads that no leader confirmed in time."),
    "etcd_server_slow_read_indexes_total": _counter(
        "Confirmations of reads that were asked for again after half a second."
    ),
    "etcd_server_slow_apply_total": _counter(
        "Runs of entries that took longer to apply than --warning-apply-duration."
    ),
    "etcd_server_heartbeat_send_failures_total": _counter(
        "Heartbeats that this member, leading, sent late by an interval or more."
    ),
    "etcd_server_quota_backend_bytes": _gauge("Limit of the database size in bytes."),
    "etcd_server_snapshot_apply_in_progress_total": _gauge("Whether a received snapshot is being installed: 1 or 0."),
    "etcd_server_learner_promote_successes": _counter("Learners that became voters while this member led."),
    "etcd_server_health_success": _counter("Answers of /health that all is well."),
    "etcd_server_health_failures": _counter("Answers of /health that something is wrong."),
    "etcd_server_healthcheck": _gauge("What a check of /livez or /readyz last found: 1 well, 0 not.", "type", "name"),
    "etcd_server_healthchecks_total": _counter("Checks of /livez and /readyz.", "type", "name", "status"),
    "etcd_server_client_requests_total": _counter(
        "Calls by the API version of the client.", "type", "client_api_version"
    ),
    "etcd_debugging_server_alarms": _gauge("1 for each alarm that is raised.", "server_id", "alarm_type"),
    "etcd_debugging_server_lease_expired_total": _counter("Leases that this member, leading, found to be over."),
    "etcd_debugging_auth_revision": _gauge("Version of users and roles."),
    # The key-value store.
    "etcd_mvcc_db_total_size_in_bytes": _gauge("Size of the database in bytes."),
    "etcd_mvcc_db_total_size_in_use_in_bytes": _gauge("Size without free pages, in bytes."),
    "etcd_mvcc_db_open_read_transactions": _gauge("Reads that are under way."),
    "etcd_mvcc_put_total": _counter("Puts applied, also inside transactions."),
    "etcd_mvcc_delete_total": _counter("Deletions applied, also inside transactions."),
    "etcd_mvcc_txn_total": _counter("Transactions applied that did two things or more."),
    "etcd_mvcc_range_total": _counter("Range requests answered by this member."),
    "etcd_mvcc_hash_duration_seconds": _histogram("Seconds that Hash took."),
    "etcd_mvcc_hash_rev_duration_seconds": _histogram("Seconds that HashKV took."),
    "etcd_debugging_mvcc_range_total": _counter("As etcd_mvcc_range_total."),
    "etcd_debugging_mvcc_total_put_size_in_bytes": _gauge("Bytes of keys and values of all puts applied."),
    "etcd_debugging_mvcc_current_revision": _gauge("Revision of the store."),
    "etcd_debugging_mvcc_compact_revision": _gauge("Revision below which history is gone."),
    "etcd_debugging_mvcc_watch_stream_total": _gauge("Open watch streams."),
    "etcd_debugging_mvcc_watcher_total": _gauge("Watchers."),
    "etcd_debugging_mvcc_slow_watcher_total": _gauge("Watchers that are catching up."),
    "etcd_debugging_mvcc_events_total": _counter("Events handed to watchers."),
    "etcd_debugging_mvcc_db_compaction_last": _gauge(
        "When a compaction last ended, in seconds since 1970; 0: not since the start."
    ),
    "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds": _histogram(
        "From a compaction's request until all its rows were deleted."
    ),
    "etcd_debugging_lease_granted_total": _counter("Leases granted."),
    "etcd_debugging_lease_revoked_total": _counter("Leases that ended, expired or revoked."),
    "etcd_debugging_lease_renewed_total": _counter("Renewals made while this member led."),
    "etcd_debugging_lease_ttl_total": _histogram("TTLs of leases granted, in seconds."),
    # The disk.
    "etcd_disk_wal_fsync_duration_seconds": _histogram("Seconds that making log entries durable took."),
    "etcd_disk_wal_write_bytes_total": _gauge("Bytes of entries written to the log."),
    "etcd_disk_backend_commit_duration_seconds": _histogram(
        "Seconds that writing committed pages into a database file took, fsync included."
    ),
    "etcd_disk_backend_defrag_duration_seconds": _histogram("Seconds that Defragment took."),
    "etcd_disk_defrag_inflight": _gauge("Whether Defragment is under way: 1 or 0."),
    "etcd_disk_backend_snapshot_duration_seconds": _histogram("Seconds that streaming a snapshot to a client took."),
    "etcd_snap_db_fsync_duration_seconds": _histogram("Seconds that making a received database durable took."),
    "etcd_snap_db_save_total_duration_seconds": _histogram(
        "Seconds from the begin of a snapshot's reception until it was whole."
    ),
    # The network.
    "etcd_network_active_peers": _gauge("1 for each peer to which a connection stands.", "Local", "Remote"),
    "etcd_network_known_peers": _gauge("1 for each peer.", "Local", "Remote"),
    "etcd_network_disconnected_peers_total": _counter("Connections to a peer that stood and ended.", "Local", "Remote"),
    "etcd_network_peer_sent_bytes_total": _counter("Bytes sent to a peer.", "To"),
    "etcd_network_peer_received_bytes_total": _counter("Bytes received from a peer.", "From"),
    "etcd_network_peer_sent_failures_total": _counter("Messages to a peer that were dropped.", "To"),
    "etcd_network_peer_received_failures_total": _counter("Connections from a peer that ended with an error.", "From"),
    "etcd_network_peer_round_trip_time_seconds": _histogram("Seconds until a peer answered a ping.", "To"),
    "etcd_network_snapshot_send_inflights_total": _gauge("Snapshots on their way to a peer.", "To"),
    "etcd_network_snapshot_send_success": _counter("Snapshots sent to a peer.", "To"),
    "etcd_network_snapshot_send_failures": _counter("Snapshots that a peer did not get whole.", "To"),
    "etcd_network_snapshot_send_total_duration_seconds": _histogram("Seconds that sending a snapshot took.", "To"),
    "etcd_network_snapshot_receive_success": _counter("Snapshots received from a peer and installed.", "From"),
    "etcd_network_snapshot_receive_total_duration_seconds": _histogram(
        "Seconds that receiving a snapshot took.", "From"
    ),
    "etcd_network_client_grpc_sent_bytes_total": _counter("Bytes sent to clients over HTTP/2."),
    "etcd_network_client_grpc_received_bytes_total": _counter("Bytes received from clients over HTTP/2."),
    # The process.
    "os_fd_used": _gauge("Open file descriptors of this process."),
    "os_fd_limit": _gauge("Most file descriptors that this process may open."),
    # Metrics that etcd does not have.
    "dqlite_apply_duration_seconds": _histogram("Seconds that applying a run of committed entries took."),
    "dqlite_witness_covers_servers": _gauge(
        "Of a witness: whether it has all that a server lacks; not there while that is unknown. "
        "While it is 0 the site can not lose the other server."
    ),
    "dqlite_witness_log_entries": _gauge("Of a witness: entries of the log that it keeps."),
    "dqlite_slow_calls_total": _counter("Calls that took longer than --warning-unary-request-duration, streams apart."),
    "dqlite_leases": _gauge("Leases there are; told by the member that leads."),
    "dqlite_databases": _gauge("Databases beside that of the keys."),
    "dqlite_databases_size_in_bytes": _gauge("Size of them all, in bytes."),
    "dqlite_watch_queued_bytes": _gauge("Bytes of watch responses not sent yet."),
    "dqlite_watch_left_behind_total": _counter("Times that a watcher was left to catch up from the database."),
    "dqlite_client_connections": _gauge("Connections of clients that are open."),
    "dqlite_client_connections_ended_total": _counter(
        "Client connections that the server ended or failed to accept, by reason.", "reason"
    ),
    "dqlite_client_unsent_bytes": _gauge("Bytes of answers that wait until their clients take them."),
    "dqlite_client_held_back_total": _counter("Times that a client had to take answers before more was read for it."),
    "dqlite_pages_checked_total": _counter(
        "Pages of database files that were held against their checksums in the background."
    ),
    "dqlite_pages_checked_timestamp_seconds": _gauge(
        "When all of them had been, in seconds since 1970; 0: not since the start."
    ),
    "dqlite_damaged_pages_total": _counter("Pages of database files that were not what was written there."),
    "dqlite_database_files_replaced_total": _counter("Damaged database files in whose place another server's was put."),
    "dqlite_disk_free_bytes": _gauge("Free space on the disk of the data directory."),
    "dqlite_disk_size_bytes": _gauge("Total size of the disk of the data directory."),
    "dqlite_disk_available_bytes": _gauge("Free space minus what the log and the next checkpoint still need."),
    "dqlite_disk_sql_floor_bytes": _gauge("Available space below which SQL databases cannot grow."),
    "dqlite_disk_keys_floor_bytes": _gauge("Available space below which puts are refused with NOSPACE."),
    "dqlite_snapshot_last_success_timestamp_seconds": _gauge(
        "When the newest scheduled snapshot was saved, in seconds since 1970; 0: never. "
        "With two destinations, the earlier of their times."
    ),
    "dqlite_snapshot_last_size_bytes": _gauge("Size of the newest scheduled snapshot."),
    "dqlite_snapshot_last_duration_seconds": _gauge("Seconds that it took to save; 0 if this process has saved none."),
    "dqlite_snapshot_failures_total": _counter("Scheduled snapshots that failed, summed over the destinations."),
    "dqlite_backup_failures_total": _counter(
        "Failed attempts, by destination (snapshot-dir or snapshot-mirror) and operation "
        "(snapshot, archive or retention).",
        "destination",
        "operation",
    ),
    "dqlite_backup_failing": _gauge("Whether the last attempt failed: 1 or 0.", "destination", "operation"),
    "dqlite_backup_overdue": _gauge(
        "Whether a snapshot or the archive is later than in a healthy cluster: 1 or 0.", "destination", "operation"
    ),
    "dqlite_backup_last_snapshot_timestamp_seconds": _gauge(
        "When the newest snapshot in the destination was saved, in seconds since 1970; 0: never.", "destination"
    ),
    "dqlite_backup_archive_lag_seconds": _gauge(
        "Seconds since the archive was last known to hold every committed change.", "destination"
    ),
    "dqlite_backup_clock_unreliable": _gauge(
        "Whether changes get no reliable commit time for point-in-time recovery: 1 or 0."
    ),
    "dqlite_tls_certificate_expiry_timestamp_seconds": _gauge(
        "When a certificate of this server ends, in seconds since 1970.", "port", "kind", "subject"
    ),
    "dqlite_tls_handshakes_refused_total": _counter("TLS handshakes that failed, by port.", "port"),
}
