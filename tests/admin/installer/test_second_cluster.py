"""The manual's second cluster beside an installed one, under real systemd."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.systemd.machine import booted
from tests.admin.installer.k3s_page import type_block
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.admin.installer.services import TOKEN, assert_cluster_recovered, refusal
from tests.docs.pages import DOCS, code_blocks
from tests.kit.requirements import requires

pytestmark = [pytest.mark.process, pytest.mark.long, pytest.mark.timeout(900)]

FIRST_PID = "systemctl show -p MainPID dqlite-py"


def test_a_second_cluster_runs_beside_the_first_and_refuses_its_certificates(tmp_path: Path) -> None:
    requires(*SYSTEMD_MACHINES)
    with booted(3, tmp_path) as machines:
        first, *others = machines
        first.install_successfully(f"--cluster-init {TOKEN}")
        for machine in others:
            machine.install_successfully(f"--server https://10.0.0.1:2379 {TOKEN}")
        pids = [machine.check_output(FIRST_PID) for machine in machines]
        for block in code_blocks(DOCS / "multi-tenancy.md", "Run a second cluster"):
            type_block(block, machines, "set -e\n")

        first.check_output("dqlite-py-sql sql billing --create -c 'CREATE TABLE invoice (total)'")
        refusal(first, "dqlite-py sql billing -c 'SELECT * FROM invoice'")
        refusal(first, "dqlite-py member list --endpoints https://localhost:2479 --cacert /etc/dqlite-py-sql/ca.crt")
        refusal(first, "su -s /bin/sh -c 'cd /etc/dqlite-py; cat token || cat ca.key || cat client.key' dqlite-py-sql")
        first.check_output(
            "cd /tmp && dqlite-py-sql auth grant ann --root && dqlite-py-sql certificate issue --user ann "
            "&& cmp {ann,/etc/dqlite-py-sql}/ca.crt"
        )
        settings_in_force = first.check_output("systemctl show dqlite-py-sql -p CPUWeight,MemoryMax,MemorySwapMax")
        assert set(settings_in_force.split()) == {"CPUWeight=idle", f"MemoryMax={512 << 20}", "MemorySwapMax=0"}

        for machine in others:
            machine.check_output("systemctl stop dqlite-py-sql")
        assert "rejoin --instance sql" in first.check_output("dqlite-py-sql service reset")
        for machine in others:
            machine.check_output("dqlite-py service rejoin --instance sql --server https://10.0.0.1:2479")
        others[0].check_output("dqlite-py service set --instance sql --log-level debug")
        others[0].check_output("dqlite-py-sql sql billing -c 'SELECT * FROM invoice'")

        assert "https://10.0.0.1:2579" in first.check_output("dqlite-py service install --instance web --cluster-init")
        first.check_output("dqlite-py-web-uninstall.sh --data && dqlite-py-sql status")
        assert first.check_output("find /etc /var/lib /usr/local/bin -name 'dqlite-py-web*'") == ""
        assert [machine.check_output(FIRST_PID) for machine in machines] == pids
        assert_cluster_recovered(machines)
