"""The input that fires each alert, and a fleet of sites in which each alert has its cause at one site."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import yaml

from tests.lib.metrics.prometheus import promtool

MINUTES: Final = 60
DAY_S: Final = 86_400

# The input that fires each alert, in promtool's notation `first+step x times`, one value a minute.
STEADY: Final = f"x{MINUTES}"
PROVOKED: Final[dict[str, dict[str, str]]] = {
    "ServerDown": {"up": f"0{STEADY}"},
    "MemberUnreachable": {'etcd_network_active_peers{Local="1",Remote="2"}': f"0{STEADY}"},
    "MemberUnhealthy": {'dqlite_member_fault{member="n2",cause="starved"}': f"1{STEADY}"},
    "NoLeader": {"etcd_server_has_leader": f"0{STEADY}"},
    "Alarm": {'etcd_debugging_server_alarms{alarm_type="NOSPACE"}': f"1{STEADY}"},
    "WritesFail": {"etcd_server_proposals_failed_total": f"0+1{STEADY}"},
    "MemberBehind": {'etcd_server_proposals_applied_total{instance="n2"}': f"20000{STEADY}"},
    "LeaderChangesOften": {"etcd_server_leader_changes_seen_total": f"0+1{STEADY}"},
    "SlowDisk": {
        'etcd_disk_wal_fsync_duration_seconds_bucket{le="0.512"}': f"0{STEADY}",
        'etcd_disk_wal_fsync_duration_seconds_bucket{le="1.024"}': f"0+9{STEADY}",
        'etcd_disk_wal_fsync_duration_seconds_bucket{le="+Inf"}': f"0+9{STEADY}",
    },
    "NearQuota": {"etcd_mvcc_db_total_size_in_bytes": f"90{STEADY}", "etcd_server_quota_backend_bytes": f"100{STEADY}"},
    "DiskNearlyFull": {
        "dqlite_disk_available_bytes": f"90{STEADY}",
        "dqlite_disk_sql_floor_bytes": f"20{STEADY}",
        "dqlite_disk_size_bytes": f"1000{STEADY}",
    },
    "DiskFull": {"dqlite_disk_available_bytes": f"1000{STEADY}"},
    "DamagedPage": {"dqlite_damaged_pages_total": f"0x30 1x{MINUTES - 31}"},
    "SnapshotFails": {"dqlite_snapshot_failures_total": f"0x30 1x{MINUTES - 31}"},
    "BackupFailing": {'dqlite_backup_failing{operation="archive"}': f"1{STEADY}"},
    "BackupOverdue": {'dqlite_backup_overdue{operation="snapshot"}': f"1{STEADY}"},
    "BackupRetentionFailing": {'dqlite_backup_failing{operation="retention"}': f"1{STEADY}"},
    "BackupClockUnreliable": {"dqlite_backup_clock_unreliable": f"1{STEADY}"},
    "CertificateEnds": {'dqlite_tls_certificate_expiry_timestamp_seconds{subject="n1"}': f"{13 * DAY_S}{STEADY}"},
    "FewFilesLeft": {"os_fd_used": f"90{STEADY}", "os_fd_limit": f"100{STEADY}"},
    "WitnessBehind": {"dqlite_witness_covers_servers": f"0{STEADY}"},
    "ReadReplicaStale": {"dqlite_read_replica_data_age_seconds": f"600{STEADY}"},
    "WebhookStopped": {'dqlite_webhooks{state="stopped"}': f"1{STEADY}"},
    "WebhookBehind": {"dqlite_webhook_lag_seconds": f"600{STEADY}"},
}

SITES: Final = range(40)
SERVERS: Final = (1, 2, 3)
APPLIED: Final = "etcd_server_proposals_applied_total"
LINK: Final = 'etcd_network_active_peers{{Local="{}",Remote="{}"}}'
CLUSTER_ALERTS: Final = ("MemberUnreachable", "MemberUnhealthy")  # these name a member, and no target

Target = Callable[[int, int], Mapping[str, str]]
"""Returns the labels that Prometheus gives to a server, from the numbers of its site and of the server."""


def selector(series: str, labels: Mapping[str, str]) -> str:
    """Return a series with further labels."""
    name, _, own = series.rstrip("}").partition("{")
    return name + "{" + ",".join(filter(None, (own, *(f'{key}="{text}"' for key, text in labels.items())))) + "}"


def healthy(site: int, server: int) -> dict[str, str]:
    """Return the series of a healthy server. The sites differ in age, and have the same member IDs."""
    return {
        "up": f"1{STEADY}",
        "etcd_server_has_leader": f"1{STEADY}",
        APPLIED: f"{(site + 1) * 1_000_000}+300{STEADY}",
        "dqlite_disk_sql_floor_bytes": f"{2**26}{STEADY}",
        **{LINK.format(server, peer): f"1{STEADY}" for peer in SERVERS if peer != server},
    }


def symptoms(alert: str, server: int) -> dict[str, str]:
    """Return the series that change on a server when the cause of an alert affects server 2."""
    if alert == "MemberUnhealthy":
        return PROVOKED[alert]
    if alert == "MemberUnreachable":
        return {} if server == 2 else {LINK.format(server, 2): f"0{STEADY}"}
    if alert == "MemberBehind":
        return {APPLIED: f"1{STEADY}"} if server == 2 else {}
    return PROVOKED[alert] if server == 2 else {}


def fleet(target: Target) -> Iterator[dict[str, str]]:
    """Yield the series of all sites. The first sites have one fault each, and the last has one broken link."""
    alerts = dict(enumerate(PROVOKED))
    for site in SITES:
        for server in SERVERS:
            series = healthy(site, server) | (symptoms(alerts[site], server) if site in alerts else {})
            if (site, server) == (SITES[-1], 1):
                series[LINK.format(1, 2)] = f"0{STEADY}"
            for one, values in series.items():
                yield {"series": selector(one, target(site, server)), "values": values}


def check_fleet(folder: Path, rule_files: Sequence[Path], target: Target) -> None:
    """Check that each fault of the fleet fires one alert with the labels of its site, and that nothing else fires."""
    expected: list[dict[str, Any]] = []
    for site, alert in enumerate(PROVOKED):
        dropped = ("instance", "pod") if alert in CLUSTER_ALERTS else ()
        labels = {key: text for key, text in target(site, 2).items() if key not in dropped}
        expected.append({"labels": selector("", {"alertname": alert, **labels}), "value": 1})
    firing = f'count by (alertname, {", ".join(target(0, 1))}) (ALERTS{{alertstate="firing"}})'
    query = {"expr": firing, "eval_time": f"{MINUTES - 15}m", "exp_samples": expected}
    test = {"interval": "1m", "input_series": list(fleet(target)), "promql_expr_test": [query]}
    file = folder / "fleet_test.yaml"
    file.write_text(
        yaml.safe_dump({"rule_files": [*map(str, rule_files)], "evaluation_interval": "5m", "tests": [test]})
    )
    promtool("test", "rules", file)
