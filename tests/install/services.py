"""Writes to and checks a cluster of services that systemd runs."""

from __future__ import annotations

import os

from harness.processes import eventually
from tests.install.roots import SystemdMachine

DATA = "/var/lib/dqlite-py/data"
TOKEN = f"--token {os.urandom(20).hex()}"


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
