"""The choice of the timeline that an automatic restore continues. All functions are pure.

A *head* is a timeline with restorable log entries that no other timeline has inherited. A *family*
is a timeline with all that automatic restores have made from it. Nobody gives up a write within a
family, so two heads in one family are a conflict, whatever their times are.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator

from dqlite_py.backup.formats.inventory import Timeline
from dqlite_py.backup.restore.targets import supersedes


class Lineage:
    """The descent of those ``timelines`` that have a snapshot. Those in ``head_ids`` are always heads."""

    def __init__(self, timelines: Iterable[Timeline], head_ids: Collection[int] = ()) -> None:
        self._by_id = {one.cluster_id: one for one in timelines if one.snapshots}
        inherited: dict[int, int] = defaultdict(lambda: -1)
        for one in self._by_id.values():
            parent_id, branch_index = one.parent_and_branch_index
            if parent_id not in (0, one.cluster_id) and parent_id not in head_ids:
                inherited[parent_id] = max(inherited[parent_id], branch_index, one.auto_restore_index)
        heads = [one for one in self._by_id.values() if inherited[one.cluster_id] < one.recoverable_index()]
        self.heads = heads or list(self._by_id.values())

    def current(self) -> Timeline | None:
        """Return the head for which an operator has given up all others, or None if there is no such head."""
        winners = [one for one in self.heads if self._replaces_other_heads(one)]
        return max(winners, key=lambda one: one.backup_time_span().until_ms, default=None)

    def rivals(self, cluster_id: int) -> list[Timeline]:
        """Return the other heads of a head's family. Any other timeline has none."""
        families = {one.cluster_id: self._family_id(one) for one in self.heads}
        own = families.pop(cluster_id, None)
        return [self._by_id[other] for other, family in families.items() if family == own]

    def _replaces_other_heads(self, head: Timeline) -> bool:
        """An operator's reset or restore gives up the timelines that had ended, but none that descends from it."""
        others = [one for one in self.heads if one is not head]
        if others and not supersedes(self._founder(head), others):
            return False
        family_id = self._family_id(head)
        return not any(
            family_id in (ancestor.cluster_id, ancestor.parent_and_branch_index[0])
            for one in others
            for ancestor in self._ancestry(one)
        )

    def _ancestry(self, timeline: Timeline) -> Iterator[Timeline]:
        """Yield a timeline, its parent and so on, as far as their backups exist."""
        for _ in self._by_id:  # wrong files could form a cycle
            yield timeline
            if (parent := self._by_id.get(timeline.parent_and_branch_index[0])) is None:
                return
            timeline = parent

    def _founder(self, timeline: Timeline) -> Timeline:
        """Return the oldest timeline of the family whose backups exist."""
        for ancestor in self._ancestry(timeline):
            if not ancestor.auto_restore_index:
                break
        return ancestor

    def _family_id(self, timeline: Timeline) -> int:
        founder = self._founder(timeline)
        return founder.parent_and_branch_index[0] if founder.auto_restore_index else founder.cluster_id


def with_automatic_descendants(cluster_ids: Iterable[int], timelines: Iterable[Timeline]) -> set[int]:
    """Return ``cluster_ids`` and the ids of the ``timelines`` that descend from them by automatic restores alone."""
    children = defaultdict(set)
    for one in timelines:
        if one.auto_restore_index:
            children[one.parent_and_branch_index[0]].add(one.cluster_id)
    found, pending = set(), set(cluster_ids)
    while pending:
        found.add(cluster_id := pending.pop())
        pending |= children[cluster_id] - found
    return found
