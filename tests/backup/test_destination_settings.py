"""Backup settings that cannot work are refused before a server starts."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path

import pytest

import dqlite_py
from dqlite_py.cli.main import main
from dqlite_py.errors import InvalidSetting

DAILY = "--snapshot-schedule=@daily"
PUBLIC_KEY = "age1ycrfayvyuae6k3p45jvhjt5ugud6yp0725966r0q9t688yqyxd2stkegc5"

Server = Callable[..., tuple[int, str]]


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Server:
    """Return a function that runs ``dqlite-py server`` and returns its exit code and stderr."""
    monkeypatch.chdir(tmp_path)

    def run(*flags: str) -> tuple[int, str]:
        return main(["server", "--data-dir=data", *flags]), capsys.readouterr().err

    return run


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ([DAILY, "--snapshot-dir=gs://backups/site"], "--snapshot-dir: gs://backups/site is not"),
        (["--snapshot-dir=sftp://host/site"], "--snapshot-dir: sftp://host/site is not"),
        ([DAILY, "--snapshot-mirror=https://host/x"], "--snapshot-mirror: https://host/x is not"),
        ([DAILY, "--snapshot-dir=s3:///x"], "--snapshot-dir: s3:///x is not a valid S3 location"),
        (["--cluster-init", "--restore=az://x/y.zip"], "--restore: az://x/y.zip is not"),
        (["--snapshot-max-age=24h", "--snapshot-changes=1m"], "add --snapshot-schedule"),
        (["--snapshot-mirror=other"], "--snapshot-mirror: this server makes no backups"),
        ([f"--snapshot-recipients={PUBLIC_KEY}"], "--snapshot-recipients: this server makes no"),
        ([DAILY, "--snapshot-mirror=./data-snapshots/"], "already the primary destination"),
        ([DAILY, "--snapshot-dir=s3://b/x", "--snapshot-mirror=s3://b/x/"], "already the primary"),
        ([DAILY, "--snapshot-mirror=/dev/null"], "--snapshot-mirror: /dev/null is a file"),
        ([DAILY, f"--snapshot-recipients={PUBLIC_KEY[:-1]}"], "is not a valid public key"),
        ([DAILY, "--snapshot-recipients=absent.txt"], "cannot read the recipients file absent.txt"),
    ],
)
def test_an_impossible_setting_is_refused_before_anything_is_created(
    server: Server, tmp_path: Path, flags: list[str], message: str
) -> None:
    for mode in (["--check-config"], []):
        code, complaint = server(*mode, *flags)
        assert (code, message in complaint) == (2, True), complaint
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("package", "flag"),
    [
        ("boto3", "--snapshot-dir=s3://backups"),
        ("boto3", "--snapshot-mirror=s3://backups"),
        ("boto3", "--restore=s3://backups"),
        ("pyrage", f"--snapshot-recipients={PUBLIC_KEY}"),
    ],
)
def test_a_missing_library_is_named(server: Server, monkeypatch: pytest.MonkeyPatch, package: str, flag: str) -> None:
    monkeypatch.setitem(sys.modules, package, None)
    code, complaint = server("--check-config", "--cluster-init", DAILY, flag)
    assert (code, f"the package {package}" in complaint) == (2, True), complaint


def test_check_config_warns_about_a_missing_destination_without_creating_it(server: Server, tmp_path: Path) -> None:
    (tmp_path / "present").mkdir()
    flags = DAILY, "--snapshot-dir=present", "--snapshot-mirror=unmounted/backup"
    code, complaint = server("--check-config", *flags, f"--snapshot-recipients={PUBLIC_KEY}")
    assert code == 0
    assert "warning" in complaint
    assert "--snapshot-mirror" in complaint
    assert "unmounted/backup" in complaint
    assert complaint.count("\n") == 1
    assert list(tmp_path.rglob("*")) == [tmp_path / "present"]
    assert server("--check-config", DAILY) == (0, "")


def test_check_config_warns_about_a_destination_that_rejects_writes(server: Server) -> None:
    code, complaint = server("--check-config", DAILY, "--snapshot-dir=/proc/self")
    assert (code, "fail" in complaint) == (0, True), complaint


def test_a_destination_without_a_schedule_gets_a_notice(server: Server) -> None:
    code, complaint = server("--check-config", "--snapshot-dir=backup", "--snapshot-retention=3")
    assert code == 0
    assert "--snapshot-dir" in complaint
    assert "--snapshot-retention" in complaint


def test_an_embedded_node_refuses_an_unknown_scheme(tmp_path: Path) -> None:
    settings = {"snapshot-changes": "1m", "snapshot-dir": "gs://backups/site"}
    with pytest.raises(InvalidSetting) as refused:
        dqlite_py.Node(str(tmp_path / "data"), flags=settings)
    assert refused.value.setting == "snapshot-dir"
