"""The facts that a recovery reads from a member's data directory, which may be damaged."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Any

from dqlite_py.admin.recovery.decisions import Peer
from dqlite_py.backup.restore.rollback import finish_in_place_restore
from dqlite_py.cluster.lineage import load_lineage
from dqlite_py.errors import CorruptFile
from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.lib.system.ownership import as_owner_of
from dqlite_py.replica.journal.datadir import IDENTITY_FILE, RESET_FILE, ROLLBACK_FILE, DataDir
from dqlite_py.server.rollback_command import last_known_members


def state_file(directory: Path, name: str) -> dict[str, Any]:
    """Return the content of a state file, also while the server runs; {} if it is missing or damaged."""
    try:
        return DataDir(OsDisk(), str(directory), release=lambda: None).load_state_file(name) or {}
    except CorruptFile:
        return {}


def cluster_id(directory: Path) -> int:
    """Return the cluster id after the next start, which completes a committed rollback or reset; 0 if unknown."""
    identity = state_file(directory, IDENTITY_FILE)
    records = (state_file(directory, name) for name in (ROLLBACK_FILE, RESET_FILE))
    return _id_in(next((record for record in records if identity and record.get("done") is False), identity))


def member_id(directory: Path) -> int:
    """Return the member's id; 0 if unknown."""
    return _id_in(state_file(directory, IDENTITY_FILE), "member_id")


def former_cluster_ids(directory: Path) -> set[int]:
    """Return the ids of the clusters that this machine has left by a reset, a rollback or a rejoin."""
    recorded = {int(text, 16) for text in state_file(directory, RESET_FILE).get("former", ())}
    lineage = load_lineage(DataDir(OsDisk(), str(directory), release=lambda: None), cluster_id(directory))
    recorded |= {branch.cluster_id for branch in lineage.branches}
    places = filter(Path.is_dir, (directory, *directory.glob("before-rejoin-*")))
    return (recorded | {_id_in(state_file(place, IDENTITY_FILE)) for place in places}) - {0, cluster_id(directory)}


def own_cluster_ids(directory: Path) -> tuple[int, ...]:
    """Return the member's cluster id and then the former ones; none if the directory has no member."""
    return (current, *former_cluster_ids(directory)) if (current := cluster_id(directory)) else ()


def _id_in(fields: dict[str, Any], name: str = "cluster_id") -> int:
    try:
        return int(fields[name], 16)
    except (KeyError, TypeError, ValueError):
        return 0


def peers(directory: Path) -> list[Peer]:
    """Return the other members of a stopped server's cluster, by name. Raises CorruptFile and DiskFailed."""
    disk = OsDisk()
    with as_owner_of(str(directory)), closing(DataDir.open(disk, str(directory))) as datadir:
        finish_in_place_restore(datadir, disk)
        assert datadir.identity is not None
        others = [one for one in last_known_members(datadir, disk) if one.id != datadir.identity.member_id]
    others.sort(key=lambda one: one.name)
    return [Peer(one.name or f"{one.id:x}", one.id, one.peer_urls, one.client_urls) for one in others]
