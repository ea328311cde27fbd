"""A real k3s server recovers from a full quota with the commands of the manual."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from harness.processes import eventually
from harness.systemd.k3s import invocation_id, k3s_program, wait_for_k3s
from harness.systemd.machine import SystemdMachine, booted
from tests.admin.installer.k3s_servers import K3S_NODES, call, copy_k3s, watch, without_download
from tests.docs.pages import DOCS, code_blocks
from tests.interop.kubernetes.api_client import ApiError

pytestmark = [
    pytest.mark.process,
    pytest.mark.long,
    pytest.mark.timeout(7200),  # k3s may have to be built
    pytest.mark.requires(*K3S_NODES),
]

QUOTA_BYTES = 6 << 20
INSTALL = f"/opt/dqlite-py/bin/dqlite-py service install --k3s --cluster-init --quota-backend-bytes {QUOTA_BYTES}"
# k3s exits when it cannot renew a lease, which it would do at an unpredictable point of the test.
SETTINGS = "".join(
    f"kube-{name}-arg: [leader-elect=false]\n"
    for name in ("controller-manager", "scheduler", "cloud-controller-manager")
)
CONFIGMAPS = "/api/v1/namespaces/shop/configmaps"


def fill(machine: SystemdMachine, method: str, path: str) -> None:
    """Create or change large ConfigMaps until the quota is full."""
    bodies = ({"metadata": {"generateName": "large-"}, "data": {"a": f"{n:0100000}"}} for n in range(100))
    with pytest.raises(ApiError, match="database space exceeded"):
        _ = [call(machine, method, path, body) for body in bodies]
    assert "configmaps in namespace shop" in machine.run("dqlite-py status").stderr


def recover_from_history(machine: SystemdMachine) -> None:
    invocation = invocation_id(machine)
    created = call(machine, "POST", CONFIGMAPS, {"metadata": {"name": "busy"}})
    with watch(machine, CONFIGMAPS, created["metadata"]["resourceVersion"]) as watched:
        fill(machine, "PATCH", f"{CONFIGMAPS}/busy")
        print(machine.check_output("dqlite-py usage && dqlite-py reclaim 2>&1"))
        call(machine, "POST", CONFIGMAPS, {"metadata": {"name": "afterwards"}})
        eventually(lambda: "afterwards" in str(watched.events()), "the watch continues", 60.0, 1.0)
    assert invocation_id(machine) == invocation


def recover_from_live_data(machine: SystemdMachine) -> None:
    fill(machine, "POST", CONFIGMAPS)
    machine.check_output("systemctl restart --no-block k3s")
    refusal = machine.run("dqlite-py reclaim")
    print(refusal.stdout, refusal.stderr)
    assert (refusal.returncode, "--quota-backend-bytes" in refusal.stderr) == (1, True)
    for block in code_blocks(DOCS / "disk-space.md", "When live data fills the quota"):
        machine.check_output(block.text)
    wait_for_k3s(machine)
    machine.check_output("kubectl delete configmaps --all --namespace shop --wait=false")
    assert json.loads(machine.check_output("dqlite-py reclaim -o json"))["db_size_bytes"] < QUOTA_BYTES / 2
    call(machine, "POST", CONFIGMAPS, {"metadata": {"name": "last"}})


def test_k3s_recovers_from_a_quota_full_of_history_and_of_live_data(tmp_path: Path) -> None:
    with booted(1, tmp_path) as (machine,):
        copy_k3s(machine, k3s_program(build=True), SETTINGS, registers_node=False)
        machine.link_program()
        machine.check_output(without_download(INSTALL))
        wait_for_k3s(machine)
        call(machine, "POST", "/api/v1/namespaces", {"metadata": {"name": "shop"}})
        recover_from_history(machine)
        recover_from_live_data(machine)
