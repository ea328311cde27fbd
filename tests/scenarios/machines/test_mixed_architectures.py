"""One cluster of an arm64, an x86-64 and an armv7 machine, which all tests share."""

from __future__ import annotations

import pytest

from deploy.pin_requirements import features
from harness import REPOSITORY
from harness.emulation.architectures import ARM64, ARMV7, X86_64
from harness.emulation.machine import Specification, emulated
from tests.admin.installer.packages import package_of_checkout
from tests.scenarios.machines.power import cut_power_after, rebooted_after
from tests.scenarios.machines.requirements import MARKERS
from tests.scenarios.machines.workload import Workload

pytestmark = MARKERS

ARCHITECTURES = (ARM64, X86_64, ARMV7)
# An idle member waits in real time for a busy one, which is dozens of times slower than real hardware.
TIMING = "--heartbeat-interval 1000 --election-timeout 10000"


@pytest.fixture(scope="module")
def machines():
    """A new cluster, whose last machine loses power right after it has joined."""
    packages = [package_of_checkout("deb", architecture=one.name) for one in ARCHITECTURES]
    with emulated(*map(Specification, ARCHITECTURES)) as machines:
        first, second, third = machines
        for machine, package in zip(machines, packages, strict=True):
            machine.check_output(f"dpkg --install {machine.share(package)}")
        first.check_output(f"dqlite-py service install --cluster-init {TIMING}")
        token = first.check_output("cat /etc/dqlite-py/token").strip()
        join = f"dqlite-py service install --server https://{first.address}:2379 --token {token}"
        second.check_output(join)
        cut_power_after(third, join)
        yield machines


@pytest.fixture(scope="module")
def workload(machines):
    return Workload(machines[0])


def test_the_others_replicate_the_writes_of_each_architecture(machines, workload):
    for index, leader in enumerate(machines):
        workload.make_leader(leader)
        workload.write(machines[index - 1])
    workload.verify(*machines)
    machines[0].check_output("dqlite-py member compare")


def test_no_write_is_lost_if_the_leader_loses_power_and_then_the_others(machines, workload):
    leader, *others = machines
    workload.make_leader(leader)
    with rebooted_after(*machines), workload.writing(others[0]):
        leader.cut_power()
        workload.wait_for_writes()
        for machine in others:
            machine.cut_power()
    workload.verify(*machines)
    workload.write(leader)
    workload.verify(*machines)


@pytest.mark.parametrize(("architecture", "names"), [(ARM64, features()), (ARMV7, ["s3", "mysql"])], ids=["64", "32"])
def test_the_optional_features_work_on_arm(machines, architecture, names):
    machine = machines[ARCHITECTURES.index(architecture)]
    probe, programs = machine.share(REPOSITORY / "tests/admin/installer/features.py"), "/usr/lib/dqlite-py/bin"
    assert machine.check_output(f"{programs}/python {probe} {programs}/dqlite-py {' '.join(names)}").split() == names
