"""Real servers report a failing destination or a damaged backup everywhere, until it recovers."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.backup.formats import segments
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage import s3_client
from dqlite_py.cli.main import main
from dqlite_py.pb import rpc_pb2 as rpc
from harness.bucket import BUCKET, BucketServer, why_no_bucket
from harness.ports import free_ports
from harness.processes import Cluster, ServerProcess, eventually
from harness.products import Options
from tests.backup.destination_model import new_key
from tests.kit.clients.scraping import page, scrape
from tests.kit.requirements import Requirement, requires

pytestmark = pytest.mark.process
Capture = pytest.CaptureFixture[str]


def status(capsys: Capture, server: ServerProcess, *flags: str) -> tuple[int, Any, str]:
    """Return the exit code, the server's JSON row and the findings."""
    code = main(["status", "--endpoints", server.address.client, "-o", "json", *flags])
    printed = capsys.readouterr()
    return code, json.loads(printed.out)[0], printed.err


def top(capsys: Capture, server: ServerProcess, *flags: str) -> str:
    main(["top", "-1", "--endpoints", server.address.client, *flags])
    return "".join(capsys.readouterr().out.split())


def make_unavailable(directory: Path) -> None:
    directory.rename(directory.with_name("unmounted"))
    directory.touch()


def make_available(directory: Path) -> None:
    directory.unlink()
    directory.with_name("unmounted").rename(directory)


def is_failing(server: ServerProcess, destination: str) -> bool:
    server.client.call(rpc.PutRequest(key=b"key", value=b"value"))
    labels = {"destination": destination, "operation": "archive"}
    return scrape(server).of("dqlite_backup_failing", **labels) == 1


def has_snapshot(server: ServerProcess, destination: str) -> bool:
    name = "dqlite_backup_last_snapshot_timestamp_seconds"
    return scrape(server).of(name, destination=destination) > 0


def enable_authentication(server: ServerProcess) -> None:
    for name in ("root", "viewer"):
        server.client.call(rpc.AuthUserAddRequest(name=name, password="password"))
    server.client.call(rpc.AuthRoleAddRequest(name="root"))
    server.client.call(rpc.AuthUserGrantRoleRequest(user="root", role="root"))
    server.client.call(rpc.AuthEnableRequest())


def test_a_failing_mirror_is_reported_until_it_recovers(tmp_path: Path, capsys: Capture) -> None:
    mirror = tmp_path / "confidential"
    flags = (f"--snapshot-dir={tmp_path}/local", f"--snapshot-mirror={mirror}")
    options = Options(extra=(*flags, "--snapshot-changes=1s", "--bcrypt-cost=4"))
    with Cluster(size=1, options=options) as cluster:
        (server,) = cluster.start().members
        eventually(lambda: has_snapshot(server, "snapshot-mirror"), "the base snapshot")
        # Retention runs under the snapshot's claim. Its failure would be reported until the next snapshot.
        eventually(lambda: not list(mirror.glob("*.claim")), "the end of retention")
        code, row, _ = status(capsys, server)
        assert code == 0
        assert row["last_log_index"] >= row["committed_index"] > 0

        make_unavailable(mirror)
        eventually(lambda: is_failing(server, "snapshot-mirror"), "the failure", poll_s=0.2)
        assert not is_failing(server, "snapshot-dir")
        metrics = scrape(server)
        assert metrics.of("dqlite_backup_failures_total", destination="snapshot-mirror") > 0
        assert metrics.of("dqlite_backup_archive_lag_seconds", destination="snapshot-mirror") > 0
        assert [page(server, path)[0] for path in ("/livez", "/readyz", "/health")] == [200] * 3
        public = page(server, "/status/now")[1]
        assert "--snapshot-mirror" in public
        assert mirror.name not in public + page(server, "/metrics")[1]
        for scope in ((), ("--cluster",)):
            code, _, findings = status(capsys, server, *scope)
            assert code == 1
            assert f"archiving changes to {mirror} is failing" in findings

        enable_authentication(server)
        for user, sees_details in (("root", True), ("viewer", False)):
            login = f"--user={user}:password"
            code, row, findings = status(capsys, server, login)
            assert code == 1
            shown = (json.dumps(row), findings, top(capsys, server, login))
            assert [mirror.name in text for text in shown] == [sees_details] * 3

        make_available(mirror)
        login = "--user=root:password"
        eventually(lambda: status(capsys, server, login)[0] == 0, "recovery", 60, poll_s=0.2)


@pytest.fixture
def bucket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    requires(Requirement("s3-server", why_no_bucket))
    with BucketServer(tmp_path / "seaweed", free_ports(), {}) as server:
        for name, value in (server.environment() | {"KIT_STARTS": "whole"}).items():
            monkeypatch.setenv(name, value)
        yield f"s3://{BUCKET}/edge"
        s3_client.close_idle_connections()


@pytest.mark.parametrize("kind", ["directory", pytest.param("bucket", marks=pytest.mark.long)])
def test_damaged_encrypted_changes_fail_status_until_they_are_repaired(
    tmp_path: Path, capsys: Capture, request: pytest.FixtureRequest, kind: str
) -> None:
    place = request.getfixturevalue("bucket") if kind == "bucket" else str(tmp_path / "backup")
    flags = (f"--snapshot-dir={place}", "--snapshot-changes=1s", f"--snapshot-recipients={new_key()[0][0]}")
    with Cluster(size=1, options=Options(extra=flags)) as cluster:
        (server,) = cluster.start().members
        eventually(lambda: has_snapshot(server, "snapshot-dir"), "the base snapshot", 60)
        server.client.put(b"key", b"value")
        index = server.client.status().raftAppliedIndex

        def newest() -> str:
            listed = filter(None, (segments.parse_name(*file) for file in storage.list_files(place)))
            return next((one.name for one in listed if one.first_index <= index <= one.last_index), "")

        eventually(newest, "the write to be archived", 60)
        content = storage.read_bytes(path := os.path.join(place, newest()))
        unfinished = f"{newest()}*{storage.UNFINISHED_SUFFIX}"
        eventually(lambda: not any(tmp_path.rglob(unfinished)), "the server to unlock the file", 60)
        storage.store_bytes(path, [content[:-1], bytes([content[-1] ^ 1])])
        eventually(lambda: path in status(capsys, server)[2], "the finding", 120, poll_s=0.5)
        code, row, _ = status(capsys, server)
        assert (code, path in row["backups"][0]["restore_error"]) == (1, True)
        assert scrape(server).of("dqlite_backup_failing", operation="restore") == 1
        assert place not in page(server, "/status/now")[1]
        storage.store_bytes(path, [content])
        eventually(lambda: status(capsys, server)[0] == 0, "the end of the finding", 120, poll_s=0.5)


@pytest.mark.long
def test_a_takeover_of_a_shared_destination_raises_no_alert(tmp_path: Path) -> None:
    options = Options(extra=(f"--snapshot-dir={tmp_path}", "--snapshot-changes=1s"))
    with Cluster(options=options) as cluster:
        cluster.start()
        eventually(lambda: has_snapshot(cluster.wait_leader(), "snapshot-dir"), "a snapshot", 60)
        cluster.wait_leader().kill()
        leader = cluster.wait_leader()
        end_s = time.monotonic() + 45  # longer than the permitted lag

        def has_stayed_healthy() -> bool:
            leader.client.call(rpc.PutRequest(key=b"key", value=b"value"))
            for metrics in map(scrape, cluster.running()):
                assert metrics.of("dqlite_backup_failing") == 0
                assert metrics.of("dqlite_backup_overdue") == 0
            return time.monotonic() > end_s

        eventually(has_stayed_healthy, "the end of the observation", 120, poll_s=0.5)
