"""The README's installation from a clone, and the first steps of docs/backup.md, with pip and real k3s."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness import REPOSITORY
from harness.systemd.k3s import k3s_program, wait_for_k3s
from tests.admin.installer.k3s_servers import call, copy_k3s, without_download
from tests.admin.installer.recovery_pages import follow
from tests.admin.installer.roots import SYSTEMD_MACHINES, roots
from tests.admin.installer.services import assert_cluster_recovered
from tests.docs.pages import DOCS, code_blocks
from tests.kit.requirements import program

pytestmark = [
    pytest.mark.process,
    pytest.mark.long,
    pytest.mark.timeout(7200),  # k3s may have to be built
    pytest.mark.requires(*SYSTEMD_MACHINES, program("curl", "curl")),
]


def test_a_clone_installs_a_k3s_cluster_with_backups(tmp_path: Path, may_build: bool) -> None:
    k3s = k3s_program(build=may_build)
    blocks = code_blocks(REPOSITORY / "README.md")
    create, join = (without_download(block.text.strip()) for block in blocks if "k3s" in block.words)
    with roots(2, tmp_path) as machines:
        first, second = machines
        for machine in machines:
            copy_k3s(machine, k3s, registers_node=False)
        printed = first.check_output(create).splitlines()[-1].strip()
        assert printed == join.replace("TOKEN", first.check_output("dqlite-py service token").strip())
        first.cache_program()
        second.restore_cached_program()
        second.check_output(printed)
        for machine in machines:
            wait_for_k3s(machine)
        created = call(first, "POST", "/api/v1/namespaces", {"metadata": {"name": "shop"}})
        assert call(second, "GET", "/api/v1/namespaces/shop") == created

        assert ".zip" in first.check_output("dqlite-py snapshot list")
        follow("backup", machines, pages=[DOCS / "backup.md"])
        assert "/registry/" in first.check_output("dqlite-py usage --snapshot ~/before-change.zip")
        follow("schedule", machines, pages=[DOCS / "backup.md"])
        assert_cluster_recovered(machines)
        assert "/mnt/backup" in second.check_output("systemctl cat dqlite-py")
