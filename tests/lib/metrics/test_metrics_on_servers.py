"""Every metric of a real server changes when the event that it measures happens."""

from __future__ import annotations

import contextlib
import os
import socket
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import wraps
from os import urandom

import grpc
import pytest

from dqlite_py.lib.metrics.catalogue import METRIC_FAMILIES
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.pb.sql_pb2 import CreateDatabaseRequest, DropDatabaseRequest
from harness.etcd_client import RpcFailed
from harness.processes import Cluster, ServerProcess, eventually
from harness.products import Dqlite, Options
from tests.kit.clients import raw_h2 as h2
from tests.kit.clients.raw_h2_client import RawConnection
from tests.kit.clients.scraping import MetricTracker, Scrape, page, scrape
from tests.kit.clients.sql_client import SqlClient
from tests.scenarios.abuse.attacks import BIG_KEY, GET_BIG, RANGE

pytestmark = [pytest.mark.process, pytest.mark.dqlite_only]

OPTIONS = Options(
    heartbeat_ms=100,
    election_ms=3000,  # the tests compare counters of the leader, which must outlast a pause and a busy machine
    snapshot_count=200,
    extra=(
        "--metrics=extensive",
        "--warning-apply-duration=1ns",
        "--warning-unary-request-duration=1ns",
        "--quota-backend-bytes=1000000000",
    ),
)
# Tested elsewhere: these last only milliseconds, so a scrape would see them by chance.
BRIEF = {
    "etcd_disk_defrag_inflight": "tests/server/api/test_dispatch.py",
    "etcd_server_snapshot_apply_in_progress_total": "tests/replica/test_replica_counters.py",
    "etcd_mvcc_db_open_read_transactions": "tests/replica/sqlite/test_sqlite_readers.py",
}
# Tested on a server with scheduled snapshots.
SCHEDULED = dict.fromkeys(
    (
        "dqlite_snapshot_last_success_timestamp_seconds",
        "dqlite_snapshot_last_duration_seconds",
        "dqlite_snapshot_last_size_bytes",
        "dqlite_snapshot_failures_total",
    ),
    "tests/backup/test_schedule.py",
)
# Tested on a server whose backup destination fails.
OF_BACKUPS = dict.fromkeys(
    (name for name in METRIC_FAMILIES if name.startswith("dqlite_backup_")),
    "tests/server/status/test_backup_monitoring.py",
)
# Tested on a server whose webhook fails.
OF_WEBHOOKS = dict.fromkeys(
    ("dqlite_webhooks", "dqlite_webhook_lag_seconds"), "tests/sql/webhooks/test_webhooks_on_servers.py"
)
# Only a read replica has this.
OF_READ_REPLICAS = {"dqlite_read_replica_data_age_seconds": "tests/cluster/test_read_replicas.py"}
# Tested on a server with a damaged page.
DAMAGED = dict.fromkeys(
    (
        "dqlite_pages_checked_total",
        "dqlite_pages_checked_timestamp_seconds",
        "dqlite_damaged_pages_total",
        "dqlite_database_files_replaced_total",
    ),
    "tests/replica/test_damaged_page.py",
)
# Exported only by a witness.
OF_WITNESSES = dict.fromkeys(
    ("dqlite_witness_covers_servers", "dqlite_witness_log_entries"), "tests/cluster/test_witness.py"
)
OF_FAULTS = {"dqlite_member_fault": "tests/server/status/test_status_of_sick_members.py"}
OF_EXTENSIONS = {"dqlite_sql_extension_mismatches": "tests/sql/service/test_sql_extensions_on_servers.py"}
OF_REQUESTS = (
    "etcd_mvcc_put_total",
    "etcd_mvcc_delete_total",
    "etcd_mvcc_txn_total",
    "etcd_mvcc_range_total",
    "etcd_debugging_mvcc_range_total",
    "etcd_debugging_mvcc_total_put_size_in_bytes",
    "etcd_debugging_mvcc_current_revision",
    "etcd_mvcc_db_total_size_in_bytes",
    "etcd_mvcc_db_total_size_in_use_in_bytes",
    "etcd_server_proposals_committed_total",
    "etcd_server_proposals_applied_total",
    "etcd_server_client_requests_total",
    "etcd_server_slow_apply_total",
    "dqlite_apply_duration_seconds",
    "etcd_disk_wal_fsync_duration_seconds",
    "dqlite_slow_calls_total",
    "etcd_disk_wal_write_bytes_total",
    "etcd_network_client_grpc_sent_bytes_total",
    "etcd_network_client_grpc_received_bytes_total",
    "etcd_network_peer_sent_bytes_total",
    "etcd_network_peer_received_bytes_total",
    "etcd_network_peer_round_trip_time_seconds",
    "grpc_server_handled_total",
    "grpc_server_started_total",
    "grpc_server_msg_received_total",
    "grpc_server_msg_sent_total",
    "grpc_server_handling_seconds",
)
OF_DISK_SPACE = [f"dqlite_disk_{kind}_bytes" for kind in ("keys_floor", "sql_floor", "available", "free", "size")]
MOVES = MetricTracker()
MOVED, moved, is_shown = MOVES.names, MOVES.moved, MOVES.is_shown
COVERED: set[str] = set()  # complete once this module is imported


def covers(*series: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Declare the series of a test, which then fails unless it checks exactly these."""
    COVERED.update(series)

    def decorate(test: Callable[..., None]) -> Callable[..., None]:
        @wraps(test)
        def run(**fixtures: object) -> None:
            MOVED.clear()
            test(**fixtures)
            assert set(series) == MOVED

        return run

    return decorate


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(Dqlite(), options=OPTIONS, proxied=True) as started:
        yield started.start()


@pytest.fixture
def leader(cluster: Cluster) -> ServerProcess:
    cluster.wait_same_revision()
    return cluster.wait_leader()


@pytest.fixture
def follower(cluster: Cluster, leader: ServerProcess) -> ServerProcess:
    return next(member for member in cluster.members if member is not leader)


@covers(
    "etcd_cluster_version",
    "etcd_network_active_peers",
    "etcd_network_known_peers",
    "etcd_server_id",
    "etcd_server_is_leader",
    "etcd_server_is_learner",
    "etcd_server_learner_promote_successes",
    "etcd_server_quota_backend_bytes",
    "etcd_server_version",
    "os_fd_limit",
)
def test_identity_and_role_metrics(cluster: Cluster, leader: ServerProcess, follower: ServerProcess) -> None:
    eventually(lambda: scrape(leader).of("etcd_network_active_peers") == 2, "connections to both peers")
    lead, follow = scrape(leader), scrape(follower)
    member_id = f"{leader.client.status().header.member_id:x}"
    is_shown(lead, "etcd_server_id", server_id=member_id)
    version = leader.client.status().version
    assert version.startswith("3.6.")
    is_shown(lead, "etcd_server_version", server_version=version)
    is_shown(lead, "etcd_cluster_version", cluster_version="3.6")
    is_shown(lead, "etcd_server_quota_backend_bytes", 1_000_000_000)
    is_shown(lead, "etcd_server_is_leader")
    is_shown(follow, "etcd_server_is_leader", 0)
    is_shown(follow, "etcd_server_is_learner", 0)
    assert scrape(cluster.members[0]).value("etcd_server_learner_promote_successes") == 2
    assert {labels for _, labels in lead.family("etcd_network_known_peers")} == {
        frozenset({("Local", member_id), ("Remote", f"{member.ID:x}")})
        for member in leader.client.members().members
        if f"{member.ID:x}" != member_id
    }
    is_shown(lead, "etcd_network_active_peers", 2, Local=member_id)
    assert lead.value("os_fd_limit") > lead.value("os_fd_used") > 10
    assert lead.types["etcd_server_proposals_committed_total"] == "gauge"
    assert lead.types["etcd_server_proposals_failed_total"] == "counter"
    assert lead.types["etcd_network_peer_round_trip_time_seconds"] == "histogram"
    promoted = "etcd_server_learner_promote_successes"
    MOVED.update((promoted, "etcd_network_known_peers", "os_fd_limit"))


@covers(*OF_REQUESTS)
def test_request_metrics(leader: ServerProcess, follower: ServerProcess) -> None:
    before, there = scrape(leader), scrape(follower)
    client = leader.client
    for number in range(20):
        client.put(b"requests/%d" % number, bytes(5000))
    client.get(b"requests/1")
    client.delete(b"requests/1")
    put = rpc.RequestOp(request_put=rpc.PutRequest(key=b"requests/t", value=b"v"))
    read = rpc.RequestOp(request_range=rpc.RangeRequest(key=b"requests/t"))
    client.txn(rpc.TxnRequest(success=[put, read]))
    # etcd does not count a single operation as a transaction.
    client.txn(rpc.TxnRequest(success=[put]))
    now = moved(leader, before, *OF_REQUESTS)

    def more(scraped: Scrape, earlier: Scrape, name: str) -> float:
        return scraped.value(name) - earlier.value(name)

    eventually(lambda: more(scrape(follower), there, "etcd_mvcc_put_total") == 22, "all applied")
    for scraped, earlier in ((now, before), (scrape(follower), there)):
        assert more(scraped, earlier, "etcd_mvcc_put_total") == 22
        assert more(scraped, earlier, "etcd_mvcc_delete_total") == 1
        assert more(scraped, earlier, "etcd_mvcc_txn_total") == 1
    puts = {"grpc_service": "etcdserverpb.KV", "grpc_method": "Put"}
    for name in ("grpc_server_started_total", "grpc_server_handled_total"):
        assert now.of(name, **puts) - before.of(name, **puts) == 20
    assert now.of("grpc_server_handling_seconds_count", **puts) >= 20


def test_a_refused_call_is_counted_by_its_code(leader: ServerProcess) -> None:
    before = scrape(leader)
    with pytest.raises(RpcFailed):
        leader.client.revoke(4711)
    refused = {"grpc_method": "LeaseRevoke", "grpc_code": "NotFound"}
    now = scrape(leader)
    assert now.of("grpc_server_handled_total", **refused) == 1
    assert before.of("grpc_server_handled_total", **refused) == 0


@covers("dqlite_databases", "dqlite_databases_size_in_bytes")
def test_user_database_metrics(leader: ServerProcess) -> None:
    before = scrape(leader)
    with closing(SqlClient(leader.address.client)) as client:
        client.call("CreateDatabase", CreateDatabaseRequest(name="counted"))
        client.execute("counted", "CREATE TABLE t(a)")
        moved(leader, before, "dqlite_databases", "dqlite_databases_size_in_bytes")
        client.call("DropDatabase", DropDatabaseRequest(name="counted"))


@covers(*OF_DISK_SPACE)
def test_disk_space_metrics(leader: ServerProcess) -> None:
    keys_floor, sql_floor, available, free, size = map(scrape(leader).value, OF_DISK_SPACE)
    disk = os.statvfs(leader.address.data_dir)
    assert 0 < keys_floor < sql_floor
    assert available <= free <= size == disk.f_blocks * disk.f_frsize
    MOVED.update(OF_DISK_SPACE)


@covers(
    "etcd_debugging_mvcc_events_total", "etcd_debugging_mvcc_watch_stream_total", "etcd_debugging_mvcc_watcher_total"
)
def test_watch_metrics(leader: ServerProcess) -> None:
    before = scrape(leader)
    watches = {"grpc_service": "etcdserverpb.Watch", "grpc_type": "bidi_stream"}
    with leader.client.watch() as watch:
        create = rpc.WatchCreateRequest(key=b"watched", start_revision=1)
        watch.send(rpc.WatchRequest(create_request=create))
        assert next(watch).created
        leader.client.put(b"watched", b"1")
        assert next(watch).events
        now = moved(
            leader,
            before,
            "etcd_debugging_mvcc_watch_stream_total",
            "etcd_debugging_mvcc_watcher_total",
            "etcd_debugging_mvcc_events_total",
        )
        started = now.of("grpc_server_started_total", **watches)
        assert started - now.of("grpc_server_handled_total", **watches) == 1
    eventually(lambda: scrape(leader).value("etcd_debugging_mvcc_watch_stream_total") == 0, "it is closed")


@covers("dqlite_watch_left_behind_total", "dqlite_watch_queued_bytes", "etcd_debugging_mvcc_slow_watcher_total")
def test_metrics_of_a_stalled_watcher(leader: ServerProcess) -> None:
    before = scrape(leader)
    with leader.client.watch() as watch:
        create = rpc.WatchCreateRequest(key=b"unread")
        watch.send(rpc.WatchRequest(create_request=create))
        assert next(watch).created
        # The gRPC library buffers up to its flow control windows, even if the test does not read.
        for _ in range(40):
            leader.client.put(b"unread", bytes(500_000))
        moved(
            leader,
            before,
            "dqlite_watch_queued_bytes",
            "dqlite_watch_left_behind_total",
            "etcd_debugging_mvcc_slow_watcher_total",
        )
    leader.client.delete(b"unread")


@covers(
    "dqlite_leases",
    "etcd_debugging_lease_granted_total",
    "etcd_debugging_lease_renewed_total",
    "etcd_debugging_lease_revoked_total",
    "etcd_debugging_lease_ttl_total",
    "etcd_debugging_server_lease_expired_total",
)
def test_lease_metrics(leader: ServerProcess) -> None:
    before = scrape(leader)
    kept = leader.client.grant(60).ID
    moved(leader, before, "dqlite_leases")
    leader.client.keep_alive(kept)
    leader.client.revoke(kept)
    leader.client.grant(1)
    now = moved(
        leader,
        before,
        "etcd_debugging_lease_granted_total",
        "etcd_debugging_lease_revoked_total",
        "etcd_debugging_lease_renewed_total",
        "etcd_debugging_lease_ttl_total",
        "etcd_debugging_server_lease_expired_total",
    )
    assert now.value("etcd_debugging_lease_granted_total") == 2
    eventually(lambda: scrape(leader).value("etcd_debugging_lease_revoked_total") == 2, "both over")


@covers(
    "etcd_debugging_mvcc_compact_revision",
    "etcd_debugging_mvcc_db_compaction_last",
    "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
    "etcd_debugging_server_alarms",
    "etcd_disk_backend_commit_duration_seconds",
    "etcd_disk_backend_defrag_duration_seconds",
    "etcd_disk_backend_snapshot_duration_seconds",
    "etcd_mvcc_hash_duration_seconds",
    "etcd_mvcc_hash_rev_duration_seconds",
    "etcd_server_health_failures",
    "etcd_server_health_success",
    "etcd_server_healthcheck",
    "etcd_server_healthchecks_total",
)
def test_maintenance_and_health_metrics(leader: ServerProcess) -> None:
    before, client = scrape(leader), leader.client
    for number in range(250):  # beyond --snapshot-count
        client.put(b"upkeep", b"%d" % number)
    client.compact(client.revision())
    client.hash_kv()
    client.raw("/etcdserverpb.Maintenance/Hash", b"")
    client.raw("/etcdserverpb.Maintenance/Defragment", b"")
    assert sum(map(len, _snapshot(leader.address.client))) > 4096
    own = client.status().header.member_id
    alarm = rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, memberID=own, alarm=rpc.NOSPACE)
    client.call(alarm)
    assert page(leader, "/health")[0] == 503
    assert page(leader, "/readyz")[0] == 200
    now = moved(
        leader,
        before,
        "etcd_debugging_mvcc_compact_revision",
        "etcd_debugging_mvcc_db_compaction_last",
        "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
        "etcd_mvcc_hash_duration_seconds",
        "etcd_mvcc_hash_rev_duration_seconds",
        "etcd_disk_backend_defrag_duration_seconds",
        "etcd_disk_backend_snapshot_duration_seconds",
        "etcd_disk_backend_commit_duration_seconds",
        "etcd_debugging_server_alarms",
        "etcd_server_health_failures",
        "etcd_server_healthcheck",
        "etcd_server_healthchecks_total",
    )
    assert now.of("etcd_debugging_server_alarms", alarm_type="NOSPACE") == 1
    alarm.action = rpc.AlarmRequest.DEACTIVATE
    client.call(alarm)
    assert page(leader, "/health")[0] == 200
    moved(leader, now, "etcd_debugging_server_alarms", "etcd_server_health_success")


def _snapshot(address: str) -> Iterator[bytes]:
    with grpc.insecure_channel(address) as channel:
        stub = channel.unary_stream(
            "/etcdserverpb.Maintenance/Snapshot",
            request_serializer=rpc.SnapshotRequest.SerializeToString,
            response_deserializer=rpc.SnapshotResponse.FromString,
        )
        for piece in stub(rpc.SnapshotRequest(), timeout=30):
            yield piece.blob


@covers("etcd_debugging_auth_revision")
def test_the_auth_revision_metric(leader: ServerProcess) -> None:
    before = scrape(leader)
    leader.client.raw("/etcdserverpb.Auth/RoleAdd", rpc.AuthRoleAddRequest(name="r").SerializeToString())
    moved(leader, before, "etcd_debugging_auth_revision")


@covers("dqlite_client_connections", "dqlite_client_connections_ended_total", "os_fd_used")
def test_connection_metrics(leader: ServerProcess) -> None:
    before = scrape(leader)
    port = leader.address.client_port
    with contextlib.ExitStack() as connections:
        # With this many, the gauges rise even if the server closes everything that earlier tests opened.
        for _ in range(int(before.value("os_fd_used")) + 1):
            connections.enter_context(RawConnection(port))
        for name in ("dqlite_client_connections", "os_fd_used"):
            eventually(lambda name=name: scrape(leader).of(name) > before.of(name), f"{name} rises")
            MOVED.add(name)
    with socket.create_connection(("127.0.0.1", port), 10) as broken:
        broken.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\x00\x00\x00\x06\x00\x00\x00\x00\x07")
        broken.settimeout(10)
        while broken.recv(4096):  # the server closes after this malformed PING
            continue
    moved(leader, before, "dqlite_client_connections_ended_total")


@covers("dqlite_client_held_back_total", "dqlite_client_unsent_bytes")
def test_backpressure_metrics_of_a_client_that_does_not_read(leader: ServerProcess) -> None:
    """tests/scenarios/abuse has the tests of the limits that cause this backpressure."""
    before = scrape(leader)
    leader.client.put(BIG_KEY, bytes(1_400_000))
    with RawConnection(leader.address.client_port, (h2.INITIAL_WINDOW_SIZE, 0)) as connection:
        for one in range(1, 120, 2):
            connection.send(h2.headers(one, h2.request_fields(RANGE)))
            connection.send(h2.data(one, GET_BIG, end_stream=True))
        moved(leader, before, "dqlite_client_unsent_bytes", "dqlite_client_held_back_total")


@covers("etcd_server_heartbeat_send_failures_total")
def test_a_paused_leader_counts_late_heartbeats(leader: ServerProcess) -> None:
    before = scrape(leader)
    leader.pause_for(0.4)  # less than an election timeout
    moved(leader, before, "etcd_server_heartbeat_send_failures_total")


@covers(
    "etcd_server_has_leader",
    "etcd_server_proposals_failed_total",
    "etcd_server_proposals_pending",
    "etcd_server_read_indexes_failed_total",
    "etcd_server_slow_read_indexes_total",
)
def test_metrics_of_a_lost_quorum(cluster: Cluster, leader: ServerProcess) -> None:
    before = scrape(leader)
    others = [member for member in cluster.members if member is not leader]
    for member in others:
        member.pause()
    try:
        with ThreadPoolExecutor(2) as callers:
            written = callers.submit(leader.client.put, b"q", b"v")
            read = callers.submit(leader.client.get, b"q")
            moved(leader, before, "etcd_server_proposals_pending")
            moved(leader, before, "etcd_server_slow_read_indexes_total")
            now = moved(leader, before, "etcd_server_has_leader")
            assert now.value("etcd_server_has_leader") == 0
        assert isinstance(written.exception(), RpcFailed)
        assert isinstance(read.exception(), RpcFailed)
        moved(leader, before, "etcd_server_proposals_failed_total", "etcd_server_read_indexes_failed_total")
    finally:
        for member in others:
            member.resume()
    cluster.wait_leader()


@covers(
    "etcd_network_active_peers",
    "etcd_network_disconnected_peers_total",
    "etcd_network_peer_received_failures_total",
    "etcd_network_peer_sent_failures_total",
    "etcd_network_snapshot_receive_success",
    "etcd_network_snapshot_receive_total_duration_seconds",
    "etcd_network_snapshot_send_failures",
    "etcd_network_snapshot_send_inflights_total",
    "etcd_network_snapshot_send_success",
    "etcd_network_snapshot_send_total_duration_seconds",
    "etcd_snap_db_fsync_duration_seconds",
    "etcd_snap_db_save_total_duration_seconds",
)
def test_peer_and_snapshot_metrics_of_a_member_that_fails_and_returns(
    cluster: Cluster, leader: ServerProcess, follower: ServerProcess
) -> None:
    before = scrape(leader)
    follower.kill()
    moved(
        leader,
        before,
        "etcd_network_active_peers",
        "etcd_network_disconnected_peers_total",
        "etcd_network_peer_sent_failures_total",
        "etcd_network_peer_received_failures_total",
    )
    for number in range(350):  # far more than the log retains
        leader.client.put(b"large/%d" % (number % 250), urandom(60_000 if number < 250 else 1))
    assert cluster.proxy is not None
    cluster.proxy.delay(leader.name, follower.name, 0.05)  # so that the snapshot takes seconds
    follower.start(wait=False)
    eventually(lambda: _on_its_way(leader), "a snapshot is on its way", poll_s=0.0)
    follower.kill()
    MOVED.add("etcd_network_snapshot_send_inflights_total")
    moved(leader, before, "etcd_network_snapshot_send_failures")
    cluster.proxy.heal()
    follower.start()
    cluster.wait_same_revision()
    moved(leader, before, "etcd_network_snapshot_send_success", "etcd_network_snapshot_send_total_duration_seconds")
    eventually(lambda: scrape(follower).of("etcd_network_snapshot_receive_success"), "the snapshot is counted")
    received = scrape(follower)
    for name in (
        "etcd_network_snapshot_receive_success",
        "etcd_network_snapshot_receive_total_duration_seconds_count",
        "etcd_snap_db_fsync_duration_seconds_count",
        "etcd_snap_db_save_total_duration_seconds_count",
    ):
        assert received.of(name) == 1, name
        MOVED.add(name.removesuffix("_count"))


def _on_its_way(leader: ServerProcess) -> float:
    return scrape(leader).of("etcd_network_snapshot_send_inflights_total")


@covers("etcd_server_leader_changes_seen_total")
def test_a_leader_change_is_counted(cluster: Cluster, leader: ServerProcess) -> None:
    other = next(member for member in cluster.members if member is not leader)
    before = scrape(other)
    leader.kill()
    rest = cluster.running()
    cluster.wait_leader(rest)
    moved(other, before, "etcd_server_leader_changes_seen_total")
    leader.start()
    cluster.wait_leader()


@covers("dqlite_tls_certificate_expiry_timestamp_seconds", "dqlite_tls_handshakes_refused_total")
def test_tls_handshake_and_expiry_metrics(tmp_path) -> None:
    options = Options(extra=("--auto-tls",))
    with Cluster(Dqlite(), size=1, options=options, directory=tmp_path) as secure:
        (server,) = secure.members
        command = [part.replace("client-urls=http:", "client-urls=https:") for part in server.command]
        server.start(command=command)
        before = scrape(server)
        with socket.create_connection(("127.0.0.1", server.address.client_port), 10) as clear:
            clear.sendall(b"GET / HTTP/1.1\r\n\r\n")
            with contextlib.suppress(OSError):
                clear.recv(1000)
        moved(server, before, "dqlite_tls_handshakes_refused_total")
        expiry = "dqlite_tls_certificate_expiry_timestamp_seconds"
        assert before.of(expiry, port="client", kind="server") > time.time()
        MOVED.add(expiry)


def test_every_series_is_covered_by_a_test() -> None:
    assert set(METRIC_FAMILIES) - COVERED == {
        *BRIEF,
        *SCHEDULED,
        *OF_BACKUPS,
        *OF_READ_REPLICAS,
        *OF_WEBHOOKS,
        *DAMAGED,
        *OF_WITNESSES,
        *OF_EXTENSIONS,
        *OF_FAULTS,
    }
