"""The declarations of all server settings, each with its flag, parser, default and help text.

A field declared with ``setting`` becomes a flag of ``dqlite-py server``, two environment variables
and a key of the settings file. To add a setting, add one field here, or in ``backup_settings`` if
it concerns backups or recovery.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, fields, is_dataclass, replace
from typing import Any, ClassVar

from dqlite_py.errors import InvalidSetting
from dqlite_py.lib.config import parsing
from dqlite_py.lib.config.backup_settings import MAX_REVISION_BUMP, ResetConfig, RestoreConfig, SnapshotConfig
from dqlite_py.lib.config.declaration import Setting, Topic, setting, switch_setting, text_setting
from dqlite_py.lib.config.etcd_flags import parse_feature_gates
from dqlite_py.lib.config.parsing import JwtConfig
from dqlite_py.lib.endpoint import TCP_SCHEMES, Endpoint

ELECTION_TIMEOUT_MAX_MS = 50_000  # etcd's upper bound
ELECTION_TIMEOUT_MIN_HEARTBEATS = 5  # etcd's lower bound
ELECTION_TIMEOUT_GROWTH_MAX = 10
DEFAULT_LEADER_PRIORITY = 1
DEFAULT_SNAPSHOT_COUNT = 10_000
DEFAULT_QUOTA_BYTES = 2 * 1024**3  # etcd's default, selected by 0
MAX_STREAMS = 2**32 - 1  # etcd's default, math.MaxUint32
LOG_FORMATS = ("console", "json")
BASIC_METRICS, EXTENSIVE_METRICS = "basic", "extensive"
TLS_VERSIONS = ("TLS1.2", "TLS1.3")
MIN_TIMEOUT_S = 0.001
DEFAULT_TOKEN_TTL_S = 300  # etcd's default
MIN_BCRYPT_COST, DEFAULT_BCRYPT_COST, MAX_BCRYPT_COST = 4, 10, 31  # bcrypt's own bounds
PERIODIC_COMPACTION, REVISION_COMPACTION = "periodic", "revision"
RETENTION_FLAG = "auto-compaction-retention"
MAX_RETENTION_DIGITS = 18  # always fits in 64 bits
UNNAMED_PORTS_MESSAGE = (
    "a member of a cluster needs both ports: pass listen_client_urls and listen_peer_urls to its Node"
)


@dataclass(frozen=True, slots=True)
class MemberConfig:
    """This member's name, data directory and URLs. URLs are normalized by ``Endpoint``."""

    TOPIC: ClassVar[Topic] = Topic.MEMBER

    name: str = setting("name", parsing.parse_member_name, "default", "Name of this member.", placeholder="NAME")
    data_dir: str = text_setting(
        "data-dir", "Directory that stores this member's data.", placeholder="DIR", default_text="NAME.dqlite"
    )
    listen_client_urls: tuple[str, ...] = setting(
        "listen-client-urls",
        parsing.urls_parser(),
        "http://localhost:2379",
        "URLs on which to listen for clients.",
        placeholder="URLS",
    )
    advertise_client_urls: tuple[str, ...] = setting(
        "advertise-client-urls",
        parsing.urls_parser(),
        "",
        "Client URLs to publish in the member list.",
        placeholder="URLS",
        default_text="derived from --listen-client-urls",
    )
    listen_peer_urls: tuple[str, ...] = setting(
        "listen-peer-urls",
        parsing.urls_parser(TCP_SCHEMES),
        "http://localhost:2380",
        "URLs on which to listen for other members. If unset, they are derived from --initial-cluster or "
        "--server where possible.",
        placeholder="URLS",
    )
    advertise_peer_urls: tuple[str, ...] = setting(
        "initial-advertise-peer-urls",
        parsing.urls_parser(TCP_SCHEMES),
        "",
        "Peer URLs at which other members connect to this one.",
        placeholder="URLS",
        default_text="derived from --initial-cluster, --server or --listen-peer-urls",
    )
    listen_metrics_urls: tuple[str, ...] = setting(
        "listen-metrics-urls",
        parsing.urls_parser(TCP_SCHEMES),
        "http://localhost:2381",
        "URLs on which to serve metrics, health checks and the status page. An empty value disables them.",
        placeholder="URLS",
        may_be_empty=True,
    )
    follows_address: bool = switch_setting(
        "follow-address",
        "When this machine loses the IP address in --initial-advertise-peer-urls, advertise its new address "
        "instead, to members and to clients.",
    )
    address_interface: str = text_setting(
        "address-interface",
        "Network interface from which --follow-address takes a new address.",
        placeholder="NAME",
        default_text="the interface that had the previous address",
    )
    excluded_addresses: tuple[str, ...] = setting(
        "exclude-addresses",
        parsing.parse_ip_addresses,
        "",
        "Virtual IP addresses, which --follow-address never takes.",
        placeholder="LIST",
    )
    data_dir_link: str = ""  # the path given as data-dir, if that is a symbolic link
    metrics_port_required: bool = True  # false for the default URL, whose port may be in use

    @property
    def installed_address(self) -> str:
        """The IP address that ``--follow-address`` replaces: the first routable one in the peer URLs, or ""."""
        endpoints = (Endpoint.parse("", url) for url in self.advertise_peer_urls)
        return next((one.ip for one in endpoints if one.ip and not (one.is_loopback or one.is_wildcard)), "")

    @property
    def has_both_ports(self) -> bool:
        """Whether the member listens for clients and for peers. Only an embedded one may not."""
        return bool(self.listen_client_urls and self.listen_peer_urls)

    @property
    def serves_only_local_clients(self) -> bool:
        """Whether this member advertises a remote address to peers, but not to clients.

        This is the case if all advertised client URLs are loopback addresses or Unix sockets, and
        no advertised peer URL is a loopback address. Only clients on the member's own machine can
        then use its advertised URLs.
        """
        clients = [Endpoint.parse("", url) for url in self.advertise_client_urls]
        peers = [Endpoint.parse("", url) for url in self.advertise_peer_urls]
        return all(one.is_unix or one.is_loopback for one in clients) and not any(one.is_loopback for one in peers)


@dataclass(frozen=True, slots=True)
class RaftConfig:
    """Raft settings: timeouts, log trimming, pre-vote, leader priority and learners."""

    TOPIC: ClassVar[Topic] = Topic.RAFT

    heartbeat_interval_ms: int = setting(
        "heartbeat-interval",
        parsing.integer_parser(1, 10_000),
        100,
        "Time between the leader's heartbeats, in milliseconds. An idle leader omits every other one, if five "
        "remain for each election timeout.",
        placeholder="MS",
    )
    election_timeout_ms: int = setting(
        "election-timeout",
        parsing.integer_parser(10, ELECTION_TIMEOUT_MAX_MS),
        1000,
        "Time without a heartbeat after which a follower starts an election, in milliseconds; at least five "
        "heartbeat intervals. If unset, it grows with the round-trip time and under overload.",
        placeholder="MS",
    )
    snapshot_count: int = setting(
        "snapshot-count",
        parsing.integer_parser(1, zero=DEFAULT_SNAPSHOT_COUNT),
        DEFAULT_SNAPSHOT_COUNT,
        "Number of applied entries after which the Raft log is trimmed.",
        placeholder="N",
    )
    snapshot_catchup_entries: int = setting(
        "snapshot-catchup-entries",
        parsing.integer_parser(0),
        0,
        "Number of log entries to retain for lagging members.",
        placeholder="N",
        default_text="half of --snapshot-count",
    )
    pre_vote: bool = setting(
        "pre-vote", parsing.parse_bool, True, "Check that an election can be won before starting it."
    )
    leader_priority: int = setting(
        "leader-priority",
        parsing.integer_parser(0, 100),
        DEFAULT_LEADER_PRIORITY,
        "Preference for this server as the leader, from 0 to 100. Leadership moves to the healthy server with the "
        "highest priority. With 0, the server leads only as a last resort.",
        placeholder="N",
    )
    max_learners: int = setting(
        "max-learners",
        parsing.integer_parser(1),
        1,
        "Maximum number of learners added with `member add --learner` whose servers have not joined yet.",
        placeholder="N",
    )
    adapts_to_rtt: bool = True  # the election timeout was not set, so it may grow

    def __post_init__(self) -> None:
        heartbeat_ms, election_ms = self.heartbeat_interval_ms, self.election_timeout_ms
        if election_ms < ELECTION_TIMEOUT_MIN_HEARTBEATS * heartbeat_ms:
            raise InvalidSetting(
                setting="election-timeout",
                reason=f"{election_ms} ms must be at least {ELECTION_TIMEOUT_MIN_HEARTBEATS} times "
                f"the heartbeat interval of {heartbeat_ms} ms",
            )

    @property
    def election_ticks(self) -> int:
        """The election timeout in ticks, where one tick is a heartbeat interval."""
        return self.election_timeout_ms // self.heartbeat_interval_ms

    @property
    def max_election_ticks(self) -> int:
        """The upper limit of the election timeout, in ticks (heartbeat intervals).

        Unless ``--election-timeout`` was given, the timeout grows with the round-trip time to the
        peers, up to this limit.
        """
        return self.election_ticks * (ELECTION_TIMEOUT_GROWTH_MAX if self.adapts_to_rtt else 1)

    @property
    def catch_up_entries(self) -> int:
        """The number of Raft log entries that trimming keeps, so lagging members can catch up."""
        return self.snapshot_catchup_entries or self.snapshot_count // 2


@dataclass(frozen=True, slots=True)
class LimitConfig:
    """Limits on the database size, on client requests and on SQL statements."""

    TOPIC: ClassVar[Topic] = Topic.LIMITS

    quota_backend_bytes: int = setting(  # negative: no quota
        "quota-backend-bytes",
        parsing.integer_parser(None, zero=DEFAULT_QUOTA_BYTES),
        0,
        "Maximum size of the etcd keyspace. 0 selects the default, and a negative value removes the limit.",
        placeholder="BYTES",
        default_text="2 GiB",
    )
    max_request_bytes: int = setting(
        "max-request-bytes",
        parsing.integer_parser(1024),
        1_572_864,
        "Maximum size of a client request.",
        placeholder="BYTES",
    )
    max_txn_ops: int = setting(
        "max-txn-ops",
        parsing.integer_parser(1),
        128,
        "Maximum number of operations in an etcd transaction.",
        placeholder="N",
    )
    sql_statement_timeout_s: float = setting(
        "sql-statement-timeout",
        parsing.duration_parser(MIN_TIMEOUT_S),
        "5m",
        "Maximum CPU time for the statements of an SQL write request. Other writers wait meanwhile.",
        placeholder="DURATION",
    )
    sql_query_timeout_s: float = setting(
        "sql-query-timeout",
        parsing.duration_parser(MIN_TIMEOUT_S),
        "30s",
        "Maximum CPU time for an SQL query to produce its next row.",
        placeholder="DURATION",
    )
    sql_min_cpu_percent: int = setting(
        "sql-min-cpu-percent",
        parsing.integer_parser(1, 100),
        5,
        "Share of a CPU to which SQL may be throttled while etcd requests are being delayed. 100 disables the"
        " throttle.",
        placeholder="PERCENT",
    )
    sql_memory_bytes: int = setting(
        "sql-memory-limit",
        parsing.integer_or_zero_parser(16 << 20),
        0,
        "Memory that all SQL statements share; at least 16 MiB.",
        placeholder="BYTES",
        default_text="an eighth of the machine's or cgroup's memory, at most 256 MiB",
    )
    sql_extensions: tuple[str, ...] = setting(
        "sql-extension",
        parsing.parse_names,
        "",
        "Comma-separated files of SQLite extensions to load into SQL databases. Use the same on all servers.",
        placeholder="FILES",
        topic=Topic.MEMBER,
    )
    sql_idle_timeout_s: float = setting(
        "sql-idle-timeout",
        parsing.duration_parser(MIN_TIMEOUT_S, zero_s=math.inf),
        "0",
        "Maximum pause between two statements of an SQL transaction while other writers wait for it. "
        "With 0, a driver has no limit while it sends heartbeats, and other clients have 10s.",
        placeholder="DURATION",
    )


@dataclass(frozen=True, slots=True)
class JoinConfig:
    """Settings for bootstrapping or joining a cluster; ignored once the member has data."""

    TOPIC: ClassVar[Topic] = Topic.CLUSTER

    initial_cluster: tuple[tuple[str, tuple[str, ...]], ...] = setting(  # names and peer URLs
        "initial-cluster",
        parsing.parse_named_urls,
        "",
        "Names and peer URLs of all servers that create the cluster together.",
        placeholder="NAME=URL,...",
    )
    cluster_state: str = setting(
        "initial-cluster-state",
        parsing.choice_parser(("new", "existing")),
        "new",
        "With existing, only join the members in --initial-cluster, and never create a cluster.",
        placeholder="new|existing",
    )
    cluster_token: str = setting(
        "initial-cluster-token",
        parsing.parse_text,
        "etcd-cluster",
        "Text that gives clusters with the same members different IDs. It is not a secret; see --token.",
        placeholder="TEXT",
    )
    cluster_init: bool = switch_setting("cluster-init", "Create a new cluster with this server as its first member.")
    server: tuple[str, ...] = setting(
        "server",
        parsing.urls_parser(TCP_SCHEMES),
        "",
        "Join an existing cluster through any of these client URLs.",
        placeholder="URLS",
    )
    token: str = text_setting(  # read from ``token_file`` if that is set
        "token",
        "Secret shared by all members. `dqlite-py token --generate` creates one.",
        placeholder="SECRET",
        is_secret=True,
    )
    token_file: str = text_setting(
        "token-file", "Read the token from this file, which keeps it out of the process list.", placeholder="FILE"
    )
    auto_rejoin: bool = switch_setting(
        "auto-rejoin",
        "If this server has lost its data or has been removed, join the servers of --initial-cluster as a new member.",
    )
    restore: str = text_setting(
        "restore",
        "Create a new cluster from this snapshot, backup directory or bucket.",
        placeholder="SOURCE",
        topic=Topic.RECOVERY,
    )
    auto_restore: bool = switch_setting(
        "auto-restore",
        "Create a new cluster from the newest backup in --snapshot-dir, or without data if that destination is "
        "reachable and empty.",
        topic=Topic.RECOVERY,
    )
    bump_revision: int | None = setting(
        "bump-revision",
        lambda name, value: None if value == "" else parsing.integer_parser(0, MAX_REVISION_BUMP)(name, value),
        "",
        "Raise the revision of a restored cluster by this number, and mark its history as compacted, so that no "
        "revision is used twice. 0 keeps both.",
        placeholder="N",
        topic=Topic.RECOVERY,
        default_text="about 1000000000",
    )
    mark_compacted: bool = switch_setting(
        "mark-compacted", "Accepted as in etcdutl. Raising the revision always has this effect.", topic=Topic.RECOVERY
    )

    replica: bool = switch_setting(
        "replica", "Join through --server as a read replica, which serves SQL from a full copy but does not vote."
    )
    witness: bool = switch_setting(
        "witness", "Join two servers as a witness, which votes but stores no databases and serves no clients."
    )
    witness_log_mib: int = setting(
        "witness-log-mib",
        parsing.integer_parser(16, 4096),
        256,
        "Amount of Raft log that a witness retains for a server that is down.",
        placeholder="MIB",
    )

    def __post_init__(self) -> None:
        if self.replica and (self.witness or self.cluster_init or self.restore or self.auto_restore):
            raise InvalidSetting(
                setting="replica",
                reason="cannot be combined with --witness, --cluster-init, --restore or --auto-restore",
            )
        if self.witness and (self.cluster_init or self.restore):
            raise InvalidSetting(
                setting="witness",
                reason="a witness cannot create a cluster. Start the two servers first, then start the witness with "
                "--server URL --token TOKEN",
            )
        if self.restore and (self.server or len(self.initial_cluster) > 1 or self.requires_existing_cluster):
            raise InvalidSetting(
                setting="restore",
                reason="only the first server of a new cluster can restore a backup. Start it with --cluster-init "
                "and no other servers in --initial-cluster, then join the others with --server URL --token "
                "TOKEN",
            )
        if self.cluster_init and self.server:
            raise InvalidSetting(
                setting="cluster-init",
                reason="cannot be combined with --server: a server either creates a cluster or joins one",
            )
        if self.auto_rejoin and (not self.initial_cluster or self.server or self.witness):
            raise InvalidSetting(
                setting="auto-rejoin",
                reason="requires --initial-cluster, and cannot be combined with --server or --witness",
            )
        if self.auto_restore and (self.restore or self.server or self.witness or self.requires_existing_cluster):
            raise InvalidSetting(
                setting="auto-restore",
                reason="cannot be combined with --restore, --server, --witness or --initial-cluster-state=existing",
            )

    @property
    def requires_existing_cluster(self) -> bool:
        """Whether the server may only join an existing cluster, and never bootstrap one."""
        return self.cluster_state == "existing"


@dataclass(frozen=True, slots=True)
class ServingConfig:
    """Settings of the client ports, such as keepalive, stream limits and CORS.

    A duration of ``math.inf`` disables the corresponding ping or timeout.
    """

    TOPIC: ClassVar[Topic] = Topic.CLIENTS

    http_urls: tuple[str, ...] = setting(  # for HTTP pages and the JSON gateway, without gRPC
        "listen-client-http-urls",
        parsing.urls_parser(TCP_SCHEMES),
        "",
        "Serve HTTP on these URLs, and only gRPC on --listen-client-urls.",
        placeholder="URLS",
    )
    allows_anonymous: bool = switch_setting(
        "allow-anonymous",
        "While authentication is disabled, give clients on other machines full access without a certificate.",
    )
    max_concurrent_streams: int = setting(
        "max-concurrent-streams",
        parsing.integer_parser(1, MAX_STREAMS),
        10_000,
        "Maximum number of concurrent requests and streams per connection.",
        placeholder="N",
    )
    ping_min_interval_s: float = setting(
        "grpc-keepalive-min-time",
        parsing.duration_parser(),
        "5s",
        "Minimum time between a client's pings. Clients that ping more often are disconnected.",
        placeholder="DURATION",
    )
    ping_interval_s: float = setting(
        "grpc-keepalive-interval",
        parsing.duration_parser(zero_s=math.inf),
        "2h",
        "Idle time after which the server pings a client. 0 disables pings.",
        placeholder="DURATION",
    )
    ping_timeout_s: float = setting(
        "grpc-keepalive-timeout",
        parsing.duration_parser(zero_s=math.inf),
        "20s",
        "Time to wait for the response to a ping before closing the connection. 0 means no limit.",
        placeholder="DURATION",
    )
    reuse_port: bool = switch_setting("socket-reuse-port", "Set SO_REUSEPORT on listening sockets.")
    json_gateway: bool = setting(
        "enable-grpc-gateway", parsing.parse_bool, True, "Also serve the API as JSON over HTTP."
    )
    cluster_name: str = setting(
        "cluster-name",
        parsing.parse_text,
        "",
        "A name that this server's status page shows for the cluster, beside the cluster ID.",
        placeholder="TEXT",
        topic=Topic.OBSERVABILITY,
    )
    cors_origins: tuple[str, ...] = setting(
        "cors",
        parsing.parse_names,
        "",
        "Origins, such as https://app.example, whose pages may send requests from a browser.",
        placeholder="ORIGINS",
    )
    allowed_hosts: tuple[str, ...] = setting(
        "host-whitelist",
        parsing.parse_names_or_wildcard,
        "*",
        "Host names to accept in HTTP requests without TLS. * allows all.",
        placeholder="HOSTS",
    )
    watch_progress_interval_s: float = setting(
        "watch-progress-notify-interval",
        parsing.duration_parser(0.001, zero_s=600.0),
        "10m",
        "Time between the progress notifications of a watch.",
        placeholder="DURATION",
    )


@dataclass(frozen=True, slots=True)
class ObservabilityConfig:
    """Settings for logs and metrics.

    Operations that exceed the ``slow_*`` thresholds are logged. A threshold of ``math.inf``
    disables that logging.
    """

    TOPIC: ClassVar[Topic] = Topic.OBSERVABILITY

    log_level: str = setting(
        "log-level",
        parsing.parse_log_level,
        "info",
        "Minimum level to log: debug, info, warning, error or critical.",
        placeholder="LEVEL",
    )
    logger: str = setting(
        "logger", parsing.choice_parser(("zap",)), "zap", "Accepted for compatibility with etcd.", placeholder="zap"
    )
    log_format: str = setting(
        "log-format",
        parsing.choice_parser(LOG_FORMATS),
        LOG_FORMATS[0],
        "Format of log lines. json uses the same keys as etcd.",
        placeholder="console|json",
    )
    log_outputs: tuple[str, ...] = setting(  # default, stderr, stdout, or a file's path
        "log-outputs",
        parsing.parse_log_outputs,
        "default",
        "Log destinations: stderr, stdout or file paths.",
        placeholder="OUTPUTS",
        default_text="stderr",
    )
    metrics: str = setting(
        "metrics",
        parsing.choice_parser((BASIC_METRICS, EXTENSIVE_METRICS)),
        BASIC_METRICS,
        "Level of detail. extensive adds histograms of gRPC latency.",
        placeholder="basic|extensive",
    )
    slow_apply_threshold_s: float = setting(
        "warning-apply-duration",
        parsing.duration_parser(zero_s=math.inf),
        "100ms",
        "Log a warning if applying committed entries takes longer than this. 0 disables the warning.",
        placeholder="DURATION",
    )
    slow_call_threshold_s: float = setting(
        "warning-unary-request-duration",
        parsing.duration_parser(zero_s=math.inf),
        "300ms",
        "Log unary requests that take longer than this, at most ten per second. 0 disables the warning.",
        placeholder="DURATION",
    )

    @property
    def exports_grpc_latency_histogram(self) -> bool:
        """Whether the histogram grpc_server_handling_seconds is exported."""
        return self.metrics == EXTENSIVE_METRICS


@dataclass(frozen=True, slots=True)
class MaintenanceConfig:
    """Settings for automatic compaction and corruption checks.

    A retention, interval or rate of 0 disables the corresponding task.
    """

    TOPIC: ClassVar[Topic] = Topic.MAINTENANCE

    feature_gates: tuple[tuple[str, bool], ...] = setting(
        "feature-gates",
        parse_feature_gates,
        "",
        "etcd's feature gates. Only InitialCorruptCheck has an effect.",
        placeholder="NAME=BOOL,...",
    )
    compaction_mode: str = setting(
        "auto-compaction-mode",
        parsing.choice_parser((PERIODIC_COMPACTION, REVISION_COMPACTION)),
        PERIODIC_COMPACTION,
        "Whether --auto-compaction-retention is a time or a number of revisions.",
        placeholder="periodic|revision",
    )
    retention: str = setting(
        RETENTION_FLAG,
        parsing.parse_text,
        "0",
        "Key history to keep: hours or a duration such as 30m in periodic mode, or a number of revisions. 0 "
        "keeps everything.",
        placeholder="AMOUNT",
    )
    corrupt_check_interval_s: float = setting(
        "corrupt-check-time",
        parsing.duration_parser(),
        "0s",
        "Interval at which the leader compares the data of all members. 0 disables the check.",
        placeholder="DURATION",
    )
    initial_corrupt_check: bool = switch_setting(
        "initial-corrupt-check", "Compare this member's data with the other members' before serving clients."
    )
    page_check_mib_per_s: int = setting(
        "page-check-rate",
        parsing.integer_parser(0, 1024),
        4,
        "Speed of the daily verification of page checksums, in MiB/s. 0 disables it.",
        placeholder="MIB",
    )

    def __post_init__(self) -> None:
        self._parse_retention()

    @property
    def retention_s(self) -> float:
        """Seconds of key history that automatic compaction keeps; 0 unless it is periodic."""
        return self._parse_retention()[0]

    @property
    def retention_revisions(self) -> int:
        """The number of revisions that are retained; 0 unless compaction is by revision."""
        return self._parse_retention()[1]

    def _parse_retention(self) -> tuple[float, int]:
        """Parse ``--auto-compaction-retention`` into (seconds, revisions); the unused one is 0.

        A number without a unit means hours in periodic mode, and revisions in revision mode (etcd
        behaviour). A duration such as 30m in revision mode raises InvalidSetting, although etcd
        accepts it.
        """
        text, counts = self.retention, self.compaction_mode == REVISION_COMPACTION
        if text.isascii() and text.isdigit() and len(text) <= MAX_RETENTION_DIGITS:
            return (0.0, int(text)) if counts else (int(text) * 3600.0, 0)
        found_s = parsing.parse_duration_s(text)
        if counts or found_s is None or found_s < 0:
            wanted = "a number of revisions" if counts else "hours or a duration such as 30m"
            raise InvalidSetting(setting=RETENTION_FLAG, reason=f"{text!r} is not {wanted}")
        return found_s, 0


@dataclass(frozen=True, slots=True)
class TlsFlagWording:
    """The words that distinguish the TLS flags of the client port from those of the peer port.

    There is one instance per port. ``TlsConfig`` declares each TLS setting once, with placeholders
    in its flag name and help text. An instance supplies the values for the placeholders, such as
    the flag prefix ``peer-``.
    """

    name: str
    flag_prefix: str  # as in etcd
    remote_label: str
    dialed_label: str

    def fill_setting_template(self, template: Setting) -> Setting:
        """Return a copy of the TLS setting ``template`` with this port's flag name and help text.

        For example, ``{prefix}cert-file`` becomes ``peer-cert-file`` for the peer port.
        """
        words = {"port": self.name, "prefix": self.flag_prefix, "others": self.remote_label}
        words |= {"other": self.remote_label.removesuffix("s"), "dialled": self.dialed_label}
        name, summary = template.name.format(**words), template.help_text.format(**words)
        return replace(template, name=name, help_text=summary, default_text=template.default_text.format(**words))


CLIENT_TLS_PORT = TlsFlagWording("client", "", "clients", "the --server being joined")
PEER_TLS_PORT = TlsFlagWording("peer", "peer-", "members", "other members when connecting to them")


@dataclass(frozen=True, slots=True)
class TlsConfig:
    """The TLS settings of one port. Files are paths of PEM files, empty if not given."""

    TOPIC: ClassVar[Topic] = Topic.TLS

    cert_file: str = text_setting(
        "{prefix}cert-file", "TLS certificate of the {port} port, in PEM.", placeholder="FILE"
    )
    key_file: str = text_setting("{prefix}key-file", "Private key for --{prefix}cert-file, in PEM.", placeholder="FILE")
    trusted_ca_file: str = text_setting(
        "{prefix}trusted-ca-file",
        "CA bundle that verifies the certificates of {others}, in PEM. Implies --{prefix}client-cert-auth.",
        placeholder="FILE",
    )
    client_cert_auth: bool = switch_setting(
        "{prefix}client-cert-auth", "Require {others} to present a trusted certificate."
    )
    auto_tls: bool = switch_setting("{prefix}auto-tls", "Generate a self-signed certificate for the {port} port.")
    crl_file: str = text_setting(
        "{port}-crl-file", "Certificate revocation lists for the {port} port, in PEM or DER.", placeholder="FILE"
    )
    client_cert_file: str = text_setting(  # instead of ``cert_file``
        "{prefix}client-cert-file",
        "Certificate to present to {dialled}, in PEM.",
        placeholder="FILE",
        default_text="--{prefix}cert-file",
    )
    client_key_file: str = text_setting(
        "{prefix}client-key-file", "Private key for --{prefix}client-cert-file, in PEM.", placeholder="FILE"
    )
    allowed_names: tuple[str, ...] = setting(  # empty: any
        "{port}-cert-allowed-cn",
        parsing.parse_names,
        "",
        "Accept only {other} certificates with one of these common names.",
        placeholder="NAMES",
        only_for_port="peer",
    )
    allowed_hosts: tuple[str, ...] = setting(  # empty: any
        "{port}-cert-allowed-hostname",
        parsing.parse_names,
        "",
        "Accept only {other} certificates that are valid for one of these host names.",
        placeholder="HOSTS",
    )

    @property
    def has_key_pair(self) -> bool:
        """Whether a certificate and its key were configured."""
        return bool(self.cert_file)

    @property
    def enabled(self) -> bool:
        """Whether this port can serve TLS."""
        return self.has_key_pair or self.auto_tls

    @property
    def verifies_clients(self) -> bool:
        """Whether clients must present a certificate. As in etcd, a CA file implies this."""
        return self.client_cert_auth or bool(self.trusted_ca_file)


@dataclass(frozen=True, slots=True)
class SecurityConfig:
    """The TLS settings of the client and peer ports, and those that both share."""

    TOPIC: ClassVar[Topic] = Topic.TLS

    client: TlsConfig = field(default=TlsConfig(), metadata={"port": CLIENT_TLS_PORT})
    peer: TlsConfig = field(default=TlsConfig(), metadata={"port": PEER_TLS_PORT})
    self_signed_years: int = setting(
        "self-signed-cert-validity",
        parsing.integer_parser(1, 100, zero=1),
        1,
        "Validity of the certificates that --auto-tls and --peer-auto-tls generate.",
        placeholder="YEARS",
    )
    min_version: str = setting(
        "tls-min-version",
        parsing.choice_parser(TLS_VERSIONS, empty=TLS_VERSIONS[0]),
        TLS_VERSIONS[0],
        "Minimum TLS version.",
        placeholder="TLS1.2|TLS1.3",
    )
    max_version: str = setting(
        "tls-max-version",
        parsing.choice_parser(TLS_VERSIONS, empty=""),
        "",
        "Maximum TLS version.",
        placeholder="TLS1.2|TLS1.3",
        default_text="the newest available",
    )
    ciphers: tuple[str, ...] = setting(  # OpenSSL's names, for TLS 1.2; empty: OpenSSL's choice
        "cipher-suites",
        parsing.parse_cipher_suites,
        "",
        "Allowed TLS 1.2 cipher suites, by their IANA names.",
        placeholder="NAMES",
        default_text="OpenSSL's selection",
    )

    def __post_init__(self) -> None:
        low, high = self.min_version, self.max_version
        if high and TLS_VERSIONS.index(low) > TLS_VERSIONS.index(high):
            raise InvalidSetting(
                setting="tls-min-version", reason=f"min version ({low}) is greater than max version ({high})"
            )
        if self.ciphers and low == "TLS1.3":
            raise InvalidSetting(
                setting="cipher-suites", reason="cipher suites cannot be configured when only TLS1.3 is enabled"
            )


@dataclass(frozen=True, slots=True)
class AuthConfig:
    """Settings for login tokens and password hashing."""

    TOPIC: ClassVar[Topic] = Topic.AUTH

    jwt: JwtConfig | None = setting(  # None: simple tokens
        "auth-token",
        parsing.parse_auth_token,
        parsing.SIMPLE_TOKENS,
        "Type of login tokens: simple, or jwt,sign-method=METHOD,pub-key=FILE,priv-key=FILE,ttl=5m.",
        placeholder="TYPE",
    )
    token_ttl_s: float = setting(
        "auth-token-ttl",
        parsing.integer_parser(1, zero=DEFAULT_TOKEN_TTL_S),
        DEFAULT_TOKEN_TTL_S,
        "Lifetime of a simple token after its last use.",
        placeholder="SECONDS",
    )
    bcrypt_cost: int = setting(
        "bcrypt-cost",
        parsing.integer_parser(MIN_BCRYPT_COST, MAX_BCRYPT_COST, zero=DEFAULT_BCRYPT_COST),
        DEFAULT_BCRYPT_COST,
        "Cost of hashing a password, from 4 to 31. Each step doubles the time.",
        placeholder="N",
    )
    root_password_file: str = text_setting(
        "root-password-file",
        "Enable authentication before serving clients. If the user root does not exist, create it with the password "
        "in this file.",
        placeholder="FILE",
    )
    root_password: str = field(default="", repr=False)  # the content of that file


@dataclass(frozen=True, slots=True)
class IneffectiveSettingNotice:
    """A warning for the operator that a given setting has no effect."""

    setting: str  # as it was given: a flag with its dashes, or a variable
    reason: str


@dataclass(frozen=True, slots=True)
class ServerConfig:
    """The complete, validated configuration of a server."""

    member: MemberConfig = MemberConfig()
    raft: RaftConfig = RaftConfig()
    limits: LimitConfig = LimitConfig()
    join: JoinConfig = JoinConfig()
    reset: ResetConfig = ResetConfig()
    serving: ServingConfig = ServingConfig()
    observability: ObservabilityConfig = ObservabilityConfig()
    maintenance: MaintenanceConfig = MaintenanceConfig()
    snapshots: SnapshotConfig = SnapshotConfig()
    security: SecurityConfig = SecurityConfig()
    authentication: AuthConfig = AuthConfig()
    notices: tuple[IneffectiveSettingNotice, ...] = ()  # to be logged
    restore: RestoreConfig = RestoreConfig()
    inheritable_flags: tuple[tuple[str, str], ...] = field(default=(), compare=False)  # names, and values as given

    def __post_init__(self) -> None:
        join, reset = self.join, self.reset
        restores = bool(join.restore or reset.restore_path)
        may_restore = restores or join.auto_restore
        for name in self.restore.given_flag_names:
            # With --auto-restore, a fixed target would discard the newer writes at every start.
            if not (may_restore if name == "restore-identity" else restores):
                raise InvalidSetting(setting=name, reason="requires --restore or --cluster-reset-restore-path")
        if (join.bump_revision or join.mark_compacted) and not may_restore:
            name = "bump-revision" if join.bump_revision else "mark-compacted"
            raise InvalidSetting(
                setting=name, reason="requires --restore, --auto-restore or --cluster-reset-restore-path"
            )
        if join.mark_compacted and join.bump_revision == 0:
            raise InvalidSetting(
                setting="mark-compacted", reason="contradicts --bump-revision 0, which keeps the history"
            )
        backups = self.snapshots
        if join.auto_restore and not (backups.directory and (backups.schedule or backups.archive_interval_s)):
            raise InvalidSetting(
                setting="auto-restore", reason="requires --snapshot-dir, and --snapshot-schedule or --snapshot-changes"
            )


def with_flag_values(config: Any, values: Mapping[str, Any], port: TlsFlagWording | None = None) -> Any:
    """Return a copy of the dataclass ``config`` with all its settings, also nested ones, filled in.

    ``values`` maps every flag name to its parsed value.
    """
    changes = {name: values[one.name] for name, one in _declared(config, port).items()}
    parts = {name: with_flag_values(part, values, of) for name, (part, of) in _parts(config).items()}
    return replace(config, **changes, **parts)


def _all_settings(config: Any, port: TlsFlagWording | None = None) -> Iterator[Setting]:
    """Yield the declarations of all settings in the configuration dataclass ``config``.

    The settings of nested dataclasses are included, and come first.
    """
    for part, of in _parts(config).values():
        yield from _all_settings(part, of)
    yield from _declared(config, port).values()


def _declared(config: Any, port: TlsFlagWording | None) -> dict[str, Setting]:
    """Return the settings that the dataclass ``config`` declares, by field name.

    Each has its topic filled in. Settings of nested dataclasses are not included.
    """
    declared = {
        one.name: replace(declaration, topic=declaration.topic or config.TOPIC)
        for one in fields(config)
        if (declaration := one.metadata.get("setting")) is not None
    }
    return {
        name: one if port is None else port.fill_setting_template(one)
        for name, one in declared.items()
        if port is None or one.only_for_port in ("", port.name)
    }


def _parts(config: Any) -> dict[str, tuple[Any, TlsFlagWording | None]]:
    """Return the dataclasses nested in the configuration dataclass ``config``, by field name.

    Each is paired with the port (client or peer) whose TLS settings it holds, or with None.
    """
    return {
        one.name: (one.default, one.metadata.get("port"))
        for one in fields(config)
        if is_dataclass(one.default) and "setting" not in one.metadata
    }


SETTINGS: tuple[Setting, ...] = tuple(_all_settings(ServerConfig()))
