"""The commands in docs/tls.md, run as written, create a cluster with TLS."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from pathlib import Path
from random import Random

import pytest

from harness import REPOSITORY
from harness.ports import free_ports
from harness.processes import ServerProcess, run
from harness.products import Address

pytestmark = pytest.mark.process

PAGE = REPOSITORY / "docs" / "tls.md"
OWN = [sys.executable, "-m", "dqlite_py"]


def blocks() -> list[str]:
    """Return the page's commands, with addresses and ports that are free on this machine."""
    network = "127.{}.{}.".format(*Random().sample(range(1, 255), 2))
    found = re.findall(r"```sh\n(.*?)```", PAGE.read_text(), re.DOTALL)
    ports = free_ports()
    others = {"10.0.0.": network, **{port: str(next(ports)) for port in ("2379", "2380")}}
    for old, new in others.items():
        assert any(old in block for block in found)
        found = [block.replace(old, new) for block in found]
    return found


def command(block: str, folder: Path) -> list[str]:
    """Convert a documented command to an argument list that works from any directory."""
    name, *words = shlex.split(block.replace("\\\n", " "))  # shlex does not join continued lines
    assert name == "dqlite-py"
    return OWN + [str(folder / word) if (folder / word).is_file() else word for word in words]


def server(block: str, folder: Path, name: str) -> ServerProcess:
    """Return the server process for a documented command."""
    address = Address(name, folder / name, 2379, 2380, 2380, 0)
    # The default port may be in use.
    own = [f"--data-dir={address.data_dir}", "--listen-metrics-urls="]
    return ServerProcess(address, command(block, folder) + own)


def test_the_documented_certificates_create_a_cluster(tmp_path: Path) -> None:
    make, first, second, status = blocks()
    subprocess.run(["bash", "-euc", make], cwd=tmp_path, check=True, capture_output=True)
    founder = server(first, tmp_path, "n1")
    try:
        founder.start()
        printed = run([*OWN, "token", f"--data-dir={founder.address.data_dir}"])
        assert printed.stdout.startswith("K10")  # the CA verifies the server, so the token pins it
        joiner = server(second.replace("TOKEN", printed.stdout.strip()), tmp_path, "n2")
        try:
            joiner.start()
            result = run([*command(status, tmp_path), "-o", "json"])
            assert (result.returncode, result.stderr) == (0, "")
        finally:
            joiner.close()
    finally:
        founder.close()
