"""The translation of k3s's intervals for snapshots into schedules."""

from __future__ import annotations

from datetime import datetime, timedelta
from itertools import islice, pairwise

import pytest
from cronsim import CronSim

from dqlite_py.admin.installer.k3s.configuration import Datastore
from dqlite_py.errors import StartRefused
from tests.admin.installer.situations import Situation, k3s_with


def translate(text: str) -> str:
    k3s = k3s_with({"etcd-snapshot-schedule-cron": text}, own_data=Datastore.ETCD, stored_token="secret")
    return (
        Situation("--k3s --cluster-init --migrate", k3s=k3s).decide().choices.settings.saved.value("snapshot-schedule")
    )


@pytest.mark.parametrize(
    ("interval", "minutes"),
    [
        ("1m", 1),
        ("20m", 20),
        ("60m", 60),
        ("120m", 120),
        ("8h", 480),
        ("1h60m", 120),
        ("24h0m0s", 1440),
        ("168h", 10080),
    ],
)
def test_a_translated_interval_is_exact(interval: str, minutes: int) -> None:
    times = islice(CronSim(translate(f"@every {interval}"), datetime(2027, 1, 1)), 70)
    assert {later - earlier for earlier, later in pairwise(times)} == {timedelta(minutes=minutes)}


@pytest.mark.parametrize("interval", ["45m", "90m", "5h", "48h", "336h", "0m", "1h30m", "30s", "1.5h"])
def test_an_interval_that_cron_cannot_express_is_refused(interval: str) -> None:
    with pytest.raises(StartRefused, match="--snapshot-schedule"):
        translate(f"@every {interval}")
