"""How machines and users get their certificates, and which ports accept each certificate."""

from __future__ import annotations

import json
import shutil
import socket
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from random import Random
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

import dqlite_py as driver
from dqlite_py.admin.installer import provision
from dqlite_py.cluster import enrollment
from dqlite_py.cluster.certificates import CertificateDirectory
from dqlite_py.cluster.enrollment import EnrollmentFailed, EnrollmentFrame
from dqlite_py.cluster.enrollment_service import EnrollmentService
from dqlite_py.cluster.tokens import ClusterToken
from harness.etcdctl import etcdctl
from harness.mixed_versions import released_server
from harness.pki import Authority
from harness.processes import eventually, run
from harness.provisioned import (
    NEW_TOKEN,
    TOKEN,
    Machine,
    connect,
    dqlite_py,
    install,
    is_closed,
    is_served,
    machines,
    rotate,
)
from tests.kit.requirements import ROOT_USER, requires

pytestmark = pytest.mark.process


@pytest.fixture(scope="module")
def founder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machine]:
    with machines(tmp_path_factory.mktemp("founder"), 1) as (machine,):
        install([machine])
        yield machine


def tls_flags(folder: Path) -> list[str]:
    return [f"--cacert={folder}/ca.crt", f"--cert={folder}/client.crt", f"--key={folder}/client.key"]


def exchange(machine: Machine, request: bytes) -> bytes:
    """Send bytes to the client port one chunk at a time, and return the enrollment response."""
    with socket.create_connection(("127.0.0.1", machine.address.client_port), 20) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for start in range(0, len(request), 7):
            connection.sendall(request[start : start + 7])
        return connection.recv(1 << 16)


def test_two_clusters_with_one_token_have_different_cas(founder: Machine, tmp_path: Path) -> None:
    with machines(tmp_path, 1) as (other,):
        assert other.provision() is None
        assert not is_served(founder, other.certs / "client")
        shutil.rmtree(other.certs)
        other.certs.mkdir()
        other.set_token(TOKEN)
        other.derive()
        assert not is_served(founder, other.certs / "client")


@pytest.mark.core
def test_a_joiner_obtains_the_ca_and_its_key(founder: Machine, tmp_path: Path) -> None:
    with machines(tmp_path, 1) as (joiner,):
        assert joiner.provision(f"--server={joiner.url},{founder.url}") is None
        for name in ("ca.crt", "ca.key"):
            assert joiner.files()[name] == founder.files()[name]
        assert is_served(founder, joiner.certs / "client")
        assert {path.stat().st_mode & 0o777 for path in joiner.certs.glob("*.key")} == {0o600}
    assert b"event=certificate.send-ca-key" in founder.server.log()


def test_a_joiner_copies_a_derived_ca_that_it_cannot_reproduce(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The full token pins the bytes of the CA, and cryptography before 45 signs with a random nonce."""
    sign = x509.CertificateBuilder.sign

    def sign_randomly(builder: x509.CertificateBuilder, key: Any, algorithm: Any) -> x509.Certificate:
        return sign(builder, key, algorithm)

    monkeypatch.setattr(x509.CertificateBuilder, "sign", sign_randomly)
    with machines(tmp_path, 2) as (first, joiner):
        install([first], derived=True)
        assert joiner.provision(f"--server={first.url}") is None
        for name in ("ca.crt", "ca.key"):
            assert joiner.files()[name] == first.files()[name]
        assert is_served(first, joiner.certs / "client")


@pytest.mark.core
def test_a_wrong_token_gets_nothing(founder: Machine, tmp_path: Path) -> None:
    with machines(tmp_path, 1) as (joiner,):
        joiner.set_token(NEW_TOKEN)
        assert "token" in str(joiner.provision(f"--server={founder.url}"))
        assert list(joiner.files()) == ["token"]


def test_a_witness_gets_no_ca_key_and_cannot_act_as_a_client(founder: Machine, tmp_path: Path) -> None:
    with machines(tmp_path, 0, witness=True) as (witness,):
        assert witness.provision(f"--server={founder.url}") is None
        names = ["ca.crt", "peer.crt", "peer.key", "server.crt", "server.key", "token"]
        assert sorted(witness.files()) == names
        for pair in ("server", "peer"):
            assert not is_served(founder, witness.certs / pair)
        (witness.certs / "peer.crt").unlink()
        assert witness.provision(f"--server={founder.url}") is None
        assert sorted(witness.files()) == names


def test_the_key_is_sealed_and_a_changed_request_is_rejected(founder: Machine) -> None:
    fields = {
        "kind": enrollment.CA_KEYS_REQUEST,
        "public_key": X25519PrivateKey.generate().public_key().public_bytes_raw().hex(),
        "cas": founder.files()["ca.crt"].decode(),
    }
    request = enrollment.request_frame(ClusterToken.parse(TOKEN), fields)
    response = EnrollmentFrame.decode(exchange(founder, request.encode()))
    assert response is not None
    sealed = bytes.fromhex(json.loads(response.body)["sealed"])
    for line in founder.files()["ca.key"].splitlines():
        assert line not in sealed + response.body
    changed = EnrollmentFrame(request.mac, request.body.replace(b'"nonce": "', b'"nonce": "0'))
    assert exchange(founder, changed.encode()) == enrollment.REJECTION_FRAME.encode()


def test_a_response_to_another_request_is_not_trusted(monkeypatch: pytest.MonkeyPatch) -> None:
    token = ClusterToken.parse(TOKEN)
    recorded = enrollment.response_frame(token, enrollment.request_frame(token, {}), {})
    monkeypatch.setattr(enrollment, "_exchange", lambda _url, _request: recorded)
    with pytest.raises(EnrollmentFailed):
        enrollment.send_request("https://127.0.0.1:2379", token, enrollment.STATUS_REQUEST)


def test_damaged_requests_are_rejected_or_treated_as_incomplete(founder: Machine) -> None:
    service, random = EnrollmentService(str(founder.certs)), Random(1)
    service.token = ClusterToken.parse(TOKEN)
    valid = enrollment.request_frame(service.token, {"kind": enrollment.STATUS_REQUEST}).encode()
    for _ in range(500):
        damaged = bytearray(valid)
        damaged[random.randrange(len(valid))] ^= random.randrange(1, 256)
        assert service.respond(bytes(damaged)) in (None, enrollment.REJECTION_FRAME.encode())
    for fields in ({}, {"kind": "other"}, {"kind": enrollment.CA_KEYS_REQUEST, "cas": 1}):
        response = service.respond(enrollment.request_frame(service.token, fields).encode())
        assert response is not None
        assert b'{"error"' in response


def test_a_short_token_does_not_release_the_key(founder: Machine) -> None:
    service = EnrollmentService(str(founder.certs))
    service.token = ClusterToken.parse("guessable")
    request = enrollment.request_frame(service.token, {"kind": enrollment.CA_KEYS_REQUEST})
    assert b"32 characters" in (service.respond(request.encode()) or b"")


def test_the_key_of_an_operators_ca_is_never_served(tmp_path: Path) -> None:
    shutil.copy(Authority(tmp_path, "own").path, tmp_path / "ca.crt")
    assert EnrollmentService.create_if_ca_is_managed(str(tmp_path / "ca.crt")) is None


def test_a_joiner_that_is_installed_first_fetches_the_ca_later(founder: Machine, tmp_path: Path) -> None:
    with machines(tmp_path, 1) as (joiner,):
        assert joiner.provision(f"--server={joiner.url}") is None
        pending = joiner.certs / "certificates.pending"
        pending.write_text(pending.read_text().replace(joiner.url, founder.url))
        assert not is_served(founder, joiner.certs / "client")
        assert "placeholder" in joiner.certificate("rotate-ca").err
        assert provision.main(["--resume", str(joiner.certs)]) is None
        assert is_served(founder, joiner.certs / "client")
        assert not pending.exists()


def test_an_upgrade_lets_the_server_read_the_ca_key_but_not_the_client_key(tmp_path: Path) -> None:
    requires(ROOT_USER)
    with machines(tmp_path, 1) as (machine,):
        machine.derive()
        before = machine.files()
        assert machine.provision("--owner=nobody") is None
        assert machine.files() == before
        owners = [(machine.certs / name).owner() for name in ("ca.key", "client.key")]
        assert owners == ["nobody", "root"]


def test_a_user_certificate_expires_is_private_and_is_refused_by_the_peer_port(
    founder: Machine, tmp_path: Path
) -> None:
    folder = tmp_path / "shop"
    words = ("issue", "--user=shop", f"--output-dir={folder}", "--days=2")
    refused = founder.certificate(*words)
    assert (refused.code, "auth enable" in refused.err, folder.exists()) == (1, True, False)
    issued = founder.certificate(*words, "--allow-full-access")
    assert (issued.code, issued.err) == (0, "")
    assert [path.stat().st_mode & 0o077 for path in (folder, *folder.iterdir())] == [0] * 4
    certificate = CertificateDirectory(str(folder)).certificate("client.crt")
    assert certificate is not None
    assert certificate.not_valid_after_utc <= datetime.now(UTC) + timedelta(days=2)
    assert is_served(founder, folder / "client")
    with connect(founder.address.peer_port, folder / "client") as connection:
        assert is_closed(connection)
    eventually(lambda: b"port=peer" in founder.server.log(), "the refusal is logged")
    assert f"serial={certificate.serial_number:x}".encode() in founder.server.log()


@pytest.mark.parametrize(
    "words",
    [
        ["--user="],
        ["--user=a\nb"],
        [f"--user={'x' * 65}"],
        ["--user=../x"],
        ["--user=a", "--days=0"],
        ["--user=a", "--days=1096"],
    ],
)
def test_invalid_requests_for_a_certificate_are_refused(founder: Machine, words: list[str]) -> None:
    assert founder.certificate("issue", *words).code == 2


def test_issuing_does_not_overwrite_a_servers_files(founder: Machine) -> None:
    before = founder.files()
    assert founder.certificate("issue", "--user=a", f"--output-dir={founder.certs}").code == 2
    assert founder.files() == before


@pytest.mark.long
def test_every_client_is_authenticated_as_the_certificates_user(tmp_path: Path) -> None:
    with machines(tmp_path, 1) as (machine,):
        install([machine])
        root, shop = tls_flags(machine.certs), tmp_path / "shop"
        for line in (
            "user add root --no-password",
            "user grant-role root root",
            "user add client --no-password",
            "user grant-role client root",
            "auth enable",
            "role add shop",
            "role grant-permission shop readwrite dqlite/sql/shop",
            "user add shop --no-password",
            "user grant-role shop shop",
            "put /registry/secret value",
        ):
            assert etcdctl(machine.url, *root, *line.split())[0] == 0, line
        sql = ["sql", f"--endpoints={machine.url}"]
        for name in ("shop", "other"):
            assert dqlite_py(*sql, name, *root, "--create", "-c", "CREATE TABLE t (a)").code == 0
        issued = machine.certificate("issue", "--user=shop", f"--output-dir={shop}")
        assert (issued.code, issued.err) == (0, "")
        tenant = tls_flags(shop)
        assert dqlite_py(*sql, "shop", *tenant, "-c", "INSERT INTO t VALUES (7)").code == 0
        assert "permission denied" in dqlite_py(*sql, "other", *tenant, "-c", "SELECT 1").err
        assert "permission denied" in etcdctl(machine.url, *tenant, "get", "/registry/secret")[2]
        assert etcdctl(machine.url, *tenant, "get", "dqlite/sql/shop")[0] == 0
        assert "permission denied" in etcdctl(machine.url, *tenant, "put", "dqlite/sql/shop", "filler")[2]
        curl = ["curl", "-s", *(word for flag in tenant for word in flag.split("=")), "--noproxy", "*"]
        assert "[[7]]" in run([*curl, f"{machine.url}/db/query?database=shop&q=SELECT+a+FROM+t"]).stdout
        assert "denied" in run([*curl, f"{machine.url}/db/query?database=other&q=SELECT+1"]).stdout
        files = f"cafile={shop}/ca.crt&certfile={shop}/client.crt&keyfile={shop}/client.key"
        connection = driver.connect(f"dqlite://{machine.address.client}/shop?{files}")
        assert connection.execute("SELECT a FROM t").fetchall() == [(7,)]
        connection.close()
        assert etcdctl(machine.url, *root, "user", "delete", "shop")[0] == 0
        assert dqlite_py(*sql, "shop", *tenant, "-c", "SELECT a FROM t").code == 1


@pytest.mark.long
def test_new_machines_join_a_cluster_of_an_earlier_release(tmp_path: Path) -> None:
    with machines(tmp_path, 2, witness=True) as (first, second, witness):
        first.runs_as(released_server())
        install([first], derived=True)
        for machine in (second, witness):
            assert machine.provision(f"--server={first.url}") is None
            machine.start()
        assert "ca.key" not in witness.files()
        assert is_served(first, second.certs / "client")


@pytest.mark.long
def test_a_founder_that_lost_its_files_takes_the_ca_of_its_cluster(tmp_path: Path) -> None:
    with machines(tmp_path, 2) as (first, second):
        install([first, second])
        rotate([first, second])
        for path in first.certs.glob("*.*"):
            path.unlink()
        assert first.provision(f"--peer-url={first.peer_url}") is None
        assert first.files()["ca.key"] == second.files()["ca.key"]
        first.server.kill()
        shutil.rmtree(first.address.data_dir)
        for path in first.certs.glob("*.*"):
            path.unlink()
        # Here the member that dials has another peer port, so the founder cannot reach it.
        assert "--server" in str(first.provision(f"--peer-url={first.peer_url}"))
        assert list(first.files()) == ["token"]


def test_listed_servers_that_cannot_wait_derive_one_ca(tmp_path: Path) -> None:
    with machines(tmp_path, 2) as cluster:
        listed = ",".join(f"{machine.name}={machine.peer_url}" for machine in cluster)
        for machine in cluster:
            assert machine.provision(f"--initial-cluster={listed}") is None
        assert cluster[0].files()["ca.key"] == cluster[1].files()["ca.key"]
