"""The single-file build, on machines that have a shell, tar and gzip, but no Python."""

from __future__ import annotations

import platform
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from harness import REPOSITORY
from harness.machines import Machine, Machines
from tests.admin.installer.roots import SYSTEMD_MACHINES, roots
from tests.kit.requirements import NETWORK_NAMESPACES, Requirement, require_program, requires

PROGRAMS = ["cat", "grep", "gzip", "ls", "mkdir", "mv", "rm", "sh", "sync", "tail", "tar"]
BUILD_TIMEOUT_S = 1800.0
START_TIMEOUT_S = 300.0  # the first start unpacks the file
BINFMT = Path("/proc/sys/fs/binfmt_misc")
EMULATED = {"x86_64": "x86_64", "aarch64": "aarch64", "armv7l": "arm"}  # as QEMU names them


def bare_root(folder: Path, program: Path) -> None:
    """Create a root directory with ``program`` and only the tools that every Linux has."""
    for name in ("proc", "dev", "tmp", "root", "bin"):
        (folder / name).mkdir(parents=True)
    for name in PROGRAMS:
        found = shutil.which(name)
        assert found
        shutil.copy(found, folder / "bin" / name)
        needs = subprocess.run(["ldd", found], capture_output=True, text=True, check=True).stdout
        for library in re.findall(r"(/\S+) \(0x", needs):
            (folder / library[1:]).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(library, folder / library[1:])
    shutil.copy(program, folder / "dqlite-py")


def inside(machine: Machine, words: str) -> str:
    """Return the shell line that runs ``./dqlite-py`` with these arguments in a machine's root."""
    root = machine.folder / "root"
    mounted = f"mount -t proc proc {root}/proc && mount --bind /dev {root}/dev"
    environment = "env -i HOME=/root PATH=/bin"
    return f"{mounted} && exec {environment} {shutil.which('chroot')} {root} ./dqlite-py {words}"


def why_not_run(machine: str) -> str:
    """Return why this host cannot run programs for the architecture ``machine``; "" if it can."""
    if machine == platform.machine():
        return ""
    emulator = BINFMT / f"qemu-{EMULATED[machine]}"
    if not emulator.exists() or not re.search(r"flags: \w*F", emulator.read_text()):
        return f"{emulator} is not registered: apt-get install qemu-user-static"
    return ""


@pytest.fixture(scope="module", params=["x86_64", "aarch64", "armv7l"])
def program(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the single file for an architecture."""
    machine = request.param
    requires(Requirement(f"qemu-{machine}", lambda: why_not_run(machine)))
    require_program("apt-get", "apt")  # the build downloads Debian's Python with it
    folder = tmp_path_factory.mktemp("onefile")
    subprocess.run(
        ["sh", "deploy/onefile/build.sh", sys.executable, machine, str(folder)],
        cwd=REPOSITORY,
        check=True,
        timeout=BUILD_TIMEOUT_S,
    )
    return folder / f"dqlite-py-{machine}"


@pytest.mark.long
@pytest.mark.process
def test_servers_and_sql_on_machines_without_python(program: Path, tmp_path: Path) -> None:
    requires(NETWORK_NAMESPACES)
    with Machines(2, tmp_path) as machines:
        for number, machine in enumerate(machines.all, 1):
            bare_root(machine.folder / "root", program)
            role = "--cluster-init" if number == 1 else "--server=http://10.0.0.1:2379"
            own = f"http://10.0.0.{number}"
            urls = (
                f"--listen-client-urls={own}:2379 --advertise-client-urls={own}:2379"
                f" --listen-peer-urls={own}:2380 --initial-advertise-peer-urls={own}:2380"
            )
            machine.serve(
                inside(machine, f"server --name=n{number} --token=open-sesame --allow-anonymous {role} {urls}")
            )
            machine.wait_for(timeout_s=START_TIMEOUT_S)
        match = "LIKE '%n%'" if program.name.endswith("armv7l") else "REGEXP 'n'"  # it has no RE2
        sql = f"CREATE TABLE t (x); INSERT INTO t VALUES ('ann'); SELECT x FROM t WHERE x {match}"
        sql_command = f'sql app --create --endpoints=10.0.0.2:2379 -m csv -c "{sql}"'
        done = machines.all[1].run(inside(machines.all[1], sql_command), START_TIMEOUT_S)
        assert done.returncode == 0, done.stderr
        assert done.stdout.splitlines()[-1] == "ann"


@pytest.mark.long
@pytest.mark.process
def test_the_single_file_installs_a_service_without_python(program: Path, tmp_path: Path) -> None:
    requires(*SYSTEMD_MACHINES)
    with roots(1, tmp_path) as (machine,):
        shutil.copy(program, machine.path / "tmp" / "file")
        install = "INSTALL_DQLITE_PY_PYTHON=/nowhere /tmp/file service install"
        machine.check_output(f"{install} --cluster-init")
        machine.check_output(install)
        machine.check_output("dqlite-py service install")
        machine.check_output("dqlite-py sql app --create -c 'CREATE TABLE t (x)'")
        assert "n1" in machine.check_output("dqlite-py member list")
        machine.check_output("dqlite-py-uninstall.sh --data")
        assert not machine.program.exists()
