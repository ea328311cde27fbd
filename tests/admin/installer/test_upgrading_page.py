"""The commands of docs/upgrading.md, run on a cluster that was installed from a clone."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.admin.installer.k3s_page import install_datastore, members, type_block
from tests.admin.installer.roots import SYSTEMD_MACHINES, roots
from tests.docs.pages import DOCS, code_blocks
from tests.kit.requirements import requires

pytestmark = [pytest.mark.process, pytest.mark.long, pytest.mark.timeout(1200)]  # pip is slow


def test_the_page_upgrades_an_installed_cluster(tmp_path: Path) -> None:
    requires(*SYSTEMD_MACHINES)
    with roots(3, tmp_path) as machines:
        install_datastore(machines)
        machines[0].check_output("dqlite-py sql app --create -c 'CREATE TABLE kept (x)'")
        for block in code_blocks(DOCS / "upgrading.md"):
            if block.language == "sh" and "unrun" not in block.words:
                type_block(block, machines)
        assert {*members(machines[0])} == {"n1", "n2", "n3"}
        machines[2].check_output("dqlite-py sql app -c 'SELECT * FROM kept'")
