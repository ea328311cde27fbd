"""The installer and ``status`` notice a mistyped flag of each component of a real k3s."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from harness.systemd.k3s import CONFIG, invocation_id, k3s_program
from harness.systemd.machine import booted
from tests.admin.installer.k3s_servers import K3S_NODES, copy_k3s, without_download
from tests.admin.installer.services import refusal

pytestmark = [
    pytest.mark.process,
    pytest.mark.long,
    pytest.mark.timeout(7200),  # k3s may have to be built
    pytest.mark.requires(*K3S_NODES),
]

INSTALL = without_download("/opt/dqlite-py/bin/dqlite-py service install --k3s --cluster-init")
WATCH_S = 30


def test_a_mistyped_flag_of_any_component_fails_the_installation(tmp_path: Path, may_build: bool) -> None:
    """The scheduler comes first, because on a new cluster it starts long after k3s has reported its readiness."""
    with booted(1, tmp_path) as (machine,):
        machine.link_program()
        copy_k3s(machine, k3s_program(build=may_build))
        config = machine.path / CONFIG[1:]
        settings = config.read_text()
        for component in ("kube-scheduler", "kubelet", "kube-controller-manager", "kube-proxy"):
            config.write_text(f"{settings}\n{component}-arg+: [no-such-{component}-flag=1]\n")
            message = refusal(machine, INSTALL)
            print(message)
            assert f"no-such-{component}-flag" in message
            assert "k3s on this machine" in refusal(machine, "dqlite-py status")
        config.write_text(settings)
        machine.check_output(INSTALL)
        invocation = invocation_id(machine)
        time.sleep(WATCH_S)
        assert invocation_id(machine) == invocation != ""
        machine.check_output("dqlite-py status")
