from __future__ import annotations

import secrets
from dataclasses import replace

import pytest

from dqlite_py.cluster.bootstrap import BootstrapCredential
from dqlite_py.cluster.first_start import (
    StartMode,
    bootstrap_roster,
    choose_start_mode,
    create_single_member_cluster,
    has_mutual_peer_tls,
    ignored_settings,
)
from dqlite_py.errors import InvalidSetting, StartRefused
from dqlite_py.lib.config import JoinConfig, TlsConfig, load

NOTHING = JoinConfig()
INIT = JoinConfig(cluster_init=True, token="open-sesame")
JOIN = JoinConfig(server=("http://a:1",), token="open-sesame")


def test_existing_data_takes_precedence_over_flags() -> None:
    for join in (NOTHING, INIT, JOIN, JoinConfig(server=("http://a:1",))):
        assert choose_start_mode(True, join) is StartMode.RESUME
    assert ignored_settings(StartMode.RESUME, JOIN) == ("--server", "--token")
    assert ignored_settings(StartMode.JOIN, JOIN) == ()


def test_flags_choose_the_start_mode_of_an_empty_directory() -> None:
    assert choose_start_mode(False, NOTHING) is StartMode.STANDALONE
    assert choose_start_mode(False, INIT) is StartMode.CLUSTER_INIT
    assert choose_start_mode(False, JOIN) is StartMode.JOIN


def test_joining_without_a_token_is_refused() -> None:
    with pytest.raises(StartRefused, match="--token"):
        choose_start_mode(False, JoinConfig(server=("http://a:1",)))


def test_a_new_cluster_has_one_voter_with_etcds_id_and_a_random_cluster_id() -> None:
    founding, other = (create_single_member_cluster(load({}, {}, {}), secrets.token_bytes) for _ in range(2))
    assert f"{founding.identity.member_id:x}" == "8e9e05c52164694d"
    assert founding.manifest.conf_state.voters == (founding.identity.member_id,)
    assert founding.identity.cluster_id != other.identity.cluster_id
    assert len(founding.token.text) == 52


def test_a_given_token_is_used_and_checked() -> None:
    founding = create_single_member_cluster(load({"token": "open-sesame"}, {}, {}), secrets.token_bytes)
    assert founding.token.text == "open-sesame"
    with pytest.raises(InvalidSetting):
        create_single_member_cluster(load({"token": "short"}, {}, {}), secrets.token_bytes)


SELF = "default=http://localhost:2380"


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ({"initial-cluster": SELF}, StartMode.STANDALONE),
        ({"initial-cluster": f"{SELF},n2=http://b:1"}, StartMode.BOOTSTRAP),
        ({"initial-cluster": f"{SELF},n2=http://b:1", "initial-cluster-state": "existing"}, StartMode.BOOTSTRAP),
        ({"initial-cluster": SELF, "initial-cluster-state": "existing"}, None),
    ],
)
def test_etcds_initial_cluster_flags_choose_the_start_mode(flags: dict[str, str], expected: StartMode | None) -> None:
    join = load(flags, {}, {}).join
    if expected is None:
        with pytest.raises(StartRefused, match=r"--initial-cluster.*--server"):
            choose_start_mode(False, join)
    else:
        assert choose_start_mode(False, join) is expected


@pytest.mark.parametrize(
    ("listed", "reason"),
    [
        ("n1=http://a:1,n2=http://b:1", "name, default"),
        ("default=http://a:1,n2=http://b:1", "http://a:1.*--initial-advertise-peer-urls"),
    ],
)
def test_an_initial_cluster_that_does_not_match_this_server_is_refused(listed: str, reason: str) -> None:
    own = {"initial-advertise-peer-urls": "http://elsewhere:1"}
    config = load({"initial-cluster": listed, "token": "open-sesame", **own}, {}, {})
    with pytest.raises(StartRefused, match=reason):
        bootstrap_roster(config, BootstrapCredential(None))


def test_mutual_peer_tls_requires_a_configured_ca_and_https() -> None:
    whole = TlsConfig(cert_file="c", key_file="k", trusted_ca_file="a")
    assert has_mutual_peer_tls(whole, ["https://a:1"])
    assert not has_mutual_peer_tls(whole, ["https://a:1", "http://a:2"])
    for lacking in (TlsConfig(auto_tls=True), replace(whole, trusted_ca_file="", client_cert_auth=True)):
        assert not has_mutual_peer_tls(lacking, ["https://a:1"])
