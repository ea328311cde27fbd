"""The manual's configuration for kube-prometheus-stack, with real Helm, kubectl, Prometheus and servers.

The stack itself does not run. It passes ``additionalScrapeConfigs`` and the entries of
``additionalPrometheusRulesMap`` to Prometheus unchanged, and so do these tests.
"""

from __future__ import annotations

import json
import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest
import yaml

from harness.machines import Machine, Machines
from harness.processes import eventually
from tests.admin.installer.chart import kubernetes
from tests.docs.pages import code_blocks
from tests.kit.requirements import NETWORK_NAMESPACES, program, requires
from tests.lib.metrics.prometheus import ALERTS, DASHBOARD, PAGE, queries, rules, suggested_job

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]

VALUES, CONVERSION, INSTALLATION = (one.text for one in code_blocks(PAGE, "kube-prometheus-stack"))
TIMEOUT_S: Final = 120.0


def prepare_values(folder: Path) -> Any:
    """Follow the manual up to the installation, and return the values of both files."""
    (folder / "values.yaml").write_text(VALUES)
    for file in (ALERTS, DASHBOARD):
        shutil.copy(file, folder)
    subprocess.run(["sh", "-ec", CONVERSION], cwd=folder, check=True)
    return yaml.safe_load(VALUES) | yaml.safe_load((folder / "alerts.yaml").read_text())


def start_site(machines: list[Machine], targets: list[str]) -> None:
    """Start a cluster at the addresses of these targets, with the manual's flag for metrics."""
    (flag,) = re.findall(r"service set (--listen-metrics-urls=\S+)`", PAGE.read_text())
    hosts = [target.partition(":")[0] for target in targets]
    members = ",".join(f"n{number}=http://{host}:2380" for number, host in enumerate(hosts))
    for number, (machine, host) in enumerate(zip(machines, hosts, strict=True)):
        machine.run(f"ip address flush dev eth0 && ip address add {host}/16 dev eth0").check_returncode()
        machine.serve(f"dqlite-py server --name n{number} --token SECRET --initial-cluster {members} {flag}")
    for machine in machines:
        machine.wait_for()


def start_prometheus(machine: Machine, jobs: Any, rule_files: dict[str, Any]) -> None:
    config = {
        "global": {"scrape_interval": "2s", "evaluation_interval": "2s"},
        "scrape_configs": jobs,
        "rule_files": list(rule_files),
    }
    for name, content in {"prometheus.yml": config, **rule_files}.items():
        (machine.folder / name).write_text(yaml.safe_dump(content))
    machine.run("ip route add 10.0.0.0/16 dev eth0").check_returncode()
    machine.serve("prometheus --config.file=prometheus.yml --storage.tsdb.path=data")
    machine.wait_for(b"Server is ready to receive web requests")


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[list[Machine]]:
    """Yield the machines of two sites, and a last one for Prometheus."""
    requires(NETWORK_NAMESPACES, program("curl", "curl"), program("prometheus", "prometheus"))
    with Machines(7, tmp_path) as started:
        yield started.all


def request(prometheus: Machine, path: str, parameter: str = "") -> Any:
    done = prometheus.run(f"curl -sG --data-urlencode {shlex.quote(parameter)} http://127.0.0.1:9090/api/v1/{path}")
    response = json.loads(done.stdout)
    assert response["status"] == "success", (parameter, response)
    return response["data"]


def labels_of(prometheus: Machine, query: str) -> list[dict[str, str]]:
    return [one["metric"] for one in request(prometheus, "query", f"query={query}")["result"]]


def choices(prometheus: Machine, variable: str) -> list[str]:
    """Return the values that Grafana offers for a variable of the dashboard."""
    (found,) = (one for one in json.loads(DASHBOARD.read_text())["templating"]["list"] if one["name"] == variable)
    ((series, label),) = re.findall(r"label_values\((.*), (\w+)\)", found["query"]["query"])
    return list(request(prometheus, f"label/{label}/values", f"match[]={series.replace('$job', suggested_job())}"))


def test_prometheus_reports_a_lost_server_for_its_own_site_only(machines: list[Machine], tmp_path: Path) -> None:
    values, prometheus = prepare_values(tmp_path), machines[-1]
    (job,) = values["prometheus"]["prometheusSpec"]["additionalScrapeConfigs"]
    first, second = job["static_configs"]
    start_site(machines[:3], first["targets"])
    start_site(machines[3:6], second["targets"])
    start_prometheus(prometheus, [job], values["additionalPrometheusRulesMap"])

    def wait_for(query: str, expected: list[dict[str, str]]) -> None:
        eventually(lambda: labels_of(prometheus, query) == expected, f"{query} is {expected}", TIMEOUT_S, 0.5)

    wait_for("count(etcd_network_active_peers == 1) == 12", [{}])
    assert (choices(prometheus, "job"), choices(prometheus, "site")) == ([job["job_name"]], ["shop1", "shop2"])
    shown = [labels for query in queries(job["job_name"], "shop2") for labels in labels_of(prometheus, query)]
    assert {labels.get("site") for labels in shown} == {"shop2"}

    machines[5].die()
    # Pending alerts count too, so that the test need not wait for minutes.
    for alert in ("ServerDown", "MemberUnreachable"):
        wait_for(f'count by (site) (ALERTS{{alertname="{alert}"}}) == 1', [second["labels"]])
    (group,) = request(prometheus, "rules")["groups"]
    assert [(one["name"], one["health"]) for one in group["rules"]] == [(one["alert"], "ok") for one in rules()]


@pytest.mark.long
def test_the_commands_install_the_values_and_the_dashboard_and_can_be_repeated(tmp_path: Path) -> None:
    requires(NETWORK_NAMESPACES, program("curl", "curl"), program("openssl", "openssl"))
    with kubernetes(tmp_path) as (cluster, _):
        # Helm prefers a directory to a repository of the same name.
        chart = cluster.folder / "prometheus-community/kube-prometheus-stack"
        chart.mkdir(parents=True)
        (chart / "Chart.yaml").write_text(json.dumps({"apiVersion": "v2", "name": chart.name, "version": "1.0.0"}))
        values = prepare_values(cluster.folder)
        for dashboard in ("{}", DASHBOARD.read_text()):
            (cluster.folder / DASHBOARD.name).write_text(dashboard)
            cluster.shell(INSTALLATION)
            (found,) = json.loads(cluster.shell("kubectl get configmaps -A -l grafana_dashboard=1 -o json"))["items"]
            assert found["data"] == {DASHBOARD.name: dashboard}
        assert json.loads(cluster.shell("helm get values monitoring --namespace monitoring -o json")) == values
