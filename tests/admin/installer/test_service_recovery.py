"""``dqlite-py service reset``, ``restore`` and ``rejoin`` on services that real systemd runs."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from harness.processes import eventually
from harness.systemd.machine import INSTALL, SystemdMachine, booted
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.admin.installer.sandbox_paths import BACKUPS, HOME, LONE, ROOT_HOME, SETTINGS, wait_for_backup
from tests.admin.installer.services import DATA, TOKEN, assert_cluster_recovered, insert, refusal, rows
from tests.kit.requirements import require_module, requires

pytestmark = pytest.mark.process

REJOIN = "dqlite-py service rejoin --server https://10.0.0.2:2379"
# The test machines run no journald.
SYSLOG = """import socket
log = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
log.bind("/dev/log")
while True:
    print(log.recv(4096))"""


def assert_owned_by_service(machine: SystemdMachine) -> None:
    assert machine.check_output("find /var/lib/dqlite-py ! -user dqlite-py") == ""


def test_a_service_is_rolled_back_to_a_snapshot_that_only_root_can_read(machine: SystemdMachine) -> None:
    machine.install_successfully(LONE)
    insert(machine, 1)
    machine.check_output("cd /root && dqlite-py snapshot save old.zip")
    insert(machine, 2)
    report = machine.check_output("cd /root && dqlite-py service restore old.zip")
    assert rows(machine) == [1]
    assert "dqlite-py service rejoin --server https://127.0.0.1:2379" in report
    assert "service install --server https://127.0.0.1:2379" in report
    assert "--cluster-reset" not in report
    (aside,) = re.findall(r"kept in (\S+)\. ", report)
    assert (machine.path / aside[1:] / "identity.json").exists()
    assert_owned_by_service(machine)


@pytest.mark.long
def test_a_refused_recovery_leaves_the_service_as_it_was(machine: SystemdMachine) -> None:
    machine.link_program()
    assert "is not installed" in refusal(machine, "/opt/dqlite-py/bin/dqlite-py service reset")
    machine.install_successfully(LONE)
    insert(machine, 1)
    machine.check_output(f"echo nothing >{ROOT_HOME}/bad.zip && dqlite-py snapshot save {ROOT_HOME}/good.zip")
    pid = machine.check_output("systemctl show -p MainPID dqlite-py")
    for command, text in {
        f"dqlite-py service restore {ROOT_HOME}/none.zip": "does not exist",
        f"dqlite-py service restore {ROOT_HOME}/good.zip --identity ''": "empty value",
        f"dqlite-py service restore {ROOT_HOME}/good.zip --until noon-ish": "noon-ish",
        f"dqlite-py service restore {ROOT_HOME}/bad.zip": "bad.zip",
        "dqlite-py service reset": "only voter",
        "dqlite-py service rejoin": "--server URL",
        REJOIN: "cannot reach the cluster",
        "dqlite-py service rejoin --server https://127.0.0.1:2379": "nothing was changed",
        "su -s /bin/sh -c '/usr/local/bin/dqlite-py service reset' nobody": "as root",
        "flock /etc/dqlite-py/lock dqlite-py service reset": "still running",
    }.items():
        assert text in refusal(machine, command), command
    assert machine.check_output("systemctl show -p MainPID dqlite-py") == pid  # it was not even stopped
    assert rows(machine) == [1]
    machine.check_output("systemctl stop dqlite-py")
    assert "remains stopped" in refusal(machine, "dqlite-py service reset")
    assert machine.service_state() == "inactive"


@pytest.mark.long
def test_a_restore_on_a_full_disk_keeps_the_data_and_can_be_repeated(machine: SystemdMachine) -> None:
    machine.check_output(f"mkdir -p {DATA} && mount -t tmpfs -o size=400m disk {DATA}")
    machine.install_successfully(LONE)
    insert(machine, 1)
    machine.check_output("dqlite-py sql app -c 'CREATE TABLE big AS SELECT randomblob(4000000)'")
    machine.check_output(f"dqlite-py snapshot save {ROOT_HOME}/old.zip")
    insert(machine, 2)
    machine.check_output(f"systemctl stop dqlite-py; ! cat /dev/zero >{DATA}/filler")
    refusal(machine, f"dqlite-py service restore {ROOT_HOME}/old.zip")
    machine.check_output(f"rm {DATA}/filler && systemctl start dqlite-py")
    assert rows(machine) == [1, 2]
    machine.check_output(f"dqlite-py service restore {ROOT_HOME}/old.zip")
    assert rows(machine) == [1]


@pytest.mark.long
def test_a_service_with_a_settings_file_is_restored(machine: SystemdMachine) -> None:
    (machine.path / "etc/edge.yaml").write_text(SETTINGS)
    machine.install_successfully("--config-file /etc/edge.yaml --address 127.0.0.1")
    insert(machine, 1)
    machine.check_output(f"dqlite-py snapshot save {ROOT_HOME}/old.zip")
    insert(machine, 2)
    machine.check_output(f"dqlite-py service restore {ROOT_HOME}/old.zip --bump-revision 1000")
    assert rows(machine) == [1]
    assert "in /etc/edge.yaml, set `server` to" in refusal(machine, REJOIN)


@pytest.mark.long
def test_encrypted_backups_restore_a_moment_and_a_new_machine(machine: SystemdMachine) -> None:
    pyrage = require_module("pyrage")
    identity = pyrage.x25519.Identity.generate()
    (machine.path / "root/key").write_text(f"{identity}\n")
    (machine.path / "root/key").chmod(0o600)
    (machine.path / "home/recipients").write_text(f"{identity.to_public()}\n")
    backups = f"{BACKUPS} --snapshot-dir /mnt/backups --snapshot-recipients {HOME}/recipients"
    machine.install_successfully(f"{LONE} {backups}")
    wait_for_backup(machine, "/mnt/backups")
    insert(machine, 1)
    moment = machine.check_output("TZ=EAST-5 date +%FT%T.%3N").strip()
    insert(machine, 2)
    machine.check_output(
        f"TZ=EAST-5 dqlite-py service restore /mnt/backups --until {moment} --identity {ROOT_HOME}/key"
    )
    assert rows(machine) == [1]
    insert(machine, 3)
    machine.check_output("dqlite-py-uninstall.sh --data && mv /mnt/backups /root")
    machine.install_successfully(
        f"{LONE} --restore {ROOT_HOME}/backups --restore-identity {ROOT_HOME}/key --snapshot-dir="
    )
    assert rows(machine) == [1, 3]
    assert machine.check_output("ls /var/lib/dqlite-py") == "data\ndata-snapshots\n"  # the copy of the key is gone
    machine.install_successfully("")


@pytest.fixture
def cluster(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[list[SystemdMachine]]:
    """Three services with the row 1, bootstrapped by the first server or by all three."""
    requires(*SYSTEMD_MACHINES)
    with booted(3, tmp_path) as machines:
        peers = ",".join(f"n{number}=https://10.0.0.{number}:2380" for number in (1, 2, 3))
        for number, machine in enumerate(machines, 1):
            role = "--cluster-init" if number == 1 else "--server https://10.0.0.1:2379"
            if getattr(request, "param", "") == "initial-cluster":
                machine.link_program()
                words = f"--initial-cluster {peers} {TOKEN} --address 10.0.0.{number}"
                machine.check_output(f"INSTALL_DQLITE_PY_SKIP_START=true {INSTALL} {words}")
                machine.check_output("systemctl start --no-block dqlite-py")
            else:
                machine.install_successfully(f"{role} {TOKEN} --address 10.0.0.{number}")
        assert_cluster_recovered(machines)
        insert(machines[0], 1)
        assert rows(machines[1]) == [1]
        yield machines


@pytest.mark.long
@pytest.mark.parametrize("cluster", ["cluster-init", "initial-cluster"], indirect=True)
def test_a_survivor_is_reset_and_the_others_rejoin(cluster: list[SystemdMachine]) -> None:
    first, survivor, third = cluster
    assert "was started again" in refusal(survivor, "dqlite-py service reset")
    assert "nothing was changed" in refusal(first, REJOIN.replace("0.2:", "0.3:"))
    # The server refuses both of these flags beside --server.
    if "--initial-cluster" in third.check_output("cat /etc/dqlite-py/flags"):
        third.check_output("dqlite-py service set --auto-rejoin")  # it stays stopped, or it would rejoin by itself
    else:
        first.check_output("dqlite-py service set --auto-restore --snapshot-dir /var/tmp/b --snapshot-schedule @daily")
    for machine in (first, third):
        machine.check_output("systemctl stop dqlite-py")
    survivor.reboot()  # it now waits for a quorum, and is never ready
    assert REJOIN in survivor.check_output("dqlite-py service reset")
    insert(survivor, 2)
    first.check_output("systemctl start --no-block dqlite-py")
    for machine in (first, third):
        assert "The previous data is kept" in machine.check_output(REJOIN)
        assert_owned_by_service(machine)
    first.install_successfully("")  # an upgrade does not bring --cluster-init back
    assert "--cluster-init" not in first.check_output("systemctl cat dqlite-py")
    assert_cluster_recovered(cluster)
    assert [rows(machine) for machine in cluster] == [[1, 2]] * 3


@pytest.mark.long
def test_a_rollback_survives_its_terminals_and_is_reported_until_it_ends(cluster: list[SystemdMachine]) -> None:
    first, chosen, last = cluster
    chosen.check_output(f"dqlite-py snapshot save {ROOT_HOME}/old.zip")
    insert(chosen, 2)
    for machine, command in ((chosen, f"dqlite-py service restore {ROOT_HOME}/old.zip"), (first, REJOIN)):
        machine.serve(f"/opt/dqlite-py/bin/python -uc '{SYSLOG}' >{ROOT_HOME}/syslog")
        # Killing `script` closes the terminal, as the end of an SSH session does.
        machine.check_output(f"""cd {ROOT_HOME}
            env --default-signal script -qfc 'exec {command}' output >/dev/null 2>&1 &
            timeout 60 sh -c 'until grep -qs "Waiting for" output; do sleep 0.2; done' && kill -KILL $!""")
        report = f"service {command.split()[2]}` is unfinished"
        assert refusal(machine, "dqlite-py status").count(report) == 1
        assert report in machine.run("dqlite-py service upgrade --dry-run").stderr
    last.check_output(REJOIN)
    assert_cluster_recovered(cluster)
    assert [rows(machine) for machine in cluster] == [[1]] * 3
    for machine in (chosen, first):
        search = f"grep 'dqlite-py-recovery: .*member of the recovered cluster' {ROOT_HOME}/syslog"
        eventually(lambda one=machine, text=search: not one.run(text).returncode, "the journal has the result", 60)
        assert "unfinished" not in machine.run("dqlite-py status").stderr


def interrupt(machine: SystemdMachine, command: str, random: Random, within_s: float) -> None:
    """Run a command, and end it at a random moment by a signal or a power loss."""
    fault, delay_s = random.choice(["INT", "KILL", "power"]), random.uniform(0.3, 1) * within_s
    signal = "INT" if fault == "INT" else "KILL"
    done = machine.run(f"timeout --signal={signal} {delay_s:.2f} {command}")
    print(command, fault, f"{delay_s:.2f}", done.returncode, done.stdout, done.stderr)
    if fault == "power":
        machine.reboot()


@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_interrupted_recoveries_end_in_one_cluster_with_the_right_rows(
    cluster: list[SystemdMachine], seed: int
) -> None:
    random, expected, duration_s = Random(seed), [1], 4.0
    cluster[0].check_output(f"dqlite-py snapshot save {ROOT_HOME}/old.zip")
    snapshot = (cluster[0].path / "root/old.zip").read_bytes()
    for number in range(2, 5):
        chosen, *others = random.sample(cluster, len(cluster))
        insert(chosen, number)
        expected.append(number)
        assert rows(chosen) == expected
        for machine in others:
            machine.check_output("systemctl disable --now dqlite-py")
        command = "dqlite-py service reset"
        if random.random() < 0.5:
            (chosen.path / "root/old.zip").write_bytes(snapshot)
            command, expected = f"dqlite-py service restore {ROOT_HOME}/old.zip", [1]
        interrupt(chosen, command, random, duration_s)
        started_s = time.monotonic()
        done = chosen.run(command)
        duration_s = time.monotonic() - started_s
        assert done.returncode == 0 or "only voter" in done.stderr, done
        chosen.wait_until_ready()
        rejoin = f"dqlite-py service rejoin --server https://10.0.0.{chosen.name[1:]}:2379"
        for machine in others:
            machine.check_output("systemctl enable dqlite-py")
            interrupt(machine, rejoin, random, duration_s / 2)
            done = machine.run(rejoin)
            assert done.returncode == 0 or "already rejoined" in done.stderr, done
            machine.wait_until_ready()
        assert_cluster_recovered(cluster)
        assert [rows(machine) for machine in cluster] == [expected] * 3
