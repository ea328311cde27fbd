"""A real server with revocation lists and certificate files in real-world formats."""

from __future__ import annotations

from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import Encoding

from harness.etcd_client import EtcdClient, RpcFailed
from harness.pki import Authority, KeyPair
from harness.processes import Cluster, ServerProcess, eventually, run
from harness.products import under_test
from harness.tls_servers import credentials, tls_server, under_tls

pytestmark = [pytest.mark.process, pytest.mark.dqlite_only]


def is_served(member: ServerProcess, ca: Authority, pair: KeyPair) -> bool:
    client = EtcdClient(member.address.client, credentials(ca, pair))
    try:
        client.put(b"k", b"v")
    except RpcFailed:
        return False
    finally:
        client.close()
    return True


def test_an_expired_revocation_list_rejects_only_the_certificates_it_names(tmp_path: Path) -> None:
    ca, other = Authority(tmp_path / "pki"), Authority(tmp_path / "other", "other")
    good, bad, stranger = ca.issue("good"), ca.issue("bad"), other.issue("stranger")
    revoked = ca.revoke(bad, days=-1, encoding=Encoding.DER)
    both = tmp_path / "both.crt"
    both.write_bytes(ca.path.read_bytes() + other.path.read_bytes())
    flags = (f"--trusted-ca-file={both}", "--client-cert-auth", f"--client-crl-file={revoked}")
    with tls_server(tmp_path / "member", ca.issue("server"), *flags) as member:
        assert is_served(member, ca, good)
        assert is_served(member, ca, stranger)
        assert not is_served(member, ca, bad)
        eventually(lambda: b"certificate revoked" in member.log(), "the reason in the log")
        revoked.write_bytes(b"")
        assert not is_served(member, ca, bad)
        assert is_served(member, ca, good)
        assert b"revoked.crl contains no revocation list" in member.log()
        assert b"Traceback" not in member.log()


def test_files_with_a_bom_crlf_or_utf_16_are_accepted(tmp_path: Path) -> None:
    ca = Authority(tmp_path / "pki")
    client, server = ca.issue("client"), ca.issue("server")
    trusted = tmp_path / "saved.crt"
    text = ca.path.read_bytes().replace(b"\n", b"\r\n")
    trusted.write_bytes(b"\xef\xbb\xbf" + "Behörde\r\n".encode() + text)
    server.key.write_bytes(server.key.read_text().encode("utf-16"))
    flags = (f"--trusted-ca-file={trusted}", "--client-cert-auth")
    with tls_server(tmp_path / "member", server, *flags) as member:
        assert is_served(member, ca, client)


def test_a_mismatched_key_fails_the_start_with_one_line(tmp_path: Path) -> None:
    ca = Authority(tmp_path / "pki")
    server = ca.issue("server")
    server.key.write_bytes(ca.issue("another").key.read_bytes())
    with Cluster(under_test(), size=1, directory=tmp_path) as cluster:
        done = run(under_tls(cluster.members[0], server), 60.0)
    assert done.returncode == 1
    line = done.stderr.splitlines()[-1]
    assert line.startswith("dqlite-py: ")
    assert "server.key" in line
    assert "key values mismatch" in line
    assert "Traceback" not in done.stderr
