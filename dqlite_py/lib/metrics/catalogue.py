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
    "etcd_cluster_version": _gauge(
        "The etcd version of the cluster, as a label. The value is always 1.", "cluster_version"
    ),
    "etcd_server_version": _gauge(
        "The etcd version that this server emulates, as a label. The value is always 1.", "server_version"
    ),
    "etcd_server_id": _gauge("This member's ID in hexadecimal, as a label. The value is always 1.", "server_id"),
    "etcd_server_has_leader": _gauge("Whether this member knows a leader (1) or not (0)."),
    "etcd_server_is_leader": _gauge("Whether this member is the leader (1) or not (0)."),
    "etcd_server_is_learner": _gauge("Whether this member is a learner (1) or not (0)."),
    "dqlite_read_replica_data_age_seconds": _gauge(
        "Age of the data that local reads see. Only a read replica has this series."
    ),
    "etcd_server_leader_changes_seen_total": _counter("Leader changes that this member has seen."),
    "etcd_server_proposals_committed_total": _gauge("Index of the last committed log entry."),
    "etcd_server_proposals_applied_total": _gauge("Index of the last applied log entry."),
    "etcd_server_proposals_pending": _gauge("Requests waiting to be committed."),
    "etcd_server_proposals_failed_total": _counter(
        "Write requests to this member that ended without a confirmed commit."
    ),
    "etcd_server_read_indexes_failed_total": _counter("Linearizable reads that no leader confirmed in time."),
    "etcd_server_slow_read_indexes_total": _counter("Read index requests that were retried after 0.5 s."),
    "etcd_server_slow_apply_total": _counter(
        "Batches of log entries that took longer to apply than --warning-apply-duration."
    ),
    "etcd_server_heartbeat_send_failures_total": _counter(
        "Heartbeats that this member, as the leader, sent at least one interval late."
    ),
    "etcd_server_quota_backend_bytes": _gauge("Size quota of the etcd keyspace in bytes, or -1 if there is none."),
    "etcd_server_snapshot_apply_in_progress_total": _gauge(
        "Whether a Raft snapshot is being installed (1) or not (0)."
    ),
    "etcd_server_learner_promote_successes": _counter("Learners promoted to voters while this member was the leader."),
    "etcd_server_health_success": _counter("Successful /health checks."),
    "etcd_server_health_failures": _counter("Failed /health checks."),
    "etcd_server_healthcheck": _gauge(
        "Whether a /livez or /readyz check last passed (1) or failed (0).", "type", "name"
    ),
    "etcd_server_healthchecks_total": _counter(
        "Checks run for /livez and /readyz, by result.", "type", "name", "status"
    ),
    "etcd_server_client_requests_total": _counter(
        "Client requests, by the client's API version.", "type", "client_api_version"
    ),
    "etcd_debugging_server_alarms": _gauge("Active alarms. The value is 1 for each.", "server_id", "alarm_type"),
    "etcd_debugging_server_lease_expired_total": _counter("Leases that expired while this member was the leader."),
    "etcd_debugging_auth_revision": _gauge("Current revision of the users and roles."),
    # The key-value store.
    "etcd_mvcc_db_total_size_in_bytes": _gauge("Size of the etcd keyspace in bytes, including free pages."),
    "etcd_mvcc_db_total_size_in_use_in_bytes": _gauge("Size of the etcd keyspace in bytes, excluding free pages."),
    "etcd_mvcc_db_open_read_transactions": _gauge("Reads in progress."),
    "etcd_mvcc_put_total": _counter("Puts applied, including those in transactions."),
    "etcd_mvcc_delete_total": _counter("Deletes applied, including those in transactions."),
    "etcd_mvcc_txn_total": _counter("Transactions applied that had at least two operations."),
    "etcd_mvcc_range_total": _counter("Range requests served by this member."),
    "etcd_mvcc_hash_duration_seconds": _histogram("Latency of Hash requests."),
    "etcd_mvcc_hash_rev_duration_seconds": _histogram("Latency of HashKV requests."),
    "etcd_debugging_mvcc_range_total": _counter("An older name of etcd_mvcc_range_total."),
    "etcd_debugging_mvcc_total_put_size_in_bytes": _gauge("Total size of the keys and values of all applied puts."),
    "etcd_debugging_mvcc_current_revision": _gauge("Current revision of the keyspace."),
    "etcd_debugging_mvcc_compact_revision": _gauge("Revision of the last compaction."),
    "etcd_debugging_mvcc_watch_stream_total": _gauge("Open watch streams."),
    "etcd_debugging_mvcc_watcher_total": _gauge("Active watchers."),
    "etcd_debugging_mvcc_slow_watcher_total": _gauge("Watchers that are catching up."),
    "etcd_debugging_mvcc_events_total": _counter("Events sent to watchers."),
    "etcd_debugging_mvcc_db_compaction_last": _gauge(
        "Unix time at which the last compaction finished, or 0 if none has since the server started."
    ),
    "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds": _histogram(
        "Time from a compaction request until all its rows were deleted."
    ),
    "etcd_debugging_lease_granted_total": _counter("Leases granted."),
    "etcd_debugging_lease_revoked_total": _counter("Leases that expired or were revoked."),
    "etcd_debugging_lease_renewed_total": _counter("Lease renewals while this member was the leader."),
    "etcd_debugging_lease_ttl_total": _histogram("TTLs of leases granted, in seconds."),
    # The disk.
    "etcd_disk_wal_fsync_duration_seconds": _histogram("Latency of writing and syncing entries of the Raft log."),
    "etcd_disk_wal_write_bytes_total": _gauge("Bytes of entries written to the Raft log."),
    "etcd_disk_backend_commit_duration_seconds": _histogram(
        "Duration of a checkpoint of one database file, including its fsync."
    ),
    "etcd_disk_backend_defrag_duration_seconds": _histogram("Duration of defragmentations."),
    "etcd_disk_defrag_inflight": _gauge("Whether a defragmentation is running (1) or not (0)."),
    "etcd_disk_backend_snapshot_duration_seconds": _histogram("Duration of streaming a snapshot to a client."),
    "etcd_snap_db_fsync_duration_seconds": _histogram(
        "Latency of syncing a database file received in a Raft snapshot."
    ),
    "etcd_snap_db_save_total_duration_seconds": _histogram(
        "Time from the start of receiving a Raft snapshot until it was complete."
    ),
    # The network.
    "etcd_network_active_peers": _gauge("Connected peers. The value is 1 for each.", "Local", "Remote"),
    "etcd_network_known_peers": _gauge("Known peers. The value is 1 for each.", "Local", "Remote"),
    "etcd_network_disconnected_peers_total": _counter(
        "Established peer connections that were closed.", "Local", "Remote"
    ),
    "etcd_network_peer_sent_bytes_total": _counter("Bytes sent to a peer.", "To"),
    "etcd_network_peer_received_bytes_total": _counter("Bytes received from a peer.", "From"),
    "etcd_network_peer_sent_failures_total": _counter("Messages to a peer that were dropped.", "To"),
    "etcd_network_peer_received_failures_total": _counter("Connections from a peer that ended with an error.", "From"),
    "etcd_network_peer_round_trip_time_seconds": _histogram("Round-trip time of pings to a peer.", "To"),
    "etcd_network_snapshot_send_inflights_total": _gauge("Raft snapshots being sent to a peer.", "To"),
    "etcd_network_snapshot_send_success": _counter("Raft snapshots sent to a peer.", "To"),
    "etcd_network_snapshot_send_failures": _counter("Failed transfers of a Raft snapshot to a peer.", "To"),
    "etcd_network_snapshot_send_total_duration_seconds": _histogram("Duration of sending a Raft snapshot.", "To"),
    "etcd_network_snapshot_receive_success": _counter("Raft snapshots received from a peer and installed.", "From"),
    "etcd_network_snapshot_receive_total_duration_seconds": _histogram(
        "Duration of receiving a Raft snapshot.", "From"
    ),
    "etcd_network_client_grpc_sent_bytes_total": _counter("Bytes sent to clients over HTTP/2."),
    "etcd_network_client_grpc_received_bytes_total": _counter("Bytes received from clients over HTTP/2."),
    # The process.
    "os_fd_used": _gauge("Open file descriptors of this process."),
    "os_fd_limit": _gauge("Maximum number of open file descriptors of this process."),
    # Metrics that etcd does not have.
    "dqlite_apply_duration_seconds": _histogram("Latency of applying a batch of committed log entries."),
    "dqlite_witness_covers_servers": _gauge(
        "Whether the witness has every log entry that a server lacks (1) or not (0); absent while unknown. At 0, "
        "the cluster cannot survive the loss of the up-to-date server."
    ),
    "dqlite_witness_log_entries": _gauge("Log entries that the witness retains."),
    "dqlite_slow_calls_total": _counter("Unary requests that took longer than --warning-unary-request-duration."),
    "dqlite_leases": _gauge("Active leases. Only the leader exports this metric."),
    "dqlite_databases": _gauge("Number of SQL databases, excluding the etcd keyspace."),
    "dqlite_databases_size_in_bytes": _gauge("Total size of the SQL databases in bytes."),
    "dqlite_sql_extension_mismatches": _gauge("SQL extensions that some member lacks or has in another version."),
    "dqlite_webhooks": _gauge(
        "Number of webhooks, by the result of their last attempt: ok, connection, tls, timeout, response, server "
        "or stopped.",
        "state",
    ),
    "dqlite_webhook_lag_seconds": _gauge("The longest time for which changes have been waiting for a webhook."),
    "dqlite_watch_queued_bytes": _gauge("Bytes of watch responses waiting to be sent."),
    "dqlite_watch_left_behind_total": _counter(
        "Times that a watcher fell behind and had to catch up from the database."
    ),
    "dqlite_client_connections": _gauge("Open client connections."),
    "dqlite_client_connections_ended_total": _counter(
        "Client connections that the server closed or failed to accept, by reason.", "reason"
    ),
    "dqlite_client_unsent_bytes": _gauge("Bytes of responses that clients have not read yet."),
    "dqlite_client_held_back_total": _counter(
        "Times that the server applied backpressure to a client with unread responses."
    ),
    "dqlite_pages_checked_total": _counter("Database pages whose checksums the background check has verified."),
    "dqlite_pages_checked_timestamp_seconds": _gauge(
        "Unix time at which the background check last finished all pages, or 0 if it has not since the server started."
    ),
    "dqlite_damaged_pages_total": _counter("Database pages that failed checksum verification."),
    "dqlite_database_files_replaced_total": _counter(
        "Damaged database files that were replaced with another member's copy."
    ),
    "dqlite_member_fault": _gauge(
        "A current fault (1) of any member's machine. The causes are no-space, no-inodes, slow-disk, starved, "
        "network, k3s and unresponsive.",
        "member",
        "cause",
    ),
    "dqlite_disk_free_bytes": _gauge("Free space on the disk of the data directory."),
    "dqlite_disk_size_bytes": _gauge("Total size of the disk of the data directory."),
    "dqlite_disk_available_bytes": _gauge("Free space minus what the log and the next checkpoint still need."),
    "dqlite_disk_sql_floor_bytes": _gauge("Available space below which SQL databases cannot grow."),
    "dqlite_disk_keys_floor_bytes": _gauge("Available space that a quorum needs, or puts are refused with NOSPACE."),
    "dqlite_snapshot_last_success_timestamp_seconds": _gauge(
        "Unix time of the newest scheduled snapshot, or 0 if there is none. With two destinations, this is the "
        "earlier of their times."
    ),
    "dqlite_snapshot_last_size_bytes": _gauge("Size of the newest scheduled snapshot."),
    "dqlite_snapshot_last_duration_seconds": _gauge(
        "Time taken to save the newest scheduled snapshot, or 0 if this process has saved none."
    ),
    "dqlite_snapshot_failures_total": _counter("Scheduled snapshots that failed, summed over the destinations."),
    "dqlite_backup_failures_total": _counter(
        "Failed backup attempts, by destination (snapshot-dir or snapshot-mirror) and operation (snapshot, archive "
        "or retention).",
        "destination",
        "operation",
    ),
    "dqlite_backup_failing": _gauge(
        "Whether the last backup attempt failed, or the newest backup cannot be restored (1) or not (0).",
        "destination",
        "operation",
    ),
    "dqlite_backup_overdue": _gauge(
        "Whether a snapshot or the change archive is overdue (1) or not (0).", "destination", "operation"
    ),
    "dqlite_backup_last_snapshot_timestamp_seconds": _gauge(
        "Unix time of the newest snapshot in the destination, or 0 if there is none.", "destination"
    ),
    "dqlite_backup_archive_lag_seconds": _gauge(
        "Seconds since the archive was last known to hold every committed change.", "destination"
    ),
    "dqlite_backup_clock_unreliable": _gauge(
        "Whether commit times are too unreliable for point-in-time recovery (1) or not (0)."
    ),
    "dqlite_tls_certificate_expiry_timestamp_seconds": _gauge(
        "Unix time at which a certificate of this server expires.", "port", "kind", "subject"
    ),
    "dqlite_tls_handshakes_refused_total": _counter("TLS handshakes that failed, by port.", "port"),
}
