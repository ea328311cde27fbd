"""Buckets as backup destinations, tested against SeaweedFS behind a fault-injecting proxy."""

from __future__ import annotations

import asyncio
import json
import os
import random
import re
import shutil
import socket
import sqlite3
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock
from urllib.parse import parse_qs, urlsplit

import pyrage
import pytest

import dqlite_py
from dqlite_py.backup.formats import snapshot_file
from dqlite_py.backup.formats.inventory import BackupLister
from dqlite_py.backup.formats.snapshot_file import DatabaseSource, SnapshotFileReader, SnapshotRefused
from dqlite_py.backup.restore.rewind import RecoveryTarget, write_snapshot_at
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage import s3, s3_client
from dqlite_py.backup.storage.files import FileMissing
from dqlite_py.cli.main import main
from dqlite_py.lib.config import SnapshotConfig
from harness.bucket import BUCKET, DOMAIN, HOST, BucketServer, why_no_bucket
from harness.pki import Authority
from harness.ports import free_ports
from harness.processes import Cluster, ServerProcess, eventually, run
from harness.products import Dqlite, Options
from tests.backup.archives import wait_recoverable
from tests.backup.bucket_site import NAMES, Site
from tests.backup.destination_model import Crash, DestinationModel, new_key
from tests.backup.s3_proxy import FAULTS, FaultInjectingProxy
from tests.backup.snapshots import ORIGIN, keyspace
from tests.docs.pages import DOCS, code_blocks
from tests.kit.requirements import Requirement, require_program, requires

pytestmark = pytest.mark.process

(POLICY,) = (json.loads(block.text) for block in code_blocks(DOCS / "backup-storage.md") if block.language == "json")
(STATEMENT,) = POLICY["Statement"]
POLICY_PLACE = "s3://backups/edge"
PART_BYTES = 5 << 20


def user_without(action: str) -> str:
    return f"without-{action.removeprefix('s3:')}"


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BucketServer]:
    requires(Requirement("s3-server", why_no_bucket))
    actions = {"documented": STATEMENT["Action"], "reader": ["s3:GetObject", "s3:ListBucket"]}
    for removed in STATEMENT["Action"]:
        actions[user_without(removed)] = [kept for kept in STATEMENT["Action"] if kept != removed]
    policies = {user: POLICY | {"Statement": [STATEMENT | {"Action": allowed}]} for user, allowed in actions.items()}
    with BucketServer(tmp_path_factory.mktemp("seaweed"), free_ports(), policies) as started:
        yield started


@pytest.fixture
def proxy(server: BucketServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[FaultInjectingProxy]:
    """Direct this process and its children to the server, through a proxy."""
    with FaultInjectingProxy(server.port) as started:
        for name, value in server.environment(endpoint=started.url).items():
            monkeypatch.setenv(name, value)
        monkeypatch.setattr(s3_client, "_RETRY_DELAY_S", 0)
        yield started
        s3_client.close_idle_connections()


@pytest.fixture
def place(proxy: FaultInjectingProxy) -> str:
    return f"s3://{BUCKET}/{os.urandom(4).hex()} a+b%20ü"


def log_in(monkeypatch: pytest.MonkeyPatch, server: BucketServer, user: str) -> None:
    for name, value in server.environment(user).items():
        monkeypatch.setenv(name, value)


def incompressible(path: Path, size_bytes: int) -> DatabaseSource:
    snapshot_file.create_database(str(path))
    with closing(sqlite3.connect(path)) as connection:
        connection.execute(f"CREATE TABLE t AS SELECT randomblob({size_bytes}) AS data")
    return DatabaseSource("app", str(path))


def test_a_listing_has_only_the_files_of_its_own_prefix(place: str) -> None:
    for path in (f"{place}/a", f"{place}/deeper/b", f"{place}-sibling/c"):
        storage.store_bytes(path, [b"da", b"ta"])
    storage.store_bytes(f"{place}/empty", [])
    assert storage.list_files(place) == storage.list_files(f"{place}/") == [("a", 4), ("empty", 0)]
    assert storage.list_versions(place, "em") == {"empty": storage.object_version(f"{place}/empty")}
    assert (storage.list_files(place, "deep"), storage.object_version(f"{place}/absent")) == ([], None)
    for _ in range(2):
        storage.unlink(f"{place}/a")
    for operation in (storage.read_bytes, SnapshotFileReader):
        with pytest.raises(FileMissing):
            operation(f"{place}/a")


def test_a_missing_bucket_is_not_an_empty_destination(proxy: FaultInjectingProxy) -> None:
    with pytest.raises(SnapshotRefused, match="NoSuchBucket") as refused:
        storage.list_files("s3://absent/x")
    assert not isinstance(refused.value, FileMissing)
    assert "\n" not in refused.value.reason


def test_reads_take_few_requests_on_one_connection(proxy: FaultInjectingProxy, place: str, tmp_path: Path) -> None:
    sources = [keyspace(tmp_path / "etcd"), incompressible(tmp_path / "app", 18 << 20)]
    path = f"{place}/a.zip"
    snapshot_file.write_snapshot(path, ORIGIN, sources)
    proxy.requests.clear()
    proxy.client_ports.clear()
    proxy.response_bytes = 0
    assert snapshot_file.read_summary(path).databases == ("etcd", "app")
    assert (len(proxy.requests), proxy.response_bytes) == (3, 128 << 10)
    with SnapshotFileReader(path) as opened:
        opened.extract(opened.manifest.databases[1], f"{tmp_path}/out", durable=False)
    assert (tmp_path / "out").read_bytes() == (tmp_path / "app").read_bytes()
    assert len(proxy.requests) <= 11
    proxy.requests.clear()
    with storage.open_file(path) as file:
        assert file.read() == storage.read_bytes(path)
    assert len(proxy.requests) == 4
    assert len(proxy.client_ports) == 1


def test_a_file_that_is_replaced_during_a_read_is_refused(place: str) -> None:
    storage.store_bytes(f"{place}/a", [bytes(200_000)])
    with storage.open_file(f"{place}/a") as file:
        assert file.read(10) == bytes(10)
        storage.store_bytes(f"{place}/a", [b"x" * 200_000])
        with pytest.raises(OSError, match="was replaced"):
            file.read()


@pytest.mark.parametrize("fault", FAULTS[:2])
@pytest.mark.parametrize(("setting", "attempts"), [("", 8), ("2", 2)])
def test_a_request_that_keeps_failing_is_sent_a_limited_number_of_times(
    proxy: FaultInjectingProxy, place: str, monkeypatch: pytest.MonkeyPatch, fault: str, setting: str, attempts: int
) -> None:
    if setting:
        monkeypatch.setenv("AWS_MAX_ATTEMPTS", setting)
    storage.store_bytes(f"{place}/a", [b"content"])
    proxy.choose_fault = lambda request: fault if request.startswith("GET") else ""
    with pytest.raises(SnapshotRefused):
        storage.read_bytes(f"{place}/a")
    assert sum(request.startswith("GET") for request in proxy.requests) == attempts


@pytest.mark.parametrize("fault", FAULTS[:2])
def test_an_upload_outlasts_an_outage_and_resends_only_the_broken_part(
    proxy: FaultInjectingProxy, place: str, fault: str
) -> None:
    content, outage = os.urandom(PART_BYTES + 1), iter([fault] * 20)
    proxy.choose_fault = lambda _: next(outage, "") if any("partNumber=2" in one for one in proxy.requests) else ""
    storage.store_bytes(f"{place}/a", [content])
    assert storage.read_bytes(f"{place}/a") == content
    assert sum("partNumber=1" in request for request in proxy.requests) == 1
    assert sum("partNumber=2" in request for request in proxy.requests) == 2


def test_requests_share_the_wait_for_a_service_that_stays_down(
    proxy: FaultInjectingProxy, place: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert storage.list_files(place) == []
    clock = SimpleNamespace(monotonic=lambda: 1.0 + len(proxy.requests), sleep=lambda _: None)  # 1 s per request
    monkeypatch.setattr(s3_client, "time", clock)
    proxy.choose_fault = lambda _: "unavailable"
    for _ in range(3):
        with pytest.raises(SnapshotRefused, match="503"):
            storage.list_files(place)
    assert len(proxy.requests) == 1 + s3_client.STALL_TIMEOUT_S + 3


def test_an_upload_succeeds_if_only_its_last_response_is_lost(proxy: FaultInjectingProxy, place: str) -> None:
    faults = iter(["lost-response"])
    proxy.choose_fault = lambda request: next(faults, "") if re.match("POST .*uploadId", request) else ""
    storage.store_bytes(f"{place}/a", [bytes(PART_BYTES + 1)])
    assert storage.list_files(place) == [("a", PART_BYTES + 1)]


def test_a_cancelled_upload_does_not_wait_for_its_request(proxy: FaultInjectingProxy, place: str) -> None:
    is_held, released = threading.Event(), threading.Event()

    def hold(request: str) -> str:
        if "partNumber" not in request:
            return ""
        is_held.set()
        released.wait(60)
        return "unavailable"

    def tick() -> None:
        if is_held.is_set():
            raise Crash

    proxy.choose_fault = hold
    with pytest.raises(Crash), storage.open_atomic_writer(f"{place}/a", tick=tick) as write:
        write(bytes(PART_BYTES + 1))
    assert (s3.unfinished_uploads(place), storage.list_files(place)) == ([], [])
    released.set()


def test_a_cancelled_snapshot_does_not_arrive_after_its_sidecar_was_removed(
    proxy: FaultInjectingProxy, place: str, tmp_path: Path
) -> None:
    held: list[threading.Thread] = []
    released = threading.Event()

    def hold(request: str) -> str:
        if request.startswith("PUT") and ".json" not in request:
            held.append(threading.current_thread())
            released.wait(60)
            return "lost-response"  # the request arrives, and its handler then ends
        return ""

    def tick() -> None:
        if held:
            raise Crash

    proxy.choose_fault = hold
    with pytest.raises(Crash):
        snapshot_file.write_snapshot(f"{place}/a.zip.age", ORIGIN, [keyspace(tmp_path / "etcd")], tick, new_key()[0])
    released.set()
    held[0].join(60)
    assert storage.list_files(place) == []


def test_the_parts_of_a_huge_object_are_larger(proxy: FaultInjectingProxy, place: str) -> None:
    with storage.open_atomic_writer(f"{place}/a", expected_bytes=100 << 30) as write:
        write(bytes((100 << 30) // 10_000))
    assert len([request for request in proxy.requests if request.startswith(("PUT", "POST"))]) == 1


@pytest.mark.parametrize("is_seekable", [False, True])
def test_a_download_continues_where_it_broke(proxy: FaultInjectingProxy, place: str, is_seekable: bool) -> None:
    content, faults = os.urandom(4 << 20), iter(["truncated-response"] * 12)  # more than a request's attempts
    storage.store_bytes(f"{place}/a", [content])
    proxy.choose_fault = lambda request: next(faults, "") if request.startswith("GET") else ""
    with storage.open_file(f"{place}/a") as file:
        assert (file.read() if is_seekable else storage.read_bytes(f"{place}/a")) == content
    assert proxy.response_bytes < len(content) * 1.2


def test_a_broken_download_is_not_continued_in_another_version(proxy: FaultInjectingProxy, place: str) -> None:
    faults = iter(["truncated-response"])  # the lowest botocore cannot parse a truncated refusal

    def replace_after_first_response(request: str) -> str:
        if request.startswith("HEAD"):
            storage.store_bytes(f"{place}/a", [b"y" * 60_000])
        return next(faults, "") if request.startswith("GET") else ""

    storage.store_bytes(f"{place}/a", [b"x" * 200_000])
    proxy.choose_fault = replace_after_first_response
    with pytest.raises(SnapshotRefused, match="was replaced"):
        storage.read_bytes(f"{place}/a")


def test_a_silent_service_times_out(server: BucketServer, place: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(s3_client, "STALL_TIMEOUT_S", 0.05)
    log_in(monkeypatch, server, "reader")
    server.pause()
    try:
        with pytest.raises(SnapshotRefused, match="Read timeout"):
            storage.list_files(place)
    finally:
        server.resume()


def test_a_failed_multipart_upload_is_aborted(proxy: FaultInjectingProxy, place: str) -> None:
    def interrupted() -> Iterator[bytes]:
        yield bytes(PART_BYTES + 1)
        assert len(s3.unfinished_uploads(place)) == 1
        raise Crash

    storage.store_bytes(f"{place}/a", [b"old"])
    with pytest.raises(Crash):
        storage.store_bytes(f"{place}/a", interrupted())
    proxy.choose_fault = lambda request: "damaged-request" if "partNumber=2" in request else ""
    with pytest.raises(SnapshotRefused):
        storage.store_bytes(f"{place}/a", [bytes(PART_BYTES + 1)])
    assert s3.unfinished_uploads(place) == []
    assert storage.read_bytes(f"{place}/a") == b"old"


def test_a_start_spares_the_last_snapshot_that_its_predecessor_may_be_uploading(place: str) -> None:
    recent, old = (f"base-n1-{7:016x}-{time.time() - age_s:.0f}.zip.age" for age_s in (0, 7200))
    for name in recent, old:
        storage.store_bytes(f"{place}/{name}.json", [b"{}"])
        s3.start_upload(f"{place}/{name}")
    options = Options(extra=(f"--snapshot-dir={place}", "--snapshot-schedule=@yearly"))
    with Cluster(Dqlite(), size=1, options=options) as cluster:
        cluster.members[0].may_fork = False
        cluster.start().members[0].wait_log(b"incomplete backup file deleted", 60)
    assert [name for name, _ in s3.unfinished_uploads(place)] == [recent]
    assert [name for name, _ in storage.list_files(place) if name.endswith(".json")] == [f"{recent}.json"]


@pytest.mark.long
def test_a_running_server_aborts_an_old_upload_after_its_next_snapshot(place: str) -> None:
    options = Options(extra=(f"--snapshot-dir={place}", "--snapshot-schedule=* * * * *"))
    with Cluster(Dqlite(), size=1, options=options) as cluster:
        cluster.members[0].may_fork = False
        cluster.start().members[0].wait_log(b"snapshot saved", 120)
        recent, old = (f"base-n1-{7:016x}-{time.time() - age_s:.0f}.zip" for age_s in (0, 7200))
        for name in recent, old:
            s3.start_upload(f"{place}/{name}")
        cluster.members[0].wait_log(b"incomplete backup file deleted", 120)
    assert [name for name, _ in s3.unfinished_uploads(place)] == [recent]


def test_only_own_abandoned_uploads_are_aborted(place: str) -> None:
    for name in ("own.zip", "own.zip", "foreign.zip", "deeper/own.zip"):
        s3.start_upload(f"{place}/{name}")
    assert storage.remove_unfinished_writes(place, lambda name: "own" in name) == ["own.zip"]
    assert [name for name, _ in s3.unfinished_uploads(place)] == ["foreign.zip"]
    assert len(s3.unfinished_uploads(f"{place}/deeper")) == 1


def test_the_documented_policy_is_sufficient(
    server: BucketServer, proxy: FaultInjectingProxy, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    sources = [keyspace(tmp_path / "etcd"), incompressible(tmp_path / "app", PART_BYTES)]
    path, (recipients, identities) = f"{POLICY_PLACE}/a.zip.age", new_key()
    log_in(monkeypatch, server, "documented")
    storage.probe_destination(POLICY_PLACE)
    snapshot_file.write_snapshot(path, ORIGIN, sources, recipients=recipients)
    with pytest.raises(SnapshotRefused, match="AccessDenied"):
        storage.probe_destination(f"s3://{BUCKET}/elsewhere")
    log_in(monkeypatch, server, "reader")
    assert [name for name, _ in storage.list_files(POLICY_PLACE)] == ["a.zip.age", "a.zip.age.json"]
    snapshot_file.verify_stored_snapshot(path)
    with SnapshotFileReader(path, identities) as opened:
        opened.verify()
    log_in(monkeypatch, server, "documented")
    snapshot_file.delete_snapshot(path)
    assert storage.list_files(POLICY_PLACE) == []


@pytest.mark.parametrize(  # SeaweedFS lists uploads without the action that AWS requires
    "action", [name for name in STATEMENT["Action"] if name != "s3:ListBucketMultipartUploads"]
)
def test_the_check_names_a_missing_permission(
    server: BucketServer, proxy: FaultInjectingProxy, monkeypatch: pytest.MonkeyPatch, action: str
) -> None:
    log_in(monkeypatch, server, user_without(action))
    place, advice = f"{POLICY_PLACE}/permissions", f"policy allows {action}"
    if action in ("s3:DeleteObject", "s3:AbortMultipartUpload"):  # no backup needs these
        assert [note.endswith(advice) for note in storage.probe_destination(place)] == [True]
    else:
        with pytest.raises(SnapshotRefused, match=f"{advice}$"):
            storage.probe_destination(place)


def test_a_rotated_credentials_file_needs_no_restart(
    place: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    user, secret = os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"]
    file = tmp_path / "credentials"
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(file))
    file.write_text(f"[default]\naws_access_key_id={user}\naws_secret_access_key=revoked\n")
    with pytest.raises(SnapshotRefused, match="credentials"):
        storage.list_files(place)
    file.write_text(f"[default]\naws_access_key_id={user}\naws_secret_access_key={secret}\n")
    assert storage.list_files(place) == []


def use_http_proxy(monkeypatch: pytest.MonkeyPatch, url: str, endpoint: str) -> None:
    for name in ("http_proxy", "https_proxy", "no_proxy"):
        monkeypatch.setenv(name, "" if name == "no_proxy" else url)
        monkeypatch.setenv(name.upper(), os.environ[name])
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", endpoint)


def test_a_bucket_is_addressed_by_host_name_with_the_documented_file(
    proxy: FaultInjectingProxy, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (block,) = (block for block in code_blocks(DOCS / "backup-storage.md") if block.language == "ini")
    (tmp_path / "aws.conf").write_text(block.text)
    monkeypatch.setenv("AWS_CONFIG_FILE", f"{tmp_path}/aws.conf")
    use_http_proxy(monkeypatch, proxy.url, f"http://{DOMAIN}")  # so that the name needs no DNS
    place, content = f"s3://{BUCKET}/by-host", os.urandom(PART_BYTES + 1)
    storage.probe_destination(place)
    storage.store_bytes(f"{place}/a", [content])
    assert storage.read_bytes(f"{place}/a") == content
    assert {urlsplit(request.split()[1]).netloc for request in proxy.requests} == {f"{BUCKET}.{DOMAIN}"}


@pytest.mark.parametrize("login", ["socks5://bob:hunter2", "HTTP://bob:hunter2", "http://bob:hunt#er2", "bob:hunt/er2"])
def test_an_error_hides_the_password_of_a_malformed_proxy(
    proxy: FaultInjectingProxy, place: str, monkeypatch: pytest.MonkeyPatch, login: str
) -> None:
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")
    use_http_proxy(monkeypatch, f"{login}@{HOST}:{next(free_ports())}", proxy.url)
    # A malformed URL may be taken for another host, which must not be looked up.
    monkeypatch.setattr(socket, "getaddrinfo", Mock(side_effect=socket.gaierror))
    with pytest.raises(SnapshotRefused) as refused:
        storage.list_files(place)
    assert not re.search("hunt|er2", refused.value.reason)


def test_only_requests_to_s3_use_the_proxy_of_the_environment(
    proxy: FaultInjectingProxy, place: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The proxy passes every request to S3, so any other connection through it would fail."""
    monkeypatch.setenv("KIT_STARTS", "whole")  # the servers need this process's environment
    with Cluster(Dqlite(), 2, options=Options(extra=(f"--snapshot-dir={place}", "--snapshot-changes=1s"))) as cluster:
        with monkeypatch.context() as patch:
            use_http_proxy(patch, proxy.url, f"http://{DOMAIN}")
            environment = dict(os.environ)
        for member in cluster.members:
            member.environment = environment
        cluster.start()
        command = [sys.executable, "-m", "dqlite_py", "snapshot", "save", f"--dir={place}"]
        done = run([*command, f"--endpoints={cluster.endpoints[1]}"], 120.0, env=environment)
        assert done.returncode == 0, done.stderr
        eventually(lambda: any(re.match("PUT .*/base-", one) for one in proxy.requests), "a base snapshot", 60.0)
    assert {urlsplit(request.split()[1]).netloc for request in proxy.requests} == {DOMAIN}


def test_transfers_with_tls_are_tunnelled_through_a_real_proxy(
    server: BucketServer, place: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def listens() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((HOST, port)) == 0

    require_program("tinyproxy", "tinyproxy-bin")
    authority, port = Authority(tmp_path, with_key_identifiers=True), next(free_ports())
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    pair, content, faults = authority.issue("s3"), os.urandom(PART_BYTES + 1), iter(["lost-response"])
    tls.load_cert_chain(pair.certificate, pair.key)
    (tmp_path / "conf").write_text(f"Listen {HOST}\nPort {port}\nLogLevel Connect\n")
    command = ["tinyproxy", "-d", "-c", f"{tmp_path}/conf"]
    with FaultInjectingProxy(server.port, tls) as front, subprocess.Popen(command, stdout=subprocess.PIPE) as tunnel:
        try:
            eventually(listens, "tinyproxy listens")
            use_http_proxy(monkeypatch, f"http://{HOST}:{port}", front.url)
            monkeypatch.setenv("AWS_CA_BUNDLE", str(authority.path))
            front.choose_fault = lambda request: next(faults, "") if "partNumber" in request else ""
            storage.store_bytes(f"{place}/a", [content])
            assert storage.read_bytes(f"{place}/a") == content
        finally:
            s3_client.close_idle_connections()
            tunnel.terminate()
        assert f"CONNECT {HOST}:{front.server_port}".encode() in tunnel.communicate()[0]


def test_check_config_warns_about_an_unreachable_bucket(
    place: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    command = ["server", "--check-config", f"--data-dir={tmp_path}", "--snapshot-changes=1m"]
    assert (main([*command, f"--snapshot-dir={place}"]), capsys.readouterr().err) == (0, "")
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", f"http://{HOST}:{next(free_ports())}")
    assert main([*command, f"--snapshot-dir={place}"]) == 0
    assert "Could not connect" in capsys.readouterr().err


@pytest.mark.core
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 12))])
def test_a_bucket_under_faults_matches_the_model(
    proxy: FaultInjectingProxy, place: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, seed: int
) -> None:
    @contextmanager
    def faults(generator: random.Random) -> Iterator[None]:
        rate = generator.choice([0.0, 0.3, 0.7])
        proxy.choose_fault = lambda _: generator.choice(FAULTS) if generator.random() < rate else ""
        try:
            yield
        finally:
            proxy.choose_fault = lambda _: ""

    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "3")  # so that some operations fail
    if seed % 2 == 0:
        monkeypatch.setattr(s3, "_PART_BYTES", 2000)  # SeaweedFS has no minimum
    model = DestinationModel(place, tmp_path, seed, faults)
    model.run(steps=100 if seed else 15)
    assert s3.unfinished_uploads(place) == []
    assert min(model.outcomes["succeeded"], model.outcomes["failed"]) > 0


def test_members_follow_each_other_by_prefixes(proxy: FaultInjectingProxy, place: str, tmp_path: Path) -> None:
    site = Site(tmp_path, SnapshotConfig("*/5 * * * *", 2, directory=place, archive_interval_s=60))

    async def assert_settles_on(writer: str) -> None:
        await site.write_for(300)
        proxy.requests.clear()
        await site.write_for(300)
        prefixes = [parse_qs(urlsplit(one.split()[1]).query).get("prefix", [""])[0] for one in proxy.requests]
        assert sum(prefix.endswith("/") for prefix in prefixes) == 1  # for the uploads that a snapshot has left
        assert (site.timeline().segments[-1].member_name, await site.errors()) == (writer, [])

    async def script() -> None:
        for number in range(400):  # so that no audit lists everything again
            storage.store_bytes(f"{place}/other-{number}", [])
        await site.start(*NAMES)
        await assert_settles_on("n1")
        await site.kill("n1")
        await assert_settles_on("n2")
        await asyncio.sleep(60)
        site.assert_recoverable()

    site.run(script)


def wait_until_silent(proxy: FaultInjectingProxy, intervals_s: float) -> None:
    """Return once the bucket has had no request for a time that spans many archiving intervals."""
    count, since_s = -1, 0.0

    def is_silent() -> bool:
        nonlocal count, since_s
        if count != len(proxy.requests):
            count, since_s = len(proxy.requests), time.monotonic()
        return time.monotonic() - since_s > intervals_s

    eventually(is_silent, "the requests to end", 60.0)


@pytest.mark.parametrize("size", [1, pytest.param(3, marks=pytest.mark.long)])
def test_an_idle_cluster_sends_no_requests_and_its_idle_time_is_recovered_later(
    proxy: FaultInjectingProxy, place: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    monkeypatch.setenv("KIT_STARTS", "whole")  # the servers need this process's environment
    (recipient,), identities = new_key()
    flags = (f"--snapshot-dir={place}", "--snapshot-changes=200ms", f"--snapshot-recipients={recipient}")

    def revision_at(unix_s: float | None) -> int:
        target, out = RecoveryTarget(unix_s), str(tmp_path / "out.zip")
        return write_snapshot_at(place, target, out, warn=print, identities=identities).revision

    def put_and_rest(member: ServerProcess) -> int:
        revision: int = member.client.put(b"key", b"value").header.revision
        index, lister = member.client.status().raftAppliedIndex, BackupLister(place)
        eventually(
            lambda: any(
                w.last_index >= index for one in lister.list().timelines.values() for w in one.recovery_windows()
            ),
            "the write to be archived",
            60.0,
        )
        wait_until_silent(proxy, 1.5 * size)
        return revision

    with Cluster(Dqlite(), size, options=Options(extra=flags)) as cluster:
        members = cluster.start().members
        first, idle_s = put_and_rest(members[-1]), time.time()
        assert revision_at(None) == first
        with pytest.raises(SnapshotRefused, match="idle"):
            revision_at(idle_s)
        assert put_and_rest(members[-1]) == revision_at(None)
        assert revision_at(idle_s) == first
        if size > 1:
            members[0].kill()  # of the members that archive, the one with the first name stays active
            assert put_and_rest(cluster.wait_leader()) == revision_at(None)


@pytest.fixture(scope="module", params=["plain", "encrypted"])
def backups(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> SimpleNamespace:
    """A directory with 4 MiB in its newest snapshot, and as much in the changes after it."""
    root, identity = tmp_path_factory.mktemp("backups"), pyrage.x25519.Identity.generate()
    (root / "key").write_text(str(identity))
    keys = [str(identity.to_public())] * (request.param == "encrypted")
    flags = (
        f"--snapshot-dir={root}/files",
        "--snapshot-changes=200ms",
        *(f"--snapshot-recipients={one}" for one in keys),
    )
    with Cluster(Dqlite(), 1, options=Options(extra=flags)) as cluster:
        (member,) = cluster.start().members
        for number in range(8):
            member.client.put(b"%d" % number, os.urandom(1 << 20))
            if number == 3:
                wait_recoverable(member, root / "files")
                words = [f"--dir={root}/files", f"--endpoints={member.address.client}"]
                assert main(["snapshot", "save", *words, *(f"--recipient={one}" for one in keys)]) == 0
        wait_recoverable(member, root / "files")
    (snapshot,) = (one.name for one in (root / "files").glob("on-demand-*") if one.suffix != ".json")
    return SimpleNamespace(files=root / "files", snapshot=snapshot, identity=f"--identity={root}/key")


def upload(directory: Path, place: str) -> None:
    for path in directory.iterdir():
        storage.store_bytes(f"{place}/{path.name}", [path.read_bytes()])


def restored_key_count(data_dir: Path) -> int:
    (path,) = data_dir.rglob("etcd.sqlite")
    with snapshot_file.open_immutable(str(path)) as keyspace:
        return keyspace.execute("SELECT count(*) FROM revisions").get


@pytest.mark.parametrize("key_count", [4, 8], ids=["snapshot", "archive"])
def test_a_restore_downloads_its_data_once(
    proxy: FaultInjectingProxy, place: str, backups: SimpleNamespace, tmp_path: Path, key_count: int
) -> None:
    upload(backups.files, place)
    source, proxy.response_bytes = place if key_count == 8 else f"{place}/{backups.snapshot}", 0
    assert main(["snapshot", "restore", source, f"--data-dir={tmp_path}/new", backups.identity]) == 0
    assert restored_key_count(tmp_path / "new") == key_count
    assert proxy.response_bytes < 1.4 * (key_count << 20)


def test_a_restore_from_a_bucket_skips_damage_and_leaves_nothing_if_it_fails(
    place: str, backups: SimpleNamespace, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    upload(backups.files, place)
    content = bytearray(storage.read_bytes(path := f"{place}/{backups.snapshot}"))
    content[len(content) // 2] ^= 1
    storage.store_bytes(path, [bytes(content)])
    flags = f"--data-dir={tmp_path}/new", backups.identity
    assert (main(["snapshot", "restore", path, *flags]), list(tmp_path.iterdir())) == (1, [])
    capsys.readouterr()
    assert main(["snapshot", "restore", place, *flags]) == 0
    assert (restored_key_count(tmp_path / "new"), backups.snapshot in capsys.readouterr().err) == (8, True)


def test_a_failed_download_is_no_reason_to_restore_an_older_snapshot(
    proxy: FaultInjectingProxy, place: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each request of a restore fails in turn. zipfile reports some of these failures as damage."""
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")
    padding = incompressible(tmp_path / "app", 200 << 10)
    for revision in (5, 6):
        origin = replace(ORIGIN, index=ORIGIN.index + revision, unix_time_s=ORIGIN.unix_time_s + revision)
        sources = [keyspace(tmp_path / f"etcd{revision}", revision), padding]
        snapshot_file.write_snapshot(f"{place}/saved-{int(origin.unix_time_s)}.zip", origin, sources)

    def restore(failing: int) -> int:
        proxy.requests.clear()
        proxy.choose_fault = lambda _: "unavailable" * (len(proxy.requests) == failing)
        return main(["snapshot", "restore", f"{place}/", f"--data-dir={tmp_path}/new{failing}"])

    assert restore(0) == 0
    newest = restored_key_count(tmp_path / "new0")
    for failing in range(1, len(proxy.requests) + 1):
        assert restore(failing) == 1 or restored_key_count(tmp_path / f"new{failing}") == newest, failing


def test_a_restore_from_a_bucket_does_not_download_what_it_cannot_store(
    proxy: FaultInjectingProxy,
    place: str,
    backups: SimpleNamespace,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    upload(backups.files, place)
    monkeypatch.setattr(shutil, "disk_usage", lambda _path: SimpleNamespace(free=5 << 20))
    for source in (place, f"{place}/{backups.snapshot}"):
        proxy.response_bytes = 0
        assert main(["snapshot", "restore", source, f"--data-dir={tmp_path}/new", backups.identity]) == 1
        assert ("MiB needed" in capsys.readouterr().err, proxy.response_bytes < 1 << 20) == (True, True)


@pytest.mark.long
def test_a_cluster_is_backed_up_to_a_bucket_and_restored(proxy: FaultInjectingProxy, place: str) -> None:
    def snapshot(*arguments: str) -> Any:
        command = [sys.executable, "-m", "dqlite_py", "snapshot", *arguments]
        done = run(command, 120.0, env=dict(os.environ))
        assert done.returncode == 0, done.stderr
        return done.stdout

    with Cluster(Dqlite(), 1) as old:
        old.start()
        with closing(dqlite_py.connect(f"dqlite://{old.endpoints[0]}/app?create=true")) as app:
            # Too much for one part of an upload.
            app.execute("CREATE TABLE t AS SELECT randomblob(20000000) AS data")
            app.commit()
            data = app.execute("SELECT data FROM t").fetchone()
        endpoint = f"--endpoints={old.endpoints[0]}"
        (saved,) = json.loads(snapshot("save", f"--dir={place}", endpoint, "-o", "json"))
        assert saved["size_bytes"] > 20_000_000
    (row,) = json.loads(snapshot("list", f"--dir={place}", "-o", "json"))
    assert (row["name"], row["size_bytes"]) == (saved["name"], saved["size_bytes"])
    with Cluster(Dqlite(), 1) as new:  # its server finds the service as this process does
        new.members[0].command.append(f"--restore={place}/{saved['name']}")
        new.start()
        with closing(dqlite_py.connect(f"dqlite://{new.endpoints[0]}/app")) as app:
            assert app.execute("SELECT data FROM t").fetchone() == data


def test_the_bounded_archive_follows_the_snapshots_into_a_bucket_and_is_encrypted(place: str, tmp_path: Path) -> None:
    key, out = pyrage.x25519.Identity.generate(), str(tmp_path / "out.zip")
    (tmp_path / "key").write_text(f"{key}\n")
    own = (f"--snapshot-dir={place}", f"--snapshot-recipients={key.to_public()}", "--snapshot-schedule=@yearly")
    with Cluster(Dqlite(), 1, options=Options(extra=(*own, "--snapshot-history=48h"))) as cluster:
        (member,) = cluster.start().members
        member.wait_log(b"snapshot saved")
        revision, status = member.client.put(b"key", b"value").header.revision, member.client.status()
        member.client.compact(revision)
        lister, cluster_id = BackupLister(place), status.header.cluster_id
        eventually(lambda: lister.list().timeline(cluster_id).last_index >= status.raftAppliedIndex, "an upload")
    assert all(segment.name.endswith(".z.age") for segment in lister.list().timeline(cluster_id).segments)
    assert main(["snapshot", "rewind", out, f"--dir={place}", f"--identity={tmp_path}/key"]) == 0
    with SnapshotFileReader(out) as rewound:
        assert rewound.manifest.revision == revision
