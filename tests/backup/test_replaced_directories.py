"""Recovery from backups of several histories, after data directories were replaced by older copies.

The real archiver and scheduler run on a fake member. The seed is in the test's id.
"""

from __future__ import annotations

import asyncio
import json
import re
import shutil
import zipfile
from pathlib import Path
from random import Random
from typing import NamedTuple

import pytest

from dqlite_py.backup.formats.history import UNKNOWN_MARK
from dqlite_py.backup.formats.inventory import BackupLister
from dqlite_py.backup.formats.snapshot_file import SnapshotRefused
from dqlite_py.backup.restore.targets import RecoveryTarget
from dqlite_py.backup.restore.verify import verify_backups
from dqlite_py.backup.storage.encryption import NO_IDENTITIES
from dqlite_py.backup.tasks.health import DestinationHealth
from dqlite_py.cli.main import main
from dqlite_py.lib.config import SnapshotConfig
from dqlite_py.raft import Entry, EntryKind
from tests.backup.archives import manifest_of, rewind_to, segments_in
from tests.backup.fake_member import CLUSTER, NOON_S
from tests.backup.writing_member import WritingMember, digests_in

SEEDS = [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 60))]


class Moment(NamedTuple):
    unix_s: float
    digests: list[str]
    is_archived: bool  # or the time of a snapshot


class Site:
    """One server, its backup directory, and the moments that it has lived through."""

    def __init__(self, directory: Path, seed: int, *, has_marks: bool = True) -> None:
        self.rng, self.place = Random(seed), directory / "backup"
        self.member = WritingMember(self.rng)
        if not has_marks:
            self.member.snapshot_mark = lambda: UNKNOWN_MARK  # type: ignore[method-assign]
        self.moments: list[Moment] = []

    def live(self, steps: str, place: Path | None = None) -> DestinationHealth:
        """Start the server, and take the steps: ``w`` writes, ``s`` saves a snapshot, ``e`` elects."""
        member, place, seen = self.member, place or self.place, list[Moment]()

        async def script() -> None:
            await asyncio.sleep(3)
            for step in steps:
                if step == "s":
                    path = place / f"manual-n1-{int(member.now_s())}.zip"
                    origin = (await member.save(str(path), "", (), stale=False)).origin
                    self.moments.append(Moment(origin.unix_time_s, member.digests(), True))
                else:
                    (member.write if step == "w" else member.elect)()
                await asyncio.sleep(0.3)
                seen.append(Moment(member.now_s(), member.digests(), True))
                await asyncio.sleep(self.rng.choice((0.8, 1.7)))

        member.elect()
        config = SnapshotConfig(directory=str(place), archive_interval_s=3.0)
        health = member.run(config, 10 + 2.2 * len(steps), script)
        self.moments += [moment._replace(is_archived=not health.archive_error) for moment in seen]
        return health

    def restore_copy(self, index: int) -> None:
        del self.member.log[index:]

    def remove_marks(self) -> None:
        """Give the segments the names that version 0.3.0 writes."""
        for path in self.place.glob("*.changes"):
            path.rename(path.with_name(re.sub(r",[0-9a-f]{16}", "", path.name)))

    def recover(self, moment: Moment) -> str:
        """Rewind to a moment, and return the outcome. The result must be exact if there is one."""
        out = self.place.with_name("out.zip")
        try:
            manifest = rewind_to(self.place, out, RecoveryTarget(moment.unix_s))
        except SnapshotRefused as refusal:
            print(refusal.reason)
            return "refused"
        assert digests_in(manifest) == moment.digests, f"wrong state at {moment.unix_s - NOON_S} s"
        return "exact"

    def foreign_snapshots(self) -> list[str]:
        """Return what a verification rejects for its history. The random pages fail its other checks."""
        inventory = BackupLister(str(self.place)).list()
        results = verify_backups(inventory, [inventory.timeline(CLUSTER)], NO_IDENTITIES)
        return [result.name for result in results if "different histories" in result.problem]


def replaced(tmp_path: Path, before: str, after: str, *, has_marks: bool = True) -> Site:
    """Return a site that took the steps ``before``, lost them, and then took the steps ``after``."""
    site = Site(tmp_path, 0, has_marks=has_marks)
    site.live("ww")
    copy = site.member.applied_index
    site.live(before)
    site.restore_copy(copy)
    assert "older copy" in site.live(after).archive_error
    if not has_marks:
        site.remove_marks()
    return site


@pytest.mark.parametrize("has_marks", [True, False])
@pytest.mark.parametrize(
    ("before", "after"),
    [("wwwww", "ws"), ("ww", "wws"), ("wwe", "wwes"), ("wwsww", "wws"), ("w", "wwws")],
    ids=["inside", "same-index-and-term", "same-empty-entry", "two-snapshots-at-one-index", "beyond"],
)
def test_both_histories_are_recovered_exactly(tmp_path: Path, before: str, after: str, has_marks: bool) -> None:
    site = replaced(tmp_path, before, after, has_marks=has_marks)
    for moment in site.moments:
        assert site.recover(moment) == ("exact" if moment.is_archived else "refused")
    with pytest.raises(SnapshotRefused, match="older copy"):
        rewind_to(site.place, tmp_path / "newest.zip")


@pytest.mark.parametrize("has_marks", [True, False])
def test_a_base_of_another_history_is_refused_even_if_it_is_the_only_one(tmp_path: Path, has_marks: bool) -> None:
    site = replaced(tmp_path, "wwwww", "ws", has_marks=has_marks)
    (foreign,) = site.place.glob("manual-*")
    assert site.foreign_snapshots() == [foreign.name]
    for path in (*site.place.glob("base-*"), *site.place.glob("*.forked")):
        path.unlink()
    with pytest.raises(SnapshotRefused, match=f"{foreign.name}.*older copy"):
        rewind_to(site.place, tmp_path / "out.zip", RecoveryTarget(site.moments[6].unix_s))
    for target in (RecoveryTarget(), RecoveryTarget(revision=1)):
        with pytest.raises(SnapshotRefused, match="older copy"):
            rewind_to(site.place, tmp_path / "out.zip", target)


def test_the_archiver_does_not_continue_another_history_that_ends_with_the_same_empty_entry(tmp_path: Path) -> None:
    site = Site(tmp_path, 0)
    site.live("w")
    copy = site.member.applied_index
    site.live("we")
    archived = segments_in(site.place)
    site.restore_copy(copy)
    site.live("we", tmp_path / "elsewhere")
    assert "older copy" in site.live("ww").archive_error
    assert segments_in(site.place) == archived


def test_the_archiver_notices_a_snapshot_of_changes_that_were_never_archived(tmp_path: Path) -> None:
    site = Site(tmp_path, 0)
    site.live("w")
    copy = site.member.applied_index
    site.live("wws", tmp_path / "elsewhere")
    shutil.move(*(tmp_path / "elsewhere").glob("manual-*"), site.place)
    site.restore_copy(copy)
    assert "older copy" in site.live("w").archive_error


def test_retention_keeps_the_base_of_the_abandoned_history(tmp_path: Path) -> None:
    site = replaced(tmp_path, "ww", "wwws")
    site.member.run(SnapshotConfig("* * * * *", 1, directory=str(site.place)), 130, lambda: asyncio.sleep(0))
    assert main(["snapshot", "prune", f"--dir={site.place}", "--retention=1"]) == 0
    assert {site.recover(moment) for moment in site.moments if moment.is_archived} == {"exact"}


def copy_as_unconfirmed(source: Path, path: Path, count: int) -> None:
    """Copy a snapshot as if a stopped member had not known that its last entries were committed."""
    with zipfile.ZipFile(source) as original, zipfile.ZipFile(path, "w") as copy:
        for name in original.namelist():
            content = original.read(name)
            if name == "manifest.json":
                content = json.dumps(json.loads(content) | {"stale": True, "unconfirmed_entries": count}).encode()
            copy.writestr(name, content)


def test_a_stopped_members_abandoned_entries_do_not_hide_the_newest_state(tmp_path: Path) -> None:
    site = Site(tmp_path, 0)
    site.live("w")
    copy, member = site.member.applied_index, site.member
    site.live("wwwws", tmp_path / "elsewhere")
    (saved,) = (tmp_path / "elsewhere").glob("manual-*")
    copy_as_unconfirmed(saved, site.place / saved.name, member.applied_index - copy)
    site.restore_copy(copy)
    member.log.append(Entry(100, copy + 1, EntryKind.NORMAL, b""))
    assert not site.live("w").archive_error
    assert digests_in(rewind_to(site.place, tmp_path / "out.zip")) == member.digests()
    assert manifest_of(tmp_path / "out.zip").origin.unconfirmed_entries == 0
    assert saved.name in {snapshot.file.name for snapshot in BackupLister(str(site.place)).list().snapshots()}


@pytest.mark.ci
@pytest.mark.parametrize("seed", SEEDS)
def test_random_replacements_give_the_exact_state_or_a_refusal(tmp_path: Path, seed: int) -> None:
    """After a replacement, the operator may begin a new directory. All directories are merged in the end."""
    has_marks = seed % 2 == 0
    site = Site(tmp_path, seed, has_marks=has_marks)
    rng, place, copies = site.rng, site.place, []
    for life in range(5):
        steps = "".join(rng.choices("wse", (7, 2, 1), k=rng.randint(1, 6)))
        if site.live(steps, place).archive_error and rng.random() < 0.7:
            place = tmp_path / f"backup-{life}"
        copies.append(site.member.log[:])
        if rng.random() < 0.6:
            site.member.log = rng.choice(copies)[:]
    for path in tmp_path.glob("backup-*/*"):
        path.rename(site.place / path.name)
    if has_marks:
        assert {site.recover(moment) for moment in site.moments if moment.is_archived} == {"exact"}
        files = sorted(site.place.iterdir())
        for path in rng.sample(files, len(files) // 4):
            path.unlink()
    else:
        site.remove_marks()
    for moment in site.moments:
        site.recover(moment)
