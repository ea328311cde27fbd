"""A server's verdict on damaged backups, compared with a real restore. The seed is the test's id."""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from random import Random
from zipfile import ZipFile

import pytest

from dqlite_py.backup.formats import snapshot_names
from dqlite_py.backup.formats.inventory import BackupLister
from dqlite_py.backup.formats.snapshot_file import SnapshotFileReader, SnapshotRefused
from dqlite_py.backup.past.archived_history import named_snapshots
from dqlite_py.backup.restore.rewind import RecoveryTarget, write_snapshot_at
from dqlite_py.backup.restore.verify import verify_backups
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage.encryption import NO_IDENTITIES, NO_RECIPIENTS
from dqlite_py.backup.storage.files import FileVersion
from dqlite_py.backup.tasks import file_checker
from dqlite_py.backup.tasks.fingerprints import Fingerprints, content_digest
from dqlite_py.backup.tasks.health import AuditResult
from dqlite_py.lib.config import SnapshotConfig
from dqlite_py.server.api.backup_health import check_backup_files
from tests.backup.archives import segments_in
from tests.backup.destination_model import new_key
from tests.backup.writing_member import WritingMember, digests_in

SEEDS = [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 60))]


class Site:
    """A fake member that archives to a directory, on virtual time."""

    def __init__(self, root: Path, seed: int = 0, *, encrypts: bool = False, **settings) -> None:
        self.root, self.place, self.member = root, root / "backup", WritingMember(Random(seed))
        self.member.data_dir = str(root)
        self.recipients, self.identities = new_key() if encrypts else (NO_RECIPIENTS, NO_IDENTITIES)
        config = SnapshotConfig("0 0 1 1 *", directory=str(self.place), recipients=",".join(self.recipients))
        self.config = replace(config, **(settings or {"archive_interval_s": 5}))

    def run(self, script: Callable[[], Awaitable[None]], duration_s: float = 90) -> None:
        finished = []

        async def whole() -> None:
            await asyncio.sleep(1)
            finished.append(await script())

        self.member.run(self.config, duration_s, whole)
        assert finished

    async def write(self, count: int) -> None:
        """Archive ``count`` writes, each in a file of its own."""
        for _ in range(count):
            self.member.write()
            self.member.revision = self.member.compact_revision = self.member.applied_index
            await asyncio.sleep(7)

    def save(self, name: str = "scheduled", trigger: str = "schedule") -> Path:
        path = self.place / f"{name}-n1-{int(self.member.now_s())}.zip{'.age' if self.recipients else ''}"
        self.member.write_snapshot(str(path), trigger, recipients=self.recipients)
        return path

    async def verdict(self) -> AuditResult:
        await check_backup_files(self.member.health)
        return self.member.health.destinations[0].audit

    def changes(self) -> list[Path]:
        return [self.place / one.name for one in segments_in(self.place) if one.first_index <= one.last_index]

    def restores(self) -> bool:
        """Return whether the directory yields the present data, and its newest snapshot is usable."""
        out = str(self.root / "out.zip")
        try:
            for newest in snapshot_names.list_snapshots(str(self.place))[:1]:
                with SnapshotFileReader(newest.path, self.identities) as snapshot:
                    snapshot.verify()
            manifest = write_snapshot_at(str(self.place), RecoveryTarget(), out, warn=print, identities=self.identities)
        except SnapshotRefused:
            return False
        return digests_in(manifest) == self.member.digests()


def flip(path: Path, offset: int = -1) -> None:
    data = bytearray(path.read_bytes())
    data[offset] ^= 0xFF
    path.write_bytes(data)


def spoil(path: Path, rng: Random) -> None:
    size = path.stat().st_size
    match rng.randrange(3):
        case 0:
            path.unlink()
        case 1:
            os.truncate(path, rng.randrange(size))
        case _:
            flip(path, rng.randrange(size))


@pytest.mark.parametrize("seed", SEEDS)
def test_the_verdict_agrees_with_a_restore_and_clears_after_a_repair(tmp_path: Path, seed: int) -> None:
    rng = Random(seed)
    archive = rng.choice(({"archive_interval_s": 5}, {"history_s": 48 * 3600}))
    site = Site(tmp_path, seed, encrypts=bool(seed % 2), **archive)

    async def script() -> None:
        for _ in range(rng.randint(1, 2)):
            await site.write(rng.randint(1, 2))
            site.save()
        await site.write(rng.randint(1, 3))
        for _ in range(8):
            assert await site.verdict() == AuditResult()
            await asyncio.sleep(0.2)  # so that the check runs before the archiver can refill a gap
            files = [*site.changes(), *sorted(site.place.glob("*.zip")), *sorted(site.place.glob("*.zip.age"))]
            originals = {path: path.read_bytes() for path in rng.sample(files, rng.randint(1, 2))}
            for path in originals:
                spoil(path, rng)
            restores, error = site.restores(), (await site.verdict()).restore_error
            assert bool(error) != restores, error
            assert not error or any(path.name in error for path in originals)
            for path, content in originals.items():
                path.write_bytes(content)

    site.run(script)


@pytest.mark.parametrize("encrypts", [False, True], ids=["plain", "encrypted"])
def test_damage_is_found_after_a_restart_and_superseded_by_a_snapshot(tmp_path: Path, encrypts: bool) -> None:
    site = Site(tmp_path, encrypts=encrypts)
    site.run(lambda: site.write(2), 20)
    flip(damaged := site.changes()[-1])

    async def script() -> None:
        assert damaged.name in site.member.health.destinations[0].audit.restore_error
        site.save("on-demand", "")
        verdict = await site.verdict()
        assert (verdict.restore_error, damaged.name in verdict.older_damage) == ("", True)

    site.run(script, 5)


@pytest.mark.parametrize("record", ["intact", "damaged"])
def test_a_missing_file_is_reported_after_a_restart_until_it_returns(tmp_path: Path, record: str) -> None:
    site, away, stored = Site(tmp_path), tmp_path / "away", tmp_path / "snapshot-dir.missing"
    site.run(lambda: site.write(3), 30)
    lost, site.member.compacted_index = site.changes()[-2], site.member.applied_index  # the log cannot replace it

    async def lose() -> None:
        assert (await site.verdict(), stored.exists()) == (AuditResult(), False)
        lost.rename(away)
        assert lost.name in (await site.verdict()).restore_error

    async def put_back() -> None:
        verdict = await site.verdict()
        assert (lost.name in verdict.restore_error + verdict.older_damage) == (record == "intact")
        away.rename(lost)
        assert await site.verdict() == AuditResult()

    site.run(lose, 4)
    if record == "damaged":
        os.truncate(stored, 10)
    site.run(put_back, 4)


def test_a_lost_sidecar_is_reported(tmp_path: Path) -> None:
    site = Site(tmp_path, encrypts=True)

    async def script() -> None:
        await site.write(1)
        sidecar = site.save().with_suffix(".age.json")
        assert await site.verdict() == AuditResult()
        sidecar.rename(tmp_path / "sidecar")
        assert sidecar.name in (await site.verdict()).restore_error
        (tmp_path / "sidecar").rename(sidecar)
        assert await site.verdict() == AuditResult()

    site.run(script, 15)


def test_a_snapshot_that_root_saved_by_hand_is_trusted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    site, open_file = Site(tmp_path), storage.open_file

    def deny(path: str):
        if "on-demand" in path and path.endswith(".zip"):
            raise SnapshotRefused(reason=path) from PermissionError(errno.EACCES, "denied")
        return open_file(path)

    async def script() -> None:
        await site.write(1)
        flip(site.changes()[-1])
        assert (await site.verdict()).restore_error
        site.save("on-demand", "")
        assert not (await site.verdict()).restore_error

    monkeypatch.setattr(storage, "open_file", deny)
    site.run(script, 15)


def test_the_files_of_other_programs_are_no_damage_and_hide_none(tmp_path: Path) -> None:
    site = Site(tmp_path, encrypts=True)

    async def script() -> None:
        await site.write(1)
        with ZipFile(site.place / f"etcd-snapshot-n2-{int(site.member.now_s())}.zip", "w") as file:
            file.writestr("etcd-snapshot", b"bolt")
        site.save("encrypted-by-hand", "").with_suffix(".age.json").unlink()
        assert await site.verdict() == AuditResult()
        flip(site.changes()[-1])
        assert site.changes()[-1].name in (await site.verdict()).restore_error
        manual = site.save("on-demand", "")
        assert not (await site.verdict()).restore_error
        os.truncate(manual.with_suffix(".age.json"), 10)
        assert "(and 1 more)" in (await site.verdict()).restore_error

    site.run(script, 20)


def test_an_unchanged_directory_is_read_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    site, opened, open_file = Site(tmp_path), [], storage.open_file
    site.run(lambda: site.write(2), 20)
    checker = file_checker.FileChecker(
        BackupLister(str(site.place)), Fingerprints(str(site.place), tmp_path / "record")
    )
    monkeypatch.setattr(storage, "open_file", lambda path: opened.append(path) or open_file(path))
    counts = []
    for now_s in (0, 3600, file_checker.REREAD_INTERVAL_S):
        opened.clear()
        checker.check(site.member.cluster_id, storage.list_versions(str(site.place)), now_s, bool)
        counts.append(len(set(opened)))
    assert counts == [3, 0, 3]


@pytest.mark.parametrize("encrypts", [False, True], ids=["plain", "encrypted"])
def test_only_replaced_objects_are_downloaded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, encrypts: bool) -> None:
    site, opened, open_file = Site(tmp_path, encrypts=encrypts), [], storage.open_file
    site.run(lambda: site.write(2), 20)

    def versions() -> dict[str, FileVersion]:
        contents = {path.name: path.read_bytes() for path in site.place.iterdir()}
        return {name: FileVersion(len(data), content_digest([data])) for name, data in contents.items()}

    def open_object(path: str):
        opened.append(name := os.path.basename(path))
        return open_file(str(site.place / name))

    def damage_after_restart() -> set[str]:
        opened.clear()
        checker = file_checker.FileChecker(
            BackupLister("s3://bucket"), Fingerprints("s3://bucket", tmp_path / "record")
        )
        return [set(checker.check(site.member.cluster_id, versions(), now_s, bool).damage) for now_s in (0, 1e9)][-1]

    monkeypatch.setattr(storage, "open_file", open_object)
    monkeypatch.setattr(storage, "read_bytes", lambda path: (site.place / os.path.basename(path)).read_bytes())
    assert (damage_after_restart(), len(opened)) == (set(), 1)  # the snapshot's manifest
    flip(damaged := site.changes()[0])
    assert (damage_after_restart(), opened[1:]) == ({damaged.name}, [damaged.name])
    flip(damaged)
    assert (damage_after_restart(), len(opened)) == (set(), 1)


def test_etags_that_are_no_digests_cost_one_download(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    site, opened, open_file = Site(tmp_path), [], storage.open_file
    site.run(lambda: site.write(3), 30)
    fingerprints = Fingerprints("s3://bucket", tmp_path / "record")
    for path in site.changes():
        fingerprints.record(path.name, "content", content_digest([path.read_bytes()]))
    listing = {path.name: FileVersion(path.stat().st_size, "opaque") for path in site.place.iterdir()}
    monkeypatch.setattr(
        storage, "open_file", lambda path: opened.append(path) or open_file(str(site.place / os.path.basename(path)))
    )
    checker = file_checker.FileChecker(BackupLister("s3://bucket"), fingerprints)
    check = checker.check(site.member.cluster_id, listing, 0, bool)
    assert (check.damage, sum(path.endswith(".changes") for path in opened)) == ({}, 1)


def test_fingerprints_outlast_a_torn_line_and_stay_small(tmp_path: Path) -> None:
    record = tmp_path / "record"
    Fingerprints("place", record).record("torn", "content", "a")
    os.truncate(record, record.stat().st_size - 1)
    fingerprints = Fingerprints("place", record)
    for number in range(300):
        fingerprints.record(str(number), "content", "a")
    fingerprints.retain(["0"])
    loaded = Fingerprints("place", record)
    assert [loaded.matches(name, "content", "a") for name in ("torn", "0", "1", "299")] == [None, True, None, True]
    assert loaded.matches("0", "content", "b") is False


@pytest.mark.parametrize("cause", ["lost file", "outage"])
def test_verify_tells_a_lost_file_from_an_outage(tmp_path: Path, cause: str) -> None:
    site = Site(tmp_path, history_s=48 * 3600)

    async def script() -> None:
        await site.write(3)
        if cause == "outage":
            for _ in range(3):
                site.member.write()
            site.member.compacted_index = site.member.applied_index - 1
            for _ in range(20):  # so that the new run begins with a change
                await asyncio.sleep(0.2)
                site.member.write()
            await site.write(1)
        site.save()

    site.run(script, 40)
    # After the outage, a scheduled snapshot might have made the new base unnecessary.
    (max(site.place.glob("base-*")) if cause == "outage" else site.changes()[-2]).unlink()
    inventory = BackupLister(str(site.place)).list()
    (timeline,) = inventory.timelines.values()
    assert len(timeline.segment_chains()) == 2
    problems = [one.problem for one in verify_backups(inventory, [timeline], NO_IDENTITIES)]
    assert any("missing" in problem for problem in problems) == (cause == "lost file")


def test_a_damaged_snapshot_with_a_chosen_name_causes_a_warning(tmp_path: Path) -> None:
    for name in ("before-upgrade.zip", "notes.txt"):
        (tmp_path / name).write_bytes(b"x" * 5000)
    warnings: list[str] = []
    assert not list(named_snapshots(BackupLister(str(tmp_path)).list(), warnings.append))
    assert ["before-upgrade.zip" in warning for warning in warnings] == [True]
