"""``--auto-restore`` when a server and its replacement overlap, or when a destination fails."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import sys
import time
from contextlib import ExitStack, contextmanager
from random import Random

import pytest

from dqlite_py.backup.formats.inventory import BackupLister
from dqlite_py.backup.storage.files import SnapshotRefused
from dqlite_py.backup.tasks import claims, overlap
from dqlite_py.cli.main import main
from dqlite_py.lib.config import load
from dqlite_py.server.auto_restore import AutoRestore
from harness.bucket import BUCKET, BucketServer, why_no_bucket
from harness.ports import free_ports
from harness.processes import Cluster, eventually, run
from harness.products import Dqlite, Options
from tests.backup.ephemeral_servers import SETTINGS, find_newest, forget_markers, stop_and_lose_data
from tests.backup.fake_member import run_without_threads
from tests.cluster.bootstrapping import WITHIN_S, bring_up, refusal_of
from tests.kit.clients.scraping import scrape
from tests.kit.requirements import Requirement, requires

pytestmark = pytest.mark.dqlite_only
SCHEDULE, CHANGES = "--snapshot-schedule=@yearly", "--snapshot-changes=1s"
READY = b"ready to serve client requests"


@pytest.fixture
def container():
    """Return a function that creates a stopped server without data."""
    with ExitStack() as stack:

        def create(location, *flags, restore=("--auto-restore",)):
            options = Options(extra=(*restore, f"--snapshot-dir={location}", *flags))
            return stack.enter_context(Cluster(Dqlite(), size=1, options=options)).members[0]

        yield create


@pytest.fixture
def places(tmp_path):
    for name in ("backups", "mirror"):
        (tmp_path / name).mkdir()
    return tmp_path / "backups", tmp_path / "mirror"


@contextmanager
def unreachable(directory):
    away = directory.rename(directory.with_name("away"))
    directory.symlink_to(directory)  # every access fails
    yield
    directory.unlink()
    away.rename(directory)


def keys_of(server):
    server.hang_up()
    return {one.key for one in server.client.prefix(b"k").kvs}


def choosing(location, server):
    return f"--restore={location}", f"--restore-timeline={server.client.status().header.cluster_id:x}"


def serves(server):
    eventually(lambda: READY in server.log() or server.process.poll() is not None, "the start ends", 2 * WITHIN_S)
    return server.process.poll() is None


def bring_up_beside(old, new, location):
    """Start a replacement that takes the old server for dead, as when that cannot reach the destination."""
    eventually(lambda: any(location.glob(".running-*.claim")), "the marker")
    old.pause()
    forget_markers(location)
    bring_up(new)
    old.resume()


def pause_while_saving(server, location):
    for _ in range(5):  # a busy host can miss the moment
        bring_up(server)
        server.hang_up()
        for number in range(8):  # they prolong the last backup
            server.client.put(b"large%d" % number, os.urandom(1 << 20))
        server.client.put(b"k", b"")
        server.process.terminate()
        while server.process.poll() is None and not any(location.glob(".stopping-*")):
            time.sleep(0.001)
        server.process.send_signal(signal.SIGSTOP)
        time.sleep(0.2)
        if any(location.glob(".stopping-*")):
            return
        server.process.send_signal(signal.SIGCONT)
        assert server.wait_exit(WITHIN_S) == 0
    pytest.fail("the stopping server keeps no marker")


@pytest.mark.process
def test_a_replacement_waits_for_the_last_backup(container, tmp_path):
    old, new = container(tmp_path, SCHEDULE), container(tmp_path, SCHEDULE)
    pause_while_saving(old, tmp_path)
    new.start(wait=False)
    new.wait_log(b"waiting for a stopping server", WITHIN_S)
    old.resume()
    assert old.wait_exit(WITHIN_S) == 0
    assert serves(new)
    assert keys_of(new) == {b"k"}
    assert not any(tmp_path.glob(".stopping-*"))


@pytest.mark.process
def test_a_replacement_waits_for_a_running_server_and_keeps_its_revisions_after_a_clean_stop(container, tmp_path):
    old, new, third = (container(tmp_path, CHANGES) for _ in range(3))
    bring_up(old)
    eventually(lambda: any(tmp_path.glob(".running-*.claim")), "the marker")
    new.start(wait=False)
    new.wait_log(b"waiting for the server", WITHIN_S)
    old.client.put(b"k", b"")
    revision = old.client.revision()
    assert old.terminate(WITHIN_S) == 0
    assert serves(new)
    assert (keys_of(new), new.client.revision()) == ({b"k"}, revision)
    assert new.terminate(WITHIN_S) == 0
    bring_up(new)  # with its data, so the stop is no longer the end
    new.kill()
    forget_markers(tmp_path)
    bring_up(third)
    assert third.client.revision() > revision + 10**6


def test_a_server_that_keeps_running_is_not_replaced(tmp_path, monkeypatch):
    async def inline(work, _timeout_s=None):
        return work(lambda: None)

    async def replace_running_server():
        running = asyncio.ensure_future(claims.RunMarker(str(tmp_path), 1).hold_until(stopped := asyncio.Event()))
        await asyncio.sleep(1)
        with pytest.raises(SnapshotRefused, match="Recreate"):
            await AutoRestore(load(SETTINGS | {"snapshot-dir": str(tmp_path)}, {}, {})).find_newest()
        stopped.set()
        await running

    monkeypatch.setattr("dqlite_py.server.auto_restore.run_in_backup_thread", inline)
    run_without_threads(replace_running_server)
    assert not any(tmp_path.iterdir())


@pytest.mark.parametrize("name", [".stopping-1.claim", ".running-1.claim"])
def test_the_marker_of_a_killed_server_expires(tmp_path, monkeypatch, name):
    (tmp_path / name).touch()
    monkeypatch.setattr(claims, "CLAIM_EXPIRY_S", 0)
    monkeypatch.setattr(claims, "RUN_EXPIRY_S", 0)
    assert find_newest({"snapshot-dir": str(tmp_path)}) == []
    assert not any(tmp_path.iterdir())


@pytest.mark.process
def test_an_overlap_fails_the_stop_and_each_start_until_an_operator_chooses(container, tmp_path):
    old, new, third = (container(tmp_path, SCHEDULE) for _ in range(3))
    bring_up(old)
    old.client.put(b"k1", b"")
    chosen = container(tmp_path, SCHEDULE, restore=choosing(tmp_path, old))
    bring_up_beside(old, new, tmp_path)
    for server in (old, new):
        server.terminate(WITHIN_S)
        assert "--restore-timeline" in refusal_of(server)
    third.start(wait=False)
    assert "--restore-timeline" in refusal_of(third)
    bring_up(chosen)
    chosen.client.put(b"k2", b"")
    stop_and_lose_data(chosen)
    bring_up(third)
    assert keys_of(third) == {b"k1", b"k2"}


def status(capsys, server):
    """Return the exit code, the first destination's ``restore_error`` and the findings."""
    code = main(["status", f"--endpoints={server.address.client}", "--output=json"])
    printed = capsys.readouterr()
    return code, json.loads(printed.out)[0]["backups"][0]["restore_error"], printed.err


def stays_healthy(capsys, server, location):
    """A damaged file with an old name causes only a note, which proves that the server has checked the destination."""
    (marker := location / "scheduled-n9-1000000000.zip").write_bytes(b"damaged")
    eventually(lambda: marker.name in status(capsys, server)[2], "the check of the files", WITHIN_S)
    verdict = status(capsys, server)[:2]
    marker.unlink()
    return verdict == (0, None)


@pytest.mark.process
def test_status_fails_on_both_overlapping_servers_until_an_operator_chooses(container, tmp_path, capsys):
    old, new, third = (container(tmp_path, CHANGES) for _ in range(3))
    bring_up(old)
    chosen = container(tmp_path, CHANGES, restore=choosing(tmp_path, old))
    bring_up_beside(old, new, tmp_path)
    old.client.put(b"k", b"")
    timelines = [f"{server.client.status().header.cluster_id:x}" for server in (old, new)]
    for server in (old, new):
        eventually(lambda server=server: status(capsys, server)[1], "the finding", WITHIN_S)
        code, error, findings = status(capsys, server)
        assert (code, [one in error for one in timelines]) == (1, [True, True])
        assert "--restore-timeline" in findings
        assert scrape(server).of("dqlite_backup_failing", operation="restore") == 1
    assert [server.terminate(WITHIN_S) for server in (old, new)] == [1, 1]
    for server in (chosen, third):
        bring_up(server)
        assert stays_healthy(capsys, server, tmp_path)
        stop_and_lose_data(server)


@pytest.mark.process
def test_an_old_server_reports_its_replacement_before_it_has_saved_a_write(container, tmp_path, capsys):
    old, new = container(tmp_path, SCHEDULE), container(tmp_path, SCHEDULE)
    bring_up(old)
    bring_up_beside(old, new, tmp_path)
    eventually(lambda: status(capsys, old)[0] == 1, "the finding", WITHIN_S)
    assert f"{new.client.status().header.cluster_id:x}" in status(capsys, old)[1]
    assert old.terminate(WITHIN_S) == 0
    assert stays_healthy(capsys, new, tmp_path)


@pytest.mark.process
def test_successors_and_copies_that_an_operator_restores_are_no_overlap(container, tmp_path, capsys):
    server = container(tmp_path, CHANGES)
    bring_up(server)
    for end in (server.kill, server.terminate):
        server.client.put(b"k", b"")
        end()
        shutil.rmtree(server.address.directory)
        forget_markers(tmp_path)
        bring_up(server)
        server.hang_up()
        assert stays_healthy(capsys, server, tmp_path)
    bring_up(copy := container(tmp_path, CHANGES, restore=choosing(tmp_path, server)))
    for one in (server, copy):
        one.client.put(b"k", b"")
        assert stays_healthy(capsys, one, tmp_path)


@pytest.mark.process
def test_a_restarted_replacement_keeps_its_first_snapshot_and_reports_the_conflict(container, tmp_path):
    old, new = container(tmp_path, SCHEDULE), container(tmp_path, SCHEDULE)
    bring_up(old)
    old.client.put(b"k", b"")
    before = set(tmp_path.iterdir())
    bring_up_beside(old, new, tmp_path)
    new.kill()
    for path in set(tmp_path.iterdir()) - before:  # as if it had been killed before its first snapshot
        path.unlink()
    stop_and_lose_data(old)
    new.start(wait=False)
    assert "--restore-timeline" in refusal_of(new)
    assert len(BackupLister(str(tmp_path)).list().timelines) == 2


@pytest.mark.process
def test_a_withdrawn_cluster_leaves_no_backup_and_does_not_restart(container, tmp_path):
    old, new = container(tmp_path, SCHEDULE), container(tmp_path, SCHEDULE)
    bring_up(old)
    old.client.put(b"k", b"")
    bring_up_beside(old, new, tmp_path)
    cluster_id = new.client.status().header.cluster_id
    new.kill()
    old.terminate(WITHIN_S)
    with pytest.raises(SnapshotRefused, match="may lack writes"):
        overlap.withdraw_if_outdated(BackupLister(str(tmp_path)).list(), cluster_id, str(new.address.data_dir))
    new.start(wait=False)
    assert "may lack writes" in refusal_of(new)
    shutil.rmtree(new.address.directory)
    forget_markers(tmp_path)
    bring_up(new)
    assert keys_of(new) == {b"k"}


@pytest.mark.process
@pytest.mark.parametrize("fault", ["outage", "damage"])
def test_the_mirror_is_restored_if_it_reaches_further(container, places, fault):
    backups, mirror = places
    server = container(backups, "--snapshot-changes=1h", f"--snapshot-mirror={mirror}")
    bring_up(server)
    server.client.put(b"k", b"")
    stop_and_lose_data(server)
    for changes in set(backups.iterdir()) - set(backups.glob("*.zip")):
        changes.unlink() if fault == "outage" else changes.write_bytes(bytes(changes.stat().st_size))
    bring_up(server)
    assert keys_of(server) == {b"k"}
    stop_and_lose_data(server)
    with unreachable(mirror):
        bring_up(server)
        assert keys_of(server) == {b"k"}
        assert b"restoring without the mirror" in server.log()


@pytest.mark.process
def test_a_drill_on_a_read_only_destination_reports_that_backups_fail_and_is_not_continued(container, places):
    server = container(backups := places[0], CHANGES, f"--snapshot-mirror={places[1]}")
    bring_up(server)
    server.client.put(b"k", b"")
    stop_and_lose_data(server)
    (backups / ".running-1.claim").touch()  # a drill does not wait for the original
    if os.geteuid() == 0:
        server.launcher = "setpriv", "--bounding-set=-dac_override", "--inh-caps=-dac_override"
    backups.chmod(0o500)
    try:
        bring_up(server)
        assert keys_of(server) == {b"k"}
        status = run([sys.executable, "-m", "dqlite_py", "status", f"--endpoints={server.address.client}"])
        assert status.returncode == 1
        assert "Permission denied" in str(status.stdout) + str(status.stderr)
        server.client.put(b"k of the drill", b"")
        assert server.terminate(WITHIN_S) == 1
    finally:
        backups.chmod(0o700)
    assert b"waiting for the server" not in server.log()
    forget_markers(backups)
    shutil.rmtree(server.address.directory)
    bring_up(server)
    assert keys_of(server) == {b"k"}


def replace_servers(create, location, outage, random):
    """Overlap stops with starts. A start has all keys of the predecessors that exited with 0, or it refuses."""
    old, safe, clean_stops = create(), set(), 0
    bring_up(old)
    for life in range(10):
        old.client.put(b"k%d" % life, random.randbytes(1 << 20))
        keys, choice, new = keys_of(old), choosing(location, old), create()
        if is_early := random.random() < 0.6:
            new.start(wait=False)
            time.sleep(random.uniform(0, 2) ** 2 / 2)
        old.process.kill() if random.random() < 0.15 else old.process.terminate()
        if not is_early:
            new.start(wait=False)
        if random.random() < 0.3:
            with outage():
                time.sleep(random.uniform(0, 4))
        if old.wait_exit(2 * WITHIN_S) == 0:
            safe, clean_stops = keys, clean_stops + 1
        for _ in range(3):
            if serves(new):
                break
            print(life, reason := refusal_of(new))
            new = create(restore=choice) if "--restore-timeline" in reason else create()
            new.start(wait=False)
        assert keys_of(new) >= safe
        old = new
    assert clean_stops


@pytest.mark.process
@pytest.mark.long
@pytest.mark.parametrize("storage", ["directory", "bucket"])
@pytest.mark.parametrize("plan", [SCHEDULE, CHANGES], ids=["schedule", "changes"])
@pytest.mark.parametrize("seed", range(2))
def test_random_overlaps_and_outages_lose_no_write_of_a_clean_stop(container, places, storage, plan, seed):
    random, (location, mirror), bucket = Random(seed), places, None

    def create(**options):
        server = container(location, plan, f"--snapshot-mirror={mirror}", **options)
        server.environment = bucket.environment() if bucket else {}
        return server

    @contextmanager
    def paused():
        bucket.pause()
        yield
        bucket.resume()

    def outage():
        if random.random() < 0.5:
            return unreachable(mirror)
        return paused() if bucket else unreachable(location)

    with ExitStack() as stack:
        if storage == "bucket":
            requires(Requirement("s3-server", why_no_bucket))
            bucket, location = stack.enter_context(BucketServer(location / "s3", free_ports())), f"s3://{BUCKET}/edge"
        replace_servers(create, location, outage, random)
