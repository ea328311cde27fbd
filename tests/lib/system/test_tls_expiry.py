"""Certificate expiry: when warnings are logged, and which certificates are renewed in time."""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

import pytest
from cryptography import x509

from dqlite_py.errors import DiskFailed
from dqlite_py.lib.config import load
from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.lib.system.tls import expiry
from dqlite_py.lib.system.tls.expiry import DAY_S, ExpiryMonitor, WatchedTlsFile
from dqlite_py.lib.system.tls.self_signed import make_key_pair, now_utc
from dqlite_py.replica.journal.datadir import DataDir
from dqlite_py.server.tls import load_server_tls
from harness.pki import Authority

LIMIT_S = 20.0


@pytest.fixture
def ca(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "pki")


@pytest.fixture
def lines(caplog: pytest.LogCaptureFixture) -> Callable[[], list[str]]:
    def taken() -> list[str]:
        found = [
            f"{Path(one.file).name} {one.subject}: {one.reason}"
            for one in caplog.records
            if "needs attention" in one.getMessage()
        ]
        caplog.clear()
        return found

    return taken


def server(path: Path) -> list[WatchedTlsFile]:
    return [WatchedTlsFile("client", "server", str(path))]


def test_a_certificate_is_logged_once_a_day_in_its_last_month(ca: Authority, lines) -> None:
    pair = ca.issue("n1", days=31)
    now_s = time.time()
    dates = ExpiryMonitor(server(pair.certificate), lambda: now_s)
    logged = []
    for hours in (0, 23, 25, 26, 48, 50, 24 * 31 + 1, 24 * 31 + 2):
        now_s = time.time() + hours * 3600
        dates.log_problems()
        logged.append(lines())
    ended = "n1.crt n1: it has expired"
    assert logged == [
        *([], [], ["n1.crt n1: it expires in 29 days"], []),
        *([], ["n1.crt n1: it expires in 28 days"], [ended], []),
    ]


def test_a_short_lived_certificate_is_logged_in_its_last_third(ca: Authority, lines) -> None:
    for days, expected in ((5, []), (1.5, ["n1.crt n1: it expires within two days"])):
        pair = ca.issue("n1", days=days, past_days=6 - days)
        ExpiryMonitor(server(pair.certificate)).log_problems()
        assert lines() == expected


def test_a_renewed_file_is_reread_and_a_missing_one_keeps_its_dates(ca: Authority, lines) -> None:
    pair = ca.issue("n1", days=5)
    dates = ExpiryMonitor(server(pair.certificate))
    (first,) = dates.validities()
    assert first.days_left(time.time()) == 4
    pair.certificate.unlink()
    assert dates.validities() == [first]
    assert [trouble for _, trouble in dates.problems()] == ["expires in 4 days"]
    ca.issue("n1")
    (second,) = dates.validities()
    assert second.not_after_s > first.not_after_s
    dates.log_problems()
    assert lines() == []


def test_a_wrong_clock_and_a_certificate_without_hosts_are_logged(ca: Authority, lines) -> None:
    pair, nobody = ca.issue("n1"), ca.issue("n2", [])
    past_s = time.time() - 400 * DAY_S
    ExpiryMonitor(server(pair.certificate), lambda: past_s).log_problems()
    ExpiryMonitor(server(nobody.certificate)).log_problems()
    assert lines() == [
        "n1.crt n1: it is not valid yet; check this machine's clock",
        "n2.crt n2: it has no subjectAltName, so clients reject it; they ignore the common name",
    ]


def test_of_cas_with_one_name_the_last_to_expire_counts(ca: Authority, tmp_path: Path, lines) -> None:
    """A renewed CA certificate stays next to the previous one while that is still needed."""
    now = now_utc()
    old, _ = make_key_pair(["a"], validity_years=1, now=now - timedelta(days=360))
    new, _ = make_key_pair(["a"], validity_years=1, now=now)
    path = tmp_path / "bundle.crt"
    path.write_bytes(new + old + ca.path.read_bytes())
    dates = ExpiryMonitor([WatchedTlsFile("peer", "authority", str(path))])
    assert {one.name for one in dates.validities()} == {"ca", "dqlite-py"}
    dates.log_problems()
    assert lines() == []
    path.write_bytes(old)
    dates.log_problems()
    assert lines() == ["bundle.crt dqlite-py: it expires in 4 days"]


def test_a_revocation_list_is_logged_when_it_is_past_its_next_update(ca: Authority, lines) -> None:
    revoked = ca.revoke(days=1)
    dates = ExpiryMonitor([WatchedTlsFile("client", "revocations", str(revoked))])
    dates.log_problems()
    assert lines() == []
    ca.revoke(days=-1)
    dates.log_problems()
    assert lines() == ["revoked.crl ca: it is past its next-update time"]


def test_a_start_logs_every_file_that_needs_attention(ca: Authority, tmp_path: Path, lines) -> None:
    flags = {"trusted-ca-file": ca.path, "peer-trusted-ca-file": ca.path}
    for prefix in ("", "peer-"):
        pair = ca.issue(f"{prefix}n1", days=3)
        flags |= {f"{prefix}cert-file": pair.certificate, f"{prefix}key-file": pair.key}
    flags["client-crl-file"] = ca.revoke(days=-1)
    given = {name: str(path) for name, path in flags.items()}
    datadir = DataDir.open(OsDisk(), str(tmp_path / "data"))
    config = load({"data-dir": datadir.path, **given}, {}, {})
    security = load_server_tls(config, datadir, OsDisk())
    datadir.close()
    assert sorted(lines()) == [
        "n1.crt n1: it expires in 2 days",
        "peer-n1.crt peer-n1: it expires in 2 days",
        "revoked.crl ca: it is past its next-update time",
    ]
    found = {(one.port, one.kind) for one in security.renewal.expiry_monitor.validities()}
    ports = {(port, kind) for port in ("client", "peer") for kind in ("server", "authority")}
    assert found == {*ports, ("client", "revocations")}


def test_own_certificates_are_renewed_while_the_server_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(expiry, "CHECK_INTERVAL_S", 0.01)
    datadir = DataDir.open(OsDisk(), str(tmp_path / "data"))
    flags = {"auto-tls": True, "peer-auto-tls": True}
    security = load_server_tls(load({"data-dir": datadir.path, **flags}, {}, {}), datadir, OsDisk())
    files = [Path(datadir.pki_path, f"auto-{port}.crt") for port in ("client", "peer")]
    began = now_utc() - timedelta(days=340)

    def days_left() -> int:
        read = [x509.load_pem_x509_certificate(one.read_bytes()) for one in files]
        return min((one.not_valid_after_utc - now_utc()).days for one in read)

    def is_bundle_updated() -> bool:
        return Path(datadir.ca_bundle_path).read_bytes() == files[0].read_bytes()

    async def main() -> None:
        for path in files:  # as they would be after most of a year
            certificate, key = make_key_pair(["localhost"], validity_years=1, now=began)
            path.with_suffix(".key").write_bytes(key)
            path.write_bytes(certificate)
        assert days_left() < 30
        running = asyncio.ensure_future(security.renewal.run())
        async with asyncio.timeout(LIMIT_S):
            while days_left() < 300:
                await asyncio.sleep(0.01)
            while not is_bundle_updated():
                await asyncio.sleep(0.01)
        running.cancel()

    asyncio.run(main())
    datadir.close()


def test_a_failed_renewal_is_logged_and_retried(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog) -> None:
    monkeypatch.setattr(expiry, "CHECK_INTERVAL_S", 0.0)
    monkeypatch.setattr(expiry, "RENEWAL_RETRY_S", 0.0)
    ca = Authority(tmp_path)
    tries: list[int] = []

    async def main() -> None:
        done = asyncio.Event()
        loop = asyncio.get_running_loop()

        def renew() -> None:
            tries.append(1)
            if len(tries) == 1:
                raise DiskFailed(path="pki", detail=os.strerror(28))
            loop.call_soon_threadsafe(done.set)

        kept = expiry.CertificateRenewer(ExpiryMonitor(server(ca.path)), [renew], bytes, lambda _: None)
        running = asyncio.ensure_future(kept.run())
        async with asyncio.timeout(LIMIT_S):
            await done.wait()
        running.cancel()

    with caplog.at_level(logging.ERROR):
        asyncio.run(main())
    assert [(one.levelname, "renew" in one.msg) for one in caplog.records] == [("ERROR", True)]
    assert "No space left" in caplog.records[0].reason


def test_a_server_without_certificates_has_nothing_to_renew() -> None:
    asyncio.run(expiry.CertificateRenewer(ExpiryMonitor([]), [], bytes, lambda _: None).run())
