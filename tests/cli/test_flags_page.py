"""Every etcd flag is recognized, and docs/flags.md documents how each is treated."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import yaml

from dqlite_py.cli.server import ServerCommand, build_options
from dqlite_py.errors import InvalidSetting
from dqlite_py.lib.config import SETTINGS, UNSUPPORTED_FLAGS, ServerConfig, flag_aliases, flag_names, load
from dqlite_py.lib.config.etcd_flags import FORMERLY_EXPERIMENTAL_FLAGS
from dqlite_py.lib.config.settings_file import SECTIONS, read_config_file
from dqlite_py.lib.go_flags import WrongFlag, as_options
from harness.processes import run
from harness.products import etcd_binary
from tests.cli.flags_page import OTHER_DEFAULTS, OWN, PAGE, render_page
from tests.kit.requirements import ETCD

# The flags of etcd 3.6 and 3.7 that 3.5.1 lacks, listed here because those binaries are optional.
NEWER = """
feature-gates listen-client-http-urls max-concurrent-streams enable-grpc-gateway
raft-read-timeout raft-write-timeout memory-mlock max-learners snapshot-catchup-entries
compact-hash-check-time compaction-batch-limit compaction-sleep-interval corrupt-check-time
downgrade-check-time peer-skip-client-san-verification warning-apply-duration
warning-unary-request-duration watch-progress-notify-interval
bootstrap-defrag-threshold-megabytes enable-distributed-tracing distributed-tracing-address
distributed-tracing-service-name distributed-tracing-instance-id
distributed-tracing-sampling-rate log-format tls-min-version tls-max-version client-cert-file
client-key-file peer-client-cert-file peer-client-key-file discovery-token discovery-endpoints
discovery-dial-timeout discovery-request-timeout discovery-keepalive-time
discovery-keepalive-timeout discovery-insecure-transport discovery-insecure-skip-tls-verify
discovery-cert discovery-key discovery-cacert discovery-user discovery-password
experimental-compact-hash-check-enabled experimental-compact-hash-check-time
experimental-enable-lease-checkpoint-persist experimental-compaction-sleep-interval
experimental-downgrade-check-time experimental-memory-mlock experimental-max-learners
experimental-stop-grpc-service-on-defrag experimental-snapshot-catchup-entries
experimental-warning-unary-request-duration experimental-wait-cluster-ready-timeout
experimental-distributed-tracing-sampling-rate experimental-set-member-localaddr
"""
COMMAND_LINE_ONLY = {"config-file", "version", "help", "h"}


def known() -> set[str]:
    return {name for one in flag_names() for name in flag_aliases(one)}


def from_flags(**flags: object) -> ServerConfig:
    return load({name.replace("_", "-"): value for name, value in flags.items()}, {}, {})


def notices(config: ServerConfig) -> dict[str, str]:
    return {notice.setting: notice.reason for notice in config.notices}


def test_the_page_is_current() -> None:
    assert PAGE.read_text() == render_page(), "write it again: python -m tests.cli.flags_page"


def test_every_flag_has_one_row() -> None:
    text = PAGE.read_text()
    for name in flag_names():
        rows = [line for line in text.splitlines() if line.startswith(f"| `--{name}`")]
        assert len(rows) == 1, name
    served = {setting.name for setting in SETTINGS}
    assert not served & {flag.name for flag in UNSUPPORTED_FLAGS}
    assert set(OTHER_DEFAULTS) <= served
    assert set(OWN) <= served
    assert set(FORMERLY_EXPERIMENTAL_FLAGS) <= set(flag_names())


@pytest.mark.requires(ETCD)
def test_no_flag_of_the_real_etcd_is_unknown() -> None:
    shown = run([etcd_binary("etcd"), "--help"])
    flags = re.findall(r"^ +--([a-z0-9-]+)", shown.stdout + shown.stderr, re.MULTILINE)
    assert len(flags) > 80
    assert set(flags) - known() - COMMAND_LINE_ONLY == set()


def test_no_flag_of_later_versions_is_unknown() -> None:
    assert set(NEWER.split()) - known() == set()
    taken = {name.removeprefix("--") for option in build_options() for name in option.opts}
    assert taken >= known() | {"config-file", "version"}


@pytest.mark.parametrize("flag", UNSUPPORTED_FLAGS, ids=lambda flag: flag.name)
def test_a_flag_without_effect_warns_unless_it_has_etcds_default(flag) -> None:
    assert not from_flags(**{flag.name: flag.default}).notices
    others = (True, False, "7", "7s", "array", "proxy", "exit", "gone", "x")
    for other in others:
        try:
            differs = flag.parse(flag.name, other) != flag.parse(flag.name, flag.default)
        except InvalidSetting:
            continue
        if differs:
            break
    else:
        pytest.fail("no other value is taken")
    for name in flag_aliases(flag.name):
        if flag.is_refused:
            with pytest.raises(InvalidSetting) as refused:
                from_flags(**{name: other})
            assert (refused.value.setting, refused.value.reason) == (flag.name, flag.reason)
        else:
            assert notices(from_flags(**{name: other})) == {f"--{name}": flag.reason}


def test_wrong_values_of_flags_without_effect_are_refused() -> None:
    with pytest.raises(InvalidSetting, match="whole number"):
        from_flags(max_wals="many")
    with pytest.raises(InvalidSetting, match="duration"):
        from_flags(backend_batch_interval="100")


def test_etcds_variables_work_and_warn_when_overridden() -> None:
    environ = {
        "ETCD_NAME": "variable",
        "ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL": "5s",
        "ETCD_MAX_WALS": "9",
        "ETCD_PORT": "tcp://10.0.0.1:2379",
        "ETCD_VERSION": "v3.6.1",
        "ETCD_HEARTBEAT_INTERVAL": "50",
        "ETCDCTL_API": "3",
    }
    config = load({"heartbeat-interval": "60"}, environ, {})
    assert config.member.name == "variable"
    assert config.serving.watch_progress_interval_s == 5.0
    assert config.raft.heartbeat_interval_ms == 60
    notice_by_name = notices(config)
    assert set(notice_by_name) == {"ETCD_MAX_WALS", "ETCD_PORT", "ETCD_HEARTBEAT_INTERVAL"}
    assert "--heartbeat-interval" in notice_by_name["ETCD_HEARTBEAT_INTERVAL"]


def test_the_newer_name_wins() -> None:
    both = {"watch-progress-notify-interval": "7s"}
    config = load({**both, "experimental-watch-progress-notify-interval": "5s"}, {}, {})
    assert config.serving.watch_progress_interval_s == 7.0


CONFIG_FILE = """
name: member1
data-dir: data
snapshot-count: 5000
heartbeat-interval: 50
election-timeout: 600
quota-backend-bytes: 0
listen-peer-urls: https://127.0.0.1:12380
listen-client-urls: https://127.0.0.1:12379,http://127.0.0.1:12378
max-snapshots: 5
max-wals: 9
cors: "https://one.example,https://two.example"
initial-cluster: member1=https://127.0.0.1:12380
initial-cluster-state: 'new'
discovery:
proxy: 'off'
enable-v2: true
enable-pprof: false
grpc-keepalive-min-time: 10000000000
experimental-corrupt-check-time: 60000000000
client-transport-security:
  cert-file: c
  key-file: k
  client-cert-auth: true
  trusted-ca-file: ca
  auto-tls: false
peer-transport-security:
  cert-file: pc
  key-file: pk
  client-cert-auth: true
  trusted-ca-file: pca
  allowed-cn: peer
cipher-suites: [TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256, TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256]
log-level: warn
logger: zap
log-outputs: [stderr, /tmp/etcd.log]
force-new-cluster: false
auto-compaction-mode: revision
auto-compaction-retention: "1000"
"""


def test_an_etcd_settings_file_is_read(tmp_path: Path) -> None:
    path = tmp_path / "etcd.conf.yml"
    path.write_text(CONFIG_FILE)
    config = load({"name": "flag"}, {}, read_config_file(str(path)))
    assert config.member.name == "member1"
    assert (config.raft.heartbeat_interval_ms, config.raft.snapshot_count) == (50, 5000)
    assert config.serving.cors_origins == ("https://one.example", "https://two.example")
    assert config.serving.ping_min_interval_s == 10.0
    assert (config.security.client.cert_file, config.security.peer.key_file) == ("c", "pk")
    assert config.security.peer.allowed_names == ("peer",)
    assert len(config.security.ciphers) == 2
    assert config.observability.log_level == "warning"
    assert config.observability.log_outputs == ("stderr", "/tmp/etcd.log")
    assert config.join.initial_cluster == (("member1", ("https://127.0.0.1:12380",)),)
    assert set(notices(config)) == {"--name", "--max-wals", "--enable-v2"}


def test_sections_accept_etcds_keys(tmp_path: Path) -> None:
    assert {flag for keys in SECTIONS.values() for flag in keys.values()} <= known()
    path = tmp_path / "bad.yml"
    for content in (
        "peer-transport-security: yes",
        "nmae: x",
        "[1, 2]",
        "a: b: c",
        "- x",
    ):
        path.write_text(content)
        with pytest.raises(InvalidSetting) as refused:
            read_config_file(str(path))
        assert refused.value.setting == "config-file"
        assert "\n" not in refused.value.reason
    path.write_text(yaml.safe_dump({"peer-transport-security": None}))
    assert read_config_file(str(path)) == {}


def test_flags_may_use_go_syntax() -> None:
    is_switch = {"name": False, "quota-backend-bytes": False, "pre-vote": True}
    assert as_options(["-name", "x", "--quota-backend-bytes", "-1", "--pre-vote", "-pre-vote=false"], is_switch) == [
        "--name=x",
        "--quota-backend-bytes=-1",
        "--pre-vote=true",
        "--pre-vote=false",
    ]
    assert as_options(["--no-pre-vote", "-h"], is_switch) == ["--pre-vote=false", "--help"]


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["stray"], "'stray' is not a valid flag"),
        (["--pre-vote", "false"], "'false' is not a valid flag; write --pre-vote=false"),
        (["name=n1"], "'name=n1' is not a valid flag; write --name=n1"),
        (["--wal-dir", "a,", "b"], "'b' is not a valid flag; write the value of --wal-dir without spaces"),
        (["--name"], "flag needs an argument: --name"),
        (["--name", "--wal-dir", "x"], "flag needs an argument: --name"),
        (["-name", "-wal-dir=x"], "flag needs an argument: --name"),
        (["--wal-dir", "--no-pre-vote"], "flag needs an argument: --wal-dir"),
        (["--wal-dir", "--help"], "flag needs an argument: --wal-dir"),
        (["--", "stray"], "'stray' is not a valid flag"),
        (["--wal-dir="], None),
    ],
)
def test_a_stray_word_is_refused(arguments: list[str], text: str | None) -> None:

    is_switch = {"name": False, "pre-vote": True, "wal-dir": False}
    if text is None:
        assert as_options(arguments, is_switch) == arguments
        return
    with pytest.raises(WrongFlag) as refused:
        as_options(arguments, is_switch)
    assert str(refused.value) == text


def test_feature_gates() -> None:
    config = from_flags(feature_gates="InitialCorruptCheck=true,LeaseCheckpoint=true,AllBeta=false")
    assert [notice.reason.partition(":")[0] for notice in config.notices] == ["LeaseCheckpoint"]
    assert config.maintenance.initial_corrupt_check
    assert not from_flags(feature_gates="TxnModeWriteWithSharedBuffer=true").notices
    assert from_flags(feature_gates="AllAlpha=true").maintenance.initial_corrupt_check
    assert load({}, {}, {"feature-gates": {"InitialCorruptCheck": True}}).maintenance.initial_corrupt_check
    but_one = "AllAlpha=true,InitialCorruptCheck=false"
    assert not from_flags(feature_gates=but_one).maintenance.initial_corrupt_check
    with pytest.raises(InvalidSetting, match="unrecognized feature gate: Nope"):
        from_flags(feature_gates="Nope=true")
    with pytest.raises(InvalidSetting, match="missing bool value"):
        from_flags(feature_gates="AllAlpha")


@pytest.mark.parametrize(
    ("setting", "value"),
    [
        ("log-outputs", "default,stderr"),
        ("log-outputs", "systemd/journal"),
        ("log-outputs", ""),
        ("logger", "capnslog"),
        ("metrics", "everything"),
        ("initial-cluster", "no-name"),
        ("initial-cluster-state", "old"),
        ("max-concurrent-streams", "0"),
        ("grpc-keepalive-interval", "5"),
        ("peer-cert-allowed-cn", "x"),
        ("proxy", "on"),
        ("discovery-srv", "example.org"),
    ],
)
def test_an_invalid_etcd_setting_is_refused_by_its_name(setting: str, value: object) -> None:
    with pytest.raises(InvalidSetting) as refused:
        load({setting: value}, {}, {})
    assert refused.value.setting == setting


@pytest.mark.parametrize(
    ("argument", "meant"),
    [
        ("--listen-peer-url=x", "--listen-peer-urls"),
        ("--data_dir=x", "--data-dir"),
        ("-Name=x", "--name"),
        ("--experimental-initial-corupt-check", "--experimental-initial-corrupt-check"),
        ("--nothing-like-it", None),
    ],
)
def test_an_unknown_flag_gets_the_closest_suggestion(argument: str, meant: str | None) -> None:
    from click import Context, UsageError

    command = ServerCommand("server", params=build_options())
    with pytest.raises(UsageError) as refused:
        command.parse_args(Context(command), [argument])
    hint = f"Did you mean '{meant}'?" if meant else "No such option '--nothing-like-it'."
    assert refused.value.format_message().endswith(hint)
