"""The flags and feature gates of etcd that this server does not implement, with the reasons.

Together with the server's own settings (``SETTINGS``), they cover all flags of etcd 3.5, 3.6 and
3.7. A flag that is set to etcd's default is accepted silently. When the server implements a flag,
the flag moves from this module to ``SETTINGS``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from dqlite_py.errors import InvalidSetting
from dqlite_py.lib.config import parsing


@dataclass(frozen=True, slots=True)
class UnsupportedFlag:
    """A flag of etcd that this server recognizes but does not implement.

    A value other than etcd's default causes a warning, or an error if ``is_refused`` is true.
    """

    name: str
    parse: Callable[[str, Any], Any]
    default: Any  # etcd's default, as written on its command line
    reason: str
    is_refused: bool = False

    @property
    def is_switch(self) -> bool:
        """Whether the flag is boolean, and so needs no value."""
        return self.parse is parsing.parse_bool


_number = parsing.integer_parser(None, 2**64 - 1)  # any value that etcd accepts


def _switch(name: str, default: bool, reason: str) -> UnsupportedFlag:
    return UnsupportedFlag(name, parsing.parse_bool, default, reason)


def _text(name: str, default: str, reason: str, *, refused: bool = False) -> UnsupportedFlag:
    return UnsupportedFlag(name, parsing.parse_text, default, reason, refused)


def _time(name: str, default: str, reason: str) -> UnsupportedFlag:
    return UnsupportedFlag(name, parsing.duration_parser(-parsing.MAX_DURATION_S), default, reason)


def _all(names: Iterable[str], reason: str, *, refused: bool = False) -> tuple[UnsupportedFlag, ...]:
    return tuple(_text(name, "", reason, refused=refused) for name in names)


_BBOLT = "the storage engine is SQLite, not bbolt"
_BATCHES = "writes are batched automatically"
NO_DISCOVERY_REASON = "discovery is not supported; join with --server URL --token TOKEN"
_NO_V2 = "the v2 store and the v2 API are not supported"
_NO_PROXY = "proxy mode is not supported"
_NO_TRACES = "distributed tracing is not supported"
_LEASES = "leases are not checkpointed; a new leader resets each lease to its full TTL"
_COMPARE = "use --corrupt-check-time to compare the members' data"
_OWN_TIMES = "peer connections have built-in timeouts"

UNSUPPORTED_FLAGS: tuple[UnsupportedFlag, ...] = (
    # Member
    _text("wal-dir", "", "the Raft log is always stored in the data directory"),
    _switch("initial-election-tick-advance", True, "a starting member that reaches a majority always campaigns early"),
    UnsupportedFlag("max-snapshots", _number, 5, "the server keeps no Raft snapshot files"),
    UnsupportedFlag("max-wals", _number, 5, "the Raft log is trimmed after each checkpoint"),
    _switch("memory-mlock", False, "databases are read through the operating system's page cache"),
    UnsupportedFlag("backend-bbolt-freelist-type", parsing.choice_parser(("map", "array")), "map", _BBOLT),
    _time("backend-batch-interval", "0s", _BATCHES),
    UnsupportedFlag("backend-batch-limit", _number, 0, _BATCHES),
    _time("raft-read-timeout", "5s", _OWN_TIMES),
    _time("raft-write-timeout", "5s", _OWN_TIMES),
    _switch("socket-reuse-address", False, "SO_REUSEADDR is always set"),
    # Clustering
    *_all(("discovery", "discovery-endpoints", "discovery-srv"), NO_DISCOVERY_REASON, refused=True),
    *_all(
        (
            "discovery-token",
            "discovery-proxy",
            "discovery-srv-name",
            "discovery-cert",
            "discovery-key",
            "discovery-cacert",
            "discovery-user",
            "discovery-password",
        ),
        NO_DISCOVERY_REASON,
    ),
    UnsupportedFlag("discovery-fallback", parsing.choice_parser(("exit", "proxy")), "proxy", NO_DISCOVERY_REASON),
    _time("discovery-dial-timeout", "2s", NO_DISCOVERY_REASON),
    _time("discovery-request-timeout", "5s", NO_DISCOVERY_REASON),
    _time("discovery-keepalive-time", "2s", NO_DISCOVERY_REASON),
    _time("discovery-keepalive-timeout", "6s", NO_DISCOVERY_REASON),
    _switch("discovery-insecure-transport", True, NO_DISCOVERY_REASON),
    _switch("discovery-insecure-skip-tls-verify", False, NO_DISCOVERY_REASON),
    _switch("strict-reconfig-check", True, "membership changes that would lose the quorum are always rejected"),
    _switch("enable-v2", False, _NO_V2),
    _text("enable-v2v3", "", _NO_V2),
    UnsupportedFlag(
        "v2-deprecation",
        parsing.choice_parser(("not-yet", "write-only", "write-only-drop-data", "gone")),
        "not-yet",
        _NO_V2,
    ),
    _text("proxy", "off", _NO_PROXY, refused=True),
    UnsupportedFlag("proxy-failure-wait", _number, 5000, _NO_PROXY),
    UnsupportedFlag("proxy-refresh-interval", _number, 30_000, _NO_PROXY),
    UnsupportedFlag("proxy-dial-timeout", _number, 1000, _NO_PROXY),
    UnsupportedFlag("proxy-write-timeout", _number, 5000, _NO_PROXY),
    UnsupportedFlag("proxy-read-timeout", _number, 0, _NO_PROXY),
    # Security
    _switch(
        "peer-skip-client-san-verification",
        False,
        "a peer's certificate is never checked against its source address",
    ),
    # Logging and tracing
    _switch("enable-pprof", False, "pprof is not available in Python; use py-spy to profile the process"),
    _switch("disable-log-sampling", False, "logs are never sampled"),
    _switch("enable-log-rotation", False, "log rotation is not built in; use logrotate and send SIGHUP"),
    _text(
        "log-rotation-config-json",
        '{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}',
        "log rotation is not built in; use logrotate and send SIGHUP",
    ),
    _switch("enable-distributed-tracing", False, _NO_TRACES),
    _text("distributed-tracing-address", "localhost:4317", _NO_TRACES),
    _text("distributed-tracing-service-name", "etcd", _NO_TRACES),
    _text("distributed-tracing-instance-id", "", _NO_TRACES),
    UnsupportedFlag("distributed-tracing-sampling-rate", _number, 0, _NO_TRACES),
    # Features
    _switch("compact-hash-check-enabled", False, _COMPARE),
    _time("compact-hash-check-time", "1m", _COMPARE),
    UnsupportedFlag("compaction-batch-limit", _number, 1000, "the compaction batch size is fixed"),
    _time("compaction-sleep-interval", "10ms", "the pause between compaction batches is fixed"),
    _switch("enable-lease-checkpoint", False, _LEASES),
    _switch("enable-lease-checkpoint-persist", False, _LEASES),
    _switch("txn-mode-write-with-shared-buffer", True, _BBOLT),
    UnsupportedFlag("bootstrap-defrag-threshold-megabytes", _number, 0, "the server does not defragment at startup"),
    _switch("stop-grpc-service-on-defrag", False, "the server keeps serving requests during defragmentation"),
    _time("downgrade-check-time", "5s", "etcd's downgrade procedure is not supported"),
    _switch("set-member-localaddr", False, "the operating system chooses the source address of peer connections"),
    _time("wait-cluster-ready-timeout", "5s", "the client port opens as soon as the server's data is loaded"),
    # This is no flag of etcd, but the saved flags of a service may contain it.
    _time("downgrade-window", "1h", "the previous release has the same data format, so a rollback is always possible"),
    # Unsafe options
    _switch("unsafe-no-fsync", False, "writes are always synced to disk before they are acknowledged"),
)

FORMERLY_EXPERIMENTAL_FLAGS = frozenset(
    {
        "bootstrap-defrag-threshold-megabytes",
        "compact-hash-check-enabled",
        "compact-hash-check-time",
        "compaction-batch-limit",
        "compaction-sleep-interval",
        "corrupt-check-time",
        "distributed-tracing-address",
        "distributed-tracing-instance-id",
        "distributed-tracing-sampling-rate",
        "distributed-tracing-service-name",
        "downgrade-check-time",
        "enable-distributed-tracing",
        "enable-lease-checkpoint",
        "enable-lease-checkpoint-persist",
        "enable-v2v3",
        "initial-corrupt-check",
        "max-learners",
        "memory-mlock",
        "peer-skip-client-san-verification",
        "set-member-localaddr",
        "snapshot-catchup-entries",
        "stop-grpc-service-on-defrag",
        "txn-mode-write-with-shared-buffer",
        "wait-cluster-ready-timeout",
        "warning-apply-duration",
        "warning-unary-request-duration",
        "watch-progress-notify-interval",
    }
)
"""Flags that etcd 3.5 has with ``experimental-`` in front, and later versions without."""


def flag_aliases(name: str) -> tuple[str, ...]:
    """Return all names of a flag in order of precedence, including any ``experimental-`` form."""
    return (name, f"experimental-{name}") if name in FORMERLY_EXPERIMENTAL_FLAGS else (name,)


# --- feature gates: --feature-gates=NAME=true,OTHER=false ----------------------------------------
ALL_ALPHA, ALL_BETA = "AllAlpha", "AllBeta"

# By gate: etcd's default, and why another value has no effect here.
IGNORED_GATES: Mapping[str, tuple[bool, str]] = {
    "CompactHashCheck": (False, _COMPARE),
    "FastLeaseKeepAlive": (True, "lease renewals never wait for the applied index"),
    "LeaseCheckpoint": (False, _LEASES),
    "LeaseCheckpointPersist": (False, _LEASES),
    "PriorityRequest": (False, "requests are not prioritized"),
    "SetMemberLocalAddr": (False, "the operating system chooses the source address of peer connections"),
    "StopGRPCServiceOnDefrag": (False, "the server keeps serving requests during defragmentation"),
    "TxnModeWriteWithSharedBuffer": (True, _BBOLT),
}
# The gates that stand for a boolean flag. All of them are alpha gates.
GATE_FLAGS: Mapping[str, str] = {"InitialCorruptCheck": "initial-corrupt-check"}
KNOWN_GATES = frozenset((*IGNORED_GATES, *GATE_FLAGS, ALL_ALPHA, ALL_BETA))


def parse_feature_gates(setting: str, value: Any) -> tuple[tuple[str, bool], ...]:
    """Parse ``--feature-gates`` into pairs of a gate's name and whether it is enabled."""
    named = value.items() if isinstance(value, dict) else _pairs(setting, value)
    gates = {}
    for name, is_open in named:
        if name not in KNOWN_GATES:
            raise InvalidSetting(setting=setting, reason=f"unrecognized feature gate: {name}")
        gates[name] = parsing.parse_bool(setting, is_open)
    return tuple(gates.items())


def _pairs(setting: str, value: Any) -> list[tuple[str, str]]:
    pairs = []
    for item in parsing.parse_list(setting, value):
        name, equals, is_open = item.partition("=")
        if not equals:
            raise InvalidSetting(setting=setting, reason=f"missing bool value for {name}")
        pairs.append((name.strip(), is_open.strip()))
    return pairs


def flags_set_by_gates(gates: Mapping[str, bool]) -> dict[str, bool]:
    """Translate etcd's ``--feature-gates`` into the values of the equivalent boolean flags.

    ``gates`` maps gate names to whether they are enabled. The result maps flag names to values.
    etcd's special gate ``AllAlpha``, if given, is the default for gates that are not in ``gates``.
    """
    named = {gate: gates.get(gate, gates.get(ALL_ALPHA)) for gate in GATE_FLAGS}
    return {GATE_FLAGS[gate]: is_open for gate, is_open in named.items() if is_open is not None}


def ignored_gate_warnings(gates: Mapping[str, bool]) -> list[str]:
    """Return a warning for each etcd feature gate whose non-default value is ignored here."""
    lines = []
    for name, is_open in gates.items():
        default, reason = IGNORED_GATES.get(name, (is_open, ""))
        if is_open != default:
            lines.append(f"{name}: {reason}")
    return lines
