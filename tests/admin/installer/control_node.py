"""Runs the Ansible collection on a test machine, which manages the others over SSH.

Ansible never runs a playbook on the real machine: its network has only test machines, and so is its ``localhost``.
"""

from __future__ import annotations

import re
import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import yaml

from harness.processes import eventually
from harness.systemd.k3s import K3S_DATA, k3s_source
from harness.systemd.machine import UNITS, SystemdMachine
from harness.systemd.networks import address_of, connect, cut_power
from tests.admin.installer.packages import PACKAGE_TOOLS, WRITABLE_USR
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.docs.pages import DOCS, code_blocks
from tests.kit.requirements import program, require_module

# The requirements of a test that runs playbooks.
MANAGED_MACHINES = (
    *SYSTEMD_MACHINES,
    *PACKAGE_TOOLS,
    program("ssh", "openssh-client"),
    program("dropbear", "dropbear-bin", also_in=["/usr/sbin"]),
    program("busybox", "busybox-static"),
)
MISTYPED_FLAG = {"kubelet-arg+": ["no-such-flag=1"]}
FLAG_ERROR = "unknown flag: --no-such-flag"
PAGE = DOCS / "ansible.md"
PLAYBOOK_TIMEOUT_S = 2400.0
_DIRECTORY = "/mnt"
_PYTHON = "/opt/dqlite-py/bin/python -Xpycache_prefix=/var/cache/python"  # its packages are read-only
_REBOOT_REQUEST = "run/reboot-request"
_CONFIG = f"""\
[defaults]
host_key_checking = false
interpreter_python = /usr/local/bin/python3
log_path = {_DIRECTORY}/ansible.log
private_key_file = {_DIRECTORY}/key
timeout = 60
[ssh_connection]
pipelining = true
transfer_method = piped
ssh_args = -o ControlMaster=auto -o ControlPersist=600 -o ServerAliveInterval=20
"""
# Ansible recognizes a reboot by the boot ID, and the machines share the real kernel's.
_NEW_BOOT_ID = "cd /proc/sys/kernel/random && cat uuid >/run/boot_id && mount --bind /run/boot_id boot_id"
_SERVICES = {
    "ssh": f"ExecStartPre=sh -c '{_NEW_BOOT_ID}'\nExecStart=/usr/sbin/dropbear -F -R -s",
    "messages": "ExecStart=busybox syslogd -n -O /var/log/messages",  # modules log their arguments there
}


@dataclass
class Run:
    """The result of one playbook."""

    code: int
    output: str
    rebooted: list[str]

    @property
    def changed(self) -> set[str]:
        return set(re.findall(r"^(\w+) +: ok=\d+ +changed=[1-9]", self.output, re.MULTILINE))

    @property
    def errors(self) -> str:
        return "\n".join(re.findall(r"^fatal: .*?^}", self.output, re.MULTILINE | re.DOTALL))


class ControlNode:
    """A machine with the collection, and the manual's inventory in its form for offline use."""

    def __init__(self, machine: SystemdMachine, package: Path, k3s: Path) -> None:
        require_module("ansible")
        self.machine, self.folder = machine, machine.path / _DIRECTORY[1:]
        self.managed: dict[str, SystemdMachine] = {}
        install, inventory, _ = code_blocks(PAGE, "Set up a cluster")
        self.inventory = yaml.safe_load(inventory.text)
        self.variables = self.inventory["all"]["vars"]
        del self.variables["dqlite_py_k3s_version"]
        self.variables |= yaml.safe_load(code_blocks(PAGE, "Offline use")[0].text)
        self.use_package(package)
        shutil.copy(k3s, self.folder / "k3s")
        shutil.copy(k3s_source() / "install.sh", self.folder / "k3s-install.sh")
        (self.folder / "k3s-airgap-images-amd64.tar.zst").touch()  # only k3s's bundled containerd would read it
        (self.folder / "ansible.cfg").write_text(_CONFIG)
        machine.link_program()  # its Python has the packages of the tests
        for name in ("galaxy", "playbook"):
            command = machine.path / f"local/ansible-{name}"
            command.write_text(f"#!{_PYTHON}\nfrom ansible.cli.{name} import main\nmain()\n")
            command.chmod(0o755)
        machine.check_output(f"ssh-keygen -q -t ed25519 -N '' -f {_DIRECTORY}/key && {install.text.strip()} </dev/null")

    def use_package(self, package: Path) -> None:
        shutil.copy(package, self.folder)
        self.variables["dqlite_py_package"] = f"{{{{ inventory_dir }}}}/{package.name}"

    def set_group(self, group: str, machines: Sequence[SystemdMachine]) -> None:
        self.inventory[group]["hosts"] = {one.name: {"ansible_host": address_of(one)} for one in machines}

    def manage(self, machine: SystemdMachine) -> None:
        """Give a machine an SSH server, a system log, and a ``shutdown`` that only asks the test for a reboot."""
        for name, commands in _SERVICES.items():
            unit = f"[Service]\n{commands}\n[Install]\nWantedBy=multi-user.target\n"
            (machine.path / UNITS / f"{name}.service").write_text(unit)
        machine.check_output(WRITABLE_USR)
        machine.check_output(f"""set -e
            rm -f /usr/sbin/shutdown
            printf '#!/bin/sh\\ntouch /{_REBOOT_REQUEST}\\n' >/usr/sbin/shutdown
            chmod +x /usr/sbin/shutdown
            mkdir -p ~root/.ssh /etc/dropbear
            echo '{(self.folder / "key.pub").read_text()}' >~root/.ssh/authorized_keys
            echo /bin/bash >/etc/shells
            systemctl enable --now {" ".join(_SERVICES)}
        """)
        self.managed[machine.name] = machine

    def attempt(self, playbook: str, options: str = "", interrupt_if: Callable[[], bool] = bool) -> Run:
        """Run the manual's command with -vvv, reboot the machines that ask for it, and check the logs for tokens."""
        (command,) = (one.text.strip() for one in code_blocks(PAGE) if f"dqlite_py.k3s.{playbook}" in one.text)
        (self.folder / "inventory.yml").write_text(yaml.safe_dump(self.inventory, sort_keys=False))
        rebooted, start_s = [], time.monotonic()
        process = self.machine.spawn(f"cd {_DIRECTORY} && {command} -vvv --diff {options} </dev/null >output 2>&1")

        def has_ended() -> bool:
            due = [one for one in self.managed.values() if (one.path / _REBOOT_REQUEST).exists()]
            assert len(due) <= 1
            for machine in due:
                _reboot(machine)
                rebooted.append(machine.name)
            return process.poll() is not None or interrupt_if()

        try:
            eventually(has_ended, f"{playbook} ends", PLAYBOOK_TIMEOUT_S, 0.2)
        finally:
            self.machine.reboot()  # this ends Ansible and its SSH connections
            process.communicate()
        run = Run(process.returncode, (self.folder / "output").read_text(), rebooted)
        print(
            f"{playbook} {options}: exit {run.code}, changed {sorted(run.changed)}, {time.monotonic() - start_s:.0f} s"
        )
        self._assert_no_secret_is_logged()
        return run

    def run(self, playbook: str, options: str = "") -> Run:
        """Run a playbook that must succeed."""
        run = self.attempt(playbook, options)
        assert run.code == 0, run.errors or run.output[-5000:]
        return run

    def preview(self, playbook: str, options: str = "--check") -> set[str]:
        """Run a playbook that must succeed without any effect, and return the hosts for which it reports changes."""
        with self.unchanged():
            run = self.run(playbook, options)
        return run.changed

    def assert_converged(self, playbook: str = "site") -> None:
        assert self.preview(playbook, "") == set(), f"see {self.folder / 'output'}"

    def refusal(self, playbook: str, options: str = "") -> str:
        """Run a playbook that must fail without any effect, and return its errors."""
        with self.unchanged():
            run = self.attempt(playbook, f"-e dqlite_py_quorum_timeout_s=1 {options}")
        assert (bool(run.code), run.changed, run.rebooted) == (True, set(), [])
        return run.errors

    def failure_on(self, machine: SystemdMachine, playbook: str, options: str = "") -> str:
        """Run a playbook that must fail without any effect on other machines, and return its errors."""
        with self.unchanged(except_for=machine):
            run = self.attempt(playbook, options)
        assert run.code, run.output[-5000:]
        assert re.findall(r"^(\w+) +: ok=.* failed=1", run.output, re.MULTILINE) == [machine.name], run.errors
        return run.errors

    @contextmanager
    def unchanged(self, *, except_for: SystemdMachine | None = None) -> Iterator[None]:
        """Assert that the block changes no file and restarts no unit on the managed machines."""
        before = self._state(except_for)
        yield
        differences = {*before} ^ {*self._state(except_for)}
        assert not differences, sorted(differences)

    def _state(self, except_for: SystemdMachine | None) -> list[str]:
        """Return the start of each unit, and the checksums of the settings and programs."""
        files = "/etc/dqlite-py /etc/rancher /etc/systemd /usr/local/bin /var/cache/ansible-* /var/lib/dpkg/status"
        units = "systemctl show -p Id,InvocationID dqlite-py dqlite-py.proxy k3s k3s-agent"
        command = f"{units}; find {files} -type f -exec cksum {{}} + | sort"
        machines = [one for one in self.managed.values() if one is not except_for]
        return [f"{one.name}: {line}" for one in machines for line in one.run(command).stdout.split("\n")]

    def _assert_no_secret_is_logged(self) -> None:
        roots = [machine.path for machine in self.managed.values()]
        files = [root / name for root in roots for name in ("etc/dqlite-py/token", f"{K3S_DATA}/token")]
        secrets = {file.read_text().strip().rpartition(":")[2] for file in files if file.exists()} - {""}
        secrets.update(self.variables.get("dqlite_py_environment", {}).values())
        logs = [self.folder / "output", self.folder / "ansible.log"]
        logs += (log for root in roots for log in (root / "var/log").rglob("*") if log.is_file())
        assert any(b"machine_info" in log.read_bytes() for log in logs if log.name == "messages")
        leaks = [log for log in logs for secret in secrets if secret.encode() in log.read_bytes()]
        assert not leaks, leaks


def _reboot(machine: SystemdMachine) -> None:
    address = address_of(machine)
    machine.check_output("systemctl stop 'k3s*' 'dqlite-py*' && systemctl stop ssh")
    cut_power(machine)
    connect(machine, address)
    machine.boot()
