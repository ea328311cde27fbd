"""etcd's standard alerts are silent for a healthy cluster, and each fires for its own condition.

The expressions use the metrics, labels and thresholds of the alerts in etcd's mixin. ``promtool``
evaluates them on the series of real servers, under the job name that the manual suggests.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import closing
from pathlib import Path
from queue import SimpleQueue
from typing import Any, Final

import grpc
import pytest
import yaml

import dqlite_py
from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import RpcFailed
from harness.processes import Cluster, ServerProcess, eventually
from harness.products import NEWER_ETCD, Etcd, Options
from tests.kit.clients.scraping import Labels, Scrape, scrape
from tests.kit.requirements import real_etcd, requires
from tests.lib.metrics.prometheus import NAME, promtool, suggested_job

pytestmark = pytest.mark.process

JOB: Final = 'job=~".*etcd.*"'
SERVER_FAULTS: Final = "DataLoss|DeadlineExceeded|FailedPrecondition|Internal|ResourceExhausted|Unavailable|Unknown"
SIZE, IN_USE = "etcd_mvcc_db_total_size_in_bytes", "etcd_mvcc_db_total_size_in_use_in_bytes"
QUOTA: Final = "etcd_server_quota_backend_bytes"
HANDLED: Final = "grpc_server_handled_total"
PEER_FAILURES: Final = "etcd_network_peer_sent_failures_total"
MINUTES: Final = 20

# The histograms with an alert on their 99th percentile, and its threshold in seconds.
LATENCIES: Final = {
    "GRPCRequestsSlow": ("grpc_server_handling_seconds_bucket", 0.15),
    "MemberCommunicationSlow": ("etcd_network_peer_round_trip_time_seconds_bucket", 0.15),
    "HighFsyncDurations": ("etcd_disk_wal_fsync_duration_seconds_bucket", 1.0),
    "HighCommitDurations": ("etcd_disk_backend_commit_duration_seconds_bucket", 0.25),
}
UNARY: Final = {"GRPCRequestsSlow": ', grpc_type="unary", grpc_method!="Defragment"'}
CONDITIONS: Final = {
    "MembersDown": f'sum by (To) (rate({PEER_FAILURES}{{{JOB}, To!=""}}[2m])) > 0.01 or up{{{JOB}}} == 0',
    "InsufficientMembers": f"2 * sum(up{{{JOB}}}) < count(up{{{JOB}}}) + 1",
    "NoLeader": f"etcd_server_has_leader{{{JOB}}} == 0",
    "HighNumberOfLeaderChanges": f"increase(etcd_server_leader_changes_seen_total{{{JOB}}}[15m]) >= 4",
    "HighNumberOfFailedGRPCRequests": (
        f'sum by (grpc_service, grpc_method) (rate({HANDLED}{{{JOB}, grpc_code=~"{SERVER_FAULTS}"}}[5m]))'
        f" > 0.01 * sum by (grpc_service, grpc_method) (rate({HANDLED}{{{JOB}}}[5m]))"
    ),
    "HighNumberOfFailedProposals": f"rate(etcd_server_proposals_failed_total{{{JOB}}}[15m]) > 5",
    "DatabaseQuotaLowSpace": f"{SIZE}{{{JOB}}} / {QUOTA}{{{JOB}}} > 0.95",
    "ExcessiveDatabaseGrowth": f"predict_linear({SIZE}{{{JOB}}}[4h], 14400) > {QUOTA}{{{JOB}}}",
    "DatabaseHighFragmentationRatio": f"{IN_USE}{{{JOB}}} > 100 * 2^20 and {IN_USE}{{{JOB}}} < {SIZE}{{{JOB}}} / 2",
    **{
        alert: f"histogram_quantile(0.99, rate({name}{{{JOB}{UNARY.get(alert, '')}}}[5m])) > {threshold_s}"
        for alert, (name, threshold_s) in LATENCIES.items()
    },
}
USED: Final = {name for expression in CONDITIONS.values() for name in NAME.findall(expression)}

Series = dict[tuple[str, Labels], tuple[float, float]]  # the first value, and its increase per minute


def repeated(before: Scrape, after: Scrape) -> Series:
    """Return series in which the events between two scrapes recur every minute.

    Histograms stay constant, because the real latencies depend on this machine's load.
    """
    series: Series = {("up", frozenset()): (1, 0)}
    for key, value in after.samples.items():
        # A used histogram needs all its buckets, although slow calls leave the first ones empty.
        total = after.samples[key[0], frozenset((label, "+Inf" if label == "le" else text) for label, text in key[1])]
        name, is_counter = key[0], after.types.get(key[0]) == "counter"
        # Unused methods have a thousand series, which make promtool slow.
        if name in USED and (total or not name.startswith("grpc_") or ("grpc_method", "Put") in key[1]):
            series[key] = value, value - before.samples.get(key, 0) if is_counter else 0
    return series


def changed(series: Series, values: Mapping[str, tuple[float, float]]) -> Series:
    assert values.keys() <= {name for name, _ in series}
    return {key: values.get(key[0], value) for key, value in series.items()}


def with_latency(series: Series, histogram: str, latency_s: float) -> Series:
    """Return ``series`` with observations of this latency in the real buckets of a histogram."""
    buckets = {key: float(dict(key[1])["le"]) for key in series if key[0] == histogram}
    return series | {key: (0, 60 * (bound_s >= latency_s)) for key, bound_s in buckets.items()}


def case(series: Series, *firing: str) -> dict[str, Any]:
    """Return a promtool test in which exactly these alerts fire."""
    target = [("job", suggested_job()), ("instance", "n1")]
    inputs = [
        {
            "series": name + "{" + ",".join(f'{label}="{text}"' for label, text in [*labels, *target]) + "}",
            "values": f"{first:.0f}+{step:.0f}x{MINUTES}",
        }
        for (name, labels), (first, step) in series.items()
    ]
    expected = [{"labels": f'{{alertname="{alert}"}}', "value": 1} for alert in firing]
    test = {"expr": "group by (alertname) (ALERTS)", "eval_time": f"{MINUTES}m", "exp_samples": expected}
    return {"name": ", ".join(firing), "interval": "1m", "input_series": inputs, "promql_expr_test": [test]}


def evaluate(directory: Path, cases: list[dict[str, Any]]) -> None:
    rules = [{"alert": alert, "expr": expression} for alert, expression in CONDITIONS.items()]
    (directory / "rules.yaml").write_text(yaml.safe_dump({"groups": [{"name": "etcd", "rules": rules}]}))
    tests = {"rule_files": ["rules.yaml"], "evaluation_interval": "5m", "tests": cases}
    (directory / "tests.yaml").write_text(yaml.safe_dump(tests))
    promtool("test", "rules", directory / "tests.yaml")


def abandon_streams(member: ServerProcess, path: str, request: Any) -> None:
    """Cancel one stream, and close the connection of another."""
    for is_cancelled in (True, False):
        requests: SimpleQueue[bytes | None] = SimpleQueue()
        requests.put(request.SerializeToString())
        with grpc.insecure_channel(member.address.client, [("grpc.use_local_subchannel_pool", 1)]) as channel:
            call = channel.stream_stream(path)(iter(requests.get, None))
            next(call)
            if is_cancelled:
                call.cancel()
        requests.put(None)
    eventually(lambda: scrape(member).of(HANDLED, grpc_method=path.rpartition("/")[2]) == 2, "the streams to end")


def use_like_a_client(member: ServerProcess) -> None:
    """Send ordinary requests, including a client's own mistakes and abandoned streams."""
    client = member.client
    client.put(b"key", b"value")
    assert client.get(b"absent") is None
    with pytest.raises(RpcFailed):
        client.get(b"key", revision=10**9)
    watch = rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"key"))
    abandon_streams(member, "/etcdserverpb.Watch/Watch", watch)
    abandon_streams(member, "/etcdserverpb.Lease/LeaseKeepAlive", rpc.LeaseKeepAliveRequest(ID=client.grant(60).ID))
    url = f"dqlite://{member.address.client}/shop?create=true"
    with closing(dqlite_py.connect(url)) as connection, pytest.raises(dqlite_py.OperationalError):
        connection.execute("SELECT * FROM absent")


def provoked(healthy: Series) -> Iterator[dict[str, Any]]:
    """Yield a test for each condition that is too slow or too large to cause on a real server."""
    gib = 1 << 30
    yield case(changed(healthy, {"up": (0, 0)}), "MembersDown", "InsufficientMembers")
    yield case(changed(healthy, {"etcd_server_leader_changes_seen_total": (0, 1)}), "HighNumberOfLeaderChanges")
    yield case(changed(healthy, {"etcd_server_proposals_failed_total": (0, 600)}), "HighNumberOfFailedProposals")
    yield case(changed(healthy, {SIZE: (1.95 * gib, 0)}), "DatabaseQuotaLowSpace")
    yield case(changed(healthy, {SIZE: (0, 0.01 * gib)}), "ExcessiveDatabaseGrowth")
    yield case(changed(healthy, {SIZE: (gib, 0), IN_USE: (gib / 4, 0)}), "DatabaseHighFragmentationRatio")
    for alert, (histogram, threshold_s) in LATENCIES.items():
        yield case(with_latency(healthy, histogram, 2 * threshold_s), alert)
        healthy = with_latency(healthy, histogram, threshold_s / 2)
    yield case(healthy)


def test_the_standard_alerts_fire_only_for_their_conditions(tmp_path: Path) -> None:
    assert re.fullmatch(".*etcd.*", suggested_job())
    with Cluster(options=Options(extra=("--metrics=extensive",))) as cluster:
        leader = cluster.start().wait_leader()
        follower, last = (member for member in cluster.members if member is not leader)
        before = scrape(leader)
        use_like_a_client(leader)
        healthy = repeated(before, before := scrape(leader))

        follower.kill()
        eventually(lambda: scrape(leader).of(PEER_FAILURES) > before.of(PEER_FAILURES), "failed messages")
        one_down = repeated(before, before := scrape(leader))

        last.kill()
        eventually(lambda: not scrape(leader).value("etcd_server_has_leader"), "the loss of the leader", poll_s=0.2)
        with grpc.insecure_channel(leader.address.client) as channel:
            put = channel.unary_unary("/etcdserverpb.KV/Put")
            with pytest.raises(grpc.RpcError):
                put(rpc.PutRequest(key=b"key").SerializeToString(), metadata=[("hasleader", "true")])
        no_quorum = repeated(before, scrape(leader))
    real = [case(one_down, "MembersDown"), case(no_quorum, "MembersDown", "NoLeader", "HighNumberOfFailedGRPCRequests")]
    evaluate(tmp_path, [case(healthy), *real, *provoked(healthy)])


@pytest.mark.parametrize("is_etcd", [False, True])
def test_a_disabled_quota_is_reported_as_by_etcd(is_etcd: bool, tmp_path: Path, may_build: bool) -> None:
    if is_etcd:
        requires(real_etcd(NEWER_ETCD, build=may_build))
    options = Options(extra=("--quota-backend-bytes=-1",))
    with Cluster(Etcd(NEWER_ETCD) if is_etcd else None, size=1, options=options) as cluster:
        (member,) = cluster.start().members
        metrics = scrape(member)
        assert (metrics.value(QUOTA), member.client.status().dbSizeQuota) == (-1, -1)
    evaluate(tmp_path, [case(repeated(metrics, metrics), "ExcessiveDatabaseGrowth")])
