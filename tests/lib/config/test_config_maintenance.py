"""Settings for automatic compaction and corruption checks."""

from __future__ import annotations

import pytest

from dqlite_py.errors import InvalidSetting
from dqlite_py.lib.config import MaintenanceConfig, load


def settings(**flags: object) -> MaintenanceConfig:
    return load({name.replace("_", "-"): value for name, value in flags.items()}, {}, {}).maintenance


def test_automatic_maintenance_is_off_by_default() -> None:
    assert settings() == MaintenanceConfig()


@pytest.mark.parametrize(
    ("mode", "retention", "after_s", "revisions"),
    [
        ("periodic", "0", 0.0, 0),
        ("periodic", "2", 7200.0, 0),  # a bare number is hours (etcd behaviour)
        ("periodic", "90m", 5400.0, 0),
        ("periodic", "1h30m", 5400.0, 0),
        ("periodic", "500ms", 0.5, 0),
        ("revision", "1000", 0.0, 1000),
        ("revision", "0", 0.0, 0),
    ],
)
def test_retention_is_parsed_according_to_the_mode(mode: str, retention: str, after_s: float, revisions: int) -> None:
    found = settings(auto_compaction_mode=mode, auto_compaction_retention=retention)
    assert (found.retention_s, found.retention_revisions) == (after_s, revisions)


@pytest.mark.parametrize(
    ("mode", "retention"), [("periodic", "x"), ("periodic", "-1h"), ("periodic", ""), ("revision", "1h"), ("x", "1")]
)
def test_an_invalid_retention_is_refused(mode: str, retention: str) -> None:
    with pytest.raises(InvalidSetting, match="auto-compaction"):
        settings(auto_compaction_mode=mode, auto_compaction_retention=retention)


def test_a_settings_file_may_hold_the_retention_as_a_number() -> None:
    found = load({}, {}, {"auto-compaction-mode": "revision", "auto-compaction-retention": 7})
    assert found.maintenance.retention_revisions == 7


@pytest.mark.parametrize("prefix", ["", "experimental-"])
def test_corruption_checks_accept_etcds_newer_and_older_flags(prefix: str) -> None:
    flags = {f"{prefix}corrupt-check-time": "1m", f"{prefix}initial-corrupt-check": "true"}
    found = load(flags, {}, {}).maintenance
    assert (found.corrupt_check_interval_s, found.initial_corrupt_check) == (60.0, True)
