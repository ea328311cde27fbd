"""The package, installed as users install it, without a checkout."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from dqlite_py.version import PRODUCT_VERSION
from harness import REPOSITORY
from harness.ports import free_ports
from harness.processes import Cluster
from harness.products import EarlierDqlite
from harness.systemd.machine import INSTALL_TIMEOUT_S
from tests.admin.installer.roots import build_environment, build_tools, wheel_of_checkout
from tests.kit.requirements import requires, unavailable

# A program that embeds a member, which joins the cluster.
PROGRAM = """
import sys
import dqlite_py

server, client_port, peer_port = sys.argv[1:]
node = dqlite_py.Node(
    "own.data",
    name="own",
    server=f"http://{server}",
    token="open-sesame",
    listen_client_urls=f"http://127.0.0.1:{client_port}",
    listen_peer_urls=f"http://127.0.0.1:{peer_port}",
)
with node:
    connection = node.connect("app")
    print(dqlite_py.__file__, *connection.execute("SELECT name FROM visit").fetchone())
"""


@pytest.fixture(params=["git", pytest.param("wheel", marks=pytest.mark.long)])
def installed(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """Install from a repository URL or a wheel. The dependencies are already present."""
    if request.param == "git" and not (REPOSITORY / ".git").exists():
        requires(unavailable("git-clone", "run the tests in a clone of the repository"))
    packages = build_tools()
    source = f"git+file://{REPOSITORY}"
    if request.param == "wheel":
        source = wheel_of_checkout(packages, tmp_path / "wheel")
    place = tmp_path / "installed"
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-index", "--no-deps"]
    where = ["--no-build-isolation", "--no-compile", f"--target={place}", source]
    subprocess.run([*pip, *where], env=build_environment(packages), check=True, cwd=tmp_path, timeout=INSTALL_TIMEOUT_S)
    return place


@pytest.mark.long
@pytest.mark.process
def test_the_demo_runs_without_a_checkout(installed: Path, tmp_path: Path) -> None:
    command = [installed / "bin" / "dqlite-py", "demo"]
    environment = {**os.environ, "PYTHONPATH": str(installed)}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done


@pytest.mark.process
def test_servers_a_shell_and_a_program_without_a_checkout(installed: Path, tmp_path: Path) -> None:
    def run(*words: str) -> str:
        done = subprocess.run(
            words,
            cwd=tmp_path,
            env={**os.environ, "PYTHONPATH": str(installed)},
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done
        return done.stdout

    assert (installed / "dqlite_py" / "py.typed").exists()
    command = str(installed / "bin" / "dqlite-py")
    assert run(command, "--version") == f"dqlite-py, version {PRODUCT_VERSION}\n"
    unit = run(command, "service", "install", "--dry-run", "--cluster-init")
    assert f"ExecStart={sys.prefix}/bin/dqlite-py server" in unit
    assert "pip install" not in unit
    with Cluster(EarlierDqlite(installed), 2, secret="open-sesame") as cluster:
        cluster.start()
        sql = "CREATE TABLE visit (name TEXT); INSERT INTO visit VALUES ('ann')"
        run(command, "sql", "app", "--create", "-c", sql, "--endpoints", cluster.endpoints[0])
        ports = free_ports()
        words = [cluster.endpoints[1], str(next(ports)), str(next(ports))]
        printed = run(sys.executable, "-c", PROGRAM, *words)
        assert printed == f"{installed}/dqlite_py/__init__.py ann\n"
