"""Real-world etcd configurations: each value is accepted, accepted with a warning, or refused.

The flags come from kubeadm, k3s, Bitnami's charts, etcd's Docker examples and sample file, and
Debian's /etc/default/etcd. If a value that etcd 3.5.1 accepts is refused, a comment says what etcd
would have done.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from dqlite_py.errors import InvalidSetting
from dqlite_py.lib.config import ServerConfig, env_variable_name, flag_names, load
from dqlite_py.lib.config.settings_file import read_config_file

ETCD = "ETCD_"


def parse_flags(flags: str) -> dict[str, str]:
    """Parse command-line flags that are written one per line."""
    pairs = (line.strip().removeprefix("--").partition("=") for line in flags.strip().splitlines())
    return {name: value if equals else "true" for name, equals, value in pairs}


def as_variables(flags: str) -> dict[str, str]:
    return {env_variable_name(name, ETCD): value for name, value in parse_flags(flags).items()}


def warned(config: ServerConfig) -> set[str]:
    return {notice.setting for notice in config.notices}


KUBEADM = """
--advertise-client-urls=https://10.0.0.5:2379
--cert-file=/etc/kubernetes/pki/etcd/server.crt
--client-cert-auth=true
--experimental-initial-corrupt-check=true
--experimental-watch-progress-notify-interval=5s
--initial-advertise-peer-urls=https://10.0.0.5:2380
--initial-cluster=node=https://10.0.0.5:2380
--key-file=/etc/kubernetes/pki/etcd/server.key
--listen-client-urls=https://127.0.0.1:2379,https://10.0.0.5:2379
--listen-metrics-urls=http://127.0.0.1:2381
--listen-peer-urls=https://10.0.0.5:2380
--name=node
--peer-cert-file=/etc/kubernetes/pki/etcd/peer.crt
--peer-client-cert-auth=true
--peer-key-file=/etc/kubernetes/pki/etcd/peer.key
--peer-trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt
--snapshot-count=10000
--trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt
"""
KUBEADM_OF_3_6 = KUBEADM.replace(
    "--experimental-initial-corrupt-check=true", "--feature-gates=InitialCorruptCheck=true"
).replace("experimental-", "")
DOCKER = """
--name=s1
--listen-client-urls=http://0.0.0.0:2379
--advertise-client-urls=http://0.0.0.0:2379
--listen-peer-urls=http://0.0.0.0:2380
--initial-advertise-peer-urls=http://0.0.0.0:2380
--initial-cluster=s1=http://0.0.0.0:2380
--initial-cluster-token=tkn
--initial-cluster-state=new
--log-level=info
--logger=zap
--log-outputs=stderr
"""
BITNAMI = """
--name=etcd-0
--listen-client-urls=http://0.0.0.0:2379
--listen-peer-urls=http://0.0.0.0:2380
--advertise-client-urls=http://etcd-0.etcd-headless.ns.svc.cluster.local:2379,http://etcd.ns.svc:2379
--initial-advertise-peer-urls=http://etcd-0.etcd-headless.ns.svc.cluster.local:2380
--initial-cluster-token=etcd-cluster-k8s
--initial-cluster-state=new
--initial-cluster=etcd-0=http://etcd-0.etcd-headless.ns.svc.cluster.local:2380
--auth-token=jwt,priv-key=/opt/bitnami/etcd/certs/token/jwt-token.pem,sign-method=RS256,ttl=10m
--auto-compaction-mode=periodic
--auto-compaction-retention=10m
--quota-backend-bytes=8589934592
--log-level=info
--trusted-ca-file=
--cert-file=
"""
DEBIAN = """
--name=node1
--listen-client-urls=http://localhost:2379
--advertise-client-urls=http://localhost:2379
--snapshot-count=10000
--heartbeat-interval=100
--election-timeout=1000
--max-snapshots=5
--max-wals=5
--cors=
--initial-cluster=
--discovery=
--discovery-srv=
--discovery-fallback=proxy
--discovery-proxy=
--strict-reconfig-check=false
--auto-compaction-retention=0
--proxy=off
--proxy-failure-wait=5000
--proxy-refresh-interval=30000
--client-cert-auth=
--auto-tls=
--peer-cert-file=
--peer-auto-tls=
--log-package-levels=
--force-new-cluster=false
"""
EVERYWHERE = {"--advertise-client-urls", "--initial-advertise-peer-urls"}


@pytest.mark.parametrize(
    ("flags", "notes"),
    [(KUBEADM, set()), (KUBEADM_OF_3_6, set()), (DOCKER, EVERYWHERE)],
    ids=["kubeadm", "kubeadm of 3.6", "docker"],
)
def test_a_command_line_for_etcd_is_accepted(flags: str, notes: set[str]) -> None:
    config = load(parse_flags(flags), {}, {})
    assert warned(config) == notes
    assert config.member.name in {"node", "s1"}
    assert config.maintenance.initial_corrupt_check is (config.member.name == "node")


def test_variables_for_etcd_are_accepted() -> None:
    config = load({}, as_variables(BITNAMI) | {"ETCD_ON_K8S": "yes"}, {})
    assert warned(config) == {"ETCD_ON_K8S"}
    assert config.limits.quota_backend_bytes == 8 * 1024**3
    config = load({}, as_variables(DEBIAN), {})
    assert warned(config) == {"ETCD_LOG_PACKAGE_LEVELS", "ETCD_STRICT_RECONFIG_CHECK"}


def test_an_empty_variable_counts_as_unset() -> None:
    names = [name for name in flag_names() if name != "listen-metrics-urls"]
    for prefix in (ETCD, "DQLITE_PY_"):
        assert load({}, {env_variable_name(name, prefix): "" for name in names}, {}) == load({}, {}, {})
    both = {"DQLITE_PY_NAME": "", "ETCD_NAME": "second"}
    assert load({}, both, {}).member.name == "second"
    # etcd has no such port without the variable, and none with an empty one.
    assert load({}, {"ETCD_LISTEN_METRICS_URLS": ""}, {}).member.listen_metrics_urls == ()


K3S = """
name: node-1a2b3c4d
advertise-client-urls: https://10.0.0.5:2379
client-transport-security:
  cert-file: server-client.crt
  client-cert-auth: true
  key-file: server-client.key
  trusted-ca-file: server-ca.crt
data-dir: etcd
election-timeout: 5000
experimental-initial-corrupt-check: true
experimental-watch-progress-notify-interval: 5000000000
heartbeat-interval: 500
initial-advertise-peer-urls: https://10.0.0.5:2380
initial-cluster: node-1a2b3c4d=https://10.0.0.5:2380
initial-cluster-state: new
listen-client-http-urls: https://127.0.0.1:2382
listen-client-urls: https://127.0.0.1:2379,https://10.0.0.5:2379
listen-metrics-urls: http://127.0.0.1:2381
listen-peer-urls: https://127.0.0.1:2380,https://10.0.0.5:2380
log-outputs: [stderr]
logger: zap
peer-transport-security:
  cert-file: peer-server-client.crt
  client-cert-auth: true
  key-file: peer-server-client.key
  trusted-ca-file: peer-ca.crt
snapshot-count: 10000
"""
EVERY_KEY_OF_THE_SAMPLE = """
name: 'default'
data-dir:
wal-dir:
snapshot-count: 10000
heartbeat-interval: 100
election-timeout: 1000
quota-backend-bytes: 0
listen-peer-urls: http://localhost:2380
listen-client-urls: http://localhost:2379
max-snapshots: 5
max-wals: 5
cors:
initial-advertise-peer-urls: http://localhost:2380
advertise-client-urls: http://localhost:2379
discovery:
discovery-fallback: 'proxy'
discovery-proxy:
discovery-srv:
initial-cluster:
initial-cluster-token: 'etcd-cluster'
initial-cluster-state: 'new'
strict-reconfig-check: false
enable-pprof: true
proxy: 'off'
proxy-failure-wait: 5000
proxy-refresh-interval: 30000
proxy-dial-timeout: 1000
proxy-write-timeout: 5000
proxy-read-timeout: 0
client-transport-security: {cert-file: , key-file: , client-cert-auth: false, trusted-ca-file: ,
  auto-tls: false}
peer-transport-security: {cert-file: , key-file: , client-cert-auth: false, trusted-ca-file: ,
  auto-tls: false}
socket-options: {reuse-port: true, reuse-address: true}
self-signed-cert-validity: 1
log-level: debug
logger: zap
log-outputs: [stderr]
force-new-cluster: false
auto-compaction-mode: periodic
auto-compaction-retention: "1"
cipher-suites: [
  TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
  TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384
]
tls-min-version: 'TLS1.2'
tls-max-version: 'TLS1.3'
"""


@pytest.mark.parametrize(
    ("content", "notes"),
    [(K3S, set()), (EVERY_KEY_OF_THE_SAMPLE, {"--strict-reconfig-check", "--enable-pprof", "--socket-reuse-address"})],
    ids=["k3s", "sample"],
)
def test_a_settings_file_for_etcd_is_accepted(tmp_path: Path, content: str, notes: set[str]) -> None:
    path = tmp_path / "etcd.conf.yml"
    path.write_text(content)
    config = load({}, {}, read_config_file(str(path)))
    assert warned(config) == notes
    assert config.serving.reuse_port is ("reuse-port" in content)


@pytest.mark.parametrize(
    ("setting", "value", "same"),
    [
        ("auth-token", "", "simple"),
        ("auth-token-ttl", "0", "300"),
        ("bcrypt-cost", "0", "10"),
        ("snapshot-count", "0", "10000"),
        ("snapshot-count", "0x100", "256"),
        ("self-signed-cert-validity", "0", "1"),
        ("watch-progress-notify-interval", "0s", "10m"),
        ("quota-backend-bytes", "8.589934592e+09", "8589934592"),
        ("max-concurrent-streams", "4294967295", "4294967295"),
        ("metrics", "Basic", "basic"),
        ("log-level", "WARN", "warn"),
        ("pre-vote", "T", "true"),
        ("cipher-suites", "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305", "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256"),
        ("listen-client-urls", "http://a:1,http://a:1", "http://a:1"),
    ],
)
def test_a_value_that_etcd_accepts_is_accepted(setting: str, value: str, same: str) -> None:
    assert load({setting: value}, {}, {}) == load({setting: same}, {}, {})


@pytest.mark.parametrize(
    ("setting", "value"),
    [
        ("backend-batch-limit", "-1"),
        ("compaction-batch-limit", "-1"),
        ("backend-batch-interval", "-1s"),
        ("max-wals", str(2**64 - 1)),
        ("advertise-client-urls", "http://0.0.0.0:2379"),
        ("advertise-client-urls", "http://[::]:2379"),
        ("enable-v2", "true"),
        ("disable-log-sampling", "true"),
    ],
)
def test_a_value_without_effect_gets_a_warning(setting: str, value: str) -> None:
    assert warned(load({setting: value}, {}, {})) == {f"--{setting}"}


def test_a_member_with_peers_must_be_reachable() -> None:
    everywhere = {"initial-advertise-peer-urls": "http://0.0.0.0:2380"}
    for others in ({"server": "http://a:2379"}, {"initial-cluster": "a=http://a:1,b=http://b:1"}):
        with pytest.raises(InvalidSetting, match="address"):
            load(everywhere | others, {}, {})


@pytest.mark.parametrize(
    ("setting", "value", "said"),
    [
        ("max-request-bytes", "0", "at least 1024"),  # etcd would refuse every request
        ("max-txn-ops", "0", "at least 1"),  # or every transaction
        ("bcrypt-cost", "32", "between 4 and 31"),
        ("corrupt-check-time", "-1s", "at least 0s"),  # or compare without a pause
        ("grpc-keepalive-interval", "-1s", "at least 0s"),
        ("metrics", "all", "not one of basic, extensive"),
        ("log-outputs", "systemd/journal", "stderr"),
        ("name", "a/b", "without '/'"),
        ("proxy", "on", "proxy mode"),
    ],
)
def test_an_unsupported_value_is_refused(setting: str, value: str, said: str) -> None:
    with pytest.raises(InvalidSetting, match=said) as refused:
        load({setting: value}, {}, {})
    assert refused.value.setting == setting


def test_a_misspelt_variable_gets_a_suggestion() -> None:
    environ = {"ETCD_DATADIR": "/d", "DQLITE_PY_LISTEN_PEER_URL": "x", "DQLITE_PY_ENDPOINTS": "x"}
    notices = {notice.setting: notice.reason for notice in load({}, environ, {}).notices}
    assert notices.keys() == {"ETCD_DATADIR", "DQLITE_PY_LISTEN_PEER_URL"}
    assert "ETCD_DATA_DIR" in notices["ETCD_DATADIR"]
    assert "DQLITE_PY_LISTEN_PEER_URLS" in notices["DQLITE_PY_LISTEN_PEER_URL"]
