"""Clones, resets without a network, and random mistakes, on machines with systemd.

See tests/scenarios/operators/README.md.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random

import pytest

from harness import REPOSITORY
from harness.processes import eventually
from harness.systemd.machine import SystemdMachine, booted
from harness.systemd.networks import address_of, boot_clone, connect, cut_power
from tests.admin.installer.recovery_pages import Terminal
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.admin.installer.services import DATA, TOKEN, assert_cluster_recovered, insert, refusal, rows

pytestmark = [pytest.mark.process, pytest.mark.long, pytest.mark.timeout(1800), pytest.mark.requires(*SYSTEMD_MACHINES)]

REJOIN, REPLACE = re.findall(r"```sh unrun\n(.*)\n", (REPOSITORY / "docs/conflicts.md").read_text())
JOIN = f"--server https://10.0.0.1:2379 {TOKEN}"
STATUS = "dqlite-py status --cluster"


@contextmanager
def site(folder: Path, members: int, spares: int = 0, flags: str = "") -> Iterator[list[SystemdMachine]]:
    with booted(members + spares, folder) as machines:
        for number, machine in enumerate(machines[:members]):
            machine.install_successfully(JOIN if number else f"--cluster-init {TOKEN} {flags}")
        insert(machines[0], 0)
        yield machines


def finding(machine: SystemdMachine, pattern: str) -> re.Match[str]:
    return eventually(lambda: re.search(pattern, machine.run(STATUS).stderr), f"{machine.name}: {pattern}", 180.0, 2.0)


def writes(machine: SystemdMachine, number: int) -> bool:
    return not machine.run(f"timeout 15 dqlite-py sql app -c 'INSERT INTO row VALUES ({number})'").returncode


def test_a_clone_of_the_only_server_becomes_a_member_with_the_printed_command(tmp_path: Path) -> None:
    with site(tmp_path, 1, 1, "--snapshot-dir /mnt/backup --snapshot-changes 1s") as (original, clone):
        boot_clone(original, clone)
        finding(clone, f"clone.*{REJOIN}")
        assert clone.check_output("find /mnt/backup -type f -newer /run/systemd/system") == ""
        assert REJOIN in refusal(clone, f"dqlite-py service install {JOIN}")
        assert REJOIN in refusal(clone, "dqlite-py service reset")
        insert(original, 1)
        clone.check_output(REJOIN)
        assert_cluster_recovered([original, clone])
        assert rows(clone) == [0, 1]


def test_uninstalling_a_clone_keeps_the_original_in_the_cluster(tmp_path: Path) -> None:
    with site(tmp_path, 2, 1) as (first, original, clone):
        boot_clone(original, clone)
        assert "clone" in clone.check_output("dqlite-py service uninstall --data 2>&1")
        assert_cluster_recovered([first, original])


def test_the_majoritys_writes_can_be_chosen_after_a_reset_without_a_link(tmp_path: Path) -> None:
    with site(tmp_path, 3) as machines:
        first, second, unplugged = machines
        unplugged.configure_network("ip link set eth0 down")
        eventually(lambda: writes(first, 1), "the majority accepts a write", 120.0)
        assert "service reset" not in finding(unplugged, "no leader").string
        assert "--ignore n1,n2" in refusal(unplugged, "dqlite-py service reset")
        unplugged.check_output("dqlite-py service reset --ignore n1,n2")
        insert(unplugged, 2)
        connect(unplugged, "10.0.0.23")
        (cluster_id,) = {finding(one, r"acknowledged writes.*--replace (\w+)")[1] for one in machines}
        assert cluster_id in refusal(first, "dqlite-py service reset")
        first.check_output(REPLACE.replace("ID", cluster_id))
        for machine in (second, unplugged):
            finding(machine, REJOIN)
            machine.check_output(REJOIN)
        assert_cluster_recovered(machines)
        assert set(rows(unplugged)) == {0, 1}


class Operator:
    """Makes mistakes on one machine at a time, and follows the advice after each series."""

    def __init__(self, machines: list[SystemdMachine], random: Random) -> None:
        self.machines, self.random = machines, random
        self.acknowledged = {0}
        self.may_give_up_writes = False

    def installed(self) -> list[SystemdMachine]:
        return [one for one in self.machines if (one.path / DATA[1:]).exists()]

    def write(self, machine: SystemdMachine) -> None:
        if writes(machine, number := self.random.randrange(1 << 40)):
            self.acknowledged.add(number)

    def make_mistakes(self, new_address: str) -> None:
        random, members = self.random, self.installed()
        own, other = random.sample(members, 2)
        names = ",".join(one.name for one in members if one is not own)
        spares = [one for one in self.machines if one not in members]
        action = random.choice(["reset", "restore", "power", "clone" if spares else "uninstall"])
        print(f"--- {action} on {own.name}")
        if action == "clone":
            boot_clone(own, spares[0])
            join = f"install --server https://{address_of(other)}:2379 {TOKEN}"
            assert spares[0].run(f"dqlite-py service {random.choice([join, 'reset'])}").returncode
        elif action == "uninstall":
            own.check_output("dqlite-py service uninstall --data")
        elif action == "power":
            cut_power(own)
            connect(own, new_address)
            own.boot()
        else:
            own.check_output("rm -f /mnt/old.zip; dqlite-py snapshot save /mnt/old.zip")
            address = random.choice([address_of(own), new_address])
            own.configure_network("ip link set eth0 down")
            command = f"dqlite-py service {action}{' /mnt/old.zip' * (action == 'restore')}"
            assert "could not ask" in refusal(own, command)
            terminal = Terminal(own, f"{command} --ignore {names}")
            terminal.wait_for("Stopping")
            terminal.signal("HUP")
            terminal.result()
            for machine in random.sample([own, other], random.randint(1, 2)):
                self.write(machine)
            connect(own, address)
            finding(other, "does not start")

    def follow_advice(self) -> bool:
        """Run the first command that a stopped machine advises, and return whether no machine has a problem."""
        results = [(one, one.run(STATUS)) for one in self.installed()]
        for machine, done in results:
            if advice := re.search("does not start.*?`(dqlite-py service rejoin --server http.*?)`", done.stderr):
                self.may_give_up_writes |= "acknowledged writes" in advice[0]
                machine.check_output(advice[1])
        return not any(done.returncode for _, done in results)


@pytest.mark.parametrize("seed", range(3))
def test_following_the_advice_after_random_mistakes_leaves_one_cluster(seed: int, tmp_path: Path) -> None:
    with site(tmp_path, 3, 1) as machines:
        operator = Operator(machines, Random(seed))
        for number in range(3):
            operator.make_mistakes(f"10.0.0.{20 + number}")
            eventually(operator.follow_advice, "no machine has a problem", 400.0, 2.0)
            members = operator.installed()
            assert_cluster_recovered(members)
            operator.write(members[0])
            (present,) = {frozenset(rows(one)) for one in members}
            assert operator.acknowledged <= present or operator.may_give_up_writes
            operator.acknowledged, operator.may_give_up_writes = set(present), False
