"""The aged starting state: a cluster that looks as if it had run for years, reached in seconds.

Two *founders* restore a backup of another cluster. The final members and a read replica join them,
the leadership moves around, and the founders are removed. Writes then continue until every member
has trimmed all of this from its log. The founders have large disks, so reaching the state does not
depend on how a nearly full member sends a snapshot.

Aging writes only to the SQL database ``DATABASE``. etcd's keyspace stays at its first revision.
"""

from __future__ import annotations

import json
import os
import shutil
import tempfile
import zipfile
import zlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.pb import sql_pb2 as sql
from dqlite_py.replica.journal import manifest
from harness import disks, toolchains
from harness.etcd_client import RpcFailed
from harness.ledger import ResourceLedger
from harness.processes import START_TIMEOUT_S, Cluster, ServerProcess, eventually
from harness.products import Address
from harness.recovery import save

MIB = 1 << 20
DATABASE = "aged"
FOUNDERS = 2
TERMS = 20
SNAPSHOT_COUNT = 100  # a member that misses a few seconds of writes then needs a snapshot
DISK_MIB = 256
USED_SHARE = (0.6, 0.8)
LARGE_DATA_MIB = 96  # with the log and its reserve, this leaves less free space than a second copy needs
SMALL_DATA_MIB = 2  # a second copy of this fits
ROWS_PER_MIB = 256  # each row fills one page
PAYLOAD = "hex(zeroblob(1990)) || id"  # the SQL expression for the content of a row of ``bulk``
SCHEMA = ("CREATE TABLE bulk(id INTEGER PRIMARY KEY, payload)", "CREATE TABLE event(note)")
ADD_MIB = f"""WITH RECURSIVE new(id) AS (
    SELECT coalesce(max(id), 0) + 1 FROM bulk UNION ALL SELECT id + 1 FROM new LIMIT {ROWS_PER_MIB}
) INSERT INTO bulk SELECT id, {PAYLOAD} FROM new"""
WRITE_OF_TERM = "REPLACE INTO event(rowid, note) VALUES (1, randomblob(80000))"  # all outgrow the first log segment


class NotAged(AssertionError):
    """A cluster lacks a property of the aged state."""


@dataclass(frozen=True)
class Age:
    """The measured properties of an aged cluster. The mappings have member names as keys."""

    restored_bytes: int
    terms: int  # since the members joined
    replaced_members: int
    read_replicas: int
    trimmed_entries: dict[str, int]  # of those logged since the members joined
    disk_used_share: dict[str, float]  # empty without small disks
    second_copy_fits: bool  # on the disk of any member

    def verify(self, data_mib: int) -> None:
        """Raise NotAged unless this is the aged state with ``data_mib`` of data."""
        lowest, highest = USED_SHARE
        may_fit = data_mib < LARGE_DATA_MIB or not self.disk_used_share
        properties = {
            "restored data": self.restored_bytes >= data_mib * MIB,
            "many terms": self.terms >= TERMS,
            "replaced members": self.replaced_members >= FOUNDERS,
            "a read replica": self.read_replicas > 0,
            "trimmed logs": min(self.trimmed_entries.values()) > TERMS,
            "partly full disks": all(lowest <= share <= highest for share in self.disk_used_share.values()),
            "data that does not fit twice": may_fit or not self.second_copy_fits,
        }
        if missing := [name for name, holds in properties.items() if not holds]:
            raise NotAged(f"the cluster lacks {', '.join(missing)}: {self}")


def earlier_backup(data_mib: int) -> Path:
    """Return the snapshot file that the founders restore. A server saves it once, into the cache."""
    recipe = zlib.crc32(repr((DATABASE, SCHEMA, ADD_MIB)).encode())
    path = toolchains.cache() / f"aged-{data_mib}-{recipe:08x}.zip"
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        with Cluster(size=1) as cluster, tempfile.TemporaryDirectory(dir=path.parent) as scratch:
            (member,) = cluster.start().members
            member.client.call(sql.CreateDatabaseRequest(name=DATABASE))
            for statement in (*SCHEMA, *[ADD_MIB] * data_mib):
                execute(member, statement)
            with suppress(FileExistsError):  # another process was quicker, and may be using its file
                path.hardlink_to(save(member, Path(scratch, path.name)))
    return path


def earlier_cluster_id(data_mib: int) -> str:
    """Return the id of the cluster that saved ``earlier_backup``, in the form that backups use."""
    with zipfile.ZipFile(earlier_backup(data_mib)) as archive:
        return str(json.loads(archive.read("manifest.json"))["cluster_id"])


def mount_used_disk(
    address: Address,
    data_mib: int,
    ledger: ResourceLedger,
    mount: Callable[[Path, int, ResourceLedger], None] = disks.mount_disk,
) -> Path:
    """Put a new member's data directory on a small disk, and return the root of that disk.

    A file outside the data directory takes the space that less than ``LARGE_DATA_MIB`` leaves unused.
    """
    root = address.directory / "disk"
    mount(root, DISK_MIB * MIB, ledger)
    if data_mib < LARGE_DATA_MIB:
        with (root / "other-files").open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, (LARGE_DATA_MIB - data_mib) * MIB)
    disks.bind(root / "data", address.data_dir, ledger)
    return root


def execute(member: ServerProcess, statement: str) -> Any:
    """Run a statement in ``DATABASE``, and return the response. Raises RpcFailed, also for an SQL error."""
    response = member.client.call(sql.ExecuteRequest(database=DATABASE, statements=[sql.Statement(sql=statement)]))
    if response.HasField("error"):
        raise RpcFailed(response.error.name, response.error.message)
    return response


def age(founders: Sequence[ServerProcess], voters: Sequence[ServerProcess], replica: ServerProcess) -> Age:
    """Age a restored cluster that all these servers have joined, and return its measured state.

    The caller stops the processes of the founders afterwards. Raises WaitTimeout.
    """
    first, members = voters[0], [*voters, replica]
    ids = {each: _retry(each.client.status, "a status").header.member_id for each in (*founders, *voters)}
    joined = _retry(first.client.status, "a status")
    for number in range(TERMS):
        _move_leader(ids, list(ids)[(number + 1) % len(ids)])
    _move_leader(ids, first)
    for founder in founders:
        remove_member(first, ids[founder])
    trim_logs(first, members)
    listed = _retry(first.client.members, "the member list").members
    (database,) = _retry(partial(first.client.call, sql.ListDatabasesRequest()), "the databases").databases
    small = [each for each in members if each.address.data_dir.is_mount()]
    _retry(lambda: all(_used_share(each) >= USED_SHARE[0] for each in small), "the log's reserve is allocated")
    return Age(
        restored_bytes=database.size_bytes,
        terms=_retry(first.client.status, "a status").raftTerm - joined.raftTerm,
        replaced_members=len(set(ids.values()) - {each.ID for each in listed}),
        read_replicas=sum(each.isLearner for each in listed),
        trimmed_entries={each.name: log_start(each) - joined.raftIndex for each in members},
        disk_used_share={each.name: round(_used_share(each), 2) for each in small},
        second_copy_fits=any(shutil.disk_usage(each.address.data_dir).free >= database.size_bytes for each in members),
    )


def trim_logs(writer: ServerProcess, members: Sequence[ServerProcess]) -> None:
    """Write until each of ``members`` has trimmed every entry that ``writer`` has now. Raises WaitTimeout."""
    index = _retry(writer.client.status, "a status").raftIndex

    def write_and_check() -> bool:
        execute(writer, "INSERT INTO event VALUES ('trim')")
        return all(log_start(each) > index for each in members)

    eventually(write_and_check, "the logs are trimmed", START_TIMEOUT_S, poll_s=0.005)


def remove_member(voter: ServerProcess, member_id: int) -> None:
    """Remove a member through ``voter``, retrying while the cluster refuses. Raises WaitTimeout."""

    def attempt() -> bool:
        if any(member_id == each.ID for each in voter.client.members().members):
            voter.client.call(rpc.MemberRemoveRequest(ID=member_id))
        return True

    _retry(attempt, f"member {member_id:x} is removed")


def _move_leader(ids: dict[ServerProcess, int], target: ServerProcess) -> None:
    def attempt() -> bool:
        leader_id = target.client.status().leader
        for voter, member_id in ids.items():
            if member_id == leader_id and voter is not target:
                voter.client.call(rpc.MoveLeaderRequest(targetID=ids[target]))
        return bool(leader_id == ids[target] and execute(target, WRITE_OF_TERM))

    _retry(attempt, f"{target.name} leads")


def _used_share(member: ServerProcess) -> float:
    disk = shutil.disk_usage(member.address.data_dir)
    return disk.used / disk.total


def log_start(member: ServerProcess) -> int:
    """Return the index of the last entry that a member has trimmed. No API reports it."""
    stored = manifest.load(OsDisk(), str(member.address.data_dir))
    return 0 if stored is None else stored.index


_retry = partial(eventually, timeout_s=START_TIMEOUT_S)
