"""Each lasting fault takes effect, is undone, and reports when it had no effect."""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

import pytest

from harness.cgroups import NoCgroup
from harness.disks import mount_ext4
from harness.faults import file_systems, links, scheduling
from harness.faults.injection import NotInjected
from harness.faults.syncs import SyncDelay
from harness.ledger import ResourceLedger
from harness.machines import Machines
from harness.processes import eventually
from tests.kit.requirements import LOOP_DEVICES, MOUNTS, NETWORK_NAMESPACES, program, requires, unavailable

pytestmark = pytest.mark.extended
MIB = 2**20


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    requires(MOUNTS, LOOP_DEVICES, program("mkfs.ext4", "e2fsprogs"))
    with closing(ResourceLedger.claim()) as ledger:
        mount_ext4(tmp_path / "disk", 32 * MIB, ledger)
        yield tmp_path / "disk"


@pytest.fixture
def network(tmp_path: Path) -> Iterator[Machines]:
    requires(NETWORK_NAMESPACES, program("nft", "nftables"))
    with Machines(2, tmp_path) as machines:
        yield machines


@contextmanager
def running(code: str, launcher: Sequence[str] = ()) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([*launcher, sys.executable, "-Sc", code]) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.parametrize(
    ("fault", "code"),
    [
        (file_systems.full, errno.ENOSPC),
        (file_systems.without_inodes, errno.ENOSPC),
        (file_systems.read_only, errno.EPERM),
    ],
)
def test_a_new_file_cannot_be_written_until_the_fault_ends(disk: Path, fault, code: int) -> None:
    (disk / "data").mkdir()
    with fault(disk), pytest.raises(OSError, match=os.strerror(code)):
        (disk / "data/file").write_bytes(bytes(MIB))
    (disk / "data/file").write_bytes(bytes(MIB))
    assert os.listdir(disk) == ["data"]


def test_a_full_disk_stays_full_when_a_file_is_deleted(disk: Path) -> None:
    (disk / "file").write_bytes(bytes(4 * MIB))
    with file_systems.full(disk, MIB):
        (disk / "file").unlink()
        eventually(lambda: shutil.disk_usage(disk).free <= MIB, "the disk fills again")


@pytest.mark.parametrize("fault", [file_systems.full, file_systems.without_inodes, file_systems.read_only])
def test_a_directory_that_shares_its_file_system_is_refused(disk: Path, fault) -> None:
    (disk / "data").mkdir()
    with pytest.raises(NotInjected), fault(disk / "data"):
        pass


def test_a_stalled_sync_finishes_when_the_fault_ends(tmp_path: Path) -> None:
    syncs, trigger = SyncDelay(tmp_path / "control"), tmp_path / "trigger"
    os.mkfifo(trigger)
    with running(f"import os; open('{trigger}').read(); os.fsync(os.open('{tmp_path}', 0))", syncs.launcher) as process:
        with syncs.stalled():
            trigger.write_text("")
            eventually(syncs.delayed_calls, "the sync begins")
            with pytest.raises(subprocess.TimeoutExpired):
                process.wait(0.2)
        assert process.wait(60) == 0
    with pytest.raises(NotInjected), syncs.slow(1):
        pass


def test_a_restart_does_not_end_a_freeze() -> None:
    with running("import time; time.sleep(600)") as first, running("import time; time.sleep(600)") as second:
        pids = [first.pid]
        with scheduling.frozen(lambda: pids):
            first.kill()
            pids[0] = second.pid
            eventually(lambda: scheduling.is_stopped(second.pid), "the new process stops")
        assert not scheduling.is_stopped(second.pid)
    with pytest.raises(NotInjected), scheduling.frozen(list):
        pass


def test_a_starved_process_returns_to_its_cgroup() -> None:
    with running("sum(range(10**10))") as process:
        memberships = Path(f"/proc/{process.pid}/cgroup")
        before = memberships.read_text()
        try:
            with scheduling.starved(lambda: [process.pid]) as group:
                eventually(group.throttled_periods, "the process is throttled")
        except NoCgroup as reason:
            requires(unavailable("cgroups", reason))
        assert (process.poll(), memberships.read_text(), group.path.exists()) == (None, before, False)


def send_to_second_machine(network: Machines, size_bytes: int) -> None:
    assert not network.all[0].run(f"for _ in {{1..100}}; do printf %{size_bytes}s >/dev/udp/10.0.0.2/9; done").stderr


@pytest.mark.parametrize("fault", [links.lossy, links.one_way, partial(links.without_large_packets, max_bytes=800)])
def test_a_bad_link_drops_packets_and_leaves_no_rule(network: Machines, fault) -> None:
    with fault(network.ends[1], network.ends[:1]):
        send_to_second_machine(network, 900)
    assert [machine.run("nft list ruleset").stdout for machine in network.all] == ["", ""]


def test_small_packets_pass_a_link_that_drops_large_ones(network: Machines) -> None:
    with pytest.raises(NotInjected, match="no packet"), links.without_large_packets(network.ends[1], network.ends[:1]):
        send_to_second_machine(network, 900)
