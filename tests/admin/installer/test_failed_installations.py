"""The state of real systemd machines after a refused or failed installation."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.processes import eventually
from harness.systemd.k3s import INSTALLER
from harness.systemd.machine import INSTALL, UNITS, SystemdMachine, booted
from tests.admin.installer.idle_k3s import K3S, add_idle_k3s
from tests.admin.installer.k3s_page import members
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.admin.installer.services import TOKEN, WITH_K3S, insert, refusal, rows
from tests.scenarios.sites.k3s import provide_k3s

pytestmark = [pytest.mark.process, pytest.mark.requires(*SYSTEMD_MACHINES)]

JOIN = f"--server https://10.0.0.1:2379 {TOKEN}"
FILES = "cat /etc/passwd; find /etc /var/lib /usr/local/bin -name '*dqlite*' | sort; sha256sum /etc/dqlite-py/* || true"


def test_a_refusal_changes_nothing_and_a_strict_umask_does_no_harm(machine: SystemdMachine) -> None:
    machine.link_program()
    unusable = "--cluster-init --snapshot-schedule @daily --snapshot-dir /mnt --tls-san other.site.test"
    before = machine.check_output(FILES)
    assert "cannot write to /mnt" in refusal(machine, f"{INSTALL} {unusable}")
    assert machine.check_output(FILES) == before

    machine.check_output(f"umask 077 && mkdir /etc/dqlite-py && {INSTALL} --cluster-init")
    insert(machine, 1)
    before = machine.check_output(FILES)
    assert "cannot write to /mnt" in refusal(machine, f"{INSTALL} {unusable}")
    assert "token" in refusal(machine, f"{INSTALL} {TOKEN}")
    assert machine.check_output(FILES) == before


@pytest.mark.long
@pytest.mark.timeout(900)
def test_a_join_that_fails_after_the_member_has_started_is_withdrawn(tmp_path: Path) -> None:
    with booted(2, tmp_path) as (first, second):
        first.install_successfully(f"--cluster-init {TOKEN}")
        second.link_program()
        add_idle_k3s(second)
        before = second.check_output(FILES)
        assert "token" in refusal(second, f"{INSTALL} {JOIN}-mistyped")
        assert second.check_output(FILES) == before

        # The installer loses power while it waits for k3s, and the new member then becomes the leader.
        (second.path / UNITS / "k3s.service").write_text("[Service]\nType=notify\nExecStart=/bin/sleep 600\n")
        second.serve(f"{INSTALL} {K3S} {JOIN}")
        eventually(lambda: "activating" in second.run("systemctl is-active k3s").stdout, "k3s starts", 300.0, 1.0)
        second.reboot()
        add_idle_k3s(second)
        eventually(lambda: first.run("dqlite-py leader move n2").returncode == 0, "n2 leads", 120.0, 1.0)
        insert(second, 1)

        assert "k3s.service has stopped" in refusal(second, f"{INSTALL} {K3S} {JOIN}")
        second.reboot()
        assert ({*members(first)}, second.service_state()) == ({"n1"}, "inactive")
        insert(first, 2)
        second.install_successfully(JOIN)
        assert rows(second) == [1, 2]


@pytest.mark.long
def test_a_rejected_join_reports_the_reason_of_the_cluster(tmp_path: Path) -> None:
    with booted(3, tmp_path) as (first, second, third):
        first.install_successfully(f"--cluster-init {TOKEN}")
        second.link_program()
        message = refusal(second, f"{INSTALL} {JOIN} --name n1")
        assert "duplicate node name" in message
        assert "retrying" not in message
        second.install_successfully(JOIN)
        third.install_successfully(JOIN)
        second.lose_disk()
        second.link_program()
        assert "dqlite-py member remove" in refusal(second, f"{INSTALL} {JOIN}")


@pytest.mark.long
def test_a_join_that_cannot_download_the_clusters_k3s_installs_no_other(tmp_path: Path) -> None:
    with booted(2, tmp_path) as (first, second):
        for machine in (first, second):
            provide_k3s(machine, None)
        first.install_successfully(f"{WITH_K3S} --cluster-init {TOKEN}")
        second.link_program()
        script = second.path / INSTALLER[1:]
        working = script.read_text()
        script.write_text(f'[ -z "$INSTALL_K3S_VERSION" ] || exit 22\n{working}')
        assert "INSTALL_K3S_VERSION" in refusal(second, f"{INSTALL} {WITH_K3S} {JOIN}")
        assert ({*members(first)}, (second.path / UNITS / "k3s.service").exists()) == ({"n1"}, False)
        script.write_text(working)
        second.install_successfully(f"{WITH_K3S} {JOIN}")
        assert {*members(first)} == {"n1", "n2"}
