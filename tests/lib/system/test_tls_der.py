"""The DER reader for certificates and revocation lists, compared with the cryptography package."""

from __future__ import annotations

import random
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from dqlite_py.lib.system.tls import der
from dqlite_py.lib.system.tls.authority import system_ca_bundle
from harness.pki import Authority


@pytest.fixture
def ca(tmp_path: Path) -> Authority:
    return Authority(tmp_path)


# A certificate from 1999 has a negative one.
@pytest.mark.filterwarnings("ignore:Parsed a serial number")
def test_public_ca_certificates_are_read_as_by_cryptography() -> None:
    found = x509.load_pem_x509_certificates(system_ca_bundle())
    assert len(found) > 10
    for one in found:
        raw = one.public_bytes(Encoding.DER)
        read = der.read_certificate(raw)
        assert read.not_before_s == one.not_valid_before_utc.timestamp()
        assert read.not_after_s == one.not_valid_after_utc.timestamp()
        assert (read.subject, read.issuer) == (one.subject.public_bytes(), one.issuer.public_bytes())
        assert der.serial_number(raw) == one.serial_number
        names = one.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
        assert read.name == (names or list(one.subject))[-1].value


def test_alternative_names_are_seen(ca: Authority) -> None:
    for hosts in ([], ["a.example"]):
        pair = ca.issue("server", hosts)
        raw = x509.load_pem_x509_certificate(pair.certificate.read_bytes()).public_bytes(Encoding.DER)
        assert der.read_certificate(raw).has_alternative_names is bool(hosts)


def test_revocation_lists_are_read_as_by_cryptography(ca: Authority) -> None:
    for count in (0, 3):
        pairs = [ca.issue(f"client{number}") for number in range(count)]
        raw = ca.revoke(*pairs, encoding=Encoding.DER).read_bytes()
        expected = x509.load_der_x509_crl(raw)
        read = der.read_revocation_list(raw)
        assert read.serials == {one.serial_number for one in expected}
        assert expected.next_update_utc is not None
        assert read.next_update_s == expected.next_update_utc.timestamp()
        assert read.issuer == "ca"


@pytest.mark.parametrize("seed", range(4))
def test_damage_is_a_value_error_and_nothing_else(ca: Authority, seed: int) -> None:
    chance = random.Random(seed)
    pair = ca.issue("server")
    certificate = x509.load_pem_x509_certificate(pair.certificate.read_bytes())
    samples = {
        der.read_certificate: certificate.public_bytes(Encoding.DER),
        der.read_revocation_list: ca.revoke(pair, encoding=Encoding.DER).read_bytes(),
        der.serial_number: certificate.public_bytes(Encoding.DER),
    }
    for read, good in samples.items():
        for _ in range(2000):
            bad = bytearray(good)
            for _ in range(chance.randint(1, 3)):
                bad[chance.randrange(len(bad))] = chance.randrange(256)
            try:
                read(bytes(bad[: chance.randint(0, 2 * len(bad))]))
            except ValueError:
                continue
