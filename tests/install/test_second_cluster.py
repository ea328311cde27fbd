"""The manual's second cluster beside an installed one, under real systemd."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.processes import eventually
from tests.docs.pages import DOCS, code_blocks
from tests.install.roots import BOOT_TIMEOUT_S, SYSTEMD_MACHINES, booted
from tests.kit.requirements import requires

pytestmark = [pytest.mark.process, pytest.mark.long, pytest.mark.timeout(900)]

TOKEN = "the-token-of-the-first-cluster-0123456789"
SECOND = "--endpoints https://localhost:2479 --cacert /tmp/ca.crt"


def test_a_second_cluster_runs_beside_the_first_and_refuses_its_certificates(tmp_path: Path) -> None:
    requires(*SYSTEMD_MACHINES)
    (certificates,) = code_blocks(DOCS / "tls.md", "1. Create the certificates")
    (unit,) = code_blocks(DOCS / "multi-tenancy.md", "Run a second cluster")
    with booted(3, tmp_path) as machines:
        first = machines[0]
        first.install_successfully(f"--cluster-init --token {TOKEN}")
        for machine in machines[1:]:
            machine.install_successfully(f"--server https://10.0.0.1:2379 --token {TOKEN}")
        first.check_output(f"cd /tmp\n{certificates.text}dqlite-py token --generate >token")
        created = first.path / "tmp"
        for number, machine in enumerate(machines, 1):
            settings = machine.path / "etc/dqlite-py-sql"
            settings.mkdir()
            for file in (created / "ca.crt", created / "token", *(created / f"10.0.0.{number}").iterdir()):
                (settings / file.name).write_bytes(file.read_bytes())
            machine.check_output(f"set -e\n{unit.text_for(number)}")

        own = f"{SECOND} --cert /tmp/client.crt --key /tmp/client.key"
        eventually(lambda: first.run(f"dqlite-py member list {own}").returncode == 0, "a quorum", BOOT_TIMEOUT_S)
        first.check_output(f"dqlite-py sql billing --create -c 'CREATE TABLE invoice (total)' {own}")
        assert first.run("dqlite-py sql billing -c 'SELECT * FROM invoice'").returncode != 0
        foreign = f"{SECOND} --cert /etc/dqlite-py/client.crt --key /etc/dqlite-py/client.key"
        assert first.run(f"dqlite-py member list {foreign}").returncode != 0
        assert [machine.service_state() for machine in machines] == ["active"] * 3
        settings_in_force = first.check_output("systemctl show dqlite-py-sql -p CPUWeight -p MemoryMax")
        assert set(settings_in_force.split()) == {"CPUWeight=idle", f"MemoryMax={512 << 20}"}
