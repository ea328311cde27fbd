"""The .deb and the .rpm, installed by dpkg and rpm on machines with systemd and without a network."""

from __future__ import annotations

import json
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest

from dqlite_py.version import RELEASE
from harness import released
from harness.processes import eventually
from harness.systemd.machine import SystemdMachine, booted
from tests.admin.installer.packages import PACKAGE_TOOLS, Format, copy_package, package_of_checkout
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.admin.installer.services import TOKEN, assert_cluster_recovered, insert, rows, use_released_program
from tests.docs.pages import DOCS, code_blocks
from tests.kit.requirements import program, requires

pytestmark = [
    pytest.mark.process,
    pytest.mark.long,
    pytest.mark.timeout(1800),
    pytest.mark.requires(*SYSTEMD_MACHINES, *PACKAGE_TOOLS),
]

PROGRAM = "/usr/lib/dqlite-py"
NEXT_VERSION = "99.0.0"
SETTINGS = "--snapshot-schedule @daily --quota-backend-bytes 123456789"
SAVED_FILES = "cd /etc/dqlite-py && sha256sum flags environment token ca.* client.* server.* peer.*"


@dataclass(frozen=True)
class PackageTool:
    """dpkg or rpm, run with the commands of docs/installation.md."""

    kind: Format
    name: str

    def command(self, heading: str) -> str:
        (block,) = (one for one in code_blocks(DOCS / "installation.md", heading) if one.text.startswith(self.name))
        return block.text

    def try_install(self, machine: SystemdMachine, package: Path) -> subprocess.CompletedProcess[str]:
        path = Path(copy_package(machine, package))
        done = machine.run(f"cd {path.parent} && {self.command('Install a package')}")
        machine.check_output(f"rm {path}")
        return done

    def install(self, machine: SystemdMachine, package: Path) -> None:
        done = self.try_install(machine, package)
        # rpm exits with 0 even if a script of the package has failed.
        assert done.returncode == 0 and "scriptlet failed" not in done.stderr, f"{done}{machine.logs()}"

    def remove(self, machine: SystemdMachine) -> None:
        machine.check_output(self.command("Remove the package"))

    def changed_files(self, machine: SystemdMachine) -> str:
        return machine.check_output(f"{self.name} --verify dqlite-py")


DPKG = PackageTool("deb", "dpkg")
RPM = PackageTool("rpm", "rpm")


@pytest.fixture(params=[DPKG, RPM], ids=lambda tool: tool.kind)
def tool(request: pytest.FixtureRequest) -> PackageTool:
    requires(program(request.param.name, request.param.name))
    return request.param


def running_version(machine: SystemdMachine) -> str:
    """Return the version that the local server reports."""
    (row,) = json.loads(machine.check_output("dqlite-py status -o json"))
    return row["dqlite_py_version"]


def running_program(machine: SystemdMachine) -> str:
    """Return the file that the service's process executes; it ends in "(deleted)" if it was replaced."""
    return machine.check_output("readlink /proc/$(systemctl show --value -p MainPID dqlite-py)/exe").strip()


def assert_runs_package_with_settings(machine: SystemdMachine) -> None:
    assert running_program(machine) == f"{PROGRAM}/lib/dqlite-py"
    words = machine.check_output("cat /proc/$(systemctl show --value -p MainPID dqlite-py)/cmdline").split("\0")
    assert {"--snapshot-schedule=@daily", "--quota-backend-bytes=123456789"} <= {*words}


def install_release(machine: SystemdMachine, commit: str, words: str) -> None:
    """Install a service with the install.sh and the program of a release, in /opt/dqlite-py."""
    machine.link_program()
    use_released_program(machine, commit)
    machine.check_output(f"cd / && INSTALL_DQLITE_PY_PROGRAM=/opt/dqlite-py sh /opt/released/install.sh {words}")


def test_upgrade_and_removal_keep_the_data_and_settings(tool: PackageTool, machine: SystemdMachine) -> None:
    first, second = package_of_checkout(tool.kind), package_of_checkout(tool.kind, NEXT_VERSION)
    tool.install(machine, first)
    assert machine.check_output("command -v dqlite-py") == "/usr/bin/dqlite-py\n"
    assert RELEASE in machine.check_output("su -s /bin/sh -c 'dqlite-py --version' nobody")
    assert ".TH" in machine.check_output("zcat /usr/share/man/man1/dqlite-py-service-install.1.gz")
    manual = "cd /usr/share/doc/dqlite-py && cat deploy/prometheus-alerts.yaml docs/disaster-recovery.md"
    assert "dqlite-py service reset" in machine.check_output(f"su -s /bin/sh -c '{manual}' nobody")
    assert machine.service_state() == "inactive"
    # The shell remembers /usr/bin/dqlite-py, which must then pass the client certificate.
    machine.check_output(f"dqlite-py service install --cluster-init {SETTINGS} && dqlite-py status")
    machine.check_output("echo AWS_REGION=eu-west-1 >>/etc/dqlite-py/environment")
    insert(machine, 1)
    saved = machine.check_output(SAVED_FILES)
    assert tool.changed_files(machine) == ""

    tool.install(machine, second)
    assert running_version(machine) == NEXT_VERSION
    assert_runs_package_with_settings(machine)
    insert(machine, 2)

    tool.remove(machine)
    assert machine.service_state() == "inactive"
    gone = f"{PROGRAM} /usr/bin/dqlite-py* /usr/local/bin/dqlite-py* /etc/systemd/system/dqlite-py.service"
    assert machine.run(f"ls -d {gone}").stdout == ""
    assert machine.check_output(SAVED_FILES) == saved

    tool.install(machine, first)
    assert_runs_package_with_settings(machine)
    assert rows(machine) == [1, 2]


def test_an_upgrade_that_a_power_loss_interrupts_can_be_repeated(tool: PackageTool, machine: SystemdMachine) -> None:
    first, second = package_of_checkout(tool.kind), package_of_checkout(tool.kind, NEXT_VERSION)
    tool.install(machine, first)
    machine.check_output(f"dqlite-py service install --cluster-init {SETTINGS}")
    insert(machine, 1)
    machine.serve(f"cd {Path(copy_package(machine, second)).parent} && {tool.command('Install a package')}")
    packages = machine.path / "usr.upper/lib/dqlite-py/lib/python3/dist-packages"
    eventually(lambda: any(packages.glob(f"dqlite_py-{NEXT_VERSION}*")), "half of the files are unpacked", 600.0)
    machine.reboot()

    tool.install(machine, second)
    assert_runs_package_with_settings(machine)
    assert running_version(machine) == NEXT_VERSION
    assert tool.changed_files(machine) == ""
    assert rows(machine) == [1]


def test_installing_the_same_version_again_leaves_a_stopped_member_stopped(
    tool: PackageTool, machine: SystemdMachine
) -> None:
    package = package_of_checkout(tool.kind)
    tool.install(machine, package)
    machine.check_output(f"dqlite-py service install --cluster-init {SETTINGS} && systemctl stop dqlite-py")
    tool.install(machine, package)
    assert machine.service_state() == "inactive"
    machine.check_output("test -L /etc/systemd/system/multi-user.target.wants/dqlite-py.service")
    machine.check_output("systemctl start dqlite-py")
    assert_runs_package_with_settings(machine)


def test_a_member_keeps_serving_if_the_policy_forbids_its_restart(machine: SystemdMachine) -> None:
    package = package_of_checkout("deb")
    DPKG.install(machine, package)
    machine.check_output(f"dqlite-py service install --cluster-init {SETTINGS}")
    machine.check_output("echo 'exit 101' >/usr/sbin/policy-rc.d && chmod +x /usr/sbin/policy-rc.d")
    done = DPKG.try_install(machine, package)
    assert done.returncode == 0
    assert "systemctl try-restart dqlite-py.service" in done.stdout
    insert(machine, 1)
    machine.check_output("dqlite-py status && dqlite-py snapshot save /var/tmp/saved.zip")
    assert running_program(machine).endswith("(deleted)")
    machine.check_output("systemctl try-restart dqlite-py.service")
    assert_runs_package_with_settings(machine)
    assert rows(machine) == [1]


def test_an_upgrade_on_a_full_disk_can_be_repeated(tool: PackageTool, machine: SystemdMachine) -> None:
    first, second = package_of_checkout(tool.kind), package_of_checkout(tool.kind, NEXT_VERSION)
    copy_package(machine, first)
    machine.check_output(f"mkdir {PROGRAM} && mount -t tmpfs -o size=600m,mode=755 none {PROGRAM}")
    tool.install(machine, first)
    machine.check_output(f"dqlite-py service install --cluster-init {SETTINGS}")
    insert(machine, 1)
    machine.check_output(f"fallocate -l $(($(df --output=avail -B1 {PROGRAM} | tail -1) - 20000000)) {PROGRAM}/filler")
    assert tool.try_install(machine, second).returncode != 0
    assert tool.changed_files(machine) == ""
    assert running_version(machine).startswith(RELEASE)
    insert(machine, 2)

    machine.check_output(f"rm {PROGRAM}/filler")
    tool.install(machine, second)
    assert running_version(machine) == NEXT_VERSION
    assert rows(machine) == [1, 2]


@pytest.mark.parametrize("commit", [released.SECOND, released.THIRD], ids=["0.2.0", "0.3.0"])
def test_the_package_takes_over_a_service_of_install_sh(
    tool: PackageTool, commit: str, machine: SystemdMachine
) -> None:
    install_release(machine, commit, f"--cluster-init {SETTINGS}")
    insert(machine, 1)
    credentials = "cd /etc/dqlite-py && sha256sum token ca.crt client.*"
    saved = machine.check_output(credentials)
    assert not running_program(machine).startswith(PROGRAM)

    tool.install(machine, package_of_checkout(tool.kind))
    assert_runs_package_with_settings(machine)
    assert machine.check_output(credentials) == saved
    machine.check_output("rm -r /opt/dqlite-py /opt/released && systemctl restart dqlite-py")
    assert running_version(machine).startswith(RELEASE)
    insert(machine, 2)
    assert rows(machine) == [1, 2]


def test_the_package_upgrades_a_cluster_of_the_previous_release_one_member_at_a_time(tmp_path: Path) -> None:
    package = package_of_checkout("deb")
    with booted(3, tmp_path) as machines:
        for machine in machines:
            role = "--cluster-init" if machine is machines[0] else "--server https://10.0.0.1:2379"
            install_release(machine, released.PREVIOUS, f"{role} {TOKEN} {SETTINGS}")
        for number, machine in enumerate(machines):
            DPKG.install(machine, package)
            assert_runs_package_with_settings(machine)
            insert(machines[number - 1], number)
        assert_cluster_recovered(machines)
        assert [rows(machine) for machine in machines] == [[0, 1, 2]] * 3
