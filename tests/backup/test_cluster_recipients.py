"""A member without recipients encrypts its backups as long as another member has some."""

from __future__ import annotations

import asyncio
import errno
import itertools
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import pyrage
import pytest

from dqlite_py.backup.formats.snapshot_file import SnapshotFileReader
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage.encryption import AgeRecipients, load_identities
from dqlite_py.backup.storage.mounts import MountGuard
from dqlite_py.backup.tasks.destination import BackupDestination
from dqlite_py.backup.tasks.fingerprints import Fingerprints
from dqlite_py.backup.tasks.health import BackupHealth, DestinationHealth
from dqlite_py.backup.tasks.missing_record import MissingRecord
from dqlite_py.backup.tasks.recipients import (
    CALL_TIMEOUT_S,
    INHERITED_RECIPIENTS_FILE,
    POLL_INTERVAL_S,
    ClusterRecipients,
)
from dqlite_py.cli.main import main
from dqlite_py.errors import PeerFailed, PeerUnreachable, RequestTimeout
from harness.mixed_versions import released_server, runs_as
from harness.processes import Cluster, ServerProcess, eventually
from harness.products import Options
from tests.backup.archives import segments_in, wait_archived, wait_recoverable
from tests.backup.fake_member import CLUSTER
from tests.kit.clients.scraping import page
from tests.kit.simulation.loop import run_virtual

Capture = pytest.CaptureFixture[str]


class SimulatedMember:
    """A replica that has only peer calls, and the recipients of its current process."""

    cluster_id, branch_origin = CLUSTER, (0, 0)

    def __init__(self, member_id: int, cluster: dict[int, SimulatedMember], directory: Path) -> None:
        self.id = self.member_id = member_id
        self.name, self.is_witness, self.leader_id = f"n{member_id}", False, 1
        self.keys: tuple[str, ...] | None = None  # None: it makes no backups
        self.stays_learner = False
        self.state = "stopped"
        self.directory = directory / self.name
        self.directory.mkdir()
        self.destination: BackupDestination | None = None
        self.stats = self
        self.stops = self.calls = 0
        self.has_reached: set[int] = set()  # for the model: the members that it has reached since its start
        self._cluster = cluster
        self._handler: Callable[[bytes], Awaitable[bytes]] | None = None
        self._task: asyncio.Future[None] | None = None

    def members(self) -> list[SimulatedMember]:
        return list(self._cluster.values())

    def connected_peers(self) -> set[int]:
        return {one.id for one in self.members() if one is not self and self.state == one.state == "running"}

    def disconnects(self, member_id: int) -> int:
        return self._cluster[member_id].stops if member_id in self._cluster else 0

    def register_call(self, _method: str, handler: Callable[[bytes], Awaitable[bytes]]) -> None:
        self._handler = handler

    async def call_member(self, member_id: int, method: str, payload: bytes, timeout_s: float) -> bytes:
        self.calls += 1
        other = self._cluster.get(member_id, SimpleNamespace(state="stopped"))
        if other.state == "stopped":
            raise PeerUnreachable
        if "isolated" in (self.state, other.state):
            await asyncio.sleep(timeout_s)
            raise RequestTimeout
        if other._handler is None:
            raise PeerFailed(detail=f"unknown call {method!r}")
        return await other._handler(payload)

    async def stop(self) -> None:
        self.state, self._handler, self.destination = "stopped", None, None
        self.stops += 1
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
            assert self._task.cancelled() or self._task.exception() is None

    async def restart(self, keys: tuple[str, ...] | None) -> None:
        await self.stop()
        self.keys, self.state, self.has_reached = keys, "running", set()
        if keys is not None:
            own, replica = AgeRecipients(keys), self
            self.destination = BackupDestination(
                str(self.directory),
                self.name,
                own,
                DestinationHealth(""),
                MountGuard(str(self.directory), self.directory / "mount"),
                Fingerprints("", Path()),
                MissingRecord("", Path()),
            )
            recipients = ClusterRecipients(replica, own, str(self.directory), [self.destination], BackupHealth())  # type: ignore[arg-type]
            await recipients.start()
            self._task = asyncio.ensure_future(recipients.run())


@pytest.fixture
def _inline_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    async def inline(work: Callable[[Any], Any]) -> Any:
        return work(None)  # virtual time would not wait for a thread

    monkeypatch.setattr("dqlite_py.backup.tasks.recipients.run_in_backup_thread", inline)


@pytest.mark.usefixtures("_inline_threads")
def test_a_member_without_recipients_is_queried_again_only_after_its_restart(tmp_path: Path) -> None:
    async def run() -> None:
        cluster: dict[int, SimulatedMember] = {}
        cluster |= {number: SimulatedMember(number, cluster, tmp_path) for number in (1, 2)}
        first, second = cluster.values()
        await second.restart(())
        await first.restart(())
        await asyncio.sleep(60)
        assert first.calls == 1
        await second.restart(("a",))
        await asyncio.sleep(2 * POLL_INTERVAL_S)
        assert first.destination is not None
        assert list(first.destination.recipients) == ["a"]

    run_virtual(run)


async def inject_fault(choose: Random, cluster: dict[int, SimulatedMember], new_member: SimulatedMember) -> None:
    member, action = choose.choice(list(cluster.values())), choose.random()
    if action < 0.5:
        await member.restart(choose.choice([(), (), (), ("a",), ("a", "b"), ("c",), None]))
    elif action < 0.7:
        await member.stop()
    elif action < 0.93 and member.state != "stopped":
        member.state = "isolated" if member.state == "running" else "running"
    elif action >= 0.93:
        await cluster.pop(member.id).stop()
        cluster[new_member.id] = new_member


@pytest.mark.usefixtures("_inline_threads")
@pytest.mark.parametrize("seed", range(5))
def test_members_use_the_last_known_recipients_of_the_others(seed: int, tmp_path: Path) -> None:
    async def run() -> None:
        choose, cluster = Random(seed), dict[int, SimulatedMember]()
        cluster |= {number: SimulatedMember(number, cluster, tmp_path) for number in (1, 2, 3)}
        known: dict[int, dict[int, tuple[str, ...]]] = {}  # the model: what each member has learned
        for number in range(4, 120):
            await inject_fault(choose, cluster, SimulatedMember(number, cluster, tmp_path))
            await asyncio.sleep(2 * (CALL_TIMEOUT_S + 2 * POLL_INTERVAL_S))
            for member in (one for one in cluster.values() if one.destination is not None):
                learned = dict(known.get(member.id, {}))
                for other in cluster.values():
                    if other is not member and member.state == other.state == "running":
                        learned[other.id] = other.keys or ()
                        member.has_reached.add(other.id)
                        passed_on = known.get(other.id, {}) if other.keys == () else {}
                        for silent in passed_on.keys() & (cluster.keys() - member.has_reached - {member.id}):
                            learned[silent] = learned.get(silent) or passed_on[silent]
                present = {one: keys for one, keys in learned.items() if one in cluster}
                if any(keys for one, keys in (present | known.get(member.id, {})).items() if one in cluster) or any(
                    present.values()
                ):
                    learned = present  # otherwise the keys of a removed member stay
                known[member.id] = {} if member.keys else learned
                inherited = set(itertools.chain(*known[member.id].values()))
                assert member.destination is not None
                assert set(member.destination.recipients) == (set(member.keys or ()) or inherited), (seed, number)
                assert (member.directory / INHERITED_RECIPIENTS_FILE).exists() == bool(inherited)
        for member in cluster.values():
            await member.stop()

    run_virtual(run, limit_s=None)


@pytest.mark.usefixtures("_inline_threads")
def test_a_damaged_file_or_a_full_disk_does_not_end_encryption(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def full(_path: str, _chunks: object) -> None:
        with storage.translate_os_errors("cannot write"):
            raise OSError(errno.ENOSPC, "No space left on device")

    async def run() -> None:
        cluster = dict[int, SimulatedMember]()
        cluster |= {number: SimulatedMember(number, cluster, tmp_path) for number in (1, 2)}
        source, heir = cluster.values()
        (heir.directory / INHERITED_RECIPIENTS_FILE).write_bytes(bytes(100))
        await source.restart(("a",))
        with monkeypatch.context() as patch:
            patch.setattr(storage, "store_bytes", full)
            await heir.restart(())
            await asyncio.sleep(10 * POLL_INTERVAL_S)
            assert heir.destination is not None
            assert heir.destination.recipients == ("a",)
        await asyncio.sleep(2 * POLL_INTERVAL_S)
        await source.stop()
        await heir.restart(())
        assert heir.destination is not None
        assert heir.destination.recipients == ("a",)
        await heir.stop()

    run_virtual(run)
    assert [record.levelname for record in caplog.records].count("ERROR") == 2


@pytest.mark.usefixtures("_inline_threads")
def test_the_first_backup_after_a_member_connects_uses_its_recipients(tmp_path: Path) -> None:
    async def run() -> None:
        cluster, now_s = dict[int, SimulatedMember](), asyncio.get_running_loop().time
        cluster |= {number: SimulatedMember(number, cluster, tmp_path) for number in (1, 2, 3)}
        source, silent, heir = cluster.values()
        silent.state = "isolated"
        await heir.restart(())
        await asyncio.sleep(2 * POLL_INTERVAL_S)  # the next poll now waits for the silent member
        assert heir.destination is not None
        began_s = now_s()
        assert await heir.destination.current_recipients() == ()
        await source.restart(("a",))
        assert await heir.destination.current_recipients() == ("a",)
        assert now_s() == began_s
        await heir.stop()
        await source.stop()

    run_virtual(run)


@pytest.mark.usefixtures("_inline_threads")
@pytest.mark.parametrize(
    ("files", "parent", "is_refused"),
    [
        (["notes.age", "n1-8-1-2-3.changes"], 0, False),
        (["base-n2-1.zip.age"], 0, True),
        (["n1-8-1-2-3.changes.age"], 0, True),
        (["n1-7-1-2-3.changes", "n1-7-3-4-5.changes.age"], 0, True),
        (["n1-7-1-2-3.changes", "n1-8-3-4-5.changes.age"], 0, False),
        (["n1-9-1-2-3.changes", "n1-8-3-4-5.changes.age"], 9, False),
        (["n1-9-1-2-3.changes", "n1-8-3-4-5.changes.age"], 8, True),
    ],
)
def test_a_cluster_does_not_begin_to_write_plaintext_beside_encrypted_backups(
    tmp_path: Path, files: list[str], parent: int, is_refused: bool
) -> None:
    async def run() -> None:
        cluster = dict[int, SimulatedMember]()
        member = cluster[1] = SimulatedMember(1, cluster, tmp_path)
        member.branch_origin = parent, 0
        for name in files:
            (member.directory / name).touch()
        await member.restart(())
        assert member.destination is not None
        with pytest.raises(storage.SnapshotRefused, match="--snapshot-recipients") if is_refused else nullcontext():
            assert await member.destination.current_recipients() == ()
        await member.stop()

    run_virtual(run)


@pytest.mark.usefixtures("_inline_threads")
def test_a_member_inherits_the_recipients_of_one_that_is_down_from_a_third(tmp_path: Path) -> None:
    async def run() -> None:
        cluster = dict[int, SimulatedMember]()
        cluster |= {number: SimulatedMember(number, cluster, tmp_path) for number in (1, 2, 3)}
        source, heir, newcomer = cluster.values()
        await source.restart(("a",))
        await heir.restart(())
        await source.stop()
        await newcomer.restart(())
        assert newcomer.destination is not None
        assert await newcomer.destination.current_recipients() == ("a",)
        await source.restart(())
        await asyncio.sleep(3 * POLL_INTERVAL_S)
        assert await newcomer.destination.current_recipients() == ()
        for member in cluster.values():
            await member.stop()

    run_virtual(run)


def status(capsys: Capture, server: ServerProcess, *flags: str) -> tuple[int, str]:
    return main(["status", "--endpoints", server.address.client, *flags]), capsys.readouterr().err


def restart_with(server: ServerProcess, *flags: str) -> None:
    assert server.terminate() == 0
    server.start(command=[*server.command, *flags])


def archives_encrypted(server: ServerProcess, place: Path) -> bool:
    """Write a key, and return whether the archive holds that change only in encrypted files."""
    server.client.get(b"key")  # after a restart, this waits until the server has applied the earlier changes
    before = server.client.status().raftAppliedIndex
    server.client.put(b"key", b"secret")
    wait_archived(server, place)
    return all(segment.name.endswith(".age") for segment in segments_in(place) if segment.last_index > before)


@pytest.mark.process
def test_a_rolling_restart_turns_encryption_on_and_off(tmp_path: Path, capsys: Capture) -> None:
    key = pyrage.x25519.Identity.generate()
    encrypt, place = f"--snapshot-recipients={key.to_public()}", tmp_path / "backup"
    with Cluster(options=Options(extra=(f"--snapshot-dir={place}", "--snapshot-changes=500ms"))) as cluster:
        first, second, third = cluster.start().members
        assert not archives_encrypted(first, place)
        wait_recoverable(first, place)  # the rewind below needs a base snapshot

        restart_with(third, encrypt)
        eventually(lambda: f"not set on {first.name}, {second.name}" in status(capsys, third, "--cluster")[1], "keys")
        eventually(lambda: archives_encrypted(first, place), "encrypted backups")
        for scope in ((), ("--cluster",)):
            code, findings = status(capsys, first, *scope)
            assert (code, "--snapshot-recipients" in findings, third.name in findings) == (1, True, True)
        assert "--snapshot-recipients" in page(first, "/status/now")[1]

        # The others keep encrypting without the member that has the setting, even after a restart.
        older = set(place.iterdir())
        for member in (third, second, first):
            member.kill()
        for member in (first, second):
            member.start(wait=False)
        cluster.wait_leader()
        assert archives_encrypted(first, place)
        assert not [path for path in set(place.iterdir()) - older if path.suffix in {".changes", ".zip"}]
        (tmp_path / "key").write_text(str(key))
        assert main(["snapshot", "rewind", f"{tmp_path}/out.zip", f"--dir={place}", f"--identity={tmp_path}/key"]) == 0

        older = set(place.iterdir())
        third.start()
        eventually(lambda: "or to none" in status(capsys, first, "--cluster")[1], "refused plaintext")
        assert not [path for path in set(place.iterdir()) - older if path.suffix in {".changes", ".zip"}]
        for member in cluster.members:
            restart_with(member, "--snapshot-recipients=none")
        eventually(lambda: not archives_encrypted(first, place), "plaintext backups")
        eventually(lambda: status(capsys, first, "--cluster") == (0, ""), "a healthy cluster", poll_s=0.2)


@pytest.mark.process
def test_commands_and_rebuilds_write_plaintext_only_on_request(tmp_path: Path, capsys: Capture) -> None:
    key, place = pyrage.x25519.Identity.generate(), tmp_path / "backup"
    (tmp_path / "key").write_text(str(key))
    backups = f"--snapshot-dir={place}", "--snapshot-schedule=@yearly"

    def suffixes(*words: str, code: int = 0) -> set[str]:
        """Run a snapshot command, and return the endings of the snapshots that it has added."""
        older = set(place.iterdir())
        assert main(["snapshot", *words]) == code
        return {path.suffix for path in set(place.iterdir()) - older} - {".json"}

    with Cluster(size=1, options=Options(extra=(*backups, f"--snapshot-recipients={key.to_public()}"))) as cluster:
        (server,) = cluster.start().members
        server.wait_log(b"snapshot saved")
        save = "save", f"--dir={place}", f"--endpoints={server.address.client}"
        assert suffixes(*save) == {".age"}
        assert suffixes(*save, "--recipient=none") == {".zip"}
        assert server.terminate() == 0
        offline = "save", f"--dir={place}", f"--data-dir={server.address.data_dir}"
        rewind = "rewind", f"{place}/past.zip", f"--dir={place}", f"--identity={tmp_path}/key"
        for words in (offline, rewind):
            assert suffixes(*words, code=1) == set()
            assert "--recipient none" in capsys.readouterr().err
            assert suffixes(*words, "--recipient=none") == {".zip"}
    with SnapshotFileReader(str(next(place.glob("scheduled-*.age"))), load_identities([f"{tmp_path}/key"])) as saved:
        assert {*(saved.manifest.origin.backup_flags or ())} == {*backups, f"--snapshot-recipients={key.to_public()}"}
    rebuild = "server", "--check-config", f"--data-dir={tmp_path}/new", "--snapshot-schedule=@yearly", "--cluster-init"
    rebuild += f"--restore={place}", f"--restore-identity={tmp_path}/key", "--token=secret"
    assert main([*rebuild]) == 2
    assert "snapshot-recipients" in capsys.readouterr().err
    assert main([*rebuild, "--snapshot-recipients=none"]) == 0


@pytest.mark.long
@pytest.mark.process
def test_members_inherit_recipients_beside_a_member_of_the_last_release(tmp_path: Path, capsys: Capture) -> None:
    with Cluster(options=Options(extra=("--snapshot-changes=500ms",))) as cluster:
        heir, old, source = cluster.members
        runs_as(cluster, old, released_server())
        for member in cluster.members:
            member.command.append(f"--snapshot-dir={tmp_path / member.name}")
        source.command.append(f"--snapshot-recipients={pyrage.x25519.Identity.generate().to_public()}")
        cluster.start()
        eventually(lambda: archives_encrypted(heir, tmp_path / heir.name), "encrypted backups")
        eventually(lambda: archives_encrypted(old, tmp_path / old.name), "encrypted backups of the release")
        code, findings = status(capsys, source, "--cluster")
        assert (code, "--snapshot-recipients" in findings, old.name in findings) == (1, True, True)
        assert b"backup.recipients" not in old.log()

        assert heir.terminate() == 0
        runs_as(cluster, heir, released_server())
        heir.start()
        assert heir.client.get(b"key") == b"secret"
