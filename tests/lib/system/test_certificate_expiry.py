"""A real server whose certificates are about to expire."""

from __future__ import annotations

import ssl
import time
from datetime import timedelta
from pathlib import Path

import pytest

from dqlite_py.lib.system.tls.self_signed import make_key_pair, now_utc
from harness.pki import Authority
from harness.processes import Cluster, eventually
from harness.products import Options, under_test
from harness.tls_servers import tls_server, under_https
from tests.kit.clients.scraping import scrape

pytestmark = [pytest.mark.process, pytest.mark.dqlite_only]

SERIES = "dqlite_tls_certificate_expiry_timestamp_seconds"
DAY_S = 86400


def test_certificate_expiry_is_reported_and_follows_a_renewed_file(tmp_path: Path) -> None:
    ca = Authority(tmp_path / "pki")
    pair = ca.issue("n1", days=5)
    with tls_server(tmp_path / "member", pair, f"--trusted-ca-file={ca.path}") as member:
        assert b"4 days" in member.log()
        before = scrape(member)
        ends_s = before.of(SERIES, port="client", kind="server", subject="n1")
        assert 4 * DAY_S < ends_s - time.time() <= 5 * DAY_S
        assert before.of(SERIES, port="client", kind="authority", subject="ca") > ends_s
        ca.issue("n1")
        assert scrape(member).of(SERIES, kind="server") > ends_s + 80 * DAY_S


def test_auto_tls_certificates_are_renewed_without_a_restart(tmp_path: Path) -> None:
    options = Options(extra=("--auto-tls", "--peer-auto-tls"))
    with Cluster(under_test(), size=1, options=options, directory=tmp_path) as cluster:
        (member,) = cluster.members
        member.start(command=under_https(member.command))
        folder = member.address.data_dir / "pki"
        # Install a certificate that is almost a year old.
        began = now_utc() - timedelta(days=360)
        old, key = make_key_pair(["127.0.0.1", "localhost"], validity_years=1, now=began)
        (folder / "auto-client.key").write_bytes(key)
        (folder / "auto-client.crt").write_bytes(old)

        def shown() -> str:
            return ssl.get_server_certificate(("127.0.0.1", member.address.client_port), timeout=10)

        eventually(
            lambda: (
                (folder / "authority.pem").read_bytes() == (folder / "auto-client.crt").read_bytes()
                and shown() == (folder / "auto-client.crt").read_text()
                and shown() != old.decode()
            ),
            "a new certificate",
            60.0,
        )
        assert b"needs attention" not in member.log()
        assert b"Traceback" not in member.log()
