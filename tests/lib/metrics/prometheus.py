"""Runs promtool, and reads the alerts, the dashboard and the manual's Prometheus configuration."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path
from typing import Any, Final

import yaml

from harness import REPOSITORY
from tests.kit.requirements import program, requires

PAGE: Final = REPOSITORY / "docs/monitoring.md"
ALERTS: Final = REPOSITORY / "deploy/prometheus-alerts.yaml"
DASHBOARD: Final = REPOSITORY / "deploy/grafana-dashboard.json"
PARTS: Final = re.compile(r"_(bucket|sum|count)$")
NAME: Final = re.compile(r"\b(?:etcd|dqlite|grpc|os|process)_\w+")


def promtool(*arguments: str | Path) -> None:
    requires(program("promtool", "prometheus"))
    done = subprocess.run(["promtool", *arguments], capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def suggested_job() -> str:
    """Return the job name in the manual's Prometheus configuration."""
    (job,) = set(re.findall(r"job_name: (\S+)", PAGE.read_text()))
    return str(job)


def rules() -> list[dict[str, Any]]:
    return [rule for group in yaml.safe_load(ALERTS.read_text())["groups"] for rule in group["rules"]]


def queries(job: str = "", site: str = "") -> list[str]:
    """Return the queries of the dashboard's panels, as Grafana sends them for this selection."""
    panels = json.loads(DASHBOARD.read_text())["panels"]
    texts = (target["expr"] for panel in panels for target in panel["targets"])
    return [one.replace("$__rate_interval", "5m").replace("$job", job).replace("$site", site) for one in texts]
