"""The manual's recovery procedures, and those of release 0.4.0's manual, under real systemd."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from harness.processes import eventually
from harness.systemd.k3s import invocation_id
from harness.systemd.machine import SystemdMachine
from tests.install.recovery_pages import EXAMPLE_TIME, PAGES, SNAPSHOT, follow, released_pages, wait_until_archived
from tests.install.roots import SYSTEMD_MACHINES
from tests.install.services import TOKEN, assert_cluster_recovered
from tests.install.sleeping_k3s import services_with_k3s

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


@pytest.fixture(params=["current", "0.4.0"])
def pages(request: pytest.FixtureRequest, tmp_path: Path) -> Sequence[Path]:
    return PAGES if request.param == "current" else released_pages(tmp_path)


def test_a_cluster_is_reset_rolled_back_and_rebuilt(machines: list[SystemdMachine], pages: Sequence[Path]) -> None:
    first, *others = machines
    first.check_output(f"mkdir /mnt/backup && dqlite-py snapshot save /{SNAPSHOT}")
    insert(first, 2)
    for machine in others:
        machine.kill("dqlite-py.service")
    follow("reset", machines, pages=pages)
    insert(first, 3)
    follow("rejoin", machines, pages=pages)
    assert_serving(machines, [1, 2, 3])

    invocations = {*map(invocation_id, machines)}
    follow("rollback", machines, pages=pages)
    assert invocations.isdisjoint(map(invocation_id, machines))
    assert_serving(machines, [1])

    snapshot = (first.path / SNAPSHOT).read_bytes()
    for machine in machines:
        machine.lose_disk()
        machine.link_program()
    (first.path / SNAPSHOT).parent.mkdir()
    (first.path / SNAPSHOT).write_bytes(snapshot)
    follow("rebuild", machines, {" --k3s": "", "--token TOKEN": TOKEN} if pages is PAGES else {}, pages=pages)
    assert_cluster_recovered(machines)
    assert [rows(machine) for machine in machines] == [[1]] * 3


def test_a_cluster_is_recovered_to_a_point_in_time(machines: list[SystemdMachine], pages: Sequence[Path]) -> None:
    first = machines[0]
    follow("archive", machines, {"--snapshot-changes 1m": "--snapshot-changes 1s"}, pages=pages)
    eventually(lambda: any((first.path / "mnt/backup").glob("base-*.zip")), "a base snapshot", 60.0)
    insert(first, 2)
    moment = first.check_output("date '+%F %T.%3N'").strip()
    insert(first, 3)
    wait_until_archived(first, moment)
    replacements = {EXAMPLE_TIME: moment}
    follow("database", machines, replacements, pages=pages)
    assert (rows(first), rows(first, "shop_before")) == ([1, 2, 3], [1, 2])
    follow("until", machines, replacements, pages=pages)
    assert_serving(machines, [1, 2])
