"""`write_certificates`: which CA it uses, and when it renews a machine's certificates."""

from __future__ import annotations

import os
import subprocess
from datetime import timedelta
from pathlib import Path

import cryptography
import pytest

from dqlite_py.cluster import certificates
from dqlite_py.cluster.certificates import write_certificates
from dqlite_py.cluster.signing import MACHINE_CERTIFICATE_LIFETIME
from dqlite_py.errors import InvalidSetting, StartRefused
from tests.kit.requirements import require_program

SECRET = "a-secret-that-nobody-guesses-0123456789"
OWN = ["10.0.0.1", "n1", "localhost"]


@pytest.fixture
def folder(tmp_path: Path) -> str:
    write_certificates(str(tmp_path), SECRET, OWN)
    return str(tmp_path)


def read(folder: str, name: str) -> bytes:
    return Path(folder, name).read_bytes()


def test_the_installer_of_earlier_releases_gets_one_ca_on_all_machines(tmp_path: Path) -> None:
    folder, other = str(tmp_path), tmp_path / "other"
    other.mkdir()
    for directory in (tmp_path, other):
        (directory / "token").write_text(SECRET)
        write_certificates(str(directory), SECRET, OWN)
    assert read(folder, "ca.key") == read(str(other), "ca.key")
    if int(cryptography.__version__.split(".")[0]) >= 45:  # earlier versions sign with a random nonce
        assert read(folder, "ca.crt") == read(str(other), "ca.crt")


def test_openssl_accepts_the_certificates_of_another_machine_with_the_token(tmp_path: Path) -> None:
    openssl, other = require_program("openssl", "openssl"), tmp_path / "other"
    other.mkdir()
    for directory in (tmp_path, other):
        (directory / "token").write_text(SECRET)
        write_certificates(str(directory), SECRET, OWN)
    pairs = [f"{other}/{name}.crt" for name in certificates.KEY_PAIR_NAMES]
    verify = [openssl, "verify", "-x509_strict", "-CAfile", f"{tmp_path}/ca.crt", *pairs]
    done = subprocess.run(verify, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done


def test_a_new_ca_does_not_derive_from_the_token(folder: str, tmp_path: Path) -> None:
    other = tmp_path / "other"
    other.mkdir()
    write_certificates(str(other), SECRET, OWN)
    assert read(folder, "ca.key") != read(str(other), "ca.key")


def test_only_the_owner_may_read_the_keys(folder: str) -> None:
    keys = [path for path in Path(folder).iterdir() if path.suffix == ".key"]
    assert len(keys) == 4
    assert {os.stat(path).st_mode & 0o777 for path in keys} == {0o600}


def test_current_certificates_are_not_replaced(folder: str) -> None:
    assert write_certificates(folder, SECRET, OWN[:2]) == []


def test_a_new_host_name_renews_only_the_server_and_peer_certificates(folder: str) -> None:
    assert write_certificates(folder, SECRET, [*OWN, "edge.example.org"]) == ["server", "peer"]


def test_certificates_are_renewed_a_year_before_they_expire(folder: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(certificates, "RENEW_BEFORE_EXPIRY", MACHINE_CERTIFICATE_LIFETIME - timedelta(minutes=1))
    assert write_certificates(folder, SECRET, OWN) == []
    monkeypatch.setattr(certificates, "RENEW_BEFORE_EXPIRY", MACHINE_CERTIFICATE_LIFETIME + timedelta(minutes=1))
    assert write_certificates(folder, SECRET, OWN) == ["server", "peer", "client"]


def test_an_existing_ca_is_used_regardless_of_the_token(folder: str) -> None:
    """This lets a machine be installed after the token has been rotated."""
    assert write_certificates(folder, "x" + SECRET, OWN) == []


def test_a_pair_from_another_ca_is_replaced(folder: str, tmp_path: Path) -> None:
    other = tmp_path / "other"
    other.mkdir()
    write_certificates(str(other), SECRET + "x", OWN)
    for name in ("server.crt", "server.key"):
        Path(folder, name).write_bytes(read(str(other), name))
    assert write_certificates(folder, SECRET, OWN) == ["server"]


def test_a_short_token_creates_no_ca(tmp_path: Path) -> None:
    with pytest.raises(InvalidSetting, match="32 characters"):
        write_certificates(str(tmp_path), "short-secret", OWN)
    assert list(tmp_path.iterdir()) == []


def test_a_ca_without_its_key_is_refused(folder: str) -> None:
    Path(folder, "ca.key").unlink()
    with pytest.raises(StartRefused, match=r"ca\.key"):
        write_certificates(folder, SECRET, OWN)


def test_an_invalid_host_name_is_refused(folder: str) -> None:
    with pytest.raises(StartRefused, match=r"'a\.\.b'"):
        write_certificates(folder, SECRET, [*OWN, "a..b"])
    assert write_certificates(folder, SECRET, OWN) == []
