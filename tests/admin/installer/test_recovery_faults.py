"""Recovery commands that wait for each other, under real systemd: wrong orders, interruptions and bad input."""

from __future__ import annotations

from pathlib import Path

import pytest

from dqlite_py.etcd.kv.compaction import RECOVERY_REVISION_STEP
from harness.processes import eventually
from harness.systemd.k3s import CONFIG
from harness.systemd.machine import SystemdMachine, booted
from tests.admin.installer.recovery_pages import Terminal
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.admin.installer.services import DATA, TOKEN, assert_cluster_recovered, insert, refusal, rows
from tests.admin.installer.sleeping_k3s import K3S_TOKEN, put, services_with_k3s

pytestmark = [pytest.mark.process, pytest.mark.long, pytest.mark.timeout(1800), pytest.mark.requires(*SYSTEMD_MACHINES)]

SAVE = "dqlite-py snapshot save /mnt/old.zip"
RESTORE = "dqlite-py service restore /mnt/old.zip"
REJOIN = "dqlite-py service rejoin --server https://10.0.0.1:2379"


def processes(machine: SystemdMachine) -> list[str]:
    return machine.check_output("systemctl show --value -p MainPID dqlite-py k3s").split()


def waiting(machine: SystemdMachine, command: str) -> Terminal:
    terminal = Terminal(machine, command)
    terminal.wait_for()
    return terminal


def assert_serving(servers: list[SystemdMachine], expected: list[int]) -> None:
    assert_cluster_recovered(servers)
    for machine in servers:
        assert rows(machine) == expected
        eventually(lambda machine=machine: "0" not in processes(machine), "k3s runs", 60.0)
        assert machine.check_output("find /etc -name '*recovery*'; find /var/lib/dqlite-py ! -user dqlite-py") == ""


def test_a_rollback_with_a_witness_survives_wrong_orders_and_power_failures(tmp_path: Path) -> None:
    with services_with_k3s(tmp_path, ["", "", "--witness"]) as (first, second, witness):
        insert(first, 1)
        for machine in (first, second):
            machine.check_output(SAVE)
        insert(first, 2)
        before = processes(second), processes(witness)
        assert "service restore" in refusal(second, REJOIN)
        assert "service rejoin" in refusal(witness, "dqlite-py service reset")
        assert (processes(second), processes(witness)) == before

        restore = waiting(first, RESTORE)
        assert REJOIN in refusal(second, RESTORE)
        rejoin = waiting(second, REJOIN)
        restore.signal("INT")
        restore.result(1)
        rejoin.result(1)
        assert_serving([first, second], [1, 2])

        waiting(first, RESTORE)
        waiting(second, REJOIN)
        for machine in (first, second):
            machine.reboot()
            refusal(machine, "systemctl start dqlite-py")
        refusal(second, "systemctl start k3s")
        restore, early_witness = waiting(first, RESTORE), Terminal(witness, REJOIN)
        restore.result()
        early_witness.wait_for("a second server")
        second.check_output(REJOIN)
        assert "n1, n2, n3" in early_witness.result()
        assert_serving([first, second], [1])


def test_machines_that_were_off_during_a_reset_never_serve_the_old_cluster(tmp_path: Path) -> None:
    with services_with_k3s(tmp_path, ["", "", ""]) as machines:
        first, *others = machines
        insert(first, 1)
        others[0].check_output(SAVE)
        revision = put(first, "/registry/a")
        for machine in others:
            machine.power_off()
        first.reboot()  # k3s now waits for a datastore that never becomes ready
        first.check_output("dqlite-py service reset && systemctl is-active k3s")
        assert put(first, "/registry/a") > revision + RECOVERY_REVISION_STEP
        insert(first, 2)
        for machine in others:
            machine.boot()
            eventually((machine.path / DATA[1:] / "dismissed.json").exists, "the member is dismissed", 120.0)
        assert REJOIN in refusal(others[0], RESTORE)

        first.power_off()
        for machine in others:
            refusal(machine, "systemctl restart dqlite-py")
        first.boot()
        first.wait_until_ready()
        for terminal in [Terminal(machine, REJOIN) for machine in others]:
            terminal.result()
        assert_serving(machines, [1, 2])


def test_an_unusable_backup_is_refused_before_anything_stops(tmp_path: Path) -> None:
    with services_with_k3s(tmp_path, ["--snapshot-dir /mnt/backup --snapshot-changes 1h"]) as (machine,):
        insert(machine, 1)
        machine.check_output("dqlite-py sql app -c 'CREATE TABLE big AS SELECT randomblob(4000000)'")
        machine.check_output(f"{SAVE} && cp /mnt/old.zip /mnt/backup/named.zip")
        content = (machine.path / "mnt/old.zip").read_bytes()
        (machine.path / "mnt/bad.zip").write_bytes(content[:2_000_000] + bytes(8) + content[2_000_008:])
        before, (empty,) = processes(machine), (machine.path / "mnt/backup").glob("base-*.zip")
        assert empty.name in machine.check_output("dqlite-py snapshot list")
        for words, text in {
            "": "--until",
            "/mnt/bad.zip": "damaged",
            "missing.zip": "/mnt/backup",
            "--until '2020-01-01 00:00'": "2020",
            empty.name: "k3s",
        }.items():
            assert text in refusal(machine, f"dqlite-py service restore {words}"), words
        machine.check_output(f"sed -i s/{K3S_TOKEN}/rotated/ {CONFIG}")
        assert "--k3s-token" in refusal(machine, f"{RESTORE} --k3s-token mistyped")
        assert "--k3s-token-file" in refusal(machine, f"{RESTORE} --dry-run")
        machine.check_output(f"echo {K3S_TOKEN} >/mnt/token")
        # The token selects the bootstrap key, whose value the stand-in has not encrypted.
        assert "/bootstrap/" in refusal(machine, f"{RESTORE} --k3s-token-file /mnt/token")
        machine.check_output(f"sed -i s/rotated/{K3S_TOKEN}/ {CONFIG}")
        assert REJOIN in machine.check_output(f"{RESTORE} --dry-run")
        assert processes(machine) == before

        insert(machine, 2)
        moment = machine.check_output("date '+%F %T.%3N'").strip()  # it is archived only when the server stops
        insert(machine, 3)
        machine.check_output(f"dqlite-py service restore --until '{moment}'")
        assert_serving([machine], [1, 2])
        machine.check_output("dqlite-py service restore named.zip")
        assert_serving([machine], [1])


def test_a_full_disk_is_found_before_a_plaintext_member_stops(tmp_path: Path) -> None:
    with booted(2, tmp_path) as (first, second):
        roles = "--cluster-init --listen-client-urls http://0.0.0.0:2379", "--server http://10.0.0.1:2379"
        for number, machine in enumerate((first, second), 1):
            machine.check_output(f"mkdir -p {DATA} && mount -t tmpfs -o size=400m disk {DATA}")
            machine.install_successfully(f"{roles[number - 1]} {TOKEN} --address 10.0.0.{number}")
        insert(first, 1)
        first.check_output(SAVE)
        insert(first, 2)
        terminals = []
        for machine, command in ((first, RESTORE), (second, REJOIN.replace("https", "http"))):
            before = processes(machine)
            assert "space" in refusal(machine, f"cat /dev/zero >{DATA}/filler 2>&-; {command}")
            assert processes(machine) == before
            machine.check_output(f"rm {DATA}/filler")
            terminals.append(waiting(machine, command))
        for terminal in terminals:
            terminal.result()
        assert rows(second) == [1]
