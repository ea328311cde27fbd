"""Each of etcd's metrics is exported with etcd's type and labels, or listed with a reason."""

from __future__ import annotations

import pytest

from dqlite_py.lib.metrics.catalogue import METRIC_FAMILIES
from harness.processes import Cluster
from harness.products import VERSIONS, Etcd, EtcdVersion, Options
from tests.kit.clients.scraping import scrape
from tests.kit.requirements import real_etcd, requires
from tests.lib.metrics.metrics_page import ABSENT, CALLS, PAGE, PROCESS, is_absent, page

# Metrics of etcd 3.6 and 3.7, many of which etcd exports only after their first event.
LATER = """
etcd_server_client_requests_total etcd_server_healthcheck etcd_server_healthchecks_total
etcd_server_request_duration_seconds etcd_server_range_duration_seconds
etcd_server_feature_enabled etcd_server_learner_promote_failures
etcd_server_learner_promote_successes etcd_debugging_server_alarms etcd_network_known_peers
etcd_network_active_peers etcd_network_disconnected_peers_total
etcd_network_peer_sent_bytes_total etcd_network_peer_received_bytes_total
etcd_network_peer_sent_failures_total etcd_network_peer_received_failures_total
etcd_network_peer_round_trip_time_seconds etcd_network_server_stream_failures_total
etcd_network_snapshot_send_success etcd_network_snapshot_send_failures
etcd_network_snapshot_send_inflights_total etcd_network_snapshot_send_total_duration_seconds
etcd_network_snapshot_receive_success etcd_network_snapshot_receive_failures
etcd_network_snapshot_receive_inflights_total
etcd_network_snapshot_receive_total_duration_seconds
etcd_disk_wal_write_duration_seconds etcd_disk_defrag_inflight
etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds
"""
# Used by the dashboard and the alerts of etcd's mixin.
MIXIN = """
etcd_server_has_leader etcd_server_leader_changes_seen_total etcd_server_proposals_failed_total
etcd_server_proposals_pending etcd_server_proposals_committed_total
etcd_server_proposals_applied_total etcd_mvcc_db_total_size_in_bytes
etcd_mvcc_db_total_size_in_use_in_bytes etcd_server_quota_backend_bytes
etcd_disk_wal_fsync_duration_seconds etcd_disk_backend_commit_duration_seconds
etcd_network_peer_round_trip_time_seconds etcd_network_peer_sent_bytes_total
etcd_network_peer_received_bytes_total etcd_network_peer_sent_failures_total
etcd_network_peer_received_failures_total etcd_network_client_grpc_sent_bytes_total
etcd_network_client_grpc_received_bytes_total grpc_server_started_total grpc_server_handled_total
grpc_server_handling_seconds process_resident_memory_bytes process_open_fds process_max_fds
"""

SHOWN = {*METRIC_FAMILIES, *CALLS, *PROCESS}


def test_the_page_is_current() -> None:
    assert PAGE.read_text() == page(), "write it again: python -m tests.lib.metrics.metrics_page"


def test_metrics_used_by_etcd_dashboards_and_alerts_are_exported() -> None:
    assert set(MIXIN.split()) - SHOWN == set()


def test_metrics_of_later_etcd_versions_are_exported_or_listed() -> None:
    assert {name for name in LATER.split() if name not in SHOWN and not is_absent(name)} == set()
    assert not [name for name in SHOWN if is_absent(name)]
    assert all(ABSENT.values())


@pytest.mark.process
@pytest.mark.parametrize("version", VERSIONS)
def test_metrics_of_a_real_etcd_are_exported_alike_or_listed(version: EtcdVersion, may_build: bool) -> None:
    requires(real_etcd(version, build=may_build))
    options = Options(extra=("--metrics=extensive",))
    with Cluster(Etcd(version), size=1, options=options) as cluster:
        (member,) = cluster.start().members
        member.client.put(b"k", b"v")
        theirs = scrape(member)
    assert len(theirs.types) > 80
    assert {name for name in theirs.types if name not in SHOWN and not is_absent(name)} == set()
    for name, kind in theirs.types.items():
        ours = METRIC_FAMILIES.get(name)
        if ours is None:
            continue
        assert ours.kind == kind, name
        labels = {label for _, found in theirs.family(name) for label, _ in found} - {"le"}
        if theirs.family(name):
            assert labels == set(ours.label_names), name
