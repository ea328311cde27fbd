"""Writes to and checks a cluster of services that systemd runs."""

from __future__ import annotations

import os
import shutil
import subprocess

from harness import REPOSITORY, released
from harness.processes import eventually
from harness.systemd.k3s import INSTALLER
from harness.systemd.machine import SystemdMachine

DATA = "/var/lib/dqlite-py/data"
TOKEN = f"--token {os.urandom(20).hex()}"
WITH_K3S = f"--k3s --k3s-installer {INSTALLER}"


def insert(machine: SystemdMachine, number: int) -> None:
    sql = f"CREATE TABLE IF NOT EXISTS row (x); INSERT INTO row VALUES ({number})"
    machine.check_output(f"dqlite-py sql app --create -c '{sql}'")


def rows(machine: SystemdMachine) -> list[int]:
    printed = machine.check_output("dqlite-py sql app -m csv -c 'SELECT x FROM row'")
    return [int(word) for word in printed.split() if word.isdecimal()]


def assert_cluster_recovered(machines: list[SystemdMachine]) -> None:
    def is_whole(machine: SystemdMachine) -> bool:
        done = machine.run("dqlite-py status --cluster -o json")
        return done.returncode == 0 and all(f'"{one.name}"' in done.stdout for one in machines)

    eventually(lambda: all(map(is_whole, machines)), "all are one healthy cluster", 120.0)


def use_released_program(machine: SystemdMachine, commit: str) -> None:
    """Make the linked program run a release, whose install.sh is then in /opt/released."""
    shutil.copytree(released.source(commit), machine.path / "opt/released").chmod(0o755)
    script = subprocess.check_output(["git", "show", f"{commit}:install.sh"], cwd=REPOSITORY)
    (machine.path / "opt/released/install.sh").write_bytes(script)
    (paths,) = machine.program.glob("lib/*/site-packages/checkout.pth")
    paths.write_text(paths.read_text().replace("/srv/dqlite_py", "/opt/released"))


def use_current_program(machine: SystemdMachine) -> None:
    (paths,) = machine.program.glob("lib/*/site-packages/checkout.pth")
    paths.write_text(paths.read_text().replace("/opt/released", "/srv/dqlite_py"))


def refusal(machine: SystemdMachine, command: str) -> str:
    """Run a command that must fail without a traceback, and return its error output."""
    done = machine.run(command)
    assert done.returncode, done
    assert "Traceback" not in done.stderr, done.stderr
    return done.stderr


# Runs `dqlite-py service ...`, and kills the process before the step with the given number.
_INTERRUPTED = """
import os, sys
from dqlite_py.admin.installer import operations, steps
from dqlite_py.cli.main import main
left = int(sys.argv[1])
def carry_out(plan, is_dry_run):
    global left
    steps.carry_out(plan[:left], is_dry_run=is_dry_run)
    left -= len(plan)
    if left < 0:
        os._exit(137)
operations.carry_out = carry_out
sys.exit(main(sys.argv[2:]))
"""


def run_steps(machine: SystemdMachine, count: int, words: str) -> bool:
    """Run ``dqlite-py service WORDS`` for at most ``count`` steps, and return whether it has completed."""
    (machine.path / "tmp/interrupted.py").write_text(_INTERRUPTED)
    done = machine.run(f"/opt/dqlite-py/bin/python /tmp/interrupted.py {count} service {words}")
    assert done.returncode in (0, 137), f"step {count}: {done.stdout}{done.stderr}{machine.logs()}"
    return done.returncode == 0
