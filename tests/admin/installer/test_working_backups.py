"""Every k3s server has snapshots and an archive, and a server whose backups cannot work says so."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from dqlite_py.admin.installer.checks import check
from dqlite_py.admin.installer.facts import Facts, Service
from dqlite_py.admin.installer.layout import Layout
from dqlite_py.admin.installer.settings import resolve
from dqlite_py.errors import StartRefused
from harness.processes import eventually
from harness.systemd.machine import SystemdMachine, booted
from tests.admin.installer import small_bucket
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.admin.installer.sandbox_paths import wait_for_backup
from tests.admin.installer.services import TOKEN, WITH_K3S, refusal
from tests.admin.installer.situations import Situation, member
from tests.admin.installer.sleeping_k3s import put
from tests.scenarios.sites.k3s import provide_k3s

JOINING_FILE = {
    "name": "n2",
    "server": "https://10.0.0.1:2379",
    "token-file": "/etc/dqlite-py/token",
    "listen-client-urls": "https://0.0.0.0:2379",
    "listen-peer-urls": "https://10.0.0.2:2380",
    **{
        f"{prefix}{name}-file": f"/etc/dqlite-py/{file}"
        for prefix, pair in (("", "server"), ("peer-", "peer"))
        for name, file in (("cert", f"{pair}.crt"), ("key", f"{pair}.key"), ("trusted-ca", "ca.crt"))
    },
}


def with_file(folder: Path, monkeypatch: pytest.MonkeyPatch, service: Service, **values: object) -> Facts:
    monkeypatch.setattr(Layout, "settings_directory", folder)
    monkeypatch.setattr(Layout, "state", folder / "state")
    file = {"cluster-init": True, "token-file": f"{folder}/token", "cert-file": f"{folder}/server.crt"}
    (folder / "file").write_text(json.dumps(file | {f"snapshot-{name}": value for name, value in values.items()}))
    facts = Situation(f"--k3s --config-file={folder}/file", service=service).facts()
    return replace(facts, settings=resolve(Layout(), facts.request.flags))


@pytest.mark.parametrize(
    ("values", "missing"),
    [
        ({}, "snapshot-schedule.*snapshot-history"),
        ({"schedule": "@daily"}, "snapshot-history"),
        ({"schedule": "@daily", "history": "24h"}, ""),
        ({"schedule": "@daily", "history": 0}, ""),
        ({"schedule": "@daily", "changes": "1m"}, ""),
        ({"schedule": ""}, ""),
    ],
)
def test_a_new_k3s_needs_a_configuration_file_that_decides_about_backups(values, missing, tmp_path, monkeypatch):
    facts = with_file(tmp_path, monkeypatch, Service(), **values)
    assert bool(facts.settings.configured.only("snapshot-schedule")) == bool(values)
    if missing:
        with pytest.raises(StartRefused, match=missing):
            check(facts)
    else:
        assert check(facts).settings.config_file


def test_an_existing_k3s_keeps_its_configuration_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    facts = with_file(tmp_path, monkeypatch, member("--cluster-init", has_k3s=True), schedule="@daily")
    assert check(facts).settings.config_file


@pytest.mark.process
@pytest.mark.long
def test_a_k3s_server_with_a_bucket_archives_its_changes_there(machine: SystemdMachine) -> None:
    provide_k3s(machine, None)
    machine.check_output(small_bucket.START)
    machine.link_program()
    variables = f"{small_bucket.CREDENTIALS} AWS_ENDPOINT_URL={small_bucket.URL}"
    words = f"{WITH_K3S} --cluster-init --snapshot-dir s3://backups/edge"
    machine.check_output(f"{variables} /opt/dqlite-py/bin/dqlite-py service install {words}")
    revision = put(machine, "/after/the/snapshot")
    machine.check_output("systemctl restart dqlite-py")  # it archives when it stops
    rewind = f"dqlite-py snapshot rewind /mnt/out.zip --dir s3://backups/edge --revision {revision}"
    eventually(lambda: machine.run(rewind).returncode == 0, "the change is archived", 60.0)


@pytest.mark.process
@pytest.mark.long
@pytest.mark.requires(*SYSTEMD_MACHINES)
@pytest.mark.parametrize("source", ["-t tmpfs share", "--bind /mnt/disk"])
@pytest.mark.parametrize("has_file", [False, True])
def test_a_join_without_the_clusters_share_saves_nothing_until_it_is_mounted(tmp_path, source, has_file) -> None:
    mount = f"mkdir -p /mnt/disk && mount --mkdir {source} /mnt/share && install -d -m 777 /mnt/share/edge"
    values = {"snapshot-changes": "1s", "snapshot-dir": "/mnt/share/edge/"}
    flags = " ".join(f"--{name}={value}" for name, value in values.items())
    with booted(2, tmp_path) as (first, second):
        first.check_output(mount)
        first.install_successfully(f"--cluster-init {TOKEN} {flags}")
        (second.path / "etc/edge.yaml").write_text(json.dumps(values | JOINING_FILE))
        words = "--config-file /etc/edge.yaml" if has_file else f"--server https://10.0.0.1:2379 {flags}"
        second.install_successfully(f"{words} {TOKEN}")
        eventually(lambda: second.run("dqlite-py status").returncode, "status fails", 60.0)
        assert "/mnt/share is not mounted" in refusal(second, "dqlite-py status")
        assert not second.check_output("find /mnt/share -type f")
        second.check_output(f"{mount} && systemctl restart dqlite-py")  # instead of waiting for the retry
        wait_for_backup(second, "/mnt/share")
        eventually(lambda: second.run("dqlite-py status").returncode == 0, "status passes", 60.0)


@pytest.mark.process
@pytest.mark.long
def test_k3s_returns_with_a_first_snapshot_or_says_why_there_is_none(machine: SystemdMachine) -> None:
    provide_k3s(machine, None)
    assert not machine.install_successfully(f"{WITH_K3S} --cluster-init --snapshot-mirror /mnt/mirror")
    machine.check_output("ls /var/lib/dqlite-py/data-snapshots/scheduled-*.zip /mnt/mirror/scheduled-*.zip")
    machine.check_output("mount --mkdir -t tmpfs -o size=16k,mode=777 small /mnt/small")  # the probe's file fits
    warnings = machine.install_successfully(f"{WITH_K3S} --cluster-init --snapshot-mirror /mnt/small")
    assert ("/mnt/small" in warnings, "/mnt/small" in refusal(machine, "dqlite-py status")) == (True, True)


@pytest.mark.process
@pytest.mark.long
def test_status_fails_on_a_k3s_server_without_a_schedule_unless_that_is_turned_off(machine: SystemdMachine) -> None:
    provide_k3s(machine, None)
    machine.install_successfully(f"{WITH_K3S} --cluster-init")
    machine.check_output("dqlite-py status && dqlite-py service set --unset snapshot-schedule")
    assert "--snapshot-schedule" in refusal(machine, "dqlite-py status")
    machine.check_output("dqlite-py service set --snapshot-schedule= && dqlite-py status")
    machine.check_output("echo DQLITE_PY_SNAPSHOT_SCHEDULE=@daily >>/etc/dqlite-py/environment")
    machine.check_output("dqlite-py service set --unset snapshot-schedule && dqlite-py status")
