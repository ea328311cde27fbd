"""Detection of a server and its replacement that ran at the same time with ``--auto-restore``.

The old server lists the destination after its last backup, and the new one after its first snapshot.
At least one of them therefore sees the other's files, and fails. While both run, their auditors report it.
"""

from __future__ import annotations

import os

from dqlite_py.backup.formats import snapshot_file
from dqlite_py.backup.formats.inventory import BackupInventory
from dqlite_py.backup.restore.lineage import Lineage
from dqlite_py.backup.restore.targets import format_timelines
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage.files import Overtaken


def require_no_rival(inventory: BackupInventory, cluster_id: int) -> None:
    """Raise Overtaken if the next automatic restore would have to choose between a cluster and a relative of it."""
    if rivals := Lineage(inventory.timelines.values()).rivals(cluster_id):
        raise Overtaken(
            reason=f"all writes of this server are in {inventory.location}, as timeline {cluster_id:x}, but another "
            f"server has run without some of them, as timeline {format_timelines(rivals)}. --auto-restore cannot "
            "choose between them. Stop all servers, and start one with --restore and --restore-timeline instead"
        )


def describe_rivals(inventory: BackupInventory, cluster_id: int) -> str:
    """Name the relatives with which a running cluster competes for the next automatic restore; empty if there is none.

    The cluster can still write, so it counts as a head even if a successor has inherited all its backups.
    """
    rivals = Lineage(inventory.timelines.values(), [cluster_id]).rivals(cluster_id)
    return f"timeline {cluster_id:x} overlaps with timeline {format_timelines(rivals)}" if rivals else ""


def withdraw_if_outdated(inventory: BackupInventory, cluster_id: int, data_dir: str) -> None:
    """Give up a cluster that has never served, if another server has saved writes that it lacks.

    This deletes its snapshot, prevents its restart, and raises Overtaken. Blocks.
    """
    lineage, own = Lineage(inventory.timelines.values()), inventory.timeline(cluster_id)
    others = [one for one in lineage.heads if one is not own]
    if lineage.rivals(cluster_id) if own.parent_and_branch_index[0] else others:
        storage.store_bytes(_withdrawal_file(cluster_id, data_dir), [])
        snapshot_file.delete_snapshot(own.snapshots[0].file.path)
        require_not_withdrawn(cluster_id, data_dir)


def require_not_withdrawn(cluster_id: int, data_dir: str) -> None:
    """Raise Overtaken if ``withdraw_if_outdated`` has given up this cluster."""
    if os.path.exists(_withdrawal_file(cluster_id, data_dir)):
        raise Overtaken(
            reason="another server saved a backup after --auto-restore had chosen one, so this server may lack writes. "
            f"It has served no client. Stop the other server, delete {data_dir}, and start this one again"
        )


def _withdrawal_file(cluster_id: int, data_dir: str) -> str:
    return f"{data_dir}/withdrawn-{cluster_id:x}"
