"""The machines of the three members. Each has its own archive and its own wall clock."""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path

from dqlite_py.backup.formats.inventory import BackupLister, Timeline
from harness.aging import log_start, remove_member
from harness.etcd_client import RpcFailed
from harness.processes import START_TIMEOUT_S, Cluster, ServerProcess, WaitTimeout, eventually
from harness.products import TOKEN
from jepsen.nodes.clock import WallClock

EARLY_UPLOAD_TIMEOUT_S = 20.0
HOUR_S = 3600.0


def archive_of(member: ServerProcess) -> Path:
    return member.address.directory / "data-snapshots"


class Machines:
    """Create it before the cluster starts. Raises NoCompiler."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._clocks = cluster, dict[str, WallClock]()
        self._wrong_days: set[int] = set()
        for member in cluster.members:
            member.address.directory.mkdir(parents=True, exist_ok=True)
            self._clocks[member.name] = WallClock(member.address.directory)
            member.environment |= self._clocks[member.name].environment()

    def revision(self) -> int:
        return eventually(self._cluster.running()[0].client.revision, "the current revision")

    def compact(self, revision: int) -> None:
        """Compact the history, unless it is already compacted that far."""
        try:
            self._cluster.wait_leader().client.compact(revision)
        except RpcFailed as error:
            if error.code != "OUT_OF_RANGE":
                raise

    def archive(self, *revisions: int) -> None:
        """Compact at these revisions, by default at the current one, and wait until the archives have all changes."""
        leader = self._cluster.wait_leader()
        index = leader.client.status().raftAppliedIndex

        def is_archived() -> bool:
            return all(self._timeline(one).recoverable_index() >= index for one in self._cluster.running())

        for revision in revisions or [self._fill(1)]:
            self.compact(revision)
        try:
            eventually(is_archived, "an upload", EARLY_UPLOAD_TIMEOUT_S, 0.5)
        except WaitTimeout:  # an archive already had the compacted revisions, so it waits for its interval
            self.compact(self._fill(1))
            eventually(is_archived, "the changes are archived", START_TIMEOUT_S, 0.5)

    def _timeline(self, member: ServerProcess) -> Timeline:
        return BackupLister(str(archive_of(member))).list().timeline(member.client.status().header.cluster_id)

    def _fill(self, count: int) -> int:
        """Write a key with a lease, which no restore reports, and return the last revision."""
        client = self._cluster.wait_leader().client
        put = partial(client.put, b"filler", b"", lease=eventually(lambda: client.grant(600), "a lease").ID)
        return max(eventually(put, "a write").header.revision for _ in range(count))

    def move_leader(self) -> None:
        leader = self._cluster.wait_leader()
        self._cluster.move_leader_to(next(one for one in self._cluster.members if one is not leader))

    def kill_leader(self) -> None:
        self._cluster.wait_leader().restart()
        self._cluster.wait_voters()

    def restart_members(self) -> None:
        for member in self._cluster.members:
            member.terminate()
            member.start()
            self._cluster.wait_voters()

    @contextmanager
    def switched_off(self, member: ServerProcess) -> Iterator[None]:
        """Stop a member for the block. The others then trim their logs, so that its archive gets a gap."""
        member.terminate()
        try:
            yield
            index = self._cluster.wait_leader().client.status().raftIndex

            def is_trimmed() -> bool:
                self.compact(self._fill(100))  # a member keeps the entries that it has not archived
                return all(log_start(one) > index for one in self._cluster.running())

            eventually(is_trimmed, "the logs are trimmed", 5 * START_TIMEOUT_S)
        finally:
            member.start()
            self._cluster.wait_voters()
        self.archive()
        segments = self._timeline(member).segments
        assert not any(one.first_index <= index <= one.last_index for one in segments), "test: the archive has no gap"

    @contextmanager
    def unreachable(self, member: ServerProcess) -> Iterator[None]:
        """Stop a member for a block that is too short to leave a gap in its archive."""
        member.terminate()
        try:
            self._cluster.wait_leader()
            yield
        finally:
            member.start()
            self._cluster.wait_voters()
        self.archive()

    @contextmanager
    def without_archives(self) -> Iterator[None]:
        """Turn the default archives off for the block. A restore then has no other archive to point to."""
        commands = {member: member.command for member in self._cluster.members}
        for member, command in commands.items():
            member.command = [word for word in command if not word.startswith("--snapshot-history")]
        self.restart_members()
        try:
            yield
        finally:
            for member, command in commands.items():
                member.command = command
            self.restart_members()

    def replace(self, member: ServerProcess) -> None:
        """Replace a machine by a new one of the same name, which has no backups."""
        cluster, member_id = self._cluster, member.client.status().header.member_id
        member.terminate()
        remove_member(cluster.wait_leader(), member_id)
        for directory in (member.address.data_dir, archive_of(member)):
            shutil.rmtree(directory)
        everyone, options = [one.address for one in cluster.members], replace(cluster.options, joining=True)
        member.command = cluster.product.command(member.address, everyone, options, TOKEN)
        member.start()
        cluster.wait_voters()
        self.archive()

    @contextmanager
    def wrong_clocks(self, members: list[ServerProcess], offset_s: float) -> Iterator[None]:
        """Shift the clocks of these members, and of the commands that run on their machines."""
        for member in members:
            self._clocks[member.name].jump(offset_s)
        try:
            yield
        finally:
            for member in members:
                self._clocks[member.name].jump(0)

    def boot_with_wrong_date(self, days: int) -> None:
        """Restart all members with a wrong date, and correct it after they have saved a scheduled snapshot."""
        members = self._cluster.members
        while days in self._wrong_days:  # the members would find that day's snapshot, and save no other
            days += 1
        self._wrong_days.add(days)
        noon = (datetime.now().astimezone() + timedelta(days)).replace(hour=12, minute=0, second=0)

        def scheduled() -> list[set[Path]]:
            return [set(archive_of(one).glob("scheduled-*.zip")) for one in members]

        with self.wrong_clocks(members, noon.timestamp() - HOUR_S - time.time()):
            self.restart_members()
            self.archive()
            known = scheduled()
            with self.wrong_clocks(members, noon.timestamp() - time.time()):
                eventually(lambda: all(map(set.difference, scheduled(), known)), "snapshots", START_TIMEOUT_S, 0.5)
        for _ in range(2):  # each upload may expire older files
            self.archive()
