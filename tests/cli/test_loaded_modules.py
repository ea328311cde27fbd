"""Short commands load only the modules that they need, because imports take most of their CPU time."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.kit.fakes.status_servers import FakeStatus, fake_status_servers

# The directory of the settings is replaced, so that a service on this machine has no effect.
RUN_COMMAND = """
import gc, pathlib, sys
from dqlite_py.cli.main import main
if sys.argv[1] == "status":
    from dqlite_py.admin.installer import layout
    layout._ETC = pathlib.Path.cwd()
code = main()
assert gc.isenabled() or sys.argv[1] == "--help"
print(*sys.modules)
sys.exit(code)
"""
MAX_OWN_MODULES_OF_STATUS = 65


def loaded_modules(directory: Path, *arguments: str) -> set[str]:
    """Run a command that must succeed in a new process, and return the names of the modules that it has loaded."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("DQLITE_PY_")}
    command = [sys.executable, "-c", RUN_COMMAND, *arguments]
    done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return set(done.stdout.splitlines()[-1].split())


def below(modules: set[str], package: str) -> set[str]:
    return {name.removeprefix(f"{package}.") for name in modules if name.startswith(f"{package}.")}


def test_help_loads_no_command(tmp_path) -> None:
    modules = loaded_modules(tmp_path, "--help")
    assert below(modules, "dqlite_py.cli") == {"commands", "main", "startup", "suggestions"}
    assert not modules & {"asyncio", "dqlite_py.lib.config", "dqlite_py.server", "google", "grpc", "rich"}


def test_status_of_a_healthy_cluster_loads_neither_the_installer_nor_the_diagnosis_of_failures(tmp_path) -> None:
    with fake_status_servers(FakeStatus(1, "n1"), FakeStatus(2, "n2")) as endpoints:
        modules = loaded_modules(tmp_path, "status", "--cluster", "--endpoints", endpoints)
    assert below(modules, "dqlite_py.admin.installer") == {"layout", "virtual_ip_status"}
    assert below(modules, "dqlite_py.admin.remote") == {"endpoints", "rpc", "sockets", "survey"}
    assert not modules & {"apsw", "cryptography", "ctypes", "http.client", "rich", "wcwidth", "yaml"}
    assert not below(modules, "dqlite_py") & {
        "backup",
        "client",
        "lib.config",
        "lib.http",
        "raft",
        "replica",
        "sql",
        "vfs",
    }
    assert len(below(modules, "dqlite_py")) <= MAX_OWN_MODULES_OF_STATUS


@pytest.mark.parametrize("command", ["snapshot list .", "snapshot restore --help", "sql --help"])
def test_commands_without_grpcio_load_neither_it_nor_a_server(tmp_path, command) -> None:
    modules = loaded_modules(tmp_path, *command.split())
    assert not modules & {"dqlite_py.backup.restore.new_cluster", "dqlite_py.replica.replica", "grpc", "wcwidth"}
