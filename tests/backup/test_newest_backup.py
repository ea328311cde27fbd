"""The backup that ``--auto-restore`` chooses, compared with a model that knows which writes each one has."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from itertools import count
from random import Random

import pytest

from dqlite_py.backup.formats.inventory import BackupInventory, ListedSnapshot, Timeline
from dqlite_py.backup.formats.manifest import SnapshotOrigin
from dqlite_py.backup.formats.snapshot_file import SnapshotSummary
from dqlite_py.backup.formats.snapshot_names import SnapshotName
from dqlite_py.backup.newest import find_newest
from dqlite_py.backup.storage.files import SnapshotRefused
from tests.backup.fake_member import NOON_S


def add(inventory, origin):
    snapshot = ListedSnapshot(SnapshotName("base-n1-1.zip", "base-n1", 1, 1), SnapshotSummary(origin, 1, (), False))
    inventory.timelines.setdefault(origin.cluster_id, Timeline(origin.cluster_id)).snapshots.append(snapshot)


def destination(name, *origins):
    inventory = BackupInventory(name, {}, [], [])
    for origin in origins:
        add(inventory, origin)
    return inventory


def saved(cluster_id, index, minute, parent=(0, 0), auto_restore_index=0):
    origin = SnapshotOrigin("", cluster_id, index, 1, NOON_S + 60 * minute, auto_restore_index=auto_restore_index)
    return replace(origin, parent_cluster_id=parent[0], branch_index=parent[1])


def choice(*inventories):
    try:
        return find_newest(inventories, pytest.fail)[0]
    except SnapshotRefused:
        return None


@dataclass
class Site:
    """Servers that overlap, and back up to two destinations that fail. Each backup adds one write."""

    random: Random
    has_wrong_clocks: bool
    running: list = field(default_factory=list)  # the origin of each server's last backup
    writes: dict = field(default_factory=dict)  # by timeline and index
    wanted: frozenset = frozenset()  # the writes in backups that no operator has given up

    def __post_init__(self):
        self.destinations, self._numbers = (destination("first"), destination("mirror")), count(1)
        self.start((0, 0), 0)

    def start(self, parent, auto_restore_index):
        origin = saved(next(self._numbers), parent[1] + 1000, 0, parent, auto_restore_index)
        self._save(origin, self.writes.get(parent, frozenset()), self.destinations[: self.random.randint(1, 2)])

    def back_up(self):
        origin = self.running.pop(self.random.randrange(len(self.running)))
        places = self.random.sample(self.destinations, self.random.randint(1, 2))
        self._save(replace(origin, index=origin.index + 1), self.writes[origin.cluster_id, origin.index], places)

    def choose_by_hand(self):
        self.running, self.wanted = [], frozenset()
        self.start(self.random.choice(list(self.writes)), 0)

    def _save(self, origin, earlier, places):
        number = next(self._numbers)
        minute = self.random.randrange(1000) if self.has_wrong_clocks else number
        origin = replace(origin, unix_time_s=NOON_S + 60 * minute)
        self.running.append(origin)
        self.writes[origin.cluster_id, origin.index] = earlier | {number}
        self.wanted |= earlier | {number}
        for inventory in places:
            add(inventory, origin)


@pytest.mark.parametrize("has_wrong_clocks", [False, True])
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 30))])
def test_the_choice_has_every_wanted_write_and_is_refused_only_if_no_backup_has(seed, has_wrong_clocks):
    random, outcomes = Random(seed), set()
    for _ in range(60):
        site = Site(random, has_wrong_clocks)
        for _ in range(12):
            while site.running and random.random() < 0.5:
                site.back_up()
            site.running = [one for one in site.running if random.random() < 0.2]
            copy = choice(*site.destinations)
            outcomes.add(copy is None)
            if copy is None:
                assert site.wanted not in site.writes.values()
            else:
                assert site.writes[copy[1:]] == site.wanted
                site.start(copy[1:], copy.last_index)
            # Only the times show which timelines had ended before an operator's choice.
            if not has_wrong_clocks and (copy is None or random.random() < 0.1):
                site.choose_by_hand()
    assert outcomes == {False, True}


def test_damaged_changes_that_a_restore_has_skipped_do_not_stop_the_next_one():
    assert choice(destination("first", saved(1, 20, 0), saved(2, 100, 1, (1, 15), 20))) == ("first", 2, 100)


def test_a_deleted_timeline_does_not_stop_its_descendants_unless_they_are_rivals():
    first = destination("first", saved(1, 20, 0), saved(3, 200, 2, (2, 100), 100))
    assert choice(first) == ("first", 3, 200)
    add(first, saved(4, 200, 3, (2, 100), 100))
    assert choice(first) is None


def test_other_clusters_in_a_shared_mirror_are_ignored():
    mirror = destination("mirror", saved(1, 25, 1), saved(7, 900, 2, (6, 5)))
    assert choice(destination("first", saved(1, 20, 0)), mirror) == ("mirror", 1, 25)


def test_a_copy_that_an_operator_has_restored_into_a_shared_mirror_is_not_continued():
    first, warnings = destination("first", saved(1, 20, 0)), []
    mirror = destination("mirror", saved(7, 900, 2, (1, 15)), saved(8, 1900, 3, (7, 900), 900))
    assert find_newest([first, mirror], warnings.append) == [("first", 1, 20)]
    assert len(warnings) == 1


def test_an_abandoned_history_in_the_mirror_does_not_count_as_newer():
    mirror = destination("mirror", saved(1, 90, 0))
    mirror.other_files.append(("1.forked", 0))
    assert choice(destination("first", saved(1, 20, 1)), mirror) == ("first", 1, 20)


def test_a_rollback_with_a_wrong_clock_is_not_undone():
    assert choice(destination("first", saved(2, 120, 9, (1, 5)), saved(3, 200, 0, (2, 110)))) is None
