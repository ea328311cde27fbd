"""The S3 client against the habits of hosted services: throttling, expiring credentials, locks and archives."""

from __future__ import annotations

import os
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from dqlite_py.backup.formats import snapshot_file
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage import s3_client
from dqlite_py.backup.storage.files import ObjectArchived, SnapshotRefused
from harness.bucket import HOST
from harness.ports import free_ports
from harness.processes import eventually
from tests.backup.fake_member import write_empty_snapshot
from tests.backup.hosted_bucket import (
    PLACE,
    SLOW_DOWN,
    WRITES,
    HostedBucket,
    Request,
    hosted_bucket,
    use_credentials_file,
)
from tests.backup.snapshots import ORIGIN
from tests.kit.requirements import require_program


@pytest.fixture
def bucket(monkeypatch: pytest.MonkeyPatch) -> Iterator[HostedBucket]:
    with hosted_bucket(monkeypatch) as started:
        yield started


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """The client's clock, which advances only while the client sleeps."""
    virtual = SimpleNamespace(now_s=1.0, monotonic=lambda: virtual.now_s)
    virtual.sleep = lambda delay_s: setattr(virtual, "now_s", virtual.now_s + delay_s)
    monkeypatch.setattr(s3_client, "time", virtual)
    return virtual


@pytest.mark.parametrize("throttled", [WRITES, (*WRITES, "HeadBucket")], ids=["writes", "everything"])
def test_an_upload_outlasts_throttling(bucket: HostedBucket, clock: SimpleNamespace, throttled: tuple[str]) -> None:
    until_s = clock.now_s + s3_client.STALL_TIMEOUT_S - 1
    bucket.refuse = lambda request: SLOW_DOWN if request.operation in throttled and clock.now_s < until_s else None
    storage.store_bytes(f"{PLACE}/a", [b"content"])
    assert bucket.files == {"a": b"content"}


def test_lasting_throttling_fails_an_upload(bucket: HostedBucket, clock: SimpleNamespace) -> None:
    bucket.refuse = lambda request: SLOW_DOWN if request.operation in WRITES else None
    with pytest.raises(SnapshotRefused, match="SlowDown"):
        storage.store_bytes(f"{PLACE}/a", [b"content"])
    assert (bucket.count("PutObject"), clock.now_s < 2 * s3_client.STALL_TIMEOUT_S) == (8, True)


def test_transfers_continue_with_rotated_credentials(
    bucket: HostedBucket, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def rotate_before_each_first_attempt(request: Request) -> None:
        if bucket.count(request.operation) % 2:
            bucket.rotate_credentials(f"{tmp_path}/credentials")

    use_credentials_file(monkeypatch, bucket, f"{tmp_path}/credentials")
    bucket.refuse, content = rotate_before_each_first_attempt, os.urandom(1000)
    with storage.open_atomic_writer(f"{PLACE}/a", is_revocable=True) as write:
        write(content)
    with storage.open_file(f"{PLACE}/a") as file:
        assert file.read() == content
    assert (bucket.count("CreateMultipartUpload"), bucket.count("UploadPart")) == (2, 2)


@pytest.mark.parametrize("default", ["", "home"])
def test_aws_region_applies_unless_another_region_is_set(
    bucket: HostedBucket, monkeypatch: pytest.MonkeyPatch, default: str
) -> None:
    bucket.region, bucket.files["a"] = "home", b"content"
    monkeypatch.setenv("AWS_DEFAULT_REGION", default)
    monkeypatch.setenv("AWS_REGION", "elsewhere" if default else "home")
    assert storage.file_size(f"{PLACE}/a") == 7


def use_proxy(monkeypatch: pytest.MonkeyPatch, url: str, direct: str = "") -> None:
    for name, value in {"http_proxy": url, "https_proxy": url, "no_proxy": direct}.items():
        monkeypatch.setenv(name, value)
        monkeypatch.setenv(name.upper(), value)


@pytest.mark.parametrize(
    ("direct", "is_direct"), [(".svc, ::1/128, 127.0.0.0/8", True), (HOST, True), ("10.0.0.0/8,::/0,a/b", False)]
)
def test_a_bucket_in_a_network_of_no_proxy_is_reached_directly(
    bucket: HostedBucket, monkeypatch: pytest.MonkeyPatch, direct: str, is_direct: bool
) -> None:
    with hosted_bucket(monkeypatch) as nearby:
        use_proxy(monkeypatch, bucket.url, direct)
        storage.store_bytes(f"{PLACE}/a", [b""])
    assert (bool(nearby.files), bool(bucket.files)) == (is_direct, not is_direct)


@pytest.mark.process
@pytest.mark.parametrize("scheme", ["http", "https"])
def test_a_proxy_that_rejects_its_password_is_named(
    bucket: HostedBucket, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, scheme: str
) -> None:
    def listens() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((HOST, port)) == 0

    require_program("tinyproxy", "tinyproxy-bin")
    port = next(free_ports())
    (tmp_path / "conf").write_text(f"Listen {HOST}\nPort {port}\nBasicAuth bob right\n")
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", bucket.url.replace("http", scheme))
    use_proxy(monkeypatch, f"http://bob:hunter2@{HOST}:{port}")
    with subprocess.Popen(["tinyproxy", "-d", "-c", f"{tmp_path}/conf"], stdout=subprocess.DEVNULL) as proxy:
        try:
            eventually(listens, "tinyproxy listens")
            with pytest.raises(SnapshotRefused, match=f"40[17].* {HOST}:{port}.*HTTPS_PROXY") as refused:
                storage.list_files(PLACE)
        finally:
            proxy.terminate()
    assert "hunter2" not in refused.value.reason


def test_an_archived_object_is_neither_damaged_nor_denied(bucket: HostedBucket) -> None:
    write_empty_snapshot(f"{PLACE}/a.zip", ORIGIN)
    bucket.archived.add("a.zip")
    for read in (storage.read_bytes, snapshot_file.read_summary, snapshot_file.verify_stored_snapshot):
        with pytest.raises(ObjectArchived, match=r"a\.zip.*restore-object") as refused:
            read(f"{PLACE}/a.zip")
        assert (storage.is_io_failure(refused.value), storage.is_denied(refused.value)) == (True, False)


@pytest.mark.parametrize(
    ("status", "code", "subjects"),
    [
        (403, "AccessDenied", ["credentials", "s3:ListBucket"]),
        (403, "InvalidAccessKeyId", ["credentials"]),
        (400, "ExpiredToken", ["credentials"]),
        (403, "RequestTimeTooSkewed", ["clock"]),
        (403, "AccountProblem", []),
    ],
)
def test_the_advice_fits_the_error_code(bucket: HostedBucket, status: int, code: str, subjects: list[str]) -> None:
    bucket.refuse = lambda _: (status, code)
    with pytest.raises(SnapshotRefused, match=code) as refused:
        storage.list_files(PLACE)
    assert [one for one in ("credentials", "s3:ListBucket", "clock") if one in refused.value.reason] == subjects
