"""Real servers archive their changes through stops, kills, resets and failing destinations."""

from __future__ import annotations

import json
import shutil
import socket
import sqlite3
import time
import zipfile
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import pyrage
import pytest

from dqlite_py.backup.formats.snapshot_file import SnapshotOrigin
from dqlite_py.cli.main import main
from harness.processes import Cluster, ServerProcess, eventually
from harness.products import Dqlite, Options
from tests.backup.archives import moment_between_writes, segments_in, wait_archived, wait_recoverable
from tests.backup.fake_member import write_empty_snapshot
from tests.backup.history_model import damage_file

pytestmark = pytest.mark.process


class CommandResult(NamedTuple):
    code: int
    out: str
    err: str


class SnapshotCommands:
    """Runs ``dqlite-py snapshot`` on one backup directory."""

    def __init__(self, directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
        self.place = directory / "backup"
        self.out = directory / "rewound.zip"
        self._capsys = capsys

    def run(self, *arguments: object) -> CommandResult:
        self._capsys.readouterr()
        code = main(["snapshot", *map(str, arguments), f"--dir={self.place}"])
        return CommandResult(code, *self._capsys.readouterr())

    def rows(self, *arguments: object) -> list[dict[str, Any]]:
        """Return the JSON output of a command that must succeed."""
        result = self.run(*arguments, "-o", "json")
        assert result.code == 0, result
        return list(json.loads(result.out))

    def save(self, member: ServerProcess, name: str) -> Path:
        (row,) = self.rows("save", f"--name={name}", f"--endpoints={member.address.client}")
        return self.place / str(row["name"])

    def rewound_keys(self, *options: object) -> set[str]:
        self.rows("rewind", self.out, *options)
        with zipfile.ZipFile(self.out) as archive:
            path = archive.extract("etcd.sqlite", self.out.parent)
        with closing(sqlite3.connect(path)) as database:
            return {key for (key,) in database.execute("SELECT CAST(key AS TEXT) FROM revisions")}

    def server_flags(self, every: str = "200ms") -> tuple[str, ...]:
        return f"--snapshot-dir={self.place}", f"--snapshot-changes={every}"


@pytest.fixture
def operator(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> SnapshotCommands:
    return SnapshotCommands(tmp_path, capsys)


def lone_server(*flags: str) -> Cluster:
    return Cluster(Dqlite(), 1, options=Options(extra=flags))


def put(member: ServerProcess, *keys: str) -> None:
    for key in keys:
        member.client.put(key.encode(), b"secret value")


def stop(member: ServerProcess) -> None:
    assert member.terminate() == 0


@pytest.mark.core
def test_an_encrypted_mirror_gets_the_last_changes_while_the_primary_fails(
    tmp_path: Path, operator: SnapshotCommands
) -> None:
    key_file, primary = tmp_path / "key.txt", tmp_path / "primary"
    flags = (f"--snapshot-dir={primary}", f"--snapshot-mirror={operator.place}")
    key = pyrage.x25519.Identity.generate()
    key_file.write_text(f"{key}\n")
    recipients = f"--snapshot-recipients={key.to_public()}"
    with lone_server(*flags, recipients, "--snapshot-changes=1h") as cluster:
        (member,) = cluster.start().members
        eventually(lambda: member.log().count(b"snapshot saved") == 2, "a base in each destination")
        primary.rename(tmp_path / "unmounted")
        primary.touch()
        put(member, "first")
        until = moment_between_writes()
        put(member, "last")
        stop(member)
        assert b"cannot archive changes" in member.log()
    assert not any(b"secret value" in path.read_bytes() for path in operator.place.iterdir())
    assert {path.suffix for path in operator.place.glob("*.changes*")} == {".age"}
    identity = f"--identity={key_file}"
    assert operator.rewound_keys(identity) == {"first", "last"}
    assert operator.rewound_keys(identity, f"--until={until}") == {"first"}
    assert len(operator.rows("list", "--windows")) == 1  # which needs no key
    for arguments in (["rewind", operator.out], ["verify"]):
        refused = operator.run(*arguments)
        assert (refused.code, "--identity" in refused.err) == (1, True)
    require_verify_to_find_damage(operator, identity)


def require_verify_to_find_damage(operator: SnapshotCommands, identity: str) -> None:
    last = segments_in(operator.place)[-1]
    (row,) = operator.rows("verify", identity)
    assert (row["result"], row["problem"], row["last_index"]) == ("ok", "", last.last_index)
    table = operator.run("verify", identity)
    assert (table.code, row["name"] in table.out, "ok" in table.out.split()) == (0, True, True)
    path = operator.place / last.name
    path.write_bytes(path.read_bytes()[:-1])
    table = operator.run("verify", identity)
    assert (table.code, "failed" in table.out.split()) == (1, True)
    failed = operator.run("verify", identity, "-o", "json")
    (row,) = json.loads(failed.out)
    assert (failed.code, row["result"], last.name in row["problem"]) == (1, "failed", True)


def test_rewind_and_prune_across_a_damaged_snapshot_and_a_reset(operator: SnapshotCommands) -> None:
    with lone_server(*operator.server_flags()) as cluster:
        (member,) = cluster.start().members
        put(member, "first")
        wait_recoverable(member, operator.place)
        damage_file(damaged := operator.save(member, "manual"), Random(0), keeps_manifest=True)
        put(member, "second")
        before_reset = moment_between_writes()
        stop(member)
        assert operator.rewound_keys() == {"first", "second"}
        assert damaged.name in operator.run("rewind", operator.out).err
        assert operator.run("verify").code == 1
        damaged.unlink()

        reset = ["--cluster-reset", f"--cluster-reset-restore-path={operator.out}"]
        member.start(wait=False, command=[*member.command, *reset])
        assert member.wait_exit(60.0) == 0, member.log()
        member.start()
        put(member, "after the reset")
        wait_recoverable(member, operator.place)
        after_reset, everything = moment_between_writes(), {"first", "second", "after the reset"}
        put(member, "pruned")
        wait_archived(member, operator.place)
        assert operator.rewound_keys(f"--until={after_reset}") == everything
        assert operator.rewound_keys() == {*everything, "pruned"}
        old, *_, new = operator.rows("list", "--windows")
        assert new["parent"] == old["timeline"] != new["timeline"]

        newest = operator.save(member, "manual")
        stop(member)
    assert operator.run("prune", "--retention=1").code == 0
    (row,) = [row for row in operator.rows("list") if row["cluster"] == new["timeline"]]
    assert row["name"] == newest.name
    remaining = [s for s in segments_in(operator.place) if f"{s.cluster_id:x}" == new["timeline"]]
    assert min(segment.last_index for segment in remaining) >= row["index"]
    assert operator.rewound_keys(f"--until={before_reset}") == {"first", "second"}
    assert operator.run("verify").code == 0


@pytest.mark.long
def test_the_archive_of_an_abandoned_history_does_not_pass_for_the_newest_state(
    tmp_path: Path, operator: SnapshotCommands
) -> None:
    with lone_server(*operator.server_flags()) as cluster:
        (member,) = cluster.start().members
        data, copy = member.address.data_dir, tmp_path / "copy"
        put(member, "common")
        wait_recoverable(member, operator.place)
        common = moment_between_writes()
        stop(member)
        shutil.copytree(data, copy)
        member.start()
        put(member, *(f"abandoned {number}" for number in range(5)))
        stop(member)
        shutil.rmtree(data)
        shutil.copytree(copy, data)
        member.start()
        put(member, *(f"real {number}" for number in range(12)))
        member.wait_log(b"replaced by an older copy")
        stop(member)
    refused = operator.run("rewind", operator.out)
    assert (refused.code, "older copy" in refused.err) == (1, True)
    assert operator.rewound_keys(f"--until={common}") == {"common"}


@pytest.mark.long
def test_a_bucket_that_never_responds_does_not_prevent_a_stop(tmp_path: Path) -> None:
    flags = ("--snapshot-dir=s3://backups/edge", "--snapshot-changes=200ms")
    with socket.create_server(("127.0.0.1", 0)) as silent, lone_server(*flags) as cluster:
        (member,) = cluster.members
        environment = (
            f"HOME={tmp_path}",
            "AWS_EC2_METADATA_DISABLED=true",
            "AWS_ACCESS_KEY_ID=dummy",
            "AWS_SECRET_ACCESS_KEY=dummy",
            "AWS_DEFAULT_REGION=us-east-1",
            f"AWS_ENDPOINT_URL_S3=http://127.0.0.1:{silent.getsockname()[1]}",
        )
        member.start(command=["env", "-i", *environment, *member.command])
        silent.settimeout(60.0)
        with silent.accept()[0]:
            put(member, "accepted")
            stop(member)
        assert b"cannot archive the last changes" in member.log()


# --- three members --------------------------------------------------------------------------------
def restart_with(cluster: Cluster, *flags: str) -> None:
    members = cluster.members
    for member in members:
        stop(member)
        member.command += flags
    for member in members:
        member.start(wait=False)
    for member in members:
        member.wait_ready()
    cluster.wait_voters()


def only_archiver(cluster: Cluster, place: Path) -> ServerProcess:
    """Write until five writes in a row were archived by one member alone, and return it."""
    client, streak = cluster.running()[0], list[set[str]]()

    def has_settled() -> bool:
        before = client.client.status().raftAppliedIndex
        put(client, "filler")
        wait_archived(client, place)
        streak.append({s.member_name for s in segments_in(place) if s.first_index <= s.last_index > before})
        return len(streak) >= 5 and len(set().union(*streak[-5:])) == 1

    eventually(has_settled, "one member to archive alone", 60.0)
    (name,) = streak[-1]
    return cluster[name]


@pytest.mark.long
def test_members_that_share_a_directory_upload_once_and_take_over(operator: SnapshotCommands) -> None:
    place = operator.place
    with Cluster(Dqlite(), 3) as cluster:
        cluster.start()
        place.mkdir()
        overdue = SnapshotOrigin("", cluster["n1"].client.status().header.cluster_id, 1, 1, 5.0)
        write_empty_snapshot(place / "scheduled-n1-5.zip", overdue)  # makes the schedule due
        schedule = ("--snapshot-schedule=@yearly", "--snapshot-retention=1")
        restart_with(cluster, *operator.server_flags("500ms"), *schedule)
        eventually(lambda: not (place / "scheduled-n1-5.zip").exists(), "a scheduled snapshot")
        archiver = only_archiver(cluster, place)
        assert sum(member.log().count(b"/scheduled-n") for member in cluster.members) == 2
        assert len(list(place.glob("scheduled-*"))) == 1  # the log has it and the deleted one

        archiver.kill()
        survivor = cluster.wait_leader()
        missed = {f"missed {number}" for number in range(20)}
        put(survivor, *missed)
        until = moment_between_writes()
        put(survivor, "later")
        wait_recoverable(survivor, place)
        assert operator.rewound_keys(f"--until={until}") == {"filler", *missed}

        returned_s = time.time()
        archiver.start()
        eventually(
            lambda: any(s.member_name == archiver.name and s.written_unix_s > returned_s for s in segments_in(place)),
            "the returning member to archive",
        )
        only_archiver(cluster, place)
        assert operator.rewound_keys(f"--until={until}") == {"filler", *missed}
        assert operator.rewound_keys() == {"filler", *missed, "later"}


@pytest.mark.long
def test_a_gap_gets_a_base_and_a_snapshot_without_a_quorum_is_stale(operator: SnapshotCommands) -> None:
    short_log = Options(snapshot_count=50, extra=("--snapshot-catchup-entries=10",))
    with Cluster(Dqlite(), 3, options=short_log) as cluster:
        first, second, archiver = cluster.start().members
        archiver.command += operator.server_flags()
        restart_with(cluster)  # the first leader would retain its log for the members that joined
        cluster.move_leader_to(first)
        put(first, "before")
        cluster.wait_same_revision()
        wait_recoverable(archiver, operator.place)
        stop(archiver)
        for _ in range(200):
            put(first, "meanwhile")
        in_the_gap = moment_between_writes()
        for _ in range(200):
            put(first, "meanwhile")
        archiver.start()
        put(first, "afterwards")
        cluster.wait_same_revision()
        wait_recoverable(archiver, operator.place)
        assert operator.rewound_keys() == {"before", "meanwhile", "afterwards"}
        refused = operator.run("rewind", operator.out, f"--until={in_the_gap}")
        assert (refused.code, "Nearest recoverable" in refused.err) == (1, True)

        stop(archiver)
        put(first, "missed")
        fresh = operator.save(first, "fresh")
        first.kill()
        second.kill()
        archiver.start(wait=False)
        endpoints = f"--endpoints={archiver.address.client}"
        saved = eventually(
            lambda: (result := operator.run("save", endpoints, "--allow-stale")).code == 0 and result,
            "a snapshot of the member that has no quorum",
            60.0,
            poll_s=0.5,
        )
        files, refused = set(operator.place.iterdir()), operator.run("save", endpoints)
        assert (refused.code, "--allow-stale" in refused.err, set(operator.place.iterdir())) == (1, True, files)
    assert saved
    assert "is stale" in saved.err
    is_stale = {row["name"]: row["stale"] for row in operator.rows("list")}
    assert not is_stale[fresh.name]
    assert [name for name in is_stale if is_stale[name]] == [path.name for path in operator.place.glob("on-demand-*")]
    assert "missed" in operator.rewound_keys()
