"""The alerts and the dashboard in ``deploy/``: each alert fires for its own condition only.

Debian's ``promtool`` evaluates the rules as Prometheus does, on metrics scraped from a real server.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
import yaml

from dqlite_py.lib.metrics.catalogue import METRIC_FAMILIES
from harness.processes import Cluster
from tests.kit.clients.scraping import Scrape, scrape
from tests.lib.metrics.alerts import MINUTES, PROVOKED, STEADY
from tests.lib.metrics.metrics_page import CALLS, PROCESS
from tests.lib.metrics.prometheus import ALERTS, NAME, PAGE, PARTS, promtool, queries, rules, suggested_job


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
    records = [{"record": f"panel:{at}", "expr": one} for at, one in enumerate(queries())]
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


def test_a_k3s_that_starts_after_a_boot_raises_no_alert(tmp_path: Path) -> None:
    def firing_after(minutes: int, cause: str, name: str) -> dict[str, Any]:
        """The fault begins at the second sample, and is still there."""
        found = case(name, {f'dqlite_member_fault{{member="n2",cause="{cause}"}}': f"_ 1{STEADY}"})
        found["promql_expr_test"][0]["eval_time"] = f"{1 + minutes}m"
        return found

    tests = [
        firing_after(2, "k3s", ""),
        firing_after(4, "k3s", "MemberUnhealthy"),
        firing_after(2, "starved", "MemberUnhealthy"),
    ]
    (tmp_path / "tests.yaml").write_text(yaml.safe_dump({"rule_files": [str(ALERTS)], "tests": tests}))
    promtool("test", "rules", tmp_path / "tests.yaml")
