"""A removed first server keeps ``--cluster-init``, but creates no second cluster on its address."""

from __future__ import annotations

import shutil
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from dqlite_py.cli.main import main
from harness.processes import Cluster, ServerProcess, eventually

pytestmark = [pytest.mark.process, pytest.mark.dqlite_only]

WITHIN_S = 120.0
SILENCE_S = 5.0  # longer than the pause between two attempts to connect


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(size=2) as two:
        two.start()
        two.members[0].client.put(b"k", b"v")
        yield two


def remove(server: ServerProcess, through: ServerProcess) -> None:
    assert main(["member", "remove", server.name, "--endpoints", through.address.client]) == 0


def move_data_away(server: ServerProcess) -> None:
    server.address.data_dir.rename(server.address.data_dir.with_name("moved"))


def wait_until_nobody_dials(server: ServerProcess) -> None:
    """The others dial a removed member for an election timeout, and a server without data would join them."""
    with socket.create_server((server.address.host, server.address.peer_port)) as listener:
        listener.settimeout(SILENCE_S)

        def is_silent() -> bool:
            try:
                listener.accept()[0].close()
            except TimeoutError:
                return True
            return False

        eventually(is_silent, "the end of the attempts to connect", WITHIN_S)


def refused_start(server: ServerProcess) -> Path:
    """Start a server that must refuse, and return the file that its message says to delete."""
    server.start(wait=False)
    assert server.wait_exit(WITHIN_S) == 1
    line = server.log().decode().splitlines()[-1]
    assert "--server" in line
    assert not server.address.data_dir.exists()
    return Path(line.rpartition(" ")[2])


def test_a_removed_first_server_is_refused_even_if_its_cluster_is_down_and_can_rejoin(cluster: Cluster) -> None:
    first, second = cluster.members
    remove(first, second)
    assert first.wait_exit(WITHIN_S) == 1
    assert b"without --cluster-init" in first.log()
    second.kill()
    move_data_away(first)
    record = refused_start(first)
    assert refused_start(first) == record
    second.start()
    joining = [word for word in first.command if word != "--cluster-init"]
    first.start(command=[*joining, f"--server=http://{second.address.client}"])
    assert first.client.get(b"k") == b"v"
    assert not record.exists()


def test_a_first_server_that_missed_its_removal_is_refused_until_the_operator_insists() -> None:
    with Cluster(size=3) as three:
        first, second, third = three.start().members
        second.client.put(b"k", b"v")
        first.kill()
        three.wait_leader([second, third])
        remove(first, second)
        wait_until_nobody_dials(first)
        move_data_away(first)
        refused_start(first).unlink()
        first.start()
        assert first.client.get(b"k") is None


def test_a_cluster_whose_servers_are_all_wiped_is_created_again(cluster: Cluster) -> None:
    for server in cluster.members:
        server.kill()
        shutil.rmtree(server.address.data_dir)
    assert cluster.start().members[1].client.get(b"k") is None
