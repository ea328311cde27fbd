"""The commands for installed services in docs/witness.md and docs/cluster-management.md, under real systemd."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.systemd.machine import booted
from tests.admin.installer.k3s_page import members
from tests.admin.installer.recovery_pages import follow
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.admin.installer.services import TOKEN, assert_cluster_recovered, insert, rows
from tests.docs.pages import DOCS

pytestmark = [pytest.mark.process, pytest.mark.long, pytest.mark.timeout(1200), pytest.mark.requires(*SYSTEMD_MACHINES)]


def test_an_installed_witness_lets_one_server_write(tmp_path: Path) -> None:
    with booted(3, tmp_path) as machines:
        first, second, _ = machines
        for machine in machines:
            machine.link_program()
        follow("witness", machines, {" --k3s": ""}, [DOCS / "witness.md"])
        assert_cluster_recovered([first, second])
        first.power_off()
        insert(second, 1)
        assert rows(second) == [1]


def test_installed_members_are_restarted_added_removed_and_replaced(tmp_path: Path) -> None:
    with booted(4, tmp_path) as machines:
        first, second, third, fourth = machines
        first.install_successfully(f"--cluster-init {TOKEN}")
        for machine in (second, third):
            machine.install_successfully(f"--server https://10.0.0.1:2379 {TOKEN}")
        fourth.link_program()
        insert(first, 1)

        def check(procedure: str, member_count: int) -> None:
            follow(procedure, machines, pages=[DOCS / "cluster-management.md"])
            expected = machines[:member_count]
            assert_cluster_recovered(expected)
            assert {*members(first)} == {machine.name for machine in expected}
            assert rows(expected[-1]) == [1]

        check("restart", 3)
        check("add", 4)
        check("remove", 3)
        check("add-back", 4)
        check("uninstall", 3)
        third.lose_disk()
        third.link_program()
        check("replace", 3)
