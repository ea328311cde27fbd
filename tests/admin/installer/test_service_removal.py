"""The removal of a first server that real systemd runs, and keeps restarting."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.processes import eventually
from harness.systemd.machine import booted
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.admin.installer.services import DATA, TOKEN, assert_cluster_recovered, insert, rows
from tests.kit.requirements import requires

pytestmark = [pytest.mark.process, pytest.mark.long]


def test_a_removed_first_service_creates_no_cluster_and_joins_again(tmp_path: Path) -> None:
    requires(*SYSTEMD_MACHINES)
    with booted(2, tmp_path) as machines:
        first, second = machines
        first.install_successfully(f"--cluster-init {TOKEN} --address 10.0.0.1")
        second.install_successfully(f"--server https://10.0.0.1:2379 {TOKEN} --address 10.0.0.2")
        insert(first, 1)

        def has_logged(text: str) -> bool:
            return text in first.logs()

        second.check_output(f"dqlite-py member remove {first.name}")
        eventually(lambda: has_logged("permanently removed"), "the first server exits", 120.0)
        first.check_output(f"mv {DATA} {DATA}.old")
        eventually(lambda: has_logged(".data.cluster.json"), "the restarted service refuses", 120.0)
        first.check_output("systemctl stop dqlite-py")
        first.install_successfully("--server https://10.0.0.2:2379 --address 10.0.0.1")
        assert_cluster_recovered(machines)
        assert rows(first) == [1]
