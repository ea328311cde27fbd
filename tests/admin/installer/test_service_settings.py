"""``dqlite-py service install``, ``set``, ``upgrade`` and ``uninstall`` on services that real systemd runs."""

from __future__ import annotations

from itertools import count
from pathlib import Path

import pytest

from dqlite_py.admin.installer.flags import read_flags
from dqlite_py.admin.installer.provision import CertificateRequest
from harness.released import COMMITS
from harness.systemd.machine import INSTALL, SystemdMachine, booted
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.admin.installer.sandbox_paths import LONE
from tests.admin.installer.services import (
    DATA,
    TOKEN,
    assert_cluster_recovered,
    insert,
    refusal,
    rows,
    run_steps,
    use_current_program,
    use_released_program,
)
from tests.kit.requirements import requires

SCHEDULE = "--snapshot-schedule=@daily"
STATE = "cat /etc/dqlite-py/{flags,token,ca.crt}; systemctl cat dqlite-py; systemctl show -p MainPID dqlite-py"


def running_flags(machine: SystemdMachine) -> set[str]:
    return {*machine.check_output("cat /proc/$(systemctl show -p MainPID --value dqlite-py)/cmdline").split("\0")}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_saved_flags_read_the_same_from_any_editor(encoding: str, tmp_path: Path) -> None:
    (tmp_path / "flags").write_bytes("--cluster-init\r\n\r\n--name=é b\r\n".encode(encoding))
    assert read_flags(tmp_path / "flags") == ("--cluster-init", "--name=é b")


@pytest.mark.process
def test_single_settings_are_changed_and_the_others_stay(machine: SystemdMachine) -> None:
    machine.link_program()
    # The server's own check must not see the token variable beside --token-file.
    machine.check_output(f"DQLITE_PY_TOKEN={TOKEN.split()[1]} {INSTALL} {LONE} {SCHEDULE} --log-level debug")
    machine.check_output("dqlite-py service set --snapshot-changes 1m --unset log-level")
    assert {SCHEDULE, "--snapshot-changes=1m"} <= running_flags(machine)
    assert "--log-level=debug" not in running_flags(machine)
    machine.install_successfully(f"{LONE} --max-txn-ops 99")
    assert {SCHEDULE, "--snapshot-changes=1m", "--max-txn-ops=99"} <= running_flags(machine)
    machine.install_successfully("--unset max-txn-ops")
    assert {SCHEDULE, "--max-txn-ops=99"} & running_flags(machine) == {SCHEDULE}


@pytest.mark.process
@pytest.mark.long
def test_a_refused_change_leaves_the_service_as_it_was(machine: SystemdMachine) -> None:
    machine.link_program()
    assert "is not installed" in refusal(machine, "/opt/dqlite-py/bin/dqlite-py service set --log-level debug")
    machine.install_successfully(f"--cluster-init --name edge-1 {SCHEDULE}")
    before = machine.check_output(STATE)
    for words, text in {
        "set": "--unset",
        "set --unset log-level": "no such flag",
        "set --unset cluster-init": "--server",
        "set --election-timeout 3": "--election-timeout",
        "set --snapshot-schedule never": "--snapshot-schedule",
        "set --snapshot-dir /mnt": "cannot write to /mnt",
        "set --token x": "--token",
        "set --instance sql --log-level debug": "dqlite-py-sql.service is not installed",
        "uninstall --instance ''": "--instance",
        "undo-migration": "nothing to undo",
        "install --k3s --k3s-installer /nowhere": "/nowhere",
    }.items():
        assert text in refusal(machine, f"dqlite-py service {words}"), words
    assert "still running" in refusal(machine, "flock /etc/dqlite-py/lock dqlite-py service install")
    assert machine.check_output(STATE) == before

    # A stopped service stays stopped, and keeps its address although the machine has another now.
    machine.check_output("systemctl stop dqlite-py && ip route replace default via 10.0.0.250")
    machine.check_output("ip address add 10.0.0.77/32 dev lo && ip route replace default via 10.0.0.250 src 10.0.0.77")
    machine.check_output("dqlite-py service set --log-level debug")
    assert machine.service_state() == "inactive"
    assert "10.0.0.77" not in machine.check_output("systemctl cat dqlite-py")
    assert "member remove edge-1" in machine.check_output("dqlite-py-uninstall.sh")


@pytest.mark.process
@pytest.mark.long
@pytest.mark.parametrize("token", [TOKEN, ""], ids=["same token", "another token"])
def test_a_member_of_another_cluster_is_refused_until_its_data_is_moved(token: str, tmp_path: Path) -> None:
    requires(*SYSTEMD_MACHINES)
    with booted(2, tmp_path) as machines:
        first, second = machines
        first.install_successfully(f"--cluster-init {TOKEN}")
        second.install_successfully(f"--cluster-init {token}")
        insert(first, 1)
        before, join = second.check_output(STATE), f"--server https://10.0.0.1:2379 {TOKEN}"
        assert DATA in refusal(second, f"{INSTALL} {join}")
        assert "cannot reach" in refusal(second, f"{INSTALL} --server https://10.0.0.1:9 {TOKEN}")
        listed = "n1=https://10.0.0.1:2380,n2=https://10.0.0.2:2380"
        assert DATA in refusal(second, f"{INSTALL} --initial-cluster {listed} {TOKEN}")
        assert second.check_output(STATE) == before

        second.check_output(f"systemctl stop dqlite-py && mkdir /mnt/old && mv {DATA}/* /mnt/old")
        second.install_successfully(join)
        second.install_successfully(join)
        assert_cluster_recovered(machines)
        assert rows(second) == [1]


@pytest.mark.process
@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("role", ["--cluster-init --restore /mnt/old.zip", f"--server https://10.0.0.1:2379 {TOKEN}"])
def test_an_installation_that_is_interrupted_at_any_step_can_be_repeated(role: str, tmp_path: Path) -> None:
    requires(*SYSTEMD_MACHINES)
    with booted(2, tmp_path) as (first, machine):
        first.install_successfully(f"--cluster-init {TOKEN}")
        insert(first, 1)
        first.check_output("dqlite-py snapshot save /mnt/old.zip")
        for steps in count(1):
            machine.lose_disk()
            machine.link_program()
            (machine.path / "mnt/old.zip").write_bytes((first.path / "mnt/old.zip").read_bytes())
            if run_steps(machine, steps, f"install {role}"):
                break
            machine.reboot()
            machine.install_successfully(role)
            assert rows(machine) == [1], steps
            if "--server" in role:
                first.check_output("dqlite-py member remove n2")
        assert steps > 10


@pytest.mark.process
@pytest.mark.long
def test_an_installation_on_a_full_disk_names_the_cause_and_can_be_repeated(machine: SystemdMachine) -> None:
    machine.link_program()
    machine.check_output("mkdir /etc/dqlite-py && mount -t tmpfs -o size=64k,mode=755 disk /etc/dqlite-py")
    machine.check_output("! cat /dev/zero >/etc/dqlite-py/filler")
    assert "No space left" in refusal(machine, f"{INSTALL} {LONE}")
    machine.check_output("rm /etc/dqlite-py/filler")
    machine.install_successfully(LONE)
    insert(machine, 1)


@pytest.mark.process
@pytest.mark.long
@pytest.mark.parametrize("upgrade", [INSTALL, "dqlite-py service upgrade --all"], ids=["script", "command"])
@pytest.mark.parametrize("release", COMMITS[1:])
def test_a_released_service_is_upgraded_in_place(machine: SystemdMachine, release: str, upgrade: str) -> None:
    machine.link_program()
    use_released_program(machine, release)
    old_script = "INSTALL_DQLITE_PY_PROGRAM=/opt/dqlite-py sh /opt/released/install.sh"
    machine.check_output(f"{old_script} --cluster-init --snapshot-schedule '0 */12 * * *' --tls-san db.example.org")
    machine.check_output("echo GREETING=hello >>/etc/dqlite-py/environment")
    insert(machine, 1)
    kept = "cat /etc/dqlite-py/{flags,token,ca.crt,environment}"
    before, flags = machine.check_output(kept), running_flags(machine)
    use_current_program(machine)
    machine.check_output(upgrade)
    assert (machine.check_output(kept), running_flags(machine)) == (before, flags | {"--follow-address"})
    assert machine.check_output("dqlite-py --version").split()[-1] in machine.check_output("dqlite-py status")
    assert rows(machine) == [1]


def test_a_pending_request_for_certificates_keeps_the_form_of_every_release() -> None:
    saved = ["--owner=dqlite-py", "--name=n2", "--peer-url=", "--server=https://10.0.0.1:2379", "--initial-cluster="]
    saved += ["--initial-cluster-state=", "--retire=old", "--can-resume", "--data-dir=/data", "/etc/x", "n2", "::1"]
    request = CertificateRequest.parse(saved)
    assert (request.folder, request.hosts, request.retire) == ("/etc/x", ["n2", "::1"], ["old"])
    assert (request.server, request.can_resume, request.witness) == ("https://10.0.0.1:2379", True, False)
    assert sorted(request.as_arguments()) == sorted(saved)
    assert CertificateRequest.parse(request.as_arguments()) == request
