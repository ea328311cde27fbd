"""The smoke test and the harness of the release check work on Debian 13, which has only cgroup v2."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys

import pytest

from harness import REPOSITORY
from harness.emulation.architectures import X86_64
from harness.emulation.machine import Specification, emulated
from harness.systemd.k3s import k3s_program, k3s_source
from harness.toolchains import BUILD_TIMEOUT_S
from tests.admin.installer.packages import package_of_checkout
from tests.scenarios.machines.requirements import MARKERS

pytestmark = MARKERS

PACKAGES = ("containerd", "containernetworking-plugins", "curl", "ipset", "iptables", "libstdc++6", "python3", "runc")
PYTHON_VERSION = "3.13"
SMOKE_TEST = "sh /srv/checkout/deploy/packages/smoke-test.sh /mnt/*.deb"
PROBE = "env --chdir=/srv/checkout python3 -m tests.scenarios.machines.harness_probe"


def copy_harness(machine):
    """Copy the checkout to /srv/checkout, and install the packages that its harness imports."""
    files = machine.folder / "files"
    for name in ("deploy", "dqlite_py", "harness", "tests"):
        shutil.copytree(REPOSITORY / name, files / "srv/checkout" / name, ignore=shutil.ignore_patterns("__pycache__"))
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--upgrade", "--no-compile", "--only-binary=:all:"]
    pip += [
        f"--python-version={PYTHON_VERSION}",
        f"--target={files}/usr/local/lib/python{PYTHON_VERSION}/dist-packages",
    ]
    for what in (f"--requirement={REPOSITORY}/dqlite_py/requirements/runtime.txt", f"pytest=={pytest.__version__}"):
        subprocess.run([*pip, what], check=True, timeout=BUILD_TIMEOUT_S)
    shutil.make_archive(machine.shared / "files", "tar", files)
    machine.check_output("tar --extract --no-overwrite-dir --file=/mnt/files.tar --directory=/")


def share_k3s_source(machine):
    """The harness asks Go for this directory. The machine has no Go, so a script responds."""
    shutil.copytree(k3s_source(), machine.shared / "k3s")
    (machine.shared / "go").write_text(f"#!/bin/sh\necho '{json.dumps({'Dir': '/mnt/k3s'})}'\n")
    machine.check_output("install /mnt/go /usr/local/bin")


@pytest.fixture(scope="module")
def machine():
    """A machine that has passed the smoke test, and whose service is stopped."""
    package = package_of_checkout("deb", architecture=X86_64.name)
    with emulated(Specification(X86_64, memory_mb=3072, further_packages=PACKAGES)) as (machine,):
        machine.share(package)
        copy_harness(machine)
        machine.check_output(f"{SMOKE_TEST}; systemctl stop dqlite-py")
        yield machine


def test_the_smoke_test_refuses_a_machine_with_an_installation(machine):
    done = machine.run(SMOKE_TEST)
    assert (done.returncode, done.stdout) == (1, "")
    assert "/etc/dqlite-py" in done.stderr


def test_the_harness_limits_memory_and_cpu_time(machine):
    machine.check_output(f"{PROBE} limit_resources")


def test_the_harness_runs_a_k3s_node_with_a_pod(machine):
    k3s = machine.share(k3s_program(build=True))
    share_k3s_source(machine)
    machine.check_output("modprobe --all br_netfilter overlay")  # a node may not load modules
    machine.check_output(f"systemd-run --scope --property=Delegate=yes {PROBE} run_k3s_node {k3s}")
