"""The errors that a joiner reports for an unusable peer certificate."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from harness.pki import Authority
from harness.processes import Cluster, run
from harness.tls_servers import peer_flags, secure_cluster

pytestmark = [pytest.mark.process, pytest.mark.dqlite_only]

LIMIT_S = 60.0


@pytest.fixture(scope="module")
def ca(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("pki"))


@pytest.fixture(scope="module")
def cluster(ca: Authority, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A single-member cluster with a second server that has not joined yet."""
    with secure_cluster(ca, tmp_path_factory.mktemp("cluster"), 2) as running:
        running.members[0].start()
        yield running


def other(ca: Authority, folder: Path) -> list[str]:
    stranger = Authority(folder, "stranger")
    return peer_flags(stranger.issue("n2"), stranger)


def other_but_trusting(ca: Authority, folder: Path) -> list[str]:
    return peer_flags(Authority(folder, "stranger").issue("n2"), ca)


@pytest.mark.parametrize(
    ("flags", "expected_error", "advice"),
    [
        pytest.param(
            lambda ca, _: peer_flags(ca.issue("named", ["elsewhere.example"]), ca),
            "mismatch",
            "127.0.0.1 in its subjectAltName",
            id="names another host",
        ),
        pytest.param(
            lambda ca, _: peer_flags(ca.issue("expired", days=-1), ca), "expired", "--peer-cert-file", id="expired"
        ),
        pytest.param(other, "is not trusted", "--peer-trusted-ca-file", id="another authority"),
        pytest.param(
            other_but_trusting,
            "rejected",
            "--peer-cert-file",
            id="signed by another authority",
        ),
        pytest.param(lambda *_: [], "peer TLS", "--peer-cert-file", id="no certificate"),
    ],
)
def test_a_joiner_explains_why_its_peer_certificate_is_unusable(
    cluster: Cluster,
    ca: Authority,
    tmp_path: Path,
    flags: Callable[[Authority, Path], list[str]],
    expected_error: str,
    advice: str,
) -> None:
    joiner = cluster.members[1]
    command = [part for part in joiner.command if not part.startswith("--peer-")]
    given = flags(ca, tmp_path)
    if not given:
        command = [part.replace("https://", "http://") if "peer-urls" in part else part for part in command]
    done = run([*command, *given], LIMIT_S)
    assert done.returncode == 1, done.stderr
    line = done.stderr.splitlines()[-1]
    assert line.startswith("dqlite-py: ")
    assert expected_error in line
    assert advice in line
    assert not joiner.address.data_dir.exists()
    assert len(cluster.members[0].client.members().members) == 1


def test_the_joiner_is_admitted_with_a_valid_certificate(cluster: Cluster) -> None:
    joiner = cluster.members[1]
    joiner.start()
    cluster.wait_voters()
    assert len(joiner.client.members().members) == 2
