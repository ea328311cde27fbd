from __future__ import annotations

import json
from pathlib import Path

import pytest

from dqlite_py.cluster.first_start import choose_start_mode
from dqlite_py.errors import InvalidSetting, StartRefused
from dqlite_py.lib.config import DEFAULT_PEER_URLS, SETTINGS, Endpoint, ServerConfig, env_variable_name, load
from dqlite_py.lib.config.settings_file import read_config_file


def from_flags(**flags: object) -> ServerConfig:
    return load({name.replace("_", "-"): value for name, value in flags.items()}, {}, {})


def test_defaults_are_etcds() -> None:
    config = from_flags()
    assert config.member.name == "default"
    assert config.member.listen_client_urls == ("http://localhost:2379",)
    assert config.member.listen_peer_urls == ("http://localhost:2380",)
    assert config.raft.heartbeat_interval_ms == 100
    assert config.raft.election_timeout_ms == 1000
    assert config.raft.election_ticks == 10
    assert config.raft.snapshot_count == 10_000
    assert config.limits.max_request_bytes == 1_572_864
    assert config.limits.max_txn_ops == 128


def test_data_directory_is_named_after_the_member(tmp_path) -> None:
    assert from_flags(name="a").member.data_dir.endswith("/a.dqlite")
    assert from_flags(name="a", data_dir=str(tmp_path)).member.data_dir == str(tmp_path)


def test_a_flag_overrides_a_variable_which_overrides_the_default() -> None:
    environ = {
        "DQLITE_PY_NAME": "variable",
        "DQLITE_PY_SNAPSHOT_COUNT": "8",
        "ETCD_SNAPSHOT_COUNT": "9",
        "ETCD_HEARTBEAT_INTERVAL": "50",
    }
    config = load({"name": "flag", "snapshot-count": None}, environ, {})
    assert config.member.name == "flag"
    assert config.raft.snapshot_count == 8
    assert config.raft.heartbeat_interval_ms == 50
    assert config.raft.election_timeout_ms == 1000


def test_a_file_replaces_other_sources_and_warns_of_them() -> None:
    environ = {"DQLITE_PY_SNAPSHOT_COUNT": "8", "ETCD_HEARTBEAT_INTERVAL": "50", "PATH": "/"}
    config = load({"data-dir": "flag", "name": None}, environ, {"name": "file"})
    assert config.member.name == "file"
    assert config.member.data_dir.endswith("/file.dqlite")
    assert config.raft.snapshot_count == 10_000
    assert config.raft.heartbeat_interval_ms == 100
    assert {notice.setting for notice in config.notices} == {
        "--data-dir",
        "DQLITE_PY_SNAPSHOT_COUNT",
        "ETCD_HEARTBEAT_INTERVAL",
    }


@pytest.mark.parametrize(
    ("flags", "unfit"),
    [
        ({"witness-log-mib": "64"}, ["--witness-log-mib"]),
        ({"witness": "true", "witness-log-mib": "64"}, []),
        ({"witness": "true", "leader-priority": "0"}, ["--leader-priority"]),
        ({"leader-priority": "0"}, []),
        ({"witness": "true", "listen-client-urls": "http://h:1"}, ["--listen-client-urls"]),
    ],
)
def test_settings_for_the_other_role_get_a_notice(flags, unfit) -> None:
    assert [notice.setting for notice in load(flags, {}, {}).notices] == unfit


@pytest.mark.parametrize(
    ("flags", "has_data", "is_unused"),
    [
        ({"initial-cluster-token": "edge"}, False, False),
        ({"initial-cluster-token": "edge"}, True, True),
        ({"initial-cluster-token": "edge", "server": "http://127.0.0.1:2379"}, False, True),
        ({"initial-cluster-token": "etcd-cluster"}, True, False),
        ({"self-signed-cert-validity": "5"}, False, True),
        ({"self-signed-cert-validity": "1"}, False, False),
        ({"self-signed-cert-validity": "5", "auto-tls": "true"}, False, False),
        ({"self-signed-cert-validity": "5", "peer-auto-tls": "true"}, True, False),
        ({"self-signed-cert-validity": "5", "auto-tls": "true", "cert-file": "a", "key-file": "b"}, False, True),
    ],
)
def test_an_unused_cluster_token_or_validity_gets_a_notice(flags, has_data, is_unused, tmp_path: Path) -> None:
    if has_data:
        (tmp_path / "identity.json").touch()
    notices = load({**flags, "data-dir": str(tmp_path)}, {}, {}).notices
    assert [notice.setting for notice in notices] == [f"--{next(iter(flags))}"] * is_unused
    assert not any("token rotate" in notice.reason for notice in notices)  # that would change --token instead


def test_no_origin_is_allowed_unless_it_is_named() -> None:
    assert from_flags().serving.cors_origins == from_flags(cors="").serving.cors_origins == ()
    config = from_flags(cors="*,https://app.example")
    assert config.serving.cors_origins == ("https://app.example",)
    assert [notice.setting for notice in config.notices] == ["--cors"]


@pytest.mark.parametrize("protection", [{}, {"client-cert-auth": "true"}, {"trusted-ca-file": "ca.crt"}])
def test_anonymous_access_yields_to_required_certificates(protection) -> None:
    config = load(protection, {"DQLITE_PY_ALLOW_ANONYMOUS": "true"}, {})
    assert config.serving.allows_anonymous is not bool(protection)
    assert [notice.setting for notice in config.notices] == ["DQLITE_PY_ALLOW_ANONYMOUS"] * len(protection)


@pytest.mark.parametrize("password", ["4711", "4711/4711", "4711,4711", "4711 4711", "4711=4711"])
@pytest.mark.parametrize(("flag", "prefix"), [("server", ""), ("initial_cluster", "default=")])
def test_an_error_about_a_url_quotes_no_password(flag, prefix, password) -> None:
    with pytest.raises(InvalidSetting, match="password") as refused:
        from_flags(**{flag: f"{prefix}http://ann:{password}@10.0.0.1:2379"})
    assert "4711" not in str(refused.value)


def test_the_downgrade_window_is_accepted_with_a_notice() -> None:
    assert [notice.setting for notice in load({"downgrade-window": "24h"}, {}, {}).notices] == ["--downgrade-window"]


def test_a_witness_accepts_new_addresses_of_the_other_members() -> None:
    everyone = "n1=http://h1:1,n2=http://h2:1,n3=http://h3:1"
    config = load({"witness": "true", "name": "n3", "initial-cluster": everyone}, {}, {})
    assert dict(config.join.initial_cluster)["n1"] == ("http://h1:1",)
    with pytest.raises(StartRefused, match=r"witness.*--server URL"):
        choose_start_mode(False, config.join)  # it does not bootstrap a cluster with them either


@pytest.mark.parametrize(
    ("flags", "ticks", "ticks_max"),
    [
        ({}, 10, 100),
        ({"heartbeat-interval": "50"}, 20, 200),
        ({"election-timeout": "1000"}, 10, 10),
        ({"election-timeout": "3000"}, 30, 30),
    ],
)
def test_only_an_election_timeout_that_was_not_given_may_grow(flags, ticks, ticks_max) -> None:
    raft = load(flags, {}, {}).raft
    assert (raft.election_ticks, raft.max_election_ticks) == (ticks, ticks_max)
    assert load({}, {}, flags).raft == raft


def test_advertised_urls_follow_the_listened_ones() -> None:
    config = from_flags(listen_client_urls="http://127.0.0.1:1,http://127.0.0.1:2")
    assert config.member.advertise_client_urls == ("http://127.0.0.1:1", "http://127.0.0.1:2")


def test_wildcard_addresses_must_be_advertised_by_name() -> None:
    with pytest.raises(InvalidSetting, match="http://ADDRESS:2380"):
        from_flags(listen_peer_urls="http://0.0.0.0:2380")
    config = from_flags(listen_peer_urls="http://0.0.0.0:2380", initial_advertise_peer_urls="http://h:2380")
    assert config.member.advertise_peer_urls == ("http://h:2380",)


def test_one_command_line_with_initial_cluster_starts_every_server() -> None:
    three = "n1=http://10.0.0.1:2380,n2=http://10.0.0.2:2380,n3=http://[fd00::3]:2380"
    line = {"initial_cluster": three, "listen_client_urls": "http://0.0.0.0:2379"}
    second = from_flags(name="n2", **line).member
    assert second.listen_peer_urls == second.advertise_peer_urls == ("http://10.0.0.2:2380",)
    assert second.advertise_client_urls == ("http://10.0.0.2:2379",)
    third = from_flags(name="n3", listen_peer_urls="http://[::]:2380", **line).member
    assert third.listen_peer_urls == ("http://[::]:2380",)
    assert third.advertise_peer_urls == ("http://[fd00::3]:2380",)
    assert third.advertise_client_urls == ("http://[fd00::3]:2379",)


def test_the_settings_that_etcdctl_prints_make_a_member_listen_on_its_peer_url() -> None:
    added = from_flags(
        name="n4",
        initial_cluster="n1=http://10.0.0.1:2380,n4=http://10.0.0.4:2380",
        initial_advertise_peer_urls="http://10.0.0.4:2380",
        initial_cluster_state="existing",
    ).member
    assert added.listen_peer_urls == ("http://10.0.0.4:2380",)


@pytest.mark.parametrize("listened", [{}, {"listen_peer_urls": "http://0.0.0.0:2380"}])
def test_a_remote_joiner_advertises_its_source_address(
    listened: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dqlite_py.lib.config.loading.local_address_towards", lambda _urls: "10.0.0.4")
    line = {"name": "n4", "server": "http://10.0.0.1:2379", **listened}
    own = from_flags(**line, listen_client_urls="http://0.0.0.0:2379").member
    assert own.listen_peer_urls == ("http://0.0.0.0:2380",)
    assert own.advertise_peer_urls == ("http://10.0.0.4:2380",)
    assert own.advertise_client_urls == ("http://10.0.0.4:2379",)
    secure = from_flags(name="n4", server="https://10.0.0.1:2379", peer_auto_tls="true").member
    assert secure.advertise_peer_urls == ("https://10.0.0.4:2380",)
    with_peer_urls = from_flags(**{**line, "listen_peer_urls": "http://10.0.0.5:2380"}).member
    assert with_peer_urls.advertise_peer_urls == with_peer_urls.listen_peer_urls == ("http://10.0.0.5:2380",)


def test_a_local_joiner_stays_on_loopback() -> None:
    own = from_flags(name="n4", server="http://127.0.0.2:2379").member
    assert own.listen_peer_urls == own.advertise_peer_urls == ("http://localhost:2380",)


@pytest.mark.parametrize(
    ("advertised", "listened"),
    [("http://10.0.0.4:2390", "http://0.0.0.0:2390"), ("http://127.0.0.1:2390", "http://127.0.0.1:2390")],
)
def test_a_restart_may_omit_the_join_settings(advertised: str, listened: str, tmp_path: Path) -> None:
    (tmp_path / "peer-urls.json").write_text(json.dumps({"format": 1, "peer_urls": [advertised]}))
    own = from_flags(data_dir=str(tmp_path)).member
    assert own.advertise_peer_urls == (advertised,)
    assert own.listen_peer_urls == (listened,)
    new = "http://10.0.0.5:2380"
    moved = from_flags(data_dir=str(tmp_path), listen_peer_urls=new).member
    assert moved.advertise_peer_urls == moved.listen_peer_urls == (new,)


def test_a_member_starts_also_while_its_machine_has_no_network(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dqlite_py.lib.config.loading.local_address_towards", lambda _urls: "")
    own = from_flags(name="n4", server="http://10.0.0.1:2379").member
    assert own.listen_peer_urls == ("http://0.0.0.0:2380",)
    assert own.advertise_peer_urls == DEFAULT_PEER_URLS


def test_a_name_missing_from_initial_cluster_is_reported() -> None:
    three = "n1=http://10.0.0.1:2380,n2=http://10.0.0.2:2380,n3=http://10.0.0.3:2380"
    with pytest.raises(InvalidSetting) as raised:
        from_flags(initial_cluster=three, listen_client_urls="http://0.0.0.0:2379")
    assert raised.value.setting == "name"
    assert all(named in raised.value.reason for named in ("default", "n1, n2, n3", "--initial-cluster"))


def test_a_server_listed_by_name_listens_at_every_address() -> None:
    own = from_flags(name="n1", initial_cluster="n1=http://n1:2380,n2=http://n2:2380").member
    assert own.listen_peer_urls == ("http://0.0.0.0:2380",)
    assert own.advertise_peer_urls == ("http://n1:2380",)


def test_flags_override_urls_derived_from_initial_cluster() -> None:
    own = from_flags(
        name="n1",
        initial_cluster="n1=http://lb:2380,n2=http://h:2380",
        initial_advertise_peer_urls="http://lb:2380",
        listen_peer_urls="http://10.0.0.1:2380",
        listen_client_urls="http://10.0.0.1:2379,http://127.0.0.1:2379",
    ).member
    assert own.listen_peer_urls == ("http://10.0.0.1:2380",)
    assert own.advertise_client_urls == own.listen_client_urls
    lone = from_flags(name="n1", initial_cluster="n1=http://lb:2380").member
    assert lone.listen_peer_urls == ("http://localhost:2380",)


def test_quota_zero_means_two_gibibytes_and_negative_none() -> None:
    assert from_flags().limits.quota_backend_bytes == 2 * 1024**3
    assert from_flags(quota_backend_bytes="-1").limits.quota_backend_bytes < 0


def test_empty_metrics_urls_turn_the_http_side_off() -> None:
    assert from_flags(listen_metrics_urls="").member.listen_metrics_urls == ()


@pytest.mark.parametrize(
    ("setting", "value"),
    [
        ("name", ""),
        ("name", "a/b"),
        ("listen-client-urls", ""),
        ("listen-client-urls", "localhost:2379"),
        ("listen-client-urls", "http://localhost"),
        ("listen-client-urls", "http://localhost:99999"),
        ("listen-client-urls", "http://localhost:1/path"),
        ("heartbeat-interval", "0"),
        ("heartbeat-interval", "many"),
        ("heartbeat-interval", 1.5),
        ("election-timeout", "499"),
        ("election-timeout", "50001"),
        ("log-level", "loud"),
        ("cluster-init", "perhaps"),
        ("server", "nowhere"),
        ("server", "http://two..dots:2379"),
        ("listen-peer-urls", "http://a\0b:2380"),
        ("data-dir", "no\0path"),
        ("data-dir", "no-utf-8\udcff"),
        ("quota-backend-bytes", 2**63),
        ("auth-token-ttl", "9" * 400),
        ("auto-compaction-retention", "9" * 5000),
        ("grpc-keepalive-interval", f"{'9' * 400}h"),
        ("corrupt-check-time", 10**400),
    ],
)
def test_a_wrong_setting_is_refused_by_its_name(setting: str, value: object) -> None:
    with pytest.raises(InvalidSetting) as refused:
        load({setting: value}, {}, {})
    assert refused.value.setting == setting
    assert "\n" not in refused.value.reason


def test_founding_and_joining_exclude_each_other() -> None:
    with pytest.raises(InvalidSetting, match=r"cluster-init.*--server"):
        from_flags(cluster_init=True, server="http://127.0.0.1:1")


def test_the_token_does_not_show_in_the_settings_text() -> None:
    assert "hush-hush" not in repr(from_flags(token="hush-hush"))


def test_token_file_is_read(tmp_path) -> None:
    path = tmp_path / "token"
    path.write_text("from-a-file\n")
    assert from_flags(token_file=str(path)).join.token == "from-a-file"
    with pytest.raises(InvalidSetting, match=r"token-file.*--token"):
        from_flags(token_file=str(path), token="another")
    with pytest.raises(InvalidSetting, match="No such file"):
        from_flags(token_file=str(tmp_path / "absent"))


def test_config_files_are_yaml_json_or_toml(tmp_path) -> None:
    toml, other = tmp_path / "a.toml", tmp_path / "a.json"
    toml.write_text('name = "t"\nlisten-client-urls = ["http://127.0.0.1:1"]\ncluster-init = true\n')
    other.write_text(json.dumps({"name": "j"}))
    config = load({}, {}, read_config_file(str(toml)))
    assert (config.member.name, config.join.cluster_init) == ("t", True)
    assert load({}, {}, read_config_file(str(other))).member.name == "j"
    yaml = tmp_path / "etcd.conf.yml"
    yaml.write_text("name: y\nlisten-client-urls: http://127.0.0.1:1,http://127.0.0.1:2\n")
    config = load({}, {}, read_config_file(str(yaml)))
    assert config.member.name == "y"
    assert len(config.member.listen_client_urls) == 2


def test_an_empty_token_file_is_refused(tmp_path) -> None:
    path = tmp_path / "token"
    path.write_text("\n")
    with pytest.raises(InvalidSetting, match="is empty"):
        from_flags(**{"token-file": str(path)})


@pytest.mark.parametrize("content", ["nonsense", "nmae = 'x'", "[name]\nx = 1", f"name = {'[' * 5000}"])
def test_a_bad_config_file_is_one_line(tmp_path, content: str) -> None:
    path = tmp_path / "bad.toml"
    path.write_text(content)
    with pytest.raises(InvalidSetting) as refused:
        load({}, {}, read_config_file(str(path)))
    assert "\n" not in refused.value.reason


def test_ipv6_addresses_keep_their_brackets() -> None:
    endpoint = Endpoint.parse("server", "http://[::1]:2379")
    assert (endpoint.host, endpoint.address, str(endpoint)) == ("::1", "[::1]:2379", "http://[::1]:2379")


def test_setting_names_are_unique_and_have_variables() -> None:
    names = [setting.name for setting in SETTINGS]
    assert len(set(names)) == len(names)
    assert {env_variable_name(s.name) for s in SETTINGS} >= {"DQLITE_PY_LISTEN_CLIENT_URLS", "DQLITE_PY_TOKEN"}
