"""The record of a member that has learned of its removal.

After a reset or a rollback, the logs of the other old members say nothing about their removal. Without
this record, a majority of them would serve the old cluster again whenever the recovered server is down.
The record names the cluster, so a reset or a rollback of this member supersedes it.
"""

from __future__ import annotations

import logging
from typing import Final

from dqlite_py.errors import DiskFailed
from dqlite_py.journal.datadir import DataDir

log = logging.getLogger(__name__)

DISMISSAL_FILE: Final = "dismissed.json"


def record_dismissal(datadir: DataDir) -> None:
    """Durably record that this member was removed. A failure is logged, because the member is exiting anyway."""
    try:
        if not is_dismissed(datadir):
            datadir.store_state_file(DISMISSAL_FILE, _membership(datadir))
    except DiskFailed as error:
        log.warning("cannot record the removal of this member; keep it stopped", extra={"reason": str(error)})


def is_dismissed(datadir: DataDir) -> bool:
    """Return whether this member was removed from its present cluster. Raises CorruptFile."""
    return _membership(datadir).items() <= (datadir.load_state_file(DISMISSAL_FILE) or {}).items()


def _membership(datadir: DataDir) -> dict[str, str]:
    assert datadir.identity is not None
    return {"cluster_id": f"{datadir.identity.cluster_id:x}", "member_id": f"{datadir.identity.member_id:x}"}
