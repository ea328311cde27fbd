"""A migration from embedded etcd may end after any step. These tests need neither root nor systemd."""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from dqlite_py.admin.installer import k3s_setup, restore
from dqlite_py.admin.installer.k3s import migration as k3s_migration
from dqlite_py.admin.installer.k3s.configuration import K3S_UNIT, Datastore, K3s, K3sSetting
from dqlite_py.admin.installer.k3s.migration import Migration, import_steps, keeping_k3s_running, unfinished_migration
from dqlite_py.admin.installer.layout import Layout
from dqlite_py.admin.installer.settings import Settings
from tests.admin.installer.situations import Situation, k3s_with

FACTS = Situation("--k3s --cluster-init --migrate --address=10.0.0.2").facts()


@pytest.fixture
def settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Settings:
    """A machine with embedded etcd, whose systemctl only logs its arguments."""
    monkeypatch.setattr(Layout, "settings_directory", tmp_path / "etc")
    monkeypatch.setattr(Layout, "state", tmp_path / "state")
    monkeypatch.setattr(k3s_migration, "_require_stopped", str)
    monkeypatch.setattr(os, "sync", str)
    for name in ("etc", "state", "db/etcd/member/wal"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "systemctl").write_text(f'#!/bin/sh\necho "$@" >>{tmp_path}/calls\n')
    (tmp_path / "systemctl").chmod(0o755)
    (tmp_path / "calls").touch()
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    return replace(FACTS.settings, layout=Layout("", tmp_path, tmp_path))


def k3s_in(directory: Path) -> K3s:
    """Return k3s as its next start finds it."""
    drop_in = directory / "config.yaml.d/dqlite-py.yaml"
    endpoint = [K3sSetting("datastore-endpoint", ("https://127.0.0.1:2378",), str(drop_in))] * drop_in.exists()
    own_data = Datastore.ETCD if (directory / "db/etcd/member/wal").exists() else Datastore.NONE
    return replace(k3s_with(), drop_in=drop_in, settings=endpoint, own_data=own_data)


def can_member_start(layout: Layout) -> bool:
    if not layout.unit_file.exists():
        return False
    lines = layout.unit_file.read_text().splitlines()
    paths = (line.partition("=")[2] for line in lines if line.startswith("ConditionPathExists="))
    return all(os.path.exists(path.removeprefix("!")) != path.startswith("!") for path in paths)


@pytest.mark.parametrize("imports", [True, False])
def test_either_embedded_etcd_or_the_member_can_start_after_each_step(
    imports: bool, settings: Settings, tmp_path: Path
) -> None:
    layout, migration = settings.layout, Migration(Datastore.ETCD, tmp_path / "db", imports)
    restore.snapshot_copy(layout).touch()
    steps = list(k3s_setup.switch(FACTS, k3s_in(tmp_path), settings, migration))
    for step in steps:
        if not step.description.startswith("remove the units"):
            step.apply()
        k3s, is_switched = k3s_in(tmp_path), step is steps[-1]
        assert k3s.datastore is (Datastore.EXTERNAL if is_switched else Datastore.ETCD), step.description
        assert can_member_start(layout) == is_switched, step.description
        assert unfinished_migration(layout) == migration
        # The import lacks the writes that embedded etcd accepts after an interruption.
        assert {one.is_needed() for one in import_steps(migration, settings, k3s)} == {not is_switched}


@pytest.mark.parametrize("is_switched", [False, True])
@pytest.mark.parametrize("imports", [True, False])
def test_an_interruption_starts_k3s_except_on_the_embedded_etcd_of_a_joining_server(
    imports: bool, is_switched: bool, settings: Settings, tmp_path: Path
) -> None:
    migration = Migration(Datastore.ETCD, tmp_path / "db", imports)
    with suppress(InterruptedError), keeping_k3s_running(migration, settings.layout):
        settings.layout.unit_file.touch()
        if is_switched:
            migration.etcd.rename(migration.retired_etcd)
        raise InterruptedError
    calls = (tmp_path / "calls").read_text().splitlines()
    assert calls == (["daemon-reload", f"start --no-block {K3S_UNIT}"] if imports or is_switched else [])
