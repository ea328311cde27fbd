"""``--follow-address`` on one member: its choice, its files, and its certificates."""

from __future__ import annotations

import asyncio
import errno
import ssl
from contextlib import closing, suppress
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock, patch

import pytest
from cryptography import x509

from dqlite_py.cluster import signing
from dqlite_py.cluster.certificates import CertificateDirectory
from dqlite_py.lib.config import load
from dqlite_py.lib.config.data_directory import ADDRESS_FILE, followed_address
from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.lib.system.interfaces import Address, Interface, Network, Route
from dqlite_py.lib.system.network import TcpNetwork
from dqlite_py.replica.journal.datadir import DataDir
from dqlite_py.server import address_follower
from dqlite_py.server.address_follower import AddressFollower
from dqlite_py.server.tls import load_server_tls
from harness.certificates import write_certificates

TOKEN = "0123456789abcdef" * 2
INSTALLED, MOVED, UPLINK = "10.0.0.1", "10.0.9.1", "198.51.100.7"


def network(*addresses: str | Address, has_lan: bool = True) -> Network:
    own = (Address(one) if isinstance(one, str) else one for one in addresses)
    lan = [Interface("eth0", (Address("fe80::1", 64), *own))] * has_lan
    return Network((*lan, Interface("wwan0", (Address(UPLINK),))), (Route("wwan0"),))


class Member:
    """One start of a member, of which only the follower and the TLS contexts are real."""

    def __init__(self, folder: Path, at_start: Network) -> None:
        write_certificates(str(folder), [INSTALLED])
        flags = {
            "name": "n1",
            "data-dir": f"{folder}/data",
            "follow-address": "true",
            "exclude-addresses": "10.0.0.100",
            "initial-cluster": f"n1=https://{INSTALLED}:2380,n2=https://10.0.0.2:2380",
            "advertise-client-urls": f"http://{INSTALLED}:2379,http://n1.test:2379",
            "peer-cert-file": f"{folder}/peer.crt",
            "peer-key-file": f"{folder}/peer.key",
            "peer-trusted-ca-file": f"{folder}/ca.crt",
        }
        config, self.publisher = load(flags, {}, {}), Mock(dialed_hosts=list, peer_hosts=list)
        with closing(DataDir.open(OsDisk(), config.member.data_dir)) as datadir:
            self.tls: Any = load_server_tls(config, datadir, OsDisk())
        self.follower = AddressFollower(config.member, OsDisk(), self.tls, TcpNetwork(), self.publisher)
        with patch.object(address_follower, "read_network", lambda: at_start):
            asyncio.run(self.follower.start())

    def address_on(self, current: Network) -> str:
        with patch.object(address_follower, "read_network", lambda: current):
            asyncio.run(self.follower.check())
        (url,), _ = self.publisher.move_to.call_args.args
        return str(url).removeprefix("https://").removesuffix(":2380")

    def dial(self, host: str) -> x509.Certificate:
        """Let the member dial itself under the name ``host``, and return the certificate that it presents."""
        up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
        server = self.tls.peer_tls.server_context.wrap_bio(up, down, server_side=True)
        client = self.tls.peer_tls.client_context.wrap_bio(down, up, server_hostname=host)
        for side in (client, server) * 3:
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
        return x509.load_der_x509_certificate(client.getpeercert(binary_form=True))


def test_a_member_waits_for_its_interface_even_after_a_restart(tmp_path: Path) -> None:
    Member(tmp_path, network(INSTALLED))
    member = Member(tmp_path, network())
    assert member.address_on(network("10.0.0.100")) == INSTALLED
    assert "https://[fe80::1]:2380" in member.publisher.move_to.call_args.args[1]
    assert followed_address(f"{tmp_path}/data") == ""
    assert member.address_on(network(MOVED)) == MOVED
    assert member.follower.client_urls == (f"http://{MOVED}:2379", "http://n1.test:2379")
    assert Member(tmp_path, network()).address_on(network()) == MOVED


def test_a_member_leaves_a_stopgap_address_as_soon_as_it_can(tmp_path: Path) -> None:
    member, balancer = Member(tmp_path, network(INSTALLED)), Address("10.0.0.200", 32)
    assert member.address_on(network(has_lan=False)) == UPLINK
    assert member.address_on(network(balancer)) == balancer.ip
    assert member.address_on(network(balancer, MOVED)) == MOVED
    assert member.address_on(network(MOVED, INSTALLED)) == followed_address(f"{tmp_path}/data") == INSTALLED


def test_a_member_moves_on_a_full_disk_and_stores_its_address_once(tmp_path: Path) -> None:
    member = Member(tmp_path, network(INSTALLED))
    with patch.object(address_follower, "replace_file", side_effect=OSError(errno.ENOSPC, "full")):
        assert member.address_on(network(MOVED)) == MOVED
    assert member.address_on(network(MOVED)) == followed_address(f"{tmp_path}/data")
    before = (tmp_path / "data" / ADDRESS_FILE).stat()
    Member(tmp_path, network()).address_on(network(MOVED))
    assert (tmp_path / "data" / ADDRESS_FILE).stat().st_mtime_ns == before.st_mtime_ns


def test_a_clock_that_is_behind_changes_no_date_of_a_certificate(tmp_path: Path) -> None:
    member, past = Member(tmp_path, network(INSTALLED)), datetime(1970, 1, 2, tzinfo=UTC)
    original = member.dial(INSTALLED)
    with patch.object(signing, "datetime", SimpleNamespace(now=lambda _: past)):
        member.address_on(network(MOVED))
        moved = member.dial("any.test")
        write_certificates(str(tmp_path), ["renewed.test"])
        renewed = member.dial("any.test")
    assert original.serial_number == moved.serial_number != renewed.serial_number
    for certificate in (moved, renewed):
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        assert MOVED in {str(name.value) for name in names}
        assert certificate.not_valid_before_utc < past
        assert certificate.not_valid_after_utc == original.not_valid_after_utc
    assert CertificateDirectory(str(tmp_path)).current_issuer().not_valid_before_utc < past


def test_a_client_certificate_cannot_pose_as_a_member(tmp_path: Path) -> None:
    member = Member(tmp_path, network(INSTALLED))
    for kind in ("key", "crt"):
        (tmp_path / f"client.{kind}").replace(tmp_path / f"peer.{kind}")
    with pytest.raises(ssl.SSLCertVerificationError, match="purpose"):
        member.dial(INSTALLED)


def test_an_operators_ca_signs_nothing_and_hosts_must_match(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with patch.object(signing, "RANDOM_CA_PREFIX", "my company "):
        member = Member(tmp_path, network(INSTALLED))
    original = member.dial(INSTALLED)
    member.address_on(network(MOVED))
    assert member.dial(INSTALLED) == original
    assert any(MOVED in getattr(record, "remedy", "") for record in caplog.records)
    with pytest.raises(ssl.SSLCertVerificationError, match="mismatch"):
        member.dial(MOVED)


@pytest.mark.parametrize(
    "flags",
    [
        {"follow-address": "true"},
        {"follow-address": "true", "listen-peer-urls": f"http://{INSTALLED}:2380"},
        {"address-interface": "eth0"},
    ],
)
def test_a_flag_that_cannot_take_effect_is_reported(flags: dict[str, str], tmp_path: Path) -> None:
    config = load({**flags, "data-dir": str(tmp_path)}, {}, {})
    assert not config.member.follows_address
    assert [notice.setting for notice in config.notices] == [f"--{next(iter(flags))}"]
