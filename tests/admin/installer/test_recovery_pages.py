"""The manual's recovery procedures under real systemd."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.systemd.k3s import invocation_id
from harness.systemd.machine import SystemdMachine
from tests.admin.installer.recovery_pages import EXAMPLE_TIME, SNAPSHOT, follow, wait_for_archive, wait_until_archived
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.admin.installer.services import TOKEN, assert_cluster_recovered
from tests.admin.installer.sleeping_k3s import services_with_k3s
from tests.docs.pages import DOCS

pytestmark = [pytest.mark.process, pytest.mark.long, pytest.mark.timeout(1200), pytest.mark.requires(*SYSTEMD_MACHINES)]


def insert(machine: SystemdMachine, number: int) -> None:
    sql = f"CREATE TABLE IF NOT EXISTS item (x); INSERT INTO item VALUES ({number})"
    machine.check_output(f"dqlite-py sql shop --create -c '{sql}'")


def rows(machine: SystemdMachine, database: str = "shop") -> list[int]:
    printed = machine.check_output(f"dqlite-py sql {database} -m csv -c 'SELECT x FROM item'")
    return [int(word) for word in printed.split() if word.isdecimal()]


def assert_serving(machines: list[SystemdMachine], expected: list[int]) -> None:
    assert_cluster_recovered(machines)
    for machine in machines:
        assert rows(machine) == expected
        machine.check_output("systemctl is-active k3s")


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[list[SystemdMachine]]:
    """Three services, each with a stand-in for k3s, whose database has the row 1."""
    with services_with_k3s(tmp_path, ["", "", ""]) as cluster:
        insert(cluster[0], 1)
        yield cluster


def test_a_cluster_is_reset_rolled_back_and_rebuilt(machines: list[SystemdMachine]) -> None:
    first, *others = machines
    follow("schedule", machines, pages=[DOCS / "backup.md"])
    first.check_output(f"dqlite-py snapshot save /{SNAPSHOT}")
    insert(first, 2)
    for machine in others:
        machine.kill("dqlite-py.service")
    follow("reset", machines)
    insert(first, 3)
    follow("rejoin", machines)
    assert_serving(machines, [1, 2, 3])

    invocations = {*map(invocation_id, machines)}
    follow("rollback", machines)
    assert invocations.isdisjoint(map(invocation_id, machines))
    assert_serving(machines, [1])

    snapshot = (first.path / SNAPSHOT).read_bytes()
    for machine in machines:
        machine.lose_disk()
        machine.link_program()
    first.check_output("mkdir -m 777 /mnt/backup")
    (first.path / SNAPSHOT).write_bytes(snapshot)
    follow("rebuild", machines, {" --k3s": "", "--token TOKEN": TOKEN})
    assert_cluster_recovered(machines)
    assert [rows(machine) for machine in machines] == [[1]] * 3


def test_a_cluster_is_recovered_to_a_point_in_time(machines: list[SystemdMachine]) -> None:
    first = machines[0]
    follow("archive", machines, {"--snapshot-changes 1m": "--snapshot-changes 1s"})
    wait_for_archive(first)
    insert(first, 2)
    moment = first.check_output("date '+%F %T.%3N'").strip()
    insert(first, 3)
    wait_until_archived(first, moment)
    replacements = {EXAMPLE_TIME: moment}
    follow("database", machines, replacements)
    assert (rows(first), rows(first, "shop_before")) == ([1, 2, 3], [1, 2])
    follow("until", machines, replacements)
    assert_serving(machines, [1, 2])
