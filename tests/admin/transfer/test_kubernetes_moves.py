"""Kubernetes' own control plane on the real kine, then on this server, then on kine again."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from harness.machines import Machine, Machines
from harness.processes import eventually
from harness.toolchains import go_program
from tests.docs.control_plane import ControlPlane, programs
from tests.docs.pages import PAGE_REQUIREMENTS
from tests.interop.clients import INTEROP
from tests.kit.requirements import requires

pytestmark = [pytest.mark.process, pytest.mark.long]
APISERVER = "kube-apiserver --etcd-servers=http://10.0.0.1:2379 --storage-media-type=application/json"
SERVER = """dqlite-py server --name n1 --token SECRET --cluster-init --restore k3s.zip --allow-anonymous \
    --listen-client-urls http://10.0.0.1:2379 --listen-peer-urls http://10.0.0.1:2380"""
PODS = "/api/v1/namespaces/default/pods"


def kine_on(machine: Machine, program: Path, state: str) -> None:
    machine.die()
    machine.serve(
        f"{program} --endpoint='sqlite://{state}?_journal_mode=WAL&cache=shared&_txlock=immediate'"
        " --listen-address=tcp://10.0.0.1:2379 --metrics-bind-address=0"
    )
    machine.wait_for(b"Kine available")


def pods(plane: ControlPlane) -> dict[str, tuple[str, str]]:
    """Return the uid and resource version of each pod."""
    found = (one["metadata"] for one in json.loads(plane.request(PODS))["items"])
    return {one["name"]: (one["uid"], one["resourceVersion"]) for one in found}


def typed(machine: Machine, command: str) -> None:
    done = machine.run(command)
    assert done.returncode == 0, done


def test_a_control_plane_moves_and_moves_back(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    requires(*PAGE_REQUIREMENTS)
    may_build = request.config.getoption("--long")
    folder = programs(build=may_build)
    kine = go_program("kine", "github.com/k3s-io/kine", build=may_build, beside=INTEROP)
    with Machines(4, tmp_path) as machines:
        first, *_, last = machines.all
        plane = ControlPlane(last, folder)
        kine_on(first, kine, "state.db")
        plane.start(APISERVER)
        plane.deploy(3, nodes=2)
        eventually(lambda: plane.scheduled_pod_count() == 3, "pods on nodes", 60.0)
        before = pods(plane)

        last.die()
        first.die()  # like a power loss: the newest changes are only in SQLite's WAL
        typed(first, "dqlite-py import kine state.db k3s.zip")
        first.serve(SERVER)
        first.wait_for()
        plane.start(APISERVER)
        assert pods(plane) == before
        plane.scale(5)
        eventually(lambda: plane.scheduled_pod_count() == 5, "more pods", 60.0)
        moved = pods(plane)
        assert before.items() <= moved.items()

        last.die()
        typed(first, "dqlite-py snapshot save now.zip --endpoints http://10.0.0.1:2379")
        typed(first, "dqlite-py export kine now.zip back.db")
        kine_on(first, kine, "back.db")
        plane.start(APISERVER)
        assert pods(plane) == moved
        plane.scale(6)
        eventually(lambda: plane.scheduled_pod_count() == 6, "pods on kine again", 60.0)
