"""One server that began with the previous release. The tests of an architecture share its machine."""

from __future__ import annotations

import json
from dataclasses import dataclass

import pytest

from dqlite_py.version import PRODUCT_VERSION
from harness import released
from harness.emulation.architectures import ARM64, X86_64
from harness.emulation.machine import EmulatedMachine, Specification, emulated
from tests.admin.installer.packages import deb_of_release, package_of_checkout
from tests.scenarios.machines.power import cut_power_after, rebooted_after, service_property, wait_for_service
from tests.scenarios.machines.requirements import MARKERS
from tests.scenarios.machines.workload import Workload

pytestmark = MARKERS

SNAPSHOT = "/var/released.zip"
# Each process is smaller than the server, which the kernel would therefore choose if it were not protected.
FILL_MEMORY = "for _ in {1..100}; do dd if=/dev/zero bs=16M count=1 | sleep 60 & sleep 0.1; done; wait"


@dataclass
class Server:
    machine: EmulatedMachine
    workload: Workload
    names_in_snapshot: frozenset[str]


@pytest.fixture(scope="module", params=[ARM64, X86_64], ids=lambda one: one.name)
def server(request):
    """A server that the previous release has filled and backed up, and that lost power right after its upgrade."""
    old = deb_of_release(released.PREVIOUS, request.param.name)
    new = package_of_checkout("deb", architecture=request.param.name)
    with emulated(Specification(request.param)) as (machine,):
        upgrade = f"dpkg --install {machine.share(new)}"
        machine.check_output(f"dpkg --install {machine.share(old)}")
        machine.check_output(f"dqlite-py service install --cluster-init --address {machine.address}")
        workload = Workload(machine)
        workload.write(machine)
        workload.verify(machine)
        machine.check_output(f"dqlite-py snapshot save {SNAPSHOT}; sync")
        names_in_snapshot = frozenset(workload.acknowledged)
        workload.write(machine)
        cut_power_after(machine, upgrade)
        yield Server(machine, workload, names_in_snapshot)


def oom_victims(machine):
    """Return the names of the processes that the kernel has killed since the last call."""
    return set(machine.check_output(r"dmesg --read-clear | sed -n 's/.*Killed process [0-9]* (\(.*\)).*/\1/p'").split())


def test_the_machine_is_debian_13_with_systemd_and_only_cgroup_v2(server):
    machine = server.machine
    facts = "uname -m; getconf PAGESIZE; cut -d. -f1 /etc/debian_version; cat /proc/1/comm /proc/1/cgroup"
    expected = [machine.architecture.name, str(machine.architecture.page_bytes), "13", "systemd", "0::/init.scope"]
    assert machine.check_output(facts).split() == expected


def test_the_upgrade_keeps_the_data(server):
    (row,) = json.loads(server.machine.check_output("dqlite-py status -o json"))
    assert row["dqlite_py_version"] == PRODUCT_VERSION
    assert server.machine.check_output("dpkg --verify dqlite-py") == ""
    server.workload.verify(server.machine)


def test_the_kernel_applies_the_priorities_of_the_unit(server):
    settings = "cd /sys/fs/cgroup/dqlite-py.service; cat cpu.weight io.weight memory.low"
    assert server.machine.check_output(settings).splitlines() == ["1000", "default 1000", str(128 * 2**20)]


def test_the_oom_killer_spares_the_server_when_other_programs_fill_the_memory(server):
    machine, workload = server.machine, server.workload
    invocation = service_property(machine, "InvocationID")
    with workload.writing(machine):
        machine.run(f"systemd-run --wait --property=OOMPolicy=kill bash -c '{FILL_MEMORY}'")
        workload.wait_for_writes()
    assert "dd" in oom_victims(machine)
    assert service_property(machine, "InvocationID") == invocation
    workload.verify(machine)


def test_a_server_that_the_oom_killer_ends_returns_with_its_writes(server):
    machine, workload = server.machine, server.workload
    pid = service_property(machine, "MainPID")
    with workload.writing(machine):
        machine.check_output("systemctl set-property --runtime dqlite-py MemoryMax=16M")
        machine.check_output(f"timeout 300 tail --follow --pid={pid} /dev/null")
        machine.check_output("systemctl set-property --runtime dqlite-py MemoryMax=infinity")
    assert "dqlite-py" in oom_victims(machine)
    wait_for_service(machine)
    workload.verify(machine)


def test_a_power_cut_during_writes_loses_no_acknowledged_one(server):
    machine, workload = server.machine, server.workload
    with rebooted_after(machine), workload.writing(machine):
        machine.cut_power()
    wait_for_service(machine)
    workload.verify(machine)


def test_a_rollback_to_the_snapshot_of_the_release_outlasts_a_power_cut(server):
    machine, workload = server.machine, server.workload
    workload.verify(machine)
    assert workload.acknowledged > server.names_in_snapshot
    cut_power_after(machine, f"dqlite-py service restore {SNAPSHOT}")
    workload.acknowledged = set(server.names_in_snapshot)
    workload.write(machine)
    workload.verify(machine)
