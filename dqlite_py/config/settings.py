"""The declarations of all server settings, each with its flag, parser, default and help text.

A field declared with ``setting`` becomes a flag of ``dqlite-py server``, two environment variables
and a key of the settings file. To add a setting, add one field here, or in ``backup_settings`` if
it concerns backups or recovery.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, fields, is_dataclass, replace
from typing import Any

from dqlite_py.config import parsing
from dqlite_py.config.backup_settings import ResetConfig, RestoreConfig, SnapshotConfig
from dqlite_py.config.declaration import Setting, setting, switch_setting, text_setting
from dqlite_py.config.endpoint import TCP_SCHEMES, Endpoint
from dqlite_py.config.etcd_flags import parse_feature_gates
from dqlite_py.config.parsing import JwtConfig
from dqlite_py.errors import InvalidSetting

ELECTION_TIMEOUT_MAX_MS = 50_000  # etcd's upper bound
ELECTION_TIMEOUT_MIN_HEARTBEATS = 5  # etcd's lower bound
ELECTION_TIMEOUT_GROWTH_MAX = 10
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


@dataclass(frozen=True, slots=True)
class MemberConfig:
    """This member's name, data directory and URLs. URLs are normalized by ``Endpoint``."""

    name: str = setting("name", parsing.parse_member_name, "default", "Human-readable name of this member.")
    data_dir: str = text_setting("data-dir", "Directory of this member's data. [default: NAME.dqlite]")
    listen_client_urls: tuple[str, ...] = setting(
        "listen-client-urls", parsing.urls_parser(), "http://localhost:2379", "URLs to serve clients on."
    )
    advertise_client_urls: tuple[str, ...] = setting(
        "advertise-client-urls", parsing.urls_parser(), "", "Client URLs told to others. [default: as listened on]"
    )
    listen_peer_urls: tuple[str, ...] = setting(
        "listen-peer-urls",
        parsing.urls_parser(TCP_SCHEMES),
        "http://localhost:2380",
        "URLs to serve members on. With others in --initial-cluster, this server's there.",
    )
    advertise_peer_urls: tuple[str, ...] = setting(
        "initial-advertise-peer-urls",
        parsing.urls_parser(TCP_SCHEMES),
        "",
        "Peer URLs told to other members. [default: as listened on]",
    )
    listen_metrics_urls: tuple[str, ...] = setting(
        "listen-metrics-urls",
        parsing.urls_parser(TCP_SCHEMES),
        "http://localhost:2381",
        "URLs of /metrics, /health, /livez, /readyz, /version; empty: off.",
        may_be_empty=True,
    )
    metrics_port_required: bool = True  # false for the default URL, whose port may be in use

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
    """Raft settings: timeouts, log trimming, pre-vote and learners."""

    heartbeat_interval_ms: int = setting(
        "heartbeat-interval", parsing.integer_parser(1, 10_000), 100, "Heartbeat interval in ms."
    )
    election_timeout_ms: int = setting(
        "election-timeout",
        parsing.integer_parser(10, ELECTION_TIMEOUT_MAX_MS),
        1000,
        "Election timeout in ms, at least five heartbeat intervals. "
        "Unless given, it grows where a majority is far away or the server is overloaded.",
    )
    snapshot_count: int = setting(
        "snapshot-count",
        parsing.integer_parser(1, zero=DEFAULT_SNAPSHOT_COUNT),
        DEFAULT_SNAPSHOT_COUNT,
        "Applied entries between trims of the log; 0: 10000.",
    )
    snapshot_catchup_entries: int = setting(
        "snapshot-catchup-entries",
        parsing.integer_parser(0),
        0,
        "Entries that a trim leaves for members that are behind. [default: half --snapshot-count]",
    )
    pre_vote: bool = setting(
        "pre-vote", parsing.parse_bool, True, "Ask whether an election could be won before beginning one."
    )
    max_learners: int = setting(
        "max-learners", parsing.integer_parser(1), 1, "Most learners that stay learners (member add --learner)."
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

    quota_backend_bytes: int = setting(  # negative: no quota
        "quota-backend-bytes",
        parsing.integer_parser(None, zero=DEFAULT_QUOTA_BYTES),
        0,
        "Database size in bytes beyond which it may not grow; 0: 2 GiB, negative: no limit.",
    )
    max_request_bytes: int = setting(
        "max-request-bytes", parsing.integer_parser(1024), 1_572_864, "Largest client request in bytes."
    )
    max_txn_ops: int = setting("max-txn-ops", parsing.integer_parser(1), 128, "Most operations in one transaction.")
    sql_statement_timeout_s: float = setting(
        "sql-statement-timeout",
        parsing.duration_parser(MIN_TIMEOUT_S),
        "5m",
        "Processor time that the statements of an SQL request that writes may take.",
    )
    sql_query_timeout_s: float = setting(
        "sql-query-timeout",
        parsing.duration_parser(MIN_TIMEOUT_S),
        "30s",
        "Processor time that an SQL query may take until its next row.",
    )
    sql_min_cpu_percent: int = setting(
        "sql-min-cpu-percent",
        parsing.integer_parser(1, 100),
        5,
        "Percentage of a CPU to which SQL may be throttled while etcd requests are being delayed; "
        "100 disables the throttle.",
    )
    sql_memory_bytes: int = setting(
        "sql-memory-limit",
        parsing.integer_or_zero_parser(16 << 20),
        0,
        "Bytes of memory for all SQL statements together, at least 16 MiB; 0: an eighth of the "
        "memory of the machine or the cgroup, at most 256 MiB.",
    )
    sql_idle_timeout_s: float = setting(
        "sql-idle-timeout",
        parsing.duration_parser(MIN_TIMEOUT_S),
        "10s",
        "Time that the client of an SQL transaction may think while others wait for it.",
    )


@dataclass(frozen=True, slots=True)
class JoinConfig:
    """Settings for bootstrapping or joining a cluster; ignored once the member has data."""

    initial_cluster: tuple[tuple[str, tuple[str, ...]], ...] = setting(  # names and peer URLs
        "initial-cluster",
        parsing.parse_named_urls,
        "",
        "NAME=PEER_URL of every server that founds the cluster, as for etcd.",
    )
    cluster_state: str = setting(
        "initial-cluster-state",
        parsing.choice_parser(("new", "existing")),
        "new",
        "existing: found no cluster, only join the members of --initial-cluster.",
    )
    cluster_token: str = setting(
        "initial-cluster-token", parsing.parse_text, "etcd-cluster", "Separates the ids of different clusters."
    )
    cluster_init: bool = switch_setting("cluster-init", "Start the first server of a cluster.")
    server: tuple[str, ...] = setting(
        "server", parsing.urls_parser(TCP_SCHEMES), "", "Client URLs of members of the cluster to join."
    )
    token: str = text_setting(  # read from ``token_file`` if that is set
        "token", "Secret shared by all members of a cluster.", is_secret=True
    )
    token_file: str = text_setting("token-file", "File that holds the token.")
    restore: str = text_setting("restore", "Snapshot, backup directory or bucket that a new cluster starts from.")
    bump_revision: int = setting(
        "bump-revision",
        parsing.integer_parser(0),
        0,
        "With a restore: added to the newest revision, so that no client has seen the result.",
    )
    mark_compacted: bool = switch_setting(
        "mark-compacted", "With --bump-revision: watchers of the old cluster are told to read anew."
    )

    witness: bool = switch_setting(
        "witness", "Join two servers as the third that votes: without databases and clients."
    )
    witness_log_mib: int = setting(
        "witness-log-mib",
        parsing.integer_parser(16, 4096),
        256,
        "With --witness: MiB of the log that are kept for a server that is away.",
    )

    def __post_init__(self) -> None:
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

    @property
    def requires_existing_cluster(self) -> bool:
        """Whether the server may only join an existing cluster, and never bootstrap one."""
        return self.cluster_state == "existing"


@dataclass(frozen=True, slots=True)
class ServingConfig:
    """Settings of the client ports, such as keepalive, stream limits and CORS.

    A duration of ``math.inf`` disables the corresponding ping or timeout.
    """

    http_urls: tuple[str, ...] = setting(  # for HTTP pages and the JSON gateway, without gRPC
        "listen-client-http-urls",
        parsing.urls_parser(TCP_SCHEMES),
        "",
        "URLs to serve HTTP on; the client URLs then serve gRPC alone.",
    )
    max_concurrent_streams: int = setting(
        "max-concurrent-streams",
        parsing.integer_parser(1, MAX_STREAMS),
        10_000,
        "Most calls that one connection may have open.",
    )
    ping_min_interval_s: float = setting(
        "grpc-keepalive-min-time", parsing.duration_parser(), "5s", "Clients that ping more often are disconnected."
    )
    ping_interval_s: float = setting(
        "grpc-keepalive-interval",
        parsing.duration_parser(zero_s=math.inf),
        "2h",
        "Silence after which a client is asked for a sign of life; 0: never.",
    )
    ping_timeout_s: float = setting(
        "grpc-keepalive-timeout",
        parsing.duration_parser(zero_s=math.inf),
        "20s",
        "Time for that sign, after which the client is disconnected; 0: no limit.",
    )
    reuse_port: bool = switch_setting("socket-reuse-port", "Set SO_REUSEPORT on listening sockets.")
    json_gateway: bool = setting(
        "enable-grpc-gateway", parsing.parse_bool, True, "Serve the API as JSON over HTTP as well."
    )
    cors_origins: tuple[str, ...] = setting(
        "cors", parsing.parse_names_or_wildcard, "*", "Web origins whose scripts may read answers; *: all."
    )
    allowed_hosts: tuple[str, ...] = setting(
        "host-whitelist",
        parsing.parse_names_or_wildcard,
        "*",
        "Host names that HTTP requests without TLS may be for; *: all.",
    )
    watch_progress_interval_s: float = setting(
        "watch-progress-notify-interval",
        parsing.duration_parser(0.001, zero_s=600.0),
        "10m",
        "Time between progress notifications of watches; 0: 10m.",
    )


@dataclass(frozen=True, slots=True)
class ObservabilityConfig:
    """Settings for logs and metrics.

    Operations that exceed the ``slow_*`` thresholds are logged. A threshold of ``math.inf``
    disables that logging.
    """

    log_level: str = setting("log-level", parsing.parse_log_level, "info", f"One of {', '.join(parsing.LOG_LEVELS)}.")
    logger: str = setting("logger", parsing.choice_parser(("zap",)), "zap", "There is one, called as etcd's.")
    log_format: str = setting(
        "log-format",
        parsing.choice_parser(LOG_FORMATS),
        LOG_FORMATS[0],
        f"One of {', '.join(LOG_FORMATS)}; json has etcd's keys.",
    )
    log_outputs: tuple[str, ...] = setting(  # default, stderr, stdout, or a file's path
        "log-outputs",
        parsing.parse_log_outputs,
        "default",
        "Where lines go: stderr (default), stdout, paths of files, separated by commas.",
    )
    metrics: str = setting(
        "metrics",
        parsing.choice_parser((BASIC_METRICS, EXTENSIVE_METRICS)),
        BASIC_METRICS,
        "extensive: histograms of how long calls take.",
    )
    slow_apply_threshold_s: float = setting(
        "warning-apply-duration",
        parsing.duration_parser(zero_s=math.inf),
        "100ms",
        "Applying committed entries that takes longer is logged and counted; 0: nothing is.",
    )
    slow_call_threshold_s: float = setting(
        "warning-unary-request-duration",
        parsing.duration_parser(zero_s=math.inf),
        "300ms",
        "Calls that take longer are logged, ten a second at most, streams apart; 0: none is.",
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

    feature_gates: tuple[tuple[str, bool], ...] = setting(
        "feature-gates",
        parse_feature_gates,
        "",
        "etcd's gates as NAME=true,NAME=false; InitialCorruptCheck is honoured.",
    )
    compaction_mode: str = setting(
        "auto-compaction-mode",
        parsing.choice_parser((PERIODIC_COMPACTION, REVISION_COMPACTION)),
        PERIODIC_COMPACTION,
        f"{PERIODIC_COMPACTION}: keep the history of a time; {REVISION_COMPACTION}: keep so many revisions.",
    )
    retention: str = setting(
        RETENTION_FLAG,
        parsing.parse_text,
        "0",
        "History that is kept: hours or a duration such as 30m, or revisions; 0: all of it.",
    )
    corrupt_check_interval_s: float = setting(
        "corrupt-check-time",
        parsing.duration_parser(),
        "0s",
        "Time between comparisons of the members' data by the leader; 0: none.",
    )
    initial_corrupt_check: bool = switch_setting(
        "initial-corrupt-check", "Compare this member's data with the others' before serving clients."
    )
    page_check_mib_per_s: int = setting(
        "page-check-rate",
        parsing.integer_parser(0, 1024),
        4,
        "MiB of database files that are checked a second, once a day, by their checksums; 0: none.",
    )
    downgrade_window_s: float = setting(
        "downgrade-window",
        parsing.duration_parser(),
        "1h",
        "Time after the upgrade of the last server in which the older version can be put back. "
        "Writes get no commit time stamps until it has passed.",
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
        return replace(template, name=name, help_text=summary)


CLIENT_TLS_PORT = TlsFlagWording("client", "", "clients", "the --server being joined")
PEER_TLS_PORT = TlsFlagWording("peer", "peer-", "members", "other members when connecting to them")


@dataclass(frozen=True, slots=True)
class TlsConfig:
    """The TLS settings of one port. Files are paths of PEM files, empty if not given."""

    cert_file: str = text_setting("{prefix}cert-file", "PEM certificate to serve {others} with.")
    key_file: str = text_setting("{prefix}key-file", "PEM key of that certificate.")
    trusted_ca_file: str = text_setting(
        "{prefix}trusted-ca-file", "PEM authorities whose certificates are accepted; {others} must show one."
    )
    client_cert_auth: bool = switch_setting("{prefix}client-cert-auth", "Refuse {others} without a certificate.")
    auto_tls: bool = switch_setting("{prefix}auto-tls", "Serve {others} with a certificate of the server's own making.")
    crl_file: str = text_setting("{port}-crl-file", "Lists of revoked certificates, as PEM or DER.")
    client_cert_file: str = text_setting(  # instead of ``cert_file``
        "{prefix}client-cert-file", "PEM certificate shown to {dialled}. [default: {prefix}cert-file]"
    )
    client_key_file: str = text_setting("{prefix}client-key-file", "PEM key of that certificate.")
    allowed_names: tuple[str, ...] = setting(  # empty: any
        "{port}-cert-allowed-cn",
        parsing.parse_names,
        "",
        "Common names of which a {other}'s certificate must have one.",
        only_for_port="peer",
    )
    allowed_hosts: tuple[str, ...] = setting(  # empty: any
        "{port}-cert-allowed-hostname",
        parsing.parse_names,
        "",
        "Host names of which a {other}'s certificate must have one.",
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

    client: TlsConfig = field(default=TlsConfig(), metadata={"port": CLIENT_TLS_PORT})
    peer: TlsConfig = field(default=TlsConfig(), metadata={"port": PEER_TLS_PORT})
    self_signed_years: int = setting(
        "self-signed-cert-validity",
        parsing.integer_parser(1, 100, zero=1),
        1,
        "Years that certificates of --auto-tls and --peer-auto-tls last; 0: 1.",
    )
    min_version: str = setting(
        "tls-min-version",
        parsing.choice_parser(TLS_VERSIONS, empty=TLS_VERSIONS[0]),
        TLS_VERSIONS[0],
        f"Oldest version spoken, one of {', '.join(TLS_VERSIONS)}.",
    )
    max_version: str = setting(
        "tls-max-version",
        parsing.choice_parser(TLS_VERSIONS, empty=""),
        "",
        "Newest version spoken; empty: the newest there is.",
    )
    ciphers: tuple[str, ...] = setting(  # OpenSSL's names, for TLS 1.2; empty: OpenSSL's choice
        "cipher-suites",
        parsing.parse_cipher_suites,
        "",
        "Cipher suites of TLS 1.2 by their IANA names, separated by commas.",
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

    jwt: JwtConfig | None = setting(  # None: simple tokens
        "auth-token",
        parsing.parse_auth_token,
        parsing.SIMPLE_TOKENS,
        "Kind of tokens: simple, or jwt with ,sign-method=METHOD,pub-key=FILE,priv-key=FILE,ttl=5m",
    )
    token_ttl_s: float = setting(
        "auth-token-ttl",
        parsing.integer_parser(1, zero=DEFAULT_TOKEN_TTL_S),
        DEFAULT_TOKEN_TTL_S,
        "Seconds that a simple token lasts after its last use; 0: 300.",
    )
    bcrypt_cost: int = setting(
        "bcrypt-cost",
        parsing.integer_parser(MIN_BCRYPT_COST, MAX_BCRYPT_COST, zero=DEFAULT_BCRYPT_COST),
        DEFAULT_BCRYPT_COST,
        "Cost of hashing a password; each step doubles it; 0: 10.",
    )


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

    def __post_init__(self) -> None:
        join, reset = self.join, self.reset
        restores = bool(join.restore or reset.restore_path)
        if self.restore.given_flag_names and not restores:
            raise InvalidSetting(
                setting=self.restore.given_flag_names[0], reason="requires --restore or --cluster-reset-restore-path"
            )
        if bool(join.bump_revision) != join.mark_compacted or (join.bump_revision and not restores):
            raise InvalidSetting(
                setting="bump-revision",
                reason="--bump-revision and --mark-compacted must be used together, and require --restore or "
                "--cluster-reset-restore-path",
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

    Settings of nested dataclasses are not included.
    """
    declared = {one.name: one.metadata.get("setting") for one in fields(config)}
    return {
        name: one if port is None else port.fill_setting_template(one)
        for name, one in declared.items()
        if one is not None and (port is None or one.only_for_port in ("", port.name))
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
