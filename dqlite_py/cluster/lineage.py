"""The stored lineage of a member, by which it finds and recognizes other copies of its data.

The file is only a hint. Without it, reset.json still names the former clusters, and fellow members have a copy.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable
from dataclasses import asdict
from typing import Final

from dqlite_py.cluster.presence import Branch, Lineage, Presence
from dqlite_py.errors import CorruptFile, DiskFailed
from dqlite_py.replica.journal.datadir import DataDir

log = logging.getLogger(__name__)

LINEAGE_FILE: Final = "lineage.json"
MAX_BRANCHES: Final = 64
MAX_URLS: Final = 48


def load_lineage(datadir: DataDir, cluster_id: int, former_cluster_ids: Iterable[int] = ()) -> Lineage:
    """Return the lineage of the cluster ``cluster_id``."""
    stored = Lineage()
    try:
        if document := datadir.load_state_file(LINEAGE_FILE):
            stored = Lineage.decode(document)
    except (CorruptFile, DiskFailed, KeyError, TypeError):
        log.warning("ignoring an unreadable file", extra={"path": f"{datadir.path}/{LINEAGE_FILE}"})
    ids = [one.cluster_id for one in stored.branches]
    if cluster_id in ids:  # a reset stored these branches, and was interrupted before it took effect
        stored = Lineage(stored.branches[ids.index(cluster_id) + 1 :], stored.urls)
    return merged(stored, Lineage(tuple(map(Branch, sorted({*former_cluster_ids} - {cluster_id})))))


def store_lineage(datadir: DataDir, lineage: Lineage) -> None:
    """Store the lineage durably. Raises DiskFailed."""
    datadir.store_state_file(LINEAGE_FILE, asdict(lineage))


def merged(*lineages: Lineage) -> Lineage:
    """Combine lineages. Earlier arguments take precedence, and what exceeds the limits is dropped from the end."""
    branches: dict[int, Branch] = {}
    for branch in (branch for one in lineages for branch in one.branches):
        branches.setdefault(branch.cluster_id, branch)
    urls = dict.fromkeys(url for one in lineages for url in one.urls)
    return Lineage(tuple(branches.values())[:MAX_BRANCHES], tuple(urls)[:MAX_URLS])


def lineage_after_reset(own: Presence, urls: Iterable[str], replaced_ids: Collection[int]) -> Lineage:
    """Return the lineage for a reset or rollback of ``own``, which leaves the members at ``urls`` behind."""
    chosen = (Branch(one, is_chosen=True) for one in sorted(replaced_ids) if one != own.cluster_id)
    left = Branch(own.cluster_id, own.member_id, *own.log_end)
    if own.cluster_id in replaced_ids:  # the log of a clone says nothing about that of its twin
        left = Branch(own.cluster_id, is_chosen=True)
    return merged(Lineage((*chosen, left), tuple(urls)), own.lineage)
