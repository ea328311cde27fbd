"""The alerts and the dashboard tell 40 sites apart, however one Prometheus labels them."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest
import yaml

from dqlite_py.lib.metrics.catalogue import HISTOGRAM, METRIC_FAMILIES
from tests.lib.metrics.alerts import SERVERS, SITES, Target, check_fleet, selector
from tests.lib.metrics.prometheus import ALERTS, NAME, PARTS, promtool, queries, suggested_job

pytestmark = pytest.mark.ci

JOB: Final = suggested_job()
# The sites have the same addresses, as they do behind NAT, so `instance` does not tell them apart.
LAYOUTS: Final[dict[str, Target]] = {
    "one job": lambda site, server: {"job": JOB, "site": f"shop{site}", "instance": f"10.0.0.{server}:2381"},
    "a job per site": lambda site, server: {"job": f"{JOB}-shop{site}", "instance": f"10.0.0.{server}:2381"},
    "another label": lambda site, server: {"job": JOB, "cluster": f"shop{site}", "instance": f"10.0.0.{server}:2381"},
    "pods": lambda site, server: {
        "job": "default/dqlite-py",
        "site": f"shop{site}",
        "namespace": "default",
        "instance": f"dqlite-py-{server}",
        "pod": f"dqlite-py-{server}",
    },
}
SELECTED: Final = 7


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_fault_fires_an_alert_for_its_own_site_only(layout: str, tmp_path: Path) -> None:
    check_fleet(tmp_path, [ALERTS], LAYOUTS[layout])


def plotted(target: Target, site: int) -> Iterator[dict[str, str]]:
    """Yield the series of a site for all panels. The values differ between all servers of the fleet."""
    for name in {"up", *(name for query in queries() for name in NAME.findall(query))}:
        family = METRIC_FAMILIES.get(PARTS.sub("", name))
        own = dict.fromkeys(family.label_names if family else (), "a")
        for server in SERVERS:
            labels, step = {**own, **target(site, server)}, 10 * site + server
            if family and family.kind == HISTOGRAM:
                for bound, count in (("1", step), ("2", 1000), ("+Inf", 1000)):
                    yield {"series": selector(name, labels | {"le": bound}), "values": f"0+{count}x5"}
            else:
                values = f"{int(server == 1)}x5" if name == "etcd_server_is_leader" else f"{step}+{step}x5"
                yield {"series": selector(name, labels), "values": values}


def expectation(query: str, labels: str) -> dict[str, Any]:
    return {"expr": query, "eval_time": "5m", "exp_samples": [{"labels": labels, "value": 1}]}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_each_panel_shows_a_site_as_if_it_were_the_only_one(layout: str, tmp_path: Path) -> None:
    target = LAYOUTS[layout]
    series = [one for site in SITES for one in plotted(target, site)]
    series += plotted(lambda _site, server: {"job": "alone", "instance": f"n{server}"}, SELECTED)
    site = {key: text for key, text in target(SELECTED, 1).items() if key not in ("instance", "pod")}
    by_site, tests = f"by ({', '.join(site)})", []
    for query, alone in zip(queries(site["job"], site.get("site", "")), queries("alone"), strict=True):
        is_equal = f"abs(sum {by_site} ({query}) - scalar(sum({alone}))) < bool 1e-9"
        if layout == "another label":  # the dashboard cannot select by it, so it shows each site separately
            is_equal = f"({is_equal}) and on (cluster) {selector('up', site)}"
        tests.append(expectation(is_equal, selector("", site)))
    file = tmp_path / "panels_test.yaml"
    file.write_text(yaml.safe_dump({"tests": [{"interval": "1m", "input_series": series, "promql_expr_test": tests}]}))
    promtool("test", "rules", file)
