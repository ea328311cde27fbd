"""The alerts and the dashboard in ``deploy/``: each alert fires for its own condition only.

Debian's ``promtool`` evaluates the rules as Prometheus does, on metrics scraped from a real server.
"""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any, Final

import pytest
import yaml

from dqlite_py.metrics.catalogue import METRIC_FAMILIES
from harness import REPOSITORY
from harness.processes import Cluster
from tests.kit.clients.scraping import Scrape, scrape
from tests.metrics.metrics_page import CALLS, PROCESS
from tests.metrics.prometheus import NAME, PAGE, promtool, suggested_job

ALERTS: Final = REPOSITORY / "deploy/prometheus-alerts.yaml"
DASHBOARD: Final = REPOSITORY / "deploy/grafana-dashboard.json"
PARTS: Final = re.compile(r"_(bucket|sum|count)$")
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


def rules() -> list[dict[str, Any]]:
    return [rule for group in yaml.safe_load(ALERTS.read_text())["groups"] for rule in group["rules"]]


def queries() -> list[str]:
    """Return the queries of the dashboard's panels."""
    panels = json.loads(DASHBOARD.read_text())["panels"]
    return [target["expr"] for panel in panels for target in panel["targets"]]


def test_alerts_and_dashboard_use_only_existing_metrics() -> None:
    expressions = [*(rule["expr"] for rule in rules()), *queries()]
    names = {PARTS.sub("", name) for text in expressions for name in NAME.findall(text)}
    assert len(names) > 20
    assert names - {*METRIC_FAMILIES, *CALLS, *PROCESS} == set()


def test_the_manual_has_instructions_for_each_alert() -> None:
    table = PAGE.read_text().partition("| Alerts | Subject |\n")[2].partition("\n\n")[0]
    listed = [name for cell in re.findall(r"^\| ([\w, ]+) \|", table, re.MULTILINE) for name in cell.split(", ")]
    assert sorted(listed) == sorted(rule["alert"] for rule in rules())
    assert all(rule["annotations"]["description"] for rule in rules())


def test_prometheus_understands_the_dashboard(tmp_path: Path) -> None:
    expressions = [one.replace("$__rate_interval", "5m").replace("$job", "x") for one in queries()]
    records = [{"record": f"panel:{at}", "expr": one} for at, one in enumerate(expressions)]
    file = tmp_path / "panels.yaml"
    file.write_text(yaml.safe_dump({"groups": [{"name": "panels", "rules": records}]}))
    promtool("check", "rules", file)


def recorded(shown: Scrape) -> dict[str, str]:
    """Return the metrics that alerts use, scraped from a real server and held for an hour."""
    wanted = {name for rule in rules() for name in NAME.findall(rule["expr"])}
    return {"up": f"1{STEADY}"} | {
        name + "{" + ",".join(f'{label}="{text}"' for label, text in sorted(labels)) + "}": (f"{value:.0f}{STEADY}")
        for (name, labels), value in shown.samples.items()
        if name in wanted
    }


def case(name: str, series: dict[str, str], job: str = "") -> dict[str, Any]:
    """Return a promtool test in which only this alert fires after an hour; "" means none."""
    placed = {}
    for one, values in series.items():
        family, _, labels = one.rstrip("}").partition("{")
        where = "" if "instance=" in labels else 'instance="n1"'
        inside = ",".join(filter(None, (labels, where, f'job="{job or suggested_job()}"')))
        placed[f"{family}{{{inside}}}"] = values
    samples = [{"labels": f'{{alertname="{name}"}}', "value": 1}] if name else []
    return {
        "name": name or "a server that is well",
        "interval": "1m",
        "input_series": [{"series": one, "values": values} for one, values in placed.items()],
        "promql_expr_test": [
            {
                "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
                "eval_time": f"{MINUTES - 15}m",
                "exp_samples": samples,
            }
        ],
    }


@pytest.mark.process
def test_each_alert_fires_for_its_own_condition(tmp_path: Path) -> None:
    assert list(PROVOKED) == [rule["alert"] for rule in rules()]
    with Cluster(size=1) as cluster:
        usual = recorded(scrape(cluster.start().members[0]))
    usual |= {"dqlite_disk_size_bytes{}": f"1{STEADY}"}  # however full this machine's disk is
    cases = [case("", usual)]
    for name, provoking in PROVOKED.items():
        changed = {one.partition("{")[0] for one in provoking if "instance=" not in one}
        rest = {one: values for one, values in usual.items() if one.partition("{")[0] not in changed}
        cases.append(case(name, rest | provoking))
    offline = PROVOKED["ReadReplicaStale"] | {"etcd_server_has_leader": f"0{STEADY}"} | PROVOKED["MemberBehind"]
    cases.append(case("ReadReplicaStale", offline | {"etcd_server_proposals_applied_total": f"1{STEADY}"}))
    down = usual | PROVOKED["ServerDown"]
    cases += [case("ServerDown", down, job="dqlite-py"), case("", down, job="node-exporter")]
    file = tmp_path / "alerts_test.yaml"
    file.write_text(yaml.safe_dump({"rule_files": [str(ALERTS)], "evaluation_interval": "1m", "tests": cases}))
    promtool("test", "rules", file)
