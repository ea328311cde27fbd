"""The binding of each series in ``metrics.catalogue`` to the component that has its value."""

from __future__ import annotations

import os
import resource
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import field

from dqlite_py.api import backup_health
from dqlite_py.api.calls import DEFRAGMENT, HASH, HASH_KV, SNAPSHOT, Calls
from dqlite_py.api.gate import Gate
from dqlite_py.api.pages import Pages
from dqlite_py.api.serving import ClientServer
from dqlite_py.api.status import Code
from dqlite_py.backup.health import BackupHealth, DestinationHealth
from dqlite_py.kv.compactor import CompactionTimes
from dqlite_py.kv.machine import EtcdMachine
from dqlite_py.lease.service import LeaseService, LeaseTimes
from dqlite_py.metrics.durations import Histogram
from dqlite_py.metrics.registry import Metrics, Values
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.pb.admin_pb2 import BackupDestination
from dqlite_py.records import dataclass
from dqlite_py.replica.contract import Status
from dqlite_py.replica.figures import Figures
from dqlite_py.replica.replica import Replica
from dqlite_py.system.tls.dates import REVOCATIONS, CertificateDates
from dqlite_py.version import CLUSTER_VERSION, SERVER_VERSION
from dqlite_py.watch.hub import WatchHub

_RANGE = "/etcdserverpb.KV/Range"
# The methods that write through Raft, by service.
_WRITES = {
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
WRITES = tuple(f"/etcdserverpb.{name}/{one}" for name, every in _WRITES.items() for one in every)
UNCERTAIN = (Code.DEADLINE_EXCEEDED, Code.UNAVAILABLE)  # the write may or may not have committed

Sources = dict[str, Callable[[], Values]]


@dataclass(slots=True)
class ServerCounts:
    """Counters that belong to the server as a whole, not to one of its components."""

    wal_fsync_s: Histogram = field(default_factory=Histogram)
    connections_ended: Counter[tuple[str, ...]] = field(default_factory=Counter)
    handshakes_refused: Counter[tuple[str, ...]] = field(default_factory=Counter)

    def connection_ended(self, reason: str) -> None:
        """Count a client connection that the server closed, labelled with ``reason``."""
        self.connections_ended[(reason,)] += 1

    def tls_refused(self, port: str) -> None:
        """Count a failed TLS handshake on the ``client`` or ``peer`` port."""
        self.handshakes_refused[(port,)] += 1


@dataclass(frozen=True, slots=True)
class Measured:
    """The components of a server that metrics are read from.

    A negative ``quota_bytes`` means no quota.
    """

    replica: Replica
    machine: EtcdMachine
    hub: WatchHub
    leases: LeaseService
    gate: Gate
    calls: Calls
    clients: ClientServer
    pages: Pages
    counts: ServerCounts
    quota_bytes: int
    dates: CertificateDates
    backups: BackupHealth


def bind(metrics: Metrics, parts: Measured) -> None:
    """Register a getter with ``metrics`` for every series that a server exports."""
    metrics.show(
        **_server(parts),
        **_consensus(parts.replica, parts.calls),
        **_store(parts),
        **_databases(parts.replica),
        **_watching(parts.hub),
        **_leases(parts),
        **_disk(parts),
        **_peers(parts.replica),
        **_snapshots(parts.replica.figures),
        **_scheduled_snapshots(parts.backups),
        **_backups(parts.backups, parts.replica),
        **_clients(parts),
        **_certificates(parts.dates),
        **_process(),
    )
    metrics.calls = parts.calls.lines


def _server(parts: Measured) -> Sources:
    replica, pages = parts.replica, parts.pages
    major_minor = CLUSTER_VERSION.rpartition(".")[0]
    own = f"{replica.member_id:x}"
    return {
        "etcd_cluster_version": lambda: {(major_minor,): 1},
        "etcd_server_version": lambda: {(SERVER_VERSION,): 1},
        "etcd_server_id": lambda: {(own,): 1},
        "etcd_server_has_leader": lambda: replica.leader_id != 0,
        "etcd_server_is_leader": lambda: replica.leader_id == replica.member_id,
        "etcd_server_is_learner": lambda: replica.is_learner,
        "etcd_server_quota_backend_bytes": lambda: max(parts.quota_bytes, 0),
        "etcd_server_health_success": lambda: pages.healthy,
        "etcd_server_health_failures": lambda: pages.unhealthy,
        "etcd_server_healthcheck": lambda: pages.checks.last,
        "etcd_server_healthchecks_total": lambda: pages.checks.total,
        "etcd_debugging_server_alarms": lambda: {
            (f"{member_id:x}", rpc.AlarmType.Name(rpc.AlarmType.ValueType(alarm))): 1
            for member_id, alarm in parts.machine.alarms
        },
        "etcd_debugging_auth_revision": lambda: parts.machine.auth.state.revision,
    }


def _consensus(replica: Replica, calls: Calls) -> Sources:
    figures, counters = replica.figures, replica.figures.counters
    return {
        "etcd_server_leader_changes_seen_total": lambda: figures.leader_changes_seen,
        "etcd_server_proposals_committed_total": lambda: replica.status().commit_index,
        "etcd_server_proposals_applied_total": lambda: replica.applied_index,
        "etcd_server_proposals_pending": lambda: figures.pending_writes,
        "etcd_server_proposals_failed_total": lambda: calls.ended(WRITES, UNCERTAIN),
        "etcd_server_read_indexes_failed_total": lambda: figures.reads_failed,
        "etcd_server_slow_read_indexes_total": lambda: figures.reads_slow,
        "etcd_server_slow_apply_total": lambda: counters.slow_applies,
        "etcd_server_heartbeat_send_failures_total": lambda: counters.ticks_late,
        "etcd_server_snapshot_apply_in_progress_total": lambda: counters.installing,
        "etcd_server_learner_promote_successes": lambda: counters.promotions,
        "dqlite_apply_duration_seconds": lambda: counters.apply_s,
    }


def _store(parts: Measured) -> Sources:
    replica, machine = parts.replica, parts.machine
    compactions = CompactionTimes(machine)

    def of_status(choose: Callable[[Status], float]) -> Callable[[], float]:
        return lambda: choose(replica.status())

    def ranges() -> float:
        return parts.calls.ended((_RANGE,), (Code.OK,))

    return {
        "etcd_mvcc_db_total_size_in_bytes": lambda: replica.db_size_bytes,
        "etcd_mvcc_db_total_size_in_use_in_bytes": of_status(
            lambda status: status.db_size_in_use_bytes
        ),
        "etcd_mvcc_db_open_read_transactions": lambda: replica.figures.reads_under_way,
        "etcd_mvcc_put_total": lambda: machine.activity.puts,
        "etcd_mvcc_delete_total": lambda: machine.activity.deletes,
        "etcd_mvcc_txn_total": lambda: machine.activity.txns,
        "etcd_mvcc_range_total": ranges,
        "etcd_debugging_mvcc_range_total": ranges,
        "etcd_debugging_mvcc_total_put_size_in_bytes": lambda: machine.activity.put_bytes,
        "etcd_mvcc_hash_duration_seconds": lambda: parts.calls.long_s[HASH],
        "etcd_mvcc_hash_rev_duration_seconds": lambda: parts.calls.long_s[HASH_KV],
        "etcd_debugging_mvcc_current_revision": lambda: machine.revision,
        "etcd_debugging_mvcc_compact_revision": lambda: machine.compact_revision,
        "etcd_debugging_mvcc_db_compaction_last": lambda: compactions.last_ended_s,
        "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds": (
            lambda: compactions.duration_ms
        ),
    }


def _databases(replica: Replica) -> Sources:
    listed = replica.databases.listed
    return {
        "dqlite_databases": lambda: len(listed()),
        "dqlite_databases_size_in_bytes": lambda: sum(one.size_bytes for one in listed()),
    }


def _watching(hub: WatchHub) -> Sources:
    return {
        "etcd_debugging_mvcc_watch_stream_total": lambda: hub.stream_count,
        "etcd_debugging_mvcc_watcher_total": lambda: hub.synced_count + hub.behind_count,
        "etcd_debugging_mvcc_slow_watcher_total": lambda: hub.behind_count,
        "etcd_debugging_mvcc_events_total": lambda: hub.events_total,
        "dqlite_watch_queued_bytes": lambda: hub.queued_bytes,
        "dqlite_watch_left_behind_total": lambda: hub.left_behind_total,
    }


def _leases(parts: Measured) -> Sources:
    machine, times = parts.machine, LeaseTimes(parts.machine)
    return {
        "etcd_debugging_lease_granted_total": lambda: machine.activity.leases_granted,
        "etcd_debugging_lease_revoked_total": lambda: machine.activity.leases_revoked,
        "etcd_debugging_lease_renewed_total": lambda: parts.leases.renewed,
        "etcd_debugging_lease_ttl_total": lambda: times.ttl_s,
        "dqlite_leases": lambda: parts.leases.count,
        "etcd_debugging_server_lease_expired_total": lambda: parts.leases.expired,
    }


def _disk(parts: Measured) -> Sources:
    figures, calls, space = parts.replica.figures, parts.calls, parts.replica.disk_space
    return {
        "etcd_disk_wal_fsync_duration_seconds": lambda: parts.counts.wal_fsync_s,
        "etcd_disk_wal_write_bytes_total": lambda: figures.log_bytes_written,
        "etcd_disk_backend_commit_duration_seconds": lambda: figures.counters.checkpoint_s,
        "etcd_disk_backend_defrag_duration_seconds": lambda: calls.long_s[DEFRAGMENT],
        "etcd_disk_defrag_inflight": lambda: calls.under_way(DEFRAGMENT) > 0,
        "etcd_disk_backend_snapshot_duration_seconds": lambda: calls.long_s[SNAPSHOT],
        "etcd_snap_db_fsync_duration_seconds": lambda: figures.counters.snapshot_fsync_s,
        "etcd_snap_db_save_total_duration_seconds": lambda: figures.counters.snapshot_save_s,
        "dqlite_disk_free_bytes": lambda: space().free_bytes,
        "dqlite_disk_size_bytes": lambda: space().capacity_bytes,
        "dqlite_disk_available_bytes": lambda: max(0, space().available_bytes),
        "dqlite_disk_sql_floor_bytes": lambda: space().floors.sql_bytes,
        "dqlite_disk_keys_floor_bytes": lambda: space().floors.keys_bytes,
        "dqlite_pages_checked_total": lambda: figures.counters.pages_checked,
        "dqlite_pages_checked_timestamp_seconds": lambda: figures.counters.checked_wall_s,
        "dqlite_damaged_pages_total": lambda: figures.counters.damaged_pages,
        "dqlite_database_files_replaced_total": lambda: figures.counters.healed_databases,
    }


def _peers(replica: Replica) -> Sources:
    figures, own = replica.figures, f"{replica.member_id:x}"

    def each(choose: Callable[[int], float | Histogram], *before: str) -> Callable[[], Values]:
        return lambda: {(*before, f"{peer:x}"): choose(peer) for peer in figures.peers()}

    return {
        "etcd_network_known_peers": each(lambda _peer: 1, own),
        "etcd_network_active_peers": each(lambda peer: peer in figures.connected(), own),
        "etcd_network_disconnected_peers_total": each(
            lambda peer: figures.peers()[peer].disconnects, own
        ),
        "etcd_network_peer_sent_bytes_total": each(lambda peer: figures.peers()[peer].bytes_sent),
        "etcd_network_peer_received_bytes_total": each(
            lambda peer: figures.peers()[peer].bytes_received
        ),
        "etcd_network_peer_sent_failures_total": each(
            lambda peer: figures.peers()[peer].send_failures
        ),
        "etcd_network_peer_received_failures_total": each(
            lambda peer: figures.peers()[peer].receive_failures
        ),
        "etcd_network_peer_round_trip_time_seconds": each(
            lambda peer: figures.peers()[peer].round_trip_s
        ),
    }


def _snapshots(figures: Figures) -> Sources:
    counters = figures.counters

    def by_member(values: Mapping[int, float] | Mapping[int, Histogram]) -> Callable[[], Values]:
        return lambda: {(f"{member_id:x}",): value for member_id, value in values.items()}

    name = "etcd_network_snapshot_"
    return {
        f"{name}send_inflights_total": by_member(counters.snapshots_sending),
        f"{name}send_success": by_member(counters.snapshots_sent),
        f"{name}send_failures": by_member(counters.snapshots_not_sent),
        f"{name}send_total_duration_seconds": by_member(counters.snapshot_send_s),
        f"{name}receive_success": by_member(counters.snapshots_received),
        f"{name}receive_total_duration_seconds": by_member(counters.snapshot_receive_s),
    }


def _scheduled_snapshots(backups: BackupHealth) -> Sources:
    """Return the unlabelled snapshot series, for the destination with the oldest snapshot."""

    def stalest() -> DestinationHealth:
        return min(
            backups.destinations,
            key=lambda destination: destination.snapshot_unix_s,
            default=DestinationHealth(""),
        )

    return {
        "dqlite_snapshot_last_success_timestamp_seconds": lambda: stalest().snapshot_unix_s,
        "dqlite_snapshot_last_size_bytes": lambda: stalest().snapshot_size_bytes,
        "dqlite_snapshot_last_duration_seconds": lambda: stalest().snapshot_took_s,
        # A sum, because a maximum would not rise while the other destination fails.
        "dqlite_snapshot_failures_total": lambda: sum(
            destination.snapshot_failures for destination in backups.destinations
        ),
    }


def _backups(backups: BackupHealth, replica: Replica) -> Sources:
    """Return the backup series of each destination.

    Metrics are public, so the label is the name of the setting, not the path or bucket.
    """

    def assessed() -> list[BackupDestination]:
        return backup_health.assess(backups, replica)

    def failures() -> Values:
        return {
            (setting, operation): count
            for setting, health in zip(backup_health.SETTINGS, backups.destinations, strict=False)
            for operation, count in (
                ("snapshot", health.snapshot_failures),
                ("archive", health.archive_failures),
                ("retention", health.retention_failures),
            )
        }

    def flags(field_suffix: str, *operations: str) -> Callable[[], Values]:
        return lambda: {
            (one.setting, operation): bool(getattr(one, f"{operation}_{field_suffix}"))
            for one in assessed()
            for operation in operations
        }

    return {
        "dqlite_backup_failures_total": failures,
        "dqlite_backup_failing": flags("error", "snapshot", "archive", "retention"),
        "dqlite_backup_overdue": flags("overdue", "snapshot", "archive"),
        "dqlite_backup_last_snapshot_timestamp_seconds": lambda: {
            (one.setting,): one.snapshot_unix_s for one in assessed()
        },
        "dqlite_backup_archive_lag_seconds": lambda: {
            (one.setting,): one.archive_lag_s for one in assessed() if one.archive_interval_s
        },
        "dqlite_backup_clock_unreliable": lambda: bool(backups.clock_error),
    }


def _clients(parts: Measured) -> Sources:
    clients, gate, counts = parts.clients, parts.gate, parts.counts

    def requests() -> Values:
        kinds = (("unary", gate.unary_versions), ("stream", gate.stream_versions))
        return {
            (kind, version): count
            for kind, versions in kinds
            for version, count in versions.items()
        }

    return {
        "etcd_server_client_requests_total": requests,
        "etcd_network_client_grpc_sent_bytes_total": lambda: clients.connections.sent_bytes,
        "etcd_network_client_grpc_received_bytes_total": lambda: clients.connections.received_bytes,
        "dqlite_slow_calls_total": lambda: parts.calls.slow,
        "dqlite_client_connections": lambda: len(clients.connections),
        "dqlite_client_connections_ended_total": lambda: counts.connections_ended,
        "dqlite_client_unsent_bytes": lambda: clients.connections.unsent_bytes,
        "dqlite_client_held_back_total": lambda: clients.connections.held_back,
        "dqlite_tls_handshakes_refused_total": lambda: counts.handshakes_refused,
    }


def _certificates(dates: CertificateDates) -> Sources:
    return {
        "dqlite_tls_certificate_expiry_timestamp_seconds": lambda: {
            (one.port, one.kind, one.name): one.ends_s
            for one in dates.found()
            if one.kind != REVOCATIONS
        }
    }


def _process() -> Sources:
    return {
        # Listing the directory itself opens one descriptor.
        "os_fd_used": lambda: len(os.listdir("/proc/self/fd")) - 1,
        "os_fd_limit": lambda: resource.getrlimit(resource.RLIMIT_NOFILE)[0],
    }
