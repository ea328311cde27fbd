"""k3s runs after a migration that is killed at any point, with and without a reboot. k3s is a stand-in."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest

from harness.processes import eventually
from harness.systemd.k3s import K3S_DATA, invocation_id
from harness.systemd.machine import SystemdMachine
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.kit.requirements import program
from tests.scenarios.sites import k3s

pytestmark = [pytest.mark.process, pytest.mark.requires(*SYSTEMD_MACHINES, program("openssl", "openssl"))]

# Runs the migration, and kills it at the first step whose description contains the argument: before it, or "after" it.
KILLED = """
import os, signal, sys
from dqlite_py.admin.installer import steps
from dqlite_py.cli.main import main
apply = steps._apply
def apply_or_die(step):
    if sys.argv[1].removeprefix("after ") in step.description:
        if sys.argv[1].startswith("after "):
            apply(step)
        os.killpg(0, signal.SIGKILL)
    apply(step)
steps._apply = apply_or_die
os.setpgid(0, 0)
sys.exit(main("service install --k3s --cluster-init --migrate".split()))
"""
BEFORE_SWITCH, AFTER_SWITCH = "config.yaml.d/dqlite-py.yaml", "after config.yaml.d/dqlite-py.yaml"
ADD_ROW = """INSERT INTO kine (name, created, deleted, create_revision, prev_revision, lease, value)
    VALUES (?, 1, 0, 0, 0, 0, x'01')"""


def datastore_of_k3s(machine: SystemdMachine) -> str:
    eventually(lambda: invocation_id(machine), "k3s runs", 180.0, 1.0)
    return "old" if "kine" in k3s.api_server_flags(machine)["etcd-servers"] else "new"


@pytest.mark.parametrize(
    ("points", "reboots"),
    [
        ({BEFORE_SWITCH: "old"}, False),
        pytest.param(
            {
                "import k3s's data": "old",
                "k3s-migration.json": "old",
                "k3s.service.d": "old",
                BEFORE_SWITCH: "old",
                AFTER_SWITCH: "new",
                "k3s keeps running": "new",
            },
            True,
            marks=[pytest.mark.long, pytest.mark.timeout(1800)],
        ),
    ],
)
def test_k3s_runs_after_a_killed_migration_and_its_later_writes_are_migrated(
    machine: SystemdMachine, points: dict[str, str], reboots: bool
) -> None:
    machine.link_program()
    k3s.provide_k3s(machine, None)
    k3s.start_on_old_data(machine, "small")
    (machine.path / "mnt/killed.py").write_text(KILLED)
    keys = [k3s.OLD_KEY]
    for point, expected in points.items():
        done = machine.run(f'/opt/dqlite-py/bin/python /mnt/killed.py "{point}"; exit $?')
        assert done.returncode == 137, done
        assert datastore_of_k3s(machine) == expected, point
        if reboots:
            machine.reboot()
            assert datastore_of_k3s(machine) == expected, point
        if point in (BEFORE_SWITCH, AFTER_SWITCH):
            status = machine.run("dqlite-py status")
            assert (status.returncode, "undo-migration" in status.stderr) == (1, True), status
        if expected == "old":
            assert machine.run("systemctl is-active dqlite-py").returncode, point
            keys.append(f"/registry/site.test/reports/{len(keys)}")
            with closing(sqlite3.connect(machine.path / K3S_DATA / "db/state.db")) as database, database:
                database.execute(ADD_ROW, keys[-1:])
    machine.check_output("dqlite-py service install")
    assert datastore_of_k3s(machine) == "new"
    stored = machine.check_output("dqlite-py sql etcd -m csv -c 'SELECT key FROM kv'")
    assert [key for key in keys if key not in stored] == []
    assert "Condition" not in machine.check_output("systemctl cat dqlite-py")
