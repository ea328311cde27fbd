"""The image of deploy/Containerfile, built by podman and run as docs/containers.md says."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.machines import Machines
from harness.processes import eventually
from harness.products import READY_TEXT
from tests.admin.installer.chart import page_block
from tests.admin.installer.podman import IMAGE, Podman, podman_with_image

pytestmark = [pytest.mark.long, pytest.mark.process, pytest.mark.timeout(3600)]

TIMEOUT_S = 120.0
USER_ID = 2379
LOGIN = "--user=root:open sesame"


@pytest.fixture(scope="module")
def podman() -> Iterator[Podman]:
    with podman_with_image() as built:
        yield built


class Hosts:
    """Three machines that each run at most one container, named after the machine."""

    def __init__(self, podman: Podman, machines: Machines, folder: Path) -> None:
        self.podman, self._machines, self._folder = podman, machines, folder

    def start(self, number: int, words: str) -> None:
        """Run the manual's ``podman run`` command that has these words, on the machine ``n{number}``."""
        text = page_block(words).replace("\\\n", " ").replace("$PWD", str(self._folder))
        text = re.sub("--network host|--publish [^ ]+", "", text).replace("--name n1", f"--name n{number}")
        _, _, *arguments = shlex.split(text.replace("dqlite-py:/data", f"n{number}:/data"))
        arguments[arguments.index("dqlite-py")] = IMAGE
        self.podman.start(f"n{number}", self._machines.ends[number - 1].space, *arguments)

    def wait_ready(self, *numbers: int) -> None:
        def are_ready() -> bool:
            return all(READY_TEXT.decode() in self.podman.logs(f"n{number}") for number in numbers)

        eventually(are_ready, f"the servers {numbers} are ready", TIMEOUT_S, 0.5)

    def sql(self, number: int, statement: str, *options: str) -> list[str]:
        command = "dqlite-py", "sql", "shop", "--create", "-m", "csv", "-c", statement, *options
        return self.podman.output("exec", f"n{number}", *command).split()[1:]


@pytest.fixture
def hosts(podman: Podman, tmp_path: Path) -> Iterator[Hosts]:
    (tmp_path / "secrets").mkdir()
    (tmp_path / "secrets" / "token").write_text("a-token-for-tests\n")
    (tmp_path / "secrets" / "root-password").write_text(LOGIN.partition(":")[2] + "\n")
    with Machines(3, tmp_path) as machines:
        try:
            yield Hosts(podman, machines, tmp_path)
        finally:
            print(*(podman.logs(f"n{number}") for number in (1, 2, 3)))  # pytest shows it only after a failure
            podman.remove_containers()
            podman.output("volume", "rm", "--all")


def test_the_default_command_keeps_its_data_on_the_volume_as_its_own_user(hosts: Hosts) -> None:
    hosts.start(1, "--publish")
    hosts.wait_ready(1)
    hosts.sql(1, "CREATE TABLE t AS SELECT 42 AS n", LOGIN)
    hosts.podman.output("rm", "--force", "n1")
    hosts.start(1, "--publish")
    hosts.wait_ready(1)
    assert hosts.sql(1, "SELECT n FROM t", LOGIN) == ["42"]
    volume = Path(hosts.podman.output("volume", "inspect", "--format={{.Mountpoint}}", "n1").strip())
    assert {path.stat().st_uid for path in volume.rglob("*")} == {USER_ID}


def test_three_unprivileged_containers_with_a_read_only_root_form_a_cluster(hosts: Hosts) -> None:
    for number in (1, 2, 3):
        hosts.start(number, "--initial-cluster")
    hosts.wait_ready(1, 2, 3)
    status = hosts.podman.output("exec", "n1", "cat", "/proc/1/status")
    assert re.search(rf"^Uid:(\t{USER_ID}){{4}}$", status, re.MULTILINE)
    assert re.search(r"^CapBnd:\t0+$", status, re.MULTILINE)
    assert re.search(r"^\S+ / \S+ ro,", hosts.podman.output("exec", "n1", "cat", "/proc/1/mounts"), re.MULTILINE)
    hosts.sql(1, "CREATE TABLE t AS SELECT 42 AS n", LOGIN)
    assert hosts.podman.run("exec", "n2", "dqlite-py", "sql", "shop", "-c", "SELECT n FROM t").returncode == 1

    hosts.podman.output("rm", "--force", "--time=0", "n1")
    hosts.podman.output("volume", "rm", "n1")
    hosts.start(1, "--initial-cluster")
    hosts.wait_ready(1)
    assert hosts.sql(1, "SELECT n FROM t", LOGIN) == ["42"]


def test_a_container_without_a_volume_continues_from_its_backups(hosts: Hosts, tmp_path: Path) -> None:
    backups = tmp_path / "backups"
    backups.mkdir()
    hosts.start(1, "--auto-restore")
    assert hosts.podman.output("wait", "n1").strip() == "1"  # its user may not write there
    hosts.podman.remove_containers()

    backups.chmod(0o777)
    hosts.start(1, "--auto-restore")
    hosts.wait_ready(1)
    eventually(lambda: list(backups.glob("*.zip")), "a snapshot", TIMEOUT_S)
    hosts.sql(1, "CREATE TABLE t AS SELECT 42 AS n", LOGIN)
    hosts.podman.output("stop", "n1")
    hosts.podman.remove_containers()
    hosts.start(2, "--auto-restore")
    hosts.wait_ready(2)
    assert hosts.sql(2, "SELECT n FROM t", LOGIN) == ["42"]
