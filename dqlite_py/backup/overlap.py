"""Detection of a server and its replacement that ran at the same time with ``--auto-restore``.

The old server lists the destination after its last backup, and the new one after its first snapshot.
At least one of them therefore sees the other's files, and fails.
"""

from __future__ import annotations

from dqlite_py.backup import snapshot_file
from dqlite_py.backup.inventory import BackupInventory
from dqlite_py.backup.lineage import Lineage
from dqlite_py.backup.storage import Overtaken
from dqlite_py.backup.targets import format_timelines
from dqlite_py.backup.threads import run_in_backup_thread


def require_no_rival(inventory: BackupInventory, cluster_id: int) -> None:
    """Raise Overtaken if the next automatic restore would have to choose between a cluster and a relative of it."""
    if rivals := Lineage(inventory.timelines.values()).rivals(cluster_id):
        raise Overtaken(
            reason=f"all writes of this server are in {inventory.location}, as timeline {cluster_id:x}, but another "
            f"server has run without some of them, as timeline {format_timelines(rivals)}. --auto-restore cannot "
            "choose between them. Stop all servers, and start one with --restore and --restore-timeline instead"
        )


async def withdraw_if_outdated(
    inventory: BackupInventory, cluster_id: int, data_dir: str, *, is_founding: bool
) -> None:
    """Delete a cluster's first snapshot and raise Overtaken, if another server has saved writes that it lacks."""
    lineage, own = Lineage(inventory.timelines.values()), inventory.timeline(cluster_id)
    began_empty = is_founding and not own.parent_and_branch_index[0]
    if len(own.snapshots) != 1 or own.segments or not (began_empty or own.auto_restore_index):
        return
    if rivals := [one for one in lineage.heads if one is not own] if began_empty else lineage.rivals(cluster_id):
        await run_in_backup_thread(lambda _: snapshot_file.delete_snapshot(own.snapshots[0].file.path))
        raise Overtaken(
            reason=f"another server has saved timeline {format_timelines(rivals)} in {inventory.location} since this "
            f"one chose its backup, so this one may lack writes. Stop that server, move {data_dir} away, and start "
            "this server again"
        )
