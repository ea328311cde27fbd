"""The functions that read the current value of each Prometheus metric from the server's components.

The metrics themselves are declared in ``metrics.catalogue``.
"""

from __future__ import annotations

import os
import resource
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from dqlite_py.backup.tasks.health import BackupHealth, DestinationHealth
from dqlite_py.etcd.kv.compactor import CompactionMetrics
from dqlite_py.etcd.kv.machine import EtcdStateMachine
from dqlite_py.etcd.lease.service import LeaseService, LeaseTtlMetrics
from dqlite_py.etcd.watch.hub import WatchHub
from dqlite_py.lib.metrics.histogram import Histogram
from dqlite_py.lib.metrics.registry import MetricsRegistry, MetricValues
from dqlite_py.lib.system.tls.expiry import CRL, ExpiryMonitor
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.pb.admin_pb2 import BackupDestination
from dqlite_py.replica.core.catch_up import FAULTS
from dqlite_py.replica.replica import Replica
from dqlite_py.replica.stats import ReplicaStats
from dqlite_py.server.api import backup_health
from dqlite_py.server.api.dispatch import DEFRAGMENT_PATH, HASH_KV_PATH, HASH_PATH, SNAPSHOT_PATH, CallInstrumentation
from dqlite_py.server.api.error_codes import Code
from dqlite_py.server.api.gate import AccessGate
from dqlite_py.server.api.health_pages import HealthPages
from dqlite_py.server.api.listeners import ClientPortServer
from dqlite_py.sql.service.data_age import DataAge
from dqlite_py.sql.service.extension_monitor import confirmed_mismatches
from dqlite_py.sql.webhooks.service import WebhookService
from dqlite_py.sql.webhooks.table import State
from dqlite_py.version import CLUSTER_VERSION, SERVER_VERSION

_RANGE = "/etcdserverpb.KV/Range"
# The methods that write through Raft, by service.
_WRITE_METHODS = {
    "KV": ("Put", "DeleteRange", "Txn", "Compact"),
    "Lease": ("LeaseGrant", "LeaseRevoke"),
    "Cluster": ("MemberAdd", "MemberRemove", "MemberUpdate", "MemberPromote"),
    "Maintenance": ("Alarm",),
    "Auth": (
        "AuthEnable",
        "AuthDisable",
        *(f"User{verb}" for verb in ("Add", "Delete", "ChangePassword", "GrantRole", "RevokeRole")),
        *(f"Role{verb}" for verb in ("Add", "Delete", "GrantPermission", "RevokePermission")),
    ),
}
WRITE_PATHS = tuple(f"/etcdserverpb.{name}/{one}" for name, every in _WRITE_METHODS.items() for one in every)
# The write may or may not have committed.
UNKNOWN_OUTCOME_CODES = (Code.DEADLINE_EXCEEDED, Code.UNAVAILABLE)

MetricGetters = dict[str, Callable[[], MetricValues]]


@dataclass(slots=True)
class ServerCounters:
    """Counters that belong to the server as a whole, not to one of its components."""

    wal_fsync_s: Histogram = field(default_factory=Histogram)
    closed_connections: Counter[tuple[str, ...]] = field(default_factory=Counter)
    failed_handshakes: Counter[tuple[str, ...]] = field(default_factory=Counter)

    def count_closed_connection(self, reason: str) -> None:
        """Count a client connection that the server closed, labelled with ``reason``."""
        self.closed_connections[(reason,)] += 1

    def count_tls_failure(self, port: str) -> None:
        """Count a failed TLS handshake on the ``client`` or ``peer`` port."""
        self.failed_handshakes[(port,)] += 1


@dataclass(frozen=True, slots=True)
class MetricSources:
    """The components of a server that metrics are read from.

    A negative ``quota_bytes`` means no quota.
    """

    replica: Replica
    machine: EtcdStateMachine
    watch_hub: WatchHub
    leases: LeaseService
    gate: AccessGate
    dispatcher: CallInstrumentation
    client_server: ClientPortServer
    health_pages: HealthPages
    counters: ServerCounters
    quota_bytes: int
    certificate_dates: ExpiryMonitor
    backups: BackupHealth
    webhooks: WebhookService
    data_age: DataAge


def bind_metrics(metrics: MetricsRegistry, sources: MetricSources) -> None:
    """Register a getter with ``metrics`` for every series that a server exports."""
    metrics.register(
        **_server(sources),
        **_consensus(sources.replica, sources.dispatcher),
        **_store(sources),
        **_databases(sources.replica),
        **_webhooks(sources.webhooks),
        **_watching(sources.watch_hub),
        **_leases(sources),
        **_disk(sources),
        **_peers(sources.replica),
        **_snapshots(sources.replica.stats),
        **_scheduled_snapshots(sources.backups),
        **_backups(sources.backups, sources.replica),
        **_clients(sources),
        **_certificates(sources.certificate_dates),
        **_process(),
    )
    metrics.rpc_metric_lines = sources.dispatcher.metric_lines


def _server(sources: MetricSources) -> MetricGetters:
    replica, pages = sources.replica, sources.health_pages
    major_minor = CLUSTER_VERSION.rpartition(".")[0]
    own = f"{replica.member_id:x}"

    def data_age_s() -> MetricValues:
        age_s = sources.data_age.measure_s()
        return {} if age_s is None else age_s

    return {
        "etcd_cluster_version": lambda: {(major_minor,): 1},
        "etcd_server_version": lambda: {(SERVER_VERSION,): 1},
        "etcd_server_id": lambda: {(own,): 1},
        "etcd_server_has_leader": lambda: replica.leader_id != 0,
        "etcd_server_is_leader": lambda: replica.leader_id == replica.member_id,
        "etcd_server_is_learner": lambda: replica.is_learner,
        "dqlite_read_replica_data_age_seconds": data_age_s,
        "etcd_server_quota_backend_bytes": lambda: max(sources.quota_bytes, -1),
        "etcd_server_health_success": lambda: pages.healthy_count,
        "etcd_server_health_failures": lambda: pages.unhealthy_count,
        "etcd_server_healthcheck": lambda: pages.check_stats.last_result,
        "etcd_server_healthchecks_total": lambda: pages.check_stats.total_by_result,
        "etcd_debugging_server_alarms": lambda: {
            (f"{member_id:x}", rpc.AlarmType.Name(rpc.AlarmType.ValueType(alarm))): 1
            for member_id, alarm in sources.machine.alarms
        },
        "etcd_debugging_auth_revision": lambda: sources.machine.auth.state.revision,
    }


def _consensus(replica: Replica, dispatcher: CallInstrumentation) -> MetricGetters:
    stats, counters = replica.stats, replica.stats.counters
    return {
        "etcd_server_leader_changes_seen_total": lambda: stats.leader_changes_seen,
        "etcd_server_proposals_committed_total": lambda: replica.status().commit_index,
        "etcd_server_proposals_applied_total": lambda: replica.applied_index,
        "etcd_server_proposals_pending": lambda: stats.pending_writes,
        "etcd_server_proposals_failed_total": lambda: dispatcher.finished_count(WRITE_PATHS, UNKNOWN_OUTCOME_CODES),
        "etcd_server_read_indexes_failed_total": lambda: stats.timed_out_reads,
        "etcd_server_slow_read_indexes_total": lambda: stats.retried_read_rounds,
        "etcd_server_slow_apply_total": lambda: counters.slow_applies,
        "etcd_server_heartbeat_send_failures_total": lambda: counters.ticks_late,
        "etcd_server_snapshot_apply_in_progress_total": lambda: counters.is_installing_snapshot,
        "etcd_server_learner_promote_successes": lambda: counters.promotions,
        "dqlite_apply_duration_seconds": lambda: counters.apply_s,
    }


def _store(sources: MetricSources) -> MetricGetters:
    replica, machine = sources.replica, sources.machine
    compactions = CompactionMetrics(machine)

    def ranges() -> float:
        return sources.dispatcher.finished_count((_RANGE,), (Code.OK,))

    return {
        "etcd_mvcc_db_total_size_in_bytes": lambda: replica.db_size_bytes,
        "etcd_mvcc_db_total_size_in_use_in_bytes": lambda: replica.status().db_size_in_use_bytes,
        "etcd_mvcc_db_open_read_transactions": lambda: replica.stats.reads_in_progress,
        "etcd_mvcc_put_total": lambda: machine.operation_counts.puts,
        "etcd_mvcc_delete_total": lambda: machine.operation_counts.deletes,
        "etcd_mvcc_txn_total": lambda: machine.operation_counts.txns,
        "etcd_mvcc_range_total": ranges,
        "etcd_debugging_mvcc_range_total": ranges,
        "etcd_debugging_mvcc_total_put_size_in_bytes": lambda: machine.operation_counts.put_bytes,
        "etcd_mvcc_hash_duration_seconds": lambda: sources.dispatcher.long_call_latency_s[HASH_PATH],
        "etcd_mvcc_hash_rev_duration_seconds": lambda: sources.dispatcher.long_call_latency_s[HASH_KV_PATH],
        "etcd_debugging_mvcc_current_revision": lambda: machine.revision,
        "etcd_debugging_mvcc_compact_revision": lambda: machine.compact_revision,
        "etcd_debugging_mvcc_db_compaction_last": lambda: compactions.last_ended_s,
        "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds": (lambda: compactions.duration_ms),
    }


def _databases(replica: Replica) -> MetricGetters:
    listed = replica.databases.list_databases
    return {
        "dqlite_databases": lambda: len(listed()),
        "dqlite_databases_size_in_bytes": lambda: sum(database.size_bytes for database in listed()),
        "dqlite_sql_extension_mismatches": lambda: len(confirmed_mismatches(replica)),
    }


def _webhooks(service: WebhookService) -> MetricGetters:
    # Metrics need no credentials, so they do not name databases.
    def count_by_state() -> MetricValues:
        counts = Counter(webhook.state for webhook in service.local_statuses())
        return {(state.value,): counts[state] for state in State}

    return {
        "dqlite_webhooks": count_by_state,
        "dqlite_webhook_lag_seconds": lambda: max((webhook.lag_s for webhook in service.local_statuses()), default=0),
    }


def _watching(hub: WatchHub) -> MetricGetters:
    return {
        "etcd_debugging_mvcc_watch_stream_total": lambda: hub.stream_count,
        "etcd_debugging_mvcc_watcher_total": lambda: hub.synced_count + hub.unsynced_count,
        "etcd_debugging_mvcc_slow_watcher_total": lambda: hub.unsynced_count,
        "etcd_debugging_mvcc_events_total": lambda: hub.events_total,
        "dqlite_watch_queued_bytes": lambda: hub.queued_bytes,
        "dqlite_watch_left_behind_total": lambda: hub.unsynced_total,
    }


def _leases(sources: MetricSources) -> MetricGetters:
    machine, times = sources.machine, LeaseTtlMetrics(sources.machine)
    return {
        "etcd_debugging_lease_granted_total": lambda: machine.operation_counts.leases_granted,
        "etcd_debugging_lease_revoked_total": lambda: machine.operation_counts.leases_revoked,
        "etcd_debugging_lease_renewed_total": lambda: sources.leases.renewed_total,
        "etcd_debugging_lease_ttl_total": lambda: times.ttl_s,
        "dqlite_leases": lambda: sources.leases.lease_count,
        "etcd_debugging_server_lease_expired_total": lambda: sources.leases.expired_total,
    }


def _disk(sources: MetricSources) -> MetricGetters:
    stats, dispatcher, space = (sources.replica.stats, sources.dispatcher, sources.replica.space_report)
    return {
        "etcd_disk_wal_fsync_duration_seconds": lambda: sources.counters.wal_fsync_s,
        "etcd_disk_wal_write_bytes_total": lambda: stats.log_bytes_written,
        "etcd_disk_backend_commit_duration_seconds": lambda: stats.counters.checkpoint_s,
        "etcd_disk_backend_defrag_duration_seconds": lambda: dispatcher.long_call_latency_s[DEFRAGMENT_PATH],
        "etcd_disk_defrag_inflight": lambda: dispatcher.in_flight_count(DEFRAGMENT_PATH) > 0,
        "etcd_disk_backend_snapshot_duration_seconds": lambda: dispatcher.long_call_latency_s[SNAPSHOT_PATH],
        "etcd_snap_db_fsync_duration_seconds": lambda: stats.counters.snapshot_fsync_s,
        "etcd_snap_db_save_total_duration_seconds": lambda: stats.counters.snapshot_save_s,
        "dqlite_disk_free_bytes": lambda: space().free_bytes,
        "dqlite_disk_size_bytes": lambda: space().capacity_bytes,
        "dqlite_disk_available_bytes": lambda: max(0, space().available_bytes),
        "dqlite_disk_sql_floor_bytes": lambda: space().floors.sql_bytes,
        "dqlite_disk_keys_floor_bytes": lambda: space().floors.keys_bytes,
        "dqlite_pages_checked_total": lambda: stats.counters.pages_checked,
        "dqlite_pages_checked_timestamp_seconds": lambda: stats.counters.last_scrub_unix_s,
        "dqlite_damaged_pages_total": lambda: stats.counters.damaged_pages,
        "dqlite_database_files_replaced_total": lambda: stats.counters.repaired_databases,
    }


def _member_faults(replica: Replica) -> MetricValues:
    """Return a series for each known fault. Without a leader, this member may itself be the one that is cut off."""
    names = {member.id: member.name or f"{member.id:x}" for member in replica.members()}
    faults = [(one.member_id, one.cause) for one in replica.stats.catch_up_delays() if one.cause in FAULTS]
    if replica.leader_id:
        faults += [(member_id, "unresponsive") for member_id in replica.stats.silent_peers()]
    return {(names[member_id], cause): 1 for member_id, cause in faults if member_id in names}


def _peers(replica: Replica) -> MetricGetters:
    stats, own = replica.stats, f"{replica.member_id:x}"

    def each(choose: Callable[[int], float | Histogram], *before: str) -> Callable[[], MetricValues]:
        return lambda: {(*before, f"{peer:x}"): choose(peer) for peer in stats.peer_counters()}

    def peer_counter(name: str, *before: str) -> Callable[[], MetricValues]:
        return each(lambda peer: getattr(stats.peer_counters()[peer], name), *before)

    return {
        "dqlite_member_fault": lambda: _member_faults(replica),
        "etcd_network_known_peers": each(lambda _peer: 1, own),
        "etcd_network_active_peers": each(lambda peer: peer in stats.connected_peers(), own),
        "etcd_network_disconnected_peers_total": peer_counter("disconnects", own),
        "etcd_network_peer_sent_bytes_total": peer_counter("bytes_sent"),
        "etcd_network_peer_received_bytes_total": peer_counter("bytes_received"),
        "etcd_network_peer_sent_failures_total": peer_counter("send_failures"),
        "etcd_network_peer_received_failures_total": peer_counter("receive_failures"),
        "etcd_network_peer_round_trip_time_seconds": peer_counter("round_trip_s"),
    }


def _snapshots(stats: ReplicaStats) -> MetricGetters:
    counters = stats.counters

    def by_member(values: Mapping[int, float] | Mapping[int, Histogram]) -> Callable[[], MetricValues]:
        return lambda: {(f"{member_id:x}",): value for member_id, value in values.items()}

    name = "etcd_network_snapshot_"
    return {
        f"{name}send_inflights_total": by_member(counters.snapshots_sending),
        f"{name}send_success": by_member(counters.snapshots_sent),
        f"{name}send_failures": by_member(counters.snapshots_failed),
        f"{name}send_total_duration_seconds": by_member(counters.snapshot_send_s),
        f"{name}receive_success": by_member(counters.snapshots_received),
        f"{name}receive_total_duration_seconds": by_member(counters.snapshot_receive_s),
    }


def _scheduled_snapshots(backups: BackupHealth) -> MetricGetters:
    """Return the getters of the metrics about scheduled backup snapshots.

    These metrics have no destination label, so they describe the destination whose latest snapshot
    is oldest. Failures are summed over all destinations.
    """

    def stalest() -> DestinationHealth:
        return min(
            backups.destinations, key=lambda destination: destination.snapshot_unix_s, default=DestinationHealth("")
        )

    return {
        "dqlite_snapshot_last_success_timestamp_seconds": lambda: stalest().snapshot_unix_s,
        "dqlite_snapshot_last_size_bytes": lambda: stalest().snapshot_size_bytes,
        "dqlite_snapshot_last_duration_seconds": lambda: stalest().snapshot_duration_s,
        # A sum, because a maximum would not rise while the other destination fails.
        "dqlite_snapshot_failures_total": lambda: sum(
            destination.snapshot_failures for destination in backups.destinations
        ),
    }


def _backups(backups: BackupHealth, replica: Replica) -> MetricGetters:
    """Return the getters of the backup metrics, which have one value for each backup destination.

    Anyone can read metrics, so a destination is labelled with the name of its flag, such as
    "snapshot-dir", not with its path or bucket.
    """

    def assessed() -> list[BackupDestination]:
        return backup_health.assess_backups(backups, replica)

    def failures() -> MetricValues:
        return {
            (setting, operation): count
            for setting, health in zip(backup_health.DESTINATION_SETTINGS, backups.destinations, strict=False)
            for operation, count in (
                ("snapshot", health.snapshot_failures),
                ("archive", health.archive_failures),
                ("retention", health.retention_failures),
            )
        }

    def flags(field_suffix: str, *operations: str) -> Callable[[], MetricValues]:
        return lambda: {
            (destination.setting, operation): bool(getattr(destination, f"{operation}_{field_suffix}"))
            for destination in assessed()
            for operation in operations
        }

    return {
        "dqlite_backup_failures_total": failures,
        "dqlite_backup_failing": flags("error", "snapshot", "archive", "retention", "restore"),
        "dqlite_backup_overdue": flags("overdue", "snapshot", "archive"),
        "dqlite_backup_last_snapshot_timestamp_seconds": lambda: {
            (destination.setting,): destination.snapshot_unix_s for destination in assessed()
        },
        "dqlite_backup_archive_lag_seconds": lambda: {
            (destination.setting,): destination.archive_lag_s
            for destination in assessed()
            if destination.archive_interval_s
        },
        "dqlite_backup_clock_unreliable": lambda: bool(backups.clock_error),
    }


def _clients(sources: MetricSources) -> MetricGetters:
    clients, gate, counts = sources.client_server, sources.gate, sources.counters

    def requests() -> MetricValues:
        kinds = (("unary", gate.unary_calls_by_api_version), ("stream", gate.streams_by_api_version))
        return {(kind, version): count for kind, versions in kinds for version, count in versions.items()}

    return {
        "etcd_server_client_requests_total": requests,
        "etcd_network_client_grpc_sent_bytes_total": lambda: clients.connections.sent_bytes,
        "etcd_network_client_grpc_received_bytes_total": lambda: clients.connections.received_bytes,
        "dqlite_slow_calls_total": lambda: sources.dispatcher.slow_call_count,
        "dqlite_client_connections": lambda: len(clients.connections),
        "dqlite_client_connections_ended_total": lambda: counts.closed_connections,
        "dqlite_client_unsent_bytes": lambda: clients.connections.unsent_bytes,
        "dqlite_client_held_back_total": lambda: clients.connections.slow_client_pause_count,
        "dqlite_tls_handshakes_refused_total": lambda: counts.failed_handshakes,
    }


def _certificates(dates: ExpiryMonitor) -> MetricGetters:
    return {
        "dqlite_tls_certificate_expiry_timestamp_seconds": lambda: {
            (validity.port, validity.kind, validity.name): validity.not_after_s
            for validity in dates.validities()
            if validity.kind != CRL
        }
    }


def _process() -> MetricGetters:
    return {
        # Listing the directory itself opens one descriptor.
        "os_fd_used": lambda: len(os.listdir("/proc/self/fd")) - 1,
        "os_fd_limit": lambda: resource.getrlimit(resource.RLIMIT_NOFILE)[0],
    }
