"""Debian's ufw and firewalld on a test machine, where they filter only its own network namespace.

The packages are downloaded and unpacked. Installing them would start a firewall on the real machine.
"""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

from harness.processes import eventually
from harness.systemd.machine import SystemdMachine
from harness.toolchains import NotBuilt, cached_directory, digest_of_files
from tests.admin.installer.packages import copy_package

DOWNLOAD_TIMEOUT_S = 600.0
START_TIMEOUT_S = 120.0
# The system bus of the machine, through which firewall-cmd reaches the daemon.
BUS = """\
<busconfig>
  <type>system</type>
  <listen>unix:path=/run/dbus/system_bus_socket</listen>
  <policy user="root"><allow own="*"/><allow send_destination="*"/><allow receive_sender="*"/></policy>
</busconfig>
"""


def start_firewall(machine: SystemdMachine, name: str) -> None:
    """Start ``ufw`` or ``firewalld`` with Debian's default rules. Raises NotBuilt."""
    for package in _packages(name).glob("*.deb"):
        archive = f"dpkg-deb --fsys-tarfile {copy_package(machine, package)}"
        machine.check_output(f"set -o pipefail; {archive} | tar --extract --keep-directory-symlink --directory /")
    machine.check_output("ln -sf /bin/true /usr/sbin/modprobe")  # the kernel is that of the real machine
    shutil.copy("/etc/protocols", machine.path / "etc")
    {"ufw": _start_ufw, "firewalld": _start_firewalld}[name](machine)


def _start_ufw(machine: SystemdMachine) -> None:
    machine.check_output("cp /usr/share/ufw/iptables/*.rules /usr/share/ufw/ufw.conf /etc/ufw && ufw --force enable")


def _start_firewalld(machine: SystemdMachine) -> None:
    (machine.path / "etc/bus.conf").write_text(BUS)
    machine.check_output("mkdir /run/dbus && ln -sfn /run /var/run && dbus-daemon --fork --config-file /etc/bus.conf")
    machine.serve("firewalld --nofork --nopid --log-target console &>/var/log/units/firewalld.log")
    eventually(lambda: machine.run("firewall-cmd --state").returncode == 0, "firewalld runs", START_TIMEOUT_S, 1.0)


def _packages(name: str) -> Path:
    """Return a directory with a package, and with those of its dependencies that the real machine lacks."""

    def download(folder: Path) -> None:
        (folder / "partial").mkdir()
        words = ["apt-get", "install", "--download-only", "--reinstall", "--no-install-recommends", "--yes", name]
        options = [f"--option=Dir::Cache::archives={folder}", "--option=Debug::NoLocking=true"]
        done = subprocess.run(words + options, capture_output=True, text=True, timeout=DOWNLOAD_TIMEOUT_S, check=False)
        if done.returncode:
            raise NotBuilt(f"apt:{name}", f"apt-get failed: {done.stderr[-200:]}")

    return cached_directory(f"apt-{name}-{digest_of_files([Path('/var/lib/dpkg/status')], '')}", download)
