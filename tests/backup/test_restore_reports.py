"""What restores, rollbacks and resets report about webhooks and access control."""

from __future__ import annotations

import json
import random
from contextlib import closing
from pathlib import Path

import pytest

from dqlite_py.backup.restore.side_effects import (
    ExternalAccess,
    describe_reset,
    describe_restore,
    external_access_of_stopped_member,
)
from dqlite_py.backup.restore.stopped_keyspace import open_stopped_keyspace
from dqlite_py.cli.main import main
from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.replica.journal.datadir import DataDir
from harness.processes import Cluster, ServerProcess, eventually, run
from harness.products import Options
from harness.recovery import roll_back
from tests.backup.connections import database


class Operator:
    """Runs commands against one member, in this process."""

    def __init__(self, member: ServerProcess, capsys: pytest.CaptureFixture[str]) -> None:
        self._member, self._capsys = member, capsys

    def run(self, *words: str) -> tuple[str, str]:
        self._capsys.readouterr()
        assert main([*words, f"--endpoints={self._member.address.client}"]) == 0
        printed = self._capsys.readouterr()
        return printed.out, printed.err

    def issue_token(self) -> str:
        self.run("auth", "grant", "alice", "--root")  # authentication is disabled
        return str(json.loads(self.run("bearer-token", "issue", "alice", "-o", "json")[0])["id"])

    def add_webhook(self, name: str, receiver: str) -> None:
        self.run("sql", name, "--create", "-c", "PRAGMA change_log=ON")
        self.run("webhook", "set", name, receiver)


def paragraph_with(printed: str, word: str) -> str:
    (paragraph,) = (line for line in printed.splitlines() if word in line)
    return paragraph


@pytest.mark.process
def test_every_restore_of_a_cluster_names_its_webhooks_and_tokens(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    saved = tmp_path / "saved.zip"
    with Cluster(size=1) as cluster:
        (member,) = cluster.start().members
        operator, receiver = Operator(member, capsys), f"http://{member.address.client}/no-receiver"
        kept, revoked = operator.issue_token(), operator.issue_token()
        operator.add_webhook("orders", receiver)
        operator.run("snapshot", "save", str(saved))
        operator.run("bearer-token", "revoke", revoked)
        later = operator.issue_token()
        operator.add_webhook("invoices", receiver)
        member.kill()  # the changes since the snapshot are only in the log

        code, printed = roll_back(member, saved)
        assert code == 0, printed
        assert "orders" in paragraph_with(printed, "webhook reset")
        assert "invoices" in paragraph_with(printed, "webhook set")
        member.start()
        assert {one["id"] for one in json.loads(operator.run("bearer-token", "list", "-o", "json")[0])} == {kept, later}
        assert "bearer-token" not in printed
        member.kill()

        member.address.data_dir.rename(tmp_path / "rolled-back")
        member.start(command=[*member.command, f"--restore={saved}"])
        logged = member.log().decode()
    capsys.readouterr()
    assert main(["snapshot", "restore", str(saved), f"--data-dir={tmp_path}/copy"]) == 0
    for printed in (logged, capsys.readouterr().err):
        assert "orders" in paragraph_with(printed, "webhook reset")
        assert revoked in paragraph_with(printed, "bearer-token revoke")


@pytest.mark.process
def test_a_restore_of_one_database_reports_only_a_webhook_that_it_stops(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    without_log, with_log = str(tmp_path / "without.zip"), str(tmp_path / "with.zip")
    with Cluster(size=1) as cluster:
        (member,) = cluster.start().members
        operator = Operator(member, capsys)
        operator.run("sql", "orders", "--create", "-c", "CREATE TABLE t(a)")
        operator.run("snapshot", "save", without_log)
        assert operator.run("snapshot", "restore", without_log, "--database=orders")[1] == ""
        operator.add_webhook("orders", f"http://{member.address.client}/no-receiver")
        operator.run("snapshot", "save", with_log)
        assert operator.run("snapshot", "restore", with_log, "--database=orders")[1] == ""
        assert operator.run("snapshot", "restore", without_log, "--database=orders", "--as=other")[1] == ""

        _, printed = operator.run("snapshot", "restore", without_log, "--database=orders")
        assert "PRAGMA change_log=ON" in paragraph_with(printed, "webhook reset orders")
        _, printed = operator.run("snapshot", "restore", with_log, "--database=orders")
        assert "PRAGMA" not in paragraph_with(printed, "webhook reset orders")


@pytest.mark.process
@pytest.mark.long
def test_a_reset_names_the_webhooks_that_it_stops(capsys: pytest.CaptureFixture[str]) -> None:
    with Cluster(size=2) as cluster:
        survivor, lost = cluster.start().members
        Operator(survivor, capsys).add_webhook("orders", f"http://{survivor.address.client}/no-receiver")
        lost.kill()
        survivor.kill()
        done = run([*survivor.command, "--cluster-reset"])
    assert "orders" in paragraph_with(done.stdout, "webhook reset")


def test_nothing_is_reported_if_no_webhook_or_token_is_affected() -> None:
    unchanged = ExternalAccess((), {"0123": "alice"})
    assert not list(describe_restore(unchanged, unchanged, keeps_auth=True))
    assert not list(describe_restore(ExternalAccess(), None))
    assert not list(describe_reset(unchanged))


@pytest.mark.process
@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.long)])
def test_the_keyspace_of_a_killed_member_is_read_up_to_the_end_of_its_log(seed: int) -> None:
    rng, written = random.Random(seed), list[tuple[bytes, bytes]]()
    with Cluster(size=1, options=Options(extra=("--snapshot-count=20",))) as cluster:
        (member,) = cluster.start().members
        with closing(database(cluster, "app", create=True, autocommit=True)) as app:
            for number in range(rng.randrange(1, 90)):
                written.append((b"%03d" % number, rng.randbytes(rng.choice([5, 300, 9000]))))
                member.client.put(*written[-1])
                app.execute(f"CREATE TABLE t{number}(a)")
        member.kill()
        with (
            closing(DataDir.open(OsDisk(), str(member.address.data_dir))) as datadir,
            open_stopped_keyspace(datadir, OsDisk()) as session,
        ):
            assert list(session.execute("PRAGMA integrity_check")) == [("ok",)]
            assert list(session.execute("SELECT key, value FROM revisions ORDER BY key")) == written


@pytest.mark.process
@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.long)])
def test_damage_in_the_replaced_keyspace_is_never_taken_for_its_users(
    capsys: pytest.CaptureFixture[str], seed: int
) -> None:
    rng = random.Random(seed)
    with Cluster(size=1, options=Options(extra=("--snapshot-count=20",))) as cluster:
        (member,) = cluster.start().members
        operator = Operator(member, capsys)
        token = operator.issue_token()
        print("seed", seed)
        (path,) = member.address.data_dir.glob("db/*/etcd.sqlite")
        eventually(lambda: member.client.put(b"key", b"") and token.encode() in path.read_bytes(), "a checkpoint")
        member.terminate()
        intact = path.read_bytes()
        used = [at for at, byte in enumerate(intact) if byte]
        with closing(DataDir.open(OsDisk(), str(member.address.data_dir))) as datadir:
            present = external_access_of_stopped_member(datadir, OsDisk())
            assert token in present.bearer_tokens
            for _ in range(30):
                damaged = bytearray(intact)
                for at in rng.sample(used, rng.choice([1, 5, 50])):
                    damaged[at] = rng.randrange(256)
                path.write_bytes(damaged[: rng.choice([len(intact), len(intact), rng.choice(used)])])
                assert external_access_of_stopped_member(datadir, OsDisk()) in (present, None)
            path.unlink()
            assert external_access_of_stopped_member(datadir, OsDisk()) is None
