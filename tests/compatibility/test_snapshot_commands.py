"""The ``snapshot`` commands of the previous release and of the checkout, on backups that the release has written."""

from __future__ import annotations

import os
import shutil
import sys
import time
from types import SimpleNamespace

import pyrage
import pytest

from dqlite_py.backup import s3_client, storage
from dqlite_py.backup.snapshot_file import SnapshotOrigin, open_immutable
from harness import released
from harness.bucket import BUCKET, BucketServer, why_no_bucket
from harness.mixed_versions import released_server
from harness.ports import free_ports
from harness.processes import Cluster, run
from harness.products import Options
from tests.backup.archives import moment_between_writes, wait_recoverable
from tests.backup.fake_member import CLUSTER, write_empty_snapshot
from tests.backup.s3_proxy import FaultInjectingProxy
from tests.cli.key_restore.plain_keys import forget_history
from tests.kit.requirements import Requirement, requires

pytestmark = pytest.mark.process
TIMEOUT_S = 120
COST_RATIO_MAX = 1.5


def snapshot(words, *, is_released):
    """Run a command that must succeed, and return its standard output."""
    variables = os.environ | dict(released.environment() if is_released else {})
    done = run([sys.executable, "-m", "dqlite_py", "snapshot", *words], TIMEOUT_S, env=variables)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """A running server whose archive has deletions that its own history has lost. The attributes fill the commands."""
    root, identity = tmp_path_factory.mktemp("site"), pyrage.x25519.Identity.generate()
    (root / "key").write_text(str(identity))
    options = Options(extra=(f"--snapshot-dir={root}/live", "--snapshot-changes=200ms"))
    with Cluster(released_server(), 1, options=options) as cluster:
        member = cluster.start().wait_leader()
        client, endpoints = member.client, f"--endpoints={member.address.client}"
        wait_recoverable(member, root / "live")
        for key in (b"a/1", b"a/2", b"large"):
            client.put(key, os.urandom(1 << 20))
        snapshot(
            ["save", f"--dir={root}/encrypted", f"--recipient={identity.to_public()}", endpoints], is_released=True
        )
        moment = moment_between_writes()
        client.delete(b"a/1")
        client.put(b"a/2", b"overwritten")
        forget_history(client)
        wait_recoverable(member, root / "live")
        assert member.terminate() == 0
        shutil.copytree(root / "live", root / "plain")
        member.start()
        yield SimpleNamespace(root=root, endpoints=endpoints, moment=moment, identity=f"--identity={root}/key")


def restored_rows(directory):
    """Return the keyspace of the data directory in ``directory``, if there is one."""
    rows = []
    for path in directory.rglob("etcd.sqlite"):
        with open_immutable(str(path)) as keyspace:
            rows += keyspace.execute("SELECT * FROM revisions")
    return rows


def outcome(line, site, place, work, *, is_released):
    """Return a command's output, and the keys that it has restored into ``{new}``."""
    words = [word.format(**vars(site), place=place, new=work / "new") for word in line.split()]
    output, rows = snapshot(words, is_released=is_released), restored_rows(work)
    assert rows if "{new}" in line else output
    shutil.rmtree(work / "new", ignore_errors=True)
    # The checkout also lists the changes that a restore of keys leaves undone.
    return [one for one in output.splitlines() if "--dry-run" not in line or one.startswith(("restore", "rep"))], rows


RESTORES = (
    "restore {place}/plain --data-dir={new}",
    "restore {place}/plain --data-dir={new} --until={moment}",
    "restore {place}/encrypted --data-dir={new} {identity}",
    "restore {place}/plain --prefix=a/ --replace --until={moment} --dry-run {endpoints}",
)
READS = (
    "list {place}/plain --verify --output=json",
    "list {place}/plain --windows --output=json",
    "verify {place}/plain --output=json",
    "verify {place}/encrypted --output=json {identity}",
    "restore --dir={place}/plain --prefix=a/ --dry-run {endpoints}",
    "restore --since 2020-01-01 {place}/plain --prefix=a/ --dry-run {endpoints}",
)


@pytest.mark.parametrize("line", [*RESTORES, *READS])
def test_a_command_keeps_its_result(site, tmp_path, line):
    old, new = (outcome(line, site, site.root, tmp_path, is_released=one) for one in (True, False))
    assert new == old


@pytest.mark.long
def test_a_command_keeps_its_result_and_its_cost_in_a_bucket(site, tmp_path, monkeypatch):
    requires(Requirement("s3-server", why_no_bucket))
    with BucketServer(tmp_path / "s3", free_ports()) as bucket, FaultInjectingProxy(bucket.port) as proxy:
        for name, value in bucket.environment(endpoint=proxy.url).items():
            monkeypatch.setenv(name, value)
        for path in (*site.root.glob("plain/*"), *site.root.glob("encrypted/*")):
            storage.store_bytes(f"s3://{BUCKET}/{path.relative_to(site.root)}", [path.read_bytes()])
        s3_client.close_idle_connections()

        def measure(line, *, is_released):
            proxy.requests, proxy.response_bytes = [], 0
            result = outcome(line, site, f"s3://{BUCKET}", tmp_path, is_released=is_released)
            return result, len(proxy.requests), proxy.response_bytes

        for line in (*RESTORES, *READS):
            (old, *old_costs), (new, *new_costs) = (measure(line, is_released=one) for one in (True, False))
            print(f"{line}: requests and bytes were {old_costs}, and are {new_costs}")
            assert new == old
            assert all(now < COST_RATIO_MAX * then for then, now in zip(old_costs, new_costs, strict=True))


@pytest.mark.parametrize(
    ("ages_days", "flag"),
    [([50, 40, 3, 1], "--max-age=720h"), ([50, 40], "--max-age=720h"), ([3, 2, 1], "--retention=2")],
)
def test_prune_deletes_the_same_snapshots(tmp_path, ages_days, flag):
    outputs, now_s = [], int(time.time())
    for is_released in (True, False):
        for index, unix_s in enumerate((now_s - one * 86400 for one in ages_days), 10):
            write_empty_snapshot(tmp_path / f"a-n1-{unix_s}.zip", SnapshotOrigin("", CLUSTER, index, 1, unix_s))
        outputs.append(snapshot(["prune", f"--dir={tmp_path}", flag], is_released=is_released))
    assert outputs[0]
    assert outputs[1] == outputs[0]


def test_prune_deletes_the_same_archived_changes(site, tmp_path):
    snapshot(
        ["save", f"--dir={shutil.copytree(site.root / 'plain', tmp_path / 'old')}", site.endpoints], is_released=True
    )
    shutil.copytree(tmp_path / "old", tmp_path / "new")
    old, new = (
        snapshot(["prune", f"--dir={tmp_path / one}", "--retention=1"], is_released=one == "old")
        for one in ("old", "new")
    )
    assert (new, ".changes" in old) == (old, True)
