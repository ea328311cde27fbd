"""The translation of k3s's intervals for snapshots into schedules."""

from __future__ import annotations

from datetime import datetime, timedelta
from itertools import islice, pairwise

import pytest
from cronsim import CronSim

from dqlite_py.cli.installer.k3s.configuration import Datastore
from tests.install.situations import Situation, k3s_with


def translate(text: str) -> tuple[str, bool]:
    """Return the translated schedule, and whether the migration warns of k3s's setting."""
    k3s = k3s_with({"etcd-snapshot-schedule-cron": text}, own_data=Datastore.ETCD, stored_token="secret")
    translation = Situation("--k3s --cluster-init --migrate", k3s=k3s).decide().choices.translation
    schedule = "".join(word.partition("=")[2] for word in translation.flags if word.startswith("--snapshot-schedule="))
    return schedule, any("etcd-snapshot-schedule-cron" in warning for warning in translation.warnings)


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
    schedule, has_warning = translate(f"@every {interval}")
    times = islice(CronSim(schedule, datetime(2027, 1, 1)), 70)
    assert ({later - earlier for earlier, later in pairwise(times)}, has_warning) == (
        {timedelta(minutes=minutes)},
        False,
    )


@pytest.mark.parametrize(
    ("interval", "minutes"), [("45m", 45), ("90m", 90), ("5h", 300), ("48h", 2880), ("336h", 20160)]
)
def test_an_approximated_interval_is_never_longer_and_causes_a_warning(interval: str, minutes: int) -> None:
    schedule, has_warning = translate(f"@every {interval}")
    times = islice(CronSim(schedule, datetime(2027, 1, 1)), 70)
    assert max(later - earlier for earlier, later in pairwise(times)) <= timedelta(minutes=minutes)
    assert has_warning


@pytest.mark.parametrize("interval", ["0m", "1h30m", "30s", "1.5h"])
def test_an_interval_that_cron_cannot_express_causes_a_warning(interval: str) -> None:
    assert translate(f"@every {interval}") == ("", True)
