"""The requirements of a nemesis, and the setup of members that satisfies them."""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field, replace
from pathlib import Path

from harness import aging, released
from harness.cgroups import CpuCgroup, NoCgroup
from harness.disks import bind, mount_disk, mount_ext4
from harness.etcd_client import Login
from harness.faults.syncs import SyncDelay, slow_sync_program
from harness.ledger import ResourceLedger
from harness.preload import NoCompiler, compile_library
from jepsen.nodes import backups
from jepsen.nodes.certificates import Certificates
from jepsen.nodes.clock import SOURCE as CLOCK_SOURCE
from jepsen.nodes.clock import WallClock
from jepsen.nodes.lossy_disk import SOURCE as DISK_SOURCE
from jepsen.nodes.lossy_disk import LossyDisk
from jepsen.nodes.process import NodeProcess
from jepsen.nodes.products import MIXED, SystemUnderTest

SMALL_DISK_BYTES = 192 * 1024 * 1024
EXT4_OVERHEAD_BYTES = 20 * 1024 * 1024  # mostly the journal
BLOCK_BYTES = 4096
NO_CERTIFICATES = "without TLS there are no certificates"
WRITES_LOST = "this nemesis loses acknowledged writes, which only `prefix` and `rewind` can check"
NOT_ONLY_SQL = "a read replica serves only SQL, and this workload needs other calls"
NO_BACKUPS = "this nemesis needs archived changes, which only `rewind` creates"


@dataclass(frozen=True)
class NemesisNeeds:
    """Requirements of a nemesis on the cluster and on the machine."""

    members: int = 3
    disk_shim: bool = False
    clock_shim: bool = False
    small_disk: bool = False
    sick_disk: bool = False  # each member has a small ext4 file system, whose syncs can be delayed
    cpu_limit: bool = False
    packets: bool = False
    certificates: bool = False
    snapshot_count: int | None = None
    released: str = ""  # the commit of the release that members start on, if any
    loses_writes: bool = False  # the nemesis loses acknowledged writes, as disaster recovery does
    backups: bool = False  # members archive their changes in a shared directory
    backups_on_data_disk: bool = False  # the backup directory and the data are on one small disk
    read_replica: bool = False  # a read replica joins the members

    def combined_with(self, other: NemesisNeeds) -> NemesisNeeds:
        """Return the combined requirements of both."""
        counts = [c for c in (self.snapshot_count, other.snapshot_count) if c is not None]
        return NemesisNeeds(
            members=max(self.members, other.members),
            disk_shim=self.disk_shim or other.disk_shim,
            clock_shim=self.clock_shim or other.clock_shim,
            small_disk=self.small_disk or other.small_disk,
            sick_disk=self.sick_disk or other.sick_disk,
            cpu_limit=self.cpu_limit or other.cpu_limit,
            packets=self.packets or other.packets,
            certificates=self.certificates or other.certificates,
            snapshot_count=min(counts) if counts else None,
            released=self.released or other.released,
            loses_writes=self.loses_writes or other.loses_writes,
            backups=self.backups or other.backups,
            backups_on_data_disk=self.backups_on_data_disk or other.backups_on_data_disk,
            read_replica=self.read_replica or other.read_replica,
        )


def why_cannot_run(
    needs: NemesisNeeds, product: SystemUnderTest, *, can_lose_packets: bool, secure: bool
) -> str | None:
    """Return why a nemesis cannot run here, or None if it can."""
    if (needs.disk_shim or needs.clock_shim) and not product.uses_libc:
        return f"{product.name} bypasses libc, so the fault library cannot be preloaded"
    if needs.certificates and not secure:
        return NO_CERTIFICATES
    if (needs.small_disk or needs.sick_disk or needs.backups_on_data_disk) and os.geteuid() != 0:
        return "mounting a small disk needs root"
    if needs.packets and not can_lose_packets:
        return "packets can be lost only between network namespaces"
    if needs.read_replica and (product.has_witness or not product.has_read_replicas):
        return f"{product.name} does not run with a read replica"
    if needs.released:
        if product.name not in ("dqlite", MIXED):
            return f"there is no released version of {product.name} here"
        try:
            released.source(needs.released)
        except released.NotInClone as reason:
            return str(reason)
    return _missing_tool(needs)


def _missing_tool(needs: NemesisNeeds) -> str | None:
    if needs.sick_disk and not (Path("/dev/loop-control").exists() and shutil.which("mkfs.ext4")):
        return "a sick disk needs loop devices and mkfs.ext4"
    sources = [DISK_SOURCE] * needs.disk_shim + [CLOCK_SOURCE] * needs.clock_shim
    try:
        for source in sources:
            compile_library(source)
        if needs.sick_disk:
            slow_sync_program()
        if needs.cpu_limit:
            with closing(ResourceLedger.claim()) as ledger:
                CpuCgroup(f"jepsen-probe-{ledger.slot}", 1.0, ledger)
    except (NoCompiler, NoCgroup) as reason:
        return str(reason)
    return None


@dataclass
class NodeSetup:
    """Sets up each member with the disks, clocks and certificates that a run needs."""

    needs: NemesisNeeds
    ledger: ResourceLedger
    certificates: Certificates | None = None
    login: Login | None = None
    is_aged: bool = False
    disks: dict[str, LossyDisk] = field(default_factory=dict)
    mount_points: dict[str, Path] = field(default_factory=dict)  # of the sick disks
    sync_delays: dict[str, SyncDelay] = field(default_factory=dict)
    clocks: dict[str, WallClock] = field(default_factory=dict)

    @property
    def aged_data_mib(self) -> int:
        """How much data an aged cluster starts with.

        The previous release needs room for a second copy to catch up, and each rewind reads all data.
        """
        return aging.SMALL_DATA_MIB if self.needs.backups or self.needs.released else aging.LARGE_DATA_MIB

    def prepare(self, node: NodeProcess) -> None:
        """Prepare a member before its first start."""
        node.login = self.login
        if self.needs.released:
            node.environment.update(released.environment(self.needs.released))
        if self.certificates is not None:
            node.address = replace(node.address, secure=True)
            node.flags = self.certificates.issue(node.name, node.address.host)
            node.credentials = self.certificates.credentials()
            node.client_files = self.certificates.client_files()
        if node.is_founder:
            return
        if self.needs.sick_disk:
            self._mount_sick_disk(node)
        else:
            self._mount_disk(node)
        if self.needs.backups and not node.is_read_replica:
            node.flags = [*node.flags, *backups.attach(node.address)]
        preload: list[str] = []
        if self.needs.disk_shim:
            disk = LossyDisk(node.address.data_dir)
            self.disks[node.name] = disk
            environment = disk.environment()
            preload.append(environment.pop("LD_PRELOAD"))
            node.environment.update(environment)
            node.after_kill = disk.after_kill
        if self.needs.clock_shim:
            clock = WallClock(node.address.directory)
            self.clocks[node.name] = clock
            environment = clock.environment()
            preload.append(environment.pop("LD_PRELOAD"))
            node.environment.update(environment)
        if preload:
            node.environment["LD_PRELOAD"] = ":".join(preload)

    def _mount_sick_disk(self, node: NodeProcess) -> None:
        address = node.address
        if self.is_aged:
            disk = aging.mount_used_disk(address, self.aged_data_mib, self.ledger, _mount_ext4_with_space)
        else:
            disk = address.directory / "disk"
            _mount_ext4_with_space(disk, SMALL_DISK_BYTES, self.ledger)
            bind(disk / "data", address.data_dir, self.ledger)
        syncs = SyncDelay(address.directory / "sync-delay")
        node.launcher = syncs.launcher
        self.mount_points[node.name], self.sync_delays[node.name] = disk, syncs

    def _mount_disk(self, node: NodeProcess) -> None:
        """Give a member a small disk if the run needs one, and link the directories that belong on it."""
        address = node.address
        has_backups = self.needs.backups_on_data_disk and not node.is_read_replica
        links = [address.directory.parent / backups.DIRECTORY] * has_backups
        if self.is_aged and os.geteuid() == 0:
            disk = aging.mount_used_disk(address, self.aged_data_mib, self.ledger)
        elif has_backups:
            disk = address.directory / "disk"
            mount_disk(disk, SMALL_DISK_BYTES, self.ledger)
            links.append(address.data_dir)
        elif self.needs.small_disk:
            mount_disk(address.data_dir, SMALL_DISK_BYTES, self.ledger)
        for link in links:
            (disk / link.name).mkdir(0o700)
            link.symlink_to(disk / link.name)


def _mount_ext4_with_space(directory: Path, space_bytes: int, ledger: ResourceLedger) -> None:
    mount_ext4(directory, space_bytes + EXT4_OVERHEAD_BYTES, ledger)


def free_bytes(directory: Path) -> int:
    """Return the free space of the file system that holds a directory."""
    return shutil.disk_usage(directory).free


def fill_disk(path: Path) -> None:
    """Extend a file until its file system has no free block."""
    with path.open("ab") as file:
        step_bytes = free_bytes(path.parent)
        while step_bytes >= BLOCK_BYTES:
            try:
                os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, step_bytes)
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise
                step_bytes //= 2
            step_bytes = min(step_bytes, free_bytes(path.parent))


RecordAction = Callable[[str, object], None]
"""A callback by which a nemesis records an action in the history: its name and its detail."""
