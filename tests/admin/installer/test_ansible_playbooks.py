"""The playbooks meet operators' mistakes, on machines with the real package and a stand-in for k3s."""

from __future__ import annotations

import hashlib
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import yaml

from harness import released
from harness.systemd.k3s import invocation_id, prepare_k3s
from harness.systemd.machine import SystemdMachine, booted
from harness.systemd.networks import address_of, replace_hardware
from tests.admin.installer.control_node import FLAG_ERROR, MANAGED_MACHINES, MISTYPED_FLAG, PAGE, ControlNode
from tests.admin.installer.k3s_page import members
from tests.admin.installer.k3s_servers import without_download
from tests.admin.installer.packages import deb_of_checkout, deb_of_release, install_deb
from tests.admin.installer.services import TOKEN, assert_cluster_recovered, insert, rows
from tests.docs.pages import DOCS, code_blocks

pytestmark = [pytest.mark.process, pytest.mark.long, pytest.mark.timeout(3600), pytest.mark.requires(*MANAGED_MACHINES)]

STAND_IN = Path(__file__).with_name("k3s_stand_in.sh")
DOWNTIME = "-e dqlite_py_allow_downtime=true"


def prepare(control: ControlNode, machine: SystemdMachine) -> None:
    prepare_k3s(machine, "disable-agent: true\n")
    control.manage(machine)


@contextmanager
def managed(folder: Path, servers: int, agents: int = 0) -> Iterator[tuple[ControlNode, list[SystemdMachine]]]:
    with booted(servers + agents + 1, folder) as (*machines, own):
        control = ControlNode(own, deb_of_checkout(), STAND_IN)
        del control.variables["dqlite_py_k3s_images"]
        control.set_group("server", machines[:servers])
        control.set_group("agent", machines[servers:])
        for machine in machines:
            prepare(control, machine)
        yield control, machines


def flags(machine: SystemdMachine) -> set[str]:
    return set(machine.check_output("cat /proc/$(systemctl show --value -p MainPID dqlite-py)/cmdline").split("\0"))


def test_no_mistake_creates_a_second_cluster(tmp_path: Path) -> None:
    with managed(tmp_path, 3) as (control, machines):
        n1, n2, n3 = machines
        n1.check_output("systemctl stop ssh")
        assert "Cannot inspect n1" in control.refusal("site")
        assert "Cannot inspect n1" in control.refusal("site", "--limit n2")
        n1.check_output("systemctl start ssh")
        for victim in (n1, n2):  # the power fails during the creation, and during a join
            has_data = (victim.path / "var/lib/dqlite-py/data/identity.json").exists
            assert control.attempt("site", interrupt_if=has_data).code
            victim.reboot()
        control.run("site")
        assert_cluster_recovered(machines)
        insert(n3, 1)

        replace_hardware(n1)
        run = control.attempt("site")
        assert (run.code, run.changed) == (4, set())  # Ansible's code for an unreachable host
        prepare(control, n1)
        assert "member remove" in control.attempt("site", "--limit n1").errors
        n2.check_output("dqlite-py member remove n1")
        assert control.run("site", "--limit n1").changed == {"n1"}
        assert_cluster_recovered(machines)
        assert rows(n1) == [1]
        control.assert_converged()


def test_settings_change_on_one_machine_at_a_time_while_all_members_run(tmp_path: Path) -> None:
    with managed(tmp_path, 3) as (control, machines):
        n1, n2, n3 = machines
        control.variables["dqlite_py_environment"] = {"AWS_SECRET_ACCESS_KEY": os.urandom(16).hex()}
        control.variables["dqlite_py_flags"] = {"tls-san": ["a.test", "b.test"], "strict-reconfig-check": True}
        control.run("site")
        n2.check_output("dqlite-py service set --quota-backend-bytes 3000000000")
        control.assert_converged()

        control.variables["dqlite_py_flags"] = {"strict-reconfig-check": None}
        assert control.preview("site") == {"n1", "n2", "n3"}
        n3.check_output("systemctl stop dqlite-py")
        status = n3.run("dqlite-py status --cluster")
        assert "leader" in status.stdout
        assert "n3 is unreachable" in control.refusal("site", "--limit n1,n2")
        control.variables["dqlite_py_k3s_config"] = {"debug": True}
        assert "n3 is unreachable" in control.refusal("site", "--limit n1,n2")  # it writes none of k3s's files
        assert "tls-san has left dqlite_py_flags" in control.run("site", "--limit n3").output
        assert "--strict-reconfig-check=true" in flags(n1) - flags(n3)

        others = [invocation_id(n2), invocation_id(n3)]
        control.variables["dqlite_py_k3s_config"] = {"invalid": True}
        assert "journalctl" in control.attempt("site").errors
        assert [invocation_id(n2), invocation_id(n3)] == others
        control.variables |= yaml.safe_load(code_blocks(PAGE, "Change settings")[0].text)
        control.run("site")
        assert not {*map(invocation_id, machines)} & {"", *others}
        assert {"--snapshot-schedule=@hourly", "--quota-backend-bytes=3000000000"} <= flags(n2)


def test_a_crashing_k3s_stops_each_playbook_at_its_machine(tmp_path: Path) -> None:
    with managed(tmp_path, 3, 2) as (control, machines):
        _, n2, _, _, n5 = machines
        control.run("site")
        for group, victim in (("server", n2), ("agent", n5)):  # neither is the first of its group
            control.inventory[group]["vars"] = {"dqlite_py_k3s_config": MISTYPED_FLAG}
            assert FLAG_ERROR in control.failure_on(victim, "site", f"--limit {victim.name}")
            for playbook in ("site", "upgrade", "reboot"):
                assert FLAG_ERROR in control.failure_on(victim, playbook)
            del control.inventory[group]["vars"]
            assert control.run("site").changed == {victim.name}
        control.assert_converged()


def test_a_third_server_joins_before_the_others_restart(tmp_path: Path) -> None:
    with managed(tmp_path, 3) as (control, machines):
        n1, n2, n3 = machines
        n3.check_output("mv /usr/local/bin/python3 /usr/local/bin/hidden")
        control.set_group("server", [n1, n2])
        control.run("site")
        control.set_group("server", machines)
        n1.check_output("systemctl stop k3s")
        assert control.run("site", "--limit n1").changed == {"n1"}  # although the inspection of n3 fails
        n3.check_output("mv /usr/local/bin/hidden /usr/local/bin/python3")

        control.variables["dqlite_py_k3s_config"] = {"debug": True}
        n3.check_output(f"ip route add unreachable {address_of(n1)}")
        assert address_of(n1) in control.failure_on(n3, "site", "-e dqlite_py_start_timeout_s=30")
        n3.check_output(f"ip route delete unreachable {address_of(n1)}")
        assert control.run("site").changed == {"n1", "n2", "n3"}
        assert_cluster_recovered(machines)
        control.assert_converged()


def rebuild(package: Path, folder: Path, change: str) -> Path:
    """Return a package of the same name and version, whose program's directory a shell command has changed."""
    folder.mkdir()
    script = f'dpkg-deb -R "$0" tree && (cd tree/usr/lib/dqlite-py && {change}) && rm tree/DEBIAN/md5sums'
    subprocess.run(["sh", "-c", f"{script} && dpkg-deb -Znone -b tree {package.name}", package], cwd=folder, check=True)
    return folder / package.name


def test_a_rebuilt_package_is_installed_and_a_broken_one_reaches_one_server(tmp_path: Path) -> None:
    with managed(tmp_path, 3) as (control, machines):
        n1, n2, _ = machines
        package = deb_of_checkout()
        control.run("site")
        control.use_package(rebuild(package, tmp_path / "broken", "echo '#!/bin/false' >bin/dqlite-py"))
        assert "dpkg" in control.failure_on(n2, "upgrade", "--limit n2")
        assert "dpkg" in control.failure_on(n2, "upgrade")

        control.use_package(rebuild(package, tmp_path / "fixed", "touch fix"))
        assert control.run("upgrade").changed == {"n1", "n2", "n3"}
        assert all(machine.run("test -e /usr/lib/dqlite-py/fix").returncode == 0 for machine in machines)
        install_deb(n1, package)  # by hand, which the record must not hide
        assert control.run("upgrade").changed == {"n1"}
        n1.check_output("test -e /usr/lib/dqlite-py/fix")
        control.assert_converged("upgrade")


def publish_k3s(mirror: SystemdMachine, version: str) -> None:
    folder, binary = mirror.path / "mnt" / version, STAND_IN.read_text().replace("v1.0.0+k3s1", version)
    folder.mkdir()
    digest = hashlib.sha256(binary.encode()).hexdigest()
    for architecture, name in (("amd64", "k3s"), ("arm64", "k3s-arm64")):
        (folder / name).write_text(binary)
        (folder / f"sha256sum-{architecture}.txt").write_text(f"{'0' * 64}  k3s-images.txt\n{digest}  {name}\n")


def test_a_small_cluster_downloads_k3s_and_restarts_only_with_consent(tmp_path: Path) -> None:
    with managed(tmp_path, 2, 1) as (control, machines):
        agent, old, new = machines[-1], "v1.1.0+k3s1", "v1.2.0+k3s1"
        for version in (old, new):
            publish_k3s(agent, version)
        agent.check_output("busybox httpd -h /mnt")
        del control.variables["dqlite_py_k3s_binary"]
        control.variables["dqlite_py_k3s_releases_url"] = f"http://{address_of(agent)}"
        assert control.preview("site", f"--check -e dqlite_py_k3s_version={old}") == {"n1", "n2", "n3"}
        control.run("site", f"--limit n1 -e dqlite_py_k3s_version={old}")
        assert "dqlite_py_allow_downtime" in control.refusal("reboot")
        assert "dqlite_py.k3s.upgrade" in control.refusal("site", f"-e dqlite_py_k3s_version={new}")
        assert control.run("site").changed == {"n2", "n3"}
        assert all(old in machine.check_output("k3s --version") for machine in machines)

        control.variables["dqlite_py_k3s_version"] = new
        control.assert_converged()
        assert "dqlite_py_allow_downtime" in control.refusal("upgrade")
        assert control.run("upgrade", DOWNTIME).changed == {"n1", "n2", "n3"}
        assert all(new in machine.check_output("k3s --version") for machine in machines)
        assert control.run("reboot", DOWNTIME).rebooted == ["n1", "n2", "n3"]
        control.assert_converged()


def test_an_interrupted_upgrade_is_completed_and_the_check_works_meanwhile(tmp_path: Path) -> None:
    with managed(tmp_path, 3) as (control, machines):
        n1, n2, n3 = machines
        for machine in machines:
            install_deb(machine, deb_of_release(released.PREVIOUS))
            machine.check_output("install tests/admin/installer/k3s_stand_in.sh /usr/local/bin/k3s")
            role = "--cluster-init" if machine is n1 else "--server https://10.0.0.1:2379"
            machine.check_output(without_download(f"dqlite-py service install --k3s {role} {TOKEN}"))
        insert(n1, 1)
        assert control.run("reboot", "--limit n2").rebooted == ["n2"]
        log = n1.path / "var/lib/dpkg/updates"
        assert control.attempt("upgrade", interrupt_if=lambda: any(log.iterdir())).code
        n1.reboot()
        n1.wait_until_ready()
        control.run("upgrade", "--limit n1")

        check, _ = code_blocks(DOCS / "k3s-operations.md", "Reboot a machine")
        n1.check_output(check.text)
        n3.check_output("systemctl stop dqlite-py")
        assert n1.run(check.text).returncode == 1
        assert "n3" in control.refusal("upgrade", f"--limit n2 {DOWNTIME}")
        n3.check_output("systemctl start dqlite-py")
        assert control.run("upgrade").changed == {"n2", "n3"}
        assert_cluster_recovered(machines)
        assert len({row["dqlite_py_version"] for row in members(n2).values()}) == 1
        assert rows(n3) == [1]
        control.assert_converged()
