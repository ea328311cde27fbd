"""Where the ``snapshot`` commands look on a machine with an installed service."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from dqlite_py.admin import service_backups
from dqlite_py.admin.service_backups import ServiceBackups, with_credentials
from dqlite_py.backup.formats.manifest import SnapshotOrigin
from dqlite_py.cli.main import main
from tests.backup.fake_member import write_empty_snapshot
from tests.backup.snapshots import save_earlier

ENDPOINT = {"AWS_ENDPOINT_URL_S3": "http://127.0.0.1:9"}
KEYS = {"AWS_ACCESS_KEY_ID": "service", "AWS_SECRET_ACCESS_KEY": "hidden", "AWS_SESSION_TOKEN": "hidden"}


def install(monkeypatch: pytest.MonkeyPatch, *locations: object) -> None:
    service = ServiceBackups("dqlite-py.service", tuple(map(str, locations)), ENDPOINT | KEYS | {"OTHER": "x"})
    monkeypatch.setattr(service_backups, "service_backups", lambda: service)


def test_commands_read_the_backups_of_the_service_and_of_the_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def run(*words: str, code: int = 0) -> tuple[str, str]:
        assert main(["snapshot", *words]) == code
        return capsys.readouterr()

    destination, mirror = tmp_path / "destination", tmp_path / "mirror"
    for place, unix_s in ((destination, 7), (destination, 8), (mirror, 9)):
        place.mkdir(exist_ok=True)
        save_earlier(place, "a-n1", unix_s)
    install(monkeypatch, destination, mirror)
    monkeypatch.chdir(tmp_path)
    assert str(destination) in run("prune", "--retention=1")[1]
    assert str(destination) in run("delete", "a-n1-7.zip", code=1)[1]
    listing, notes = run("list")
    assert ("a-n1-7" in listing, str(destination) in notes) == (True, True)
    assert "a-n1-7" not in run("list", "--dir=.")[0]
    assert str(mirror) in run("status", "a-n1-9.zip")[1]
    assert f"{destination} or {mirror}" in run("status", "a-n1-1.zip", code=1)[1]
    save_earlier(tmp_path, "own-n1", 5)
    listing, notes = run("list")
    assert ("own-n1-5" in listing, "a-n1-7" in listing, str(destination) in notes) == (True, True, True)
    assert [row["name"] for row in json.loads(run("list", "-o", "json")[0])] == ["a-n1-8.zip", "a-n1-7.zip"]
    (destination / "a-n1-8.zip").write_bytes(b"damaged")
    run("verify", code=1)
    run("verify", "--dir=.")
    (tmp_path / "link").symlink_to(tmp_path)
    for place in ("link", "own-n1-5.zip/unreachable"):
        install(monkeypatch, tmp_path / place)
        assert run("list")[0].count("own-n1-5.zip ") == 1


@pytest.mark.parametrize(
    ("location", "own", "adopted"),
    [
        ("s3://backups/edge/a.zip", {}, ENDPOINT | KEYS),
        ("s3://backups/edge", {"AWS_ACCESS_KEY_ID": "own"}, ENDPOINT),
        ("s3://backups/edge", {"AWS_PROFILE": "own"}, ENDPOINT),
        ("s3://others/edge", {}, {}),
    ],
)
def test_the_credentials_of_the_service_apply_to_its_bucket_and_never_mix_with_others(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], location: str, own: dict[str, str], adopted: dict[str, str]
) -> None:
    environment = {"HOME": str(tmp_path), **own}
    with pytest.MonkeyPatch.context() as monkeypatch:
        install(monkeypatch, "s3://backups/edge")
        monkeypatch.setattr(os, "environ", environment)
        with_credentials(location)
    assert environment == {"HOME": str(tmp_path), **own, **adopted}
    assert "hidden" not in capsys.readouterr().err


def test_verify_and_prune_leave_out_the_other_clusters_in_the_destination(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    install(monkeypatch, tmp_path)
    foreign = {save_earlier(tmp_path, "a-n1", unix_s) for unix_s in (7, 8)}
    monkeypatch.setattr("dqlite_py.cli.snapshot.service_cluster_ids", lambda: (9,))
    assert main(["snapshot", "verify"]) == 1
    for unix_s in (5, 6):
        write_empty_snapshot(own := tmp_path / f"a-n1-{9:016x}-{unix_s}.zip", SnapshotOrigin("", 9, 10, 1, unix_s))
    assert main(["snapshot", "verify"]) == 0
    assert main(["snapshot", "prune", f"--dir={tmp_path}", "--retention=1"]) == 0
    assert set(tmp_path.iterdir()) == {own, *foreign}
