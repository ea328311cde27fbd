"""Parsing and validation of the URL options of rqlite's API."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Final
from urllib.parse import parse_qsl

from dqlite_py.lib.config import nearest
from dqlite_py.lib.config.parsing import parse_unsigned_duration_s
from dqlite_py.lib.http.grpc.service import Code, GrpcError
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.sql.service.keyspace import KEYSPACE_DATABASE
from dqlite_py.sql.service.limits import MAX_BUSY_TIMEOUT_MS

DEFAULT_DATABASE: Final = "main"
# These have nothing to change here. Statements run once, on the leader, so they are never parsed
# and rewritten; a request is forwarded again whenever that is safe; uploads need no chunk size.
_IGNORED_OPTIONS: Final = ("noparse", "norwrandom", "norwtime", "bypass", "retries", "chunk_kb")
# `_` is how browsers' libraries defeat caches. Some clients send `level` and `timings` everywhere.
_COMMON_OPTIONS: Final = frozenset(("_", "pretty", "timeout", "redirect", "level", "timings", *_IGNORED_OPTIONS))
STATEMENT_OPTIONS: Final = _COMMON_OPTIONS | {
    "database", "create", "foreign_keys", "transaction", "db_timeout", "queue", "wait",
    "noleader", "freshness", "freshness_strict", "linearizable_timeout", "raft_index",
    "associative", "blob_array", "qualify_columns", "errors",
}  # fmt: skip
QUERY_OPTIONS: Final = STATEMENT_OPTIONS | {"q"}
BACKUP_OPTIONS: Final = _COMMON_OPTIONS | {"database", "fmt", "vacuum", "compress", "tables", "noleader"}
BOOT_OPTIONS: Final = _COMMON_OPTIONS | {"database", "create", "raft_index"}
NODES_OPTIONS: Final = _COMMON_OPTIONS | {"nonvoters", "ver"}
STATUS_OPTIONS: Final = _COMMON_OPTIONS | {"key"}
MEMBER_CHANGE_OPTIONS: Final = _COMMON_OPTIONS
LEADER_OPTIONS: Final = NODES_OPTIONS | {"wait"}  # a transfer is always awaited
SNAPSHOT_OPTIONS: Final = _COMMON_OPTIONS | {"trailing_logs"}
_CHOICES: Final = {"fmt": ("binary", "sql", "delete"), "errors": ("v1", "v2"), "ver": ("1", "2")}
# Options that affect neither how a single write runs nor the format of a response without rows.
FAST_PATH_OPTIONS: Final = frozenset(
    (
        "database", "create", "foreign_keys", "db_timeout", "transaction", "level", "freshness",
        "associative", "blob_array",
    )
)  # fmt: skip
FALSE_VALUES: Final = frozenset({"false", "0", "off", "no"})
_MAX_DURATION_MS: Final = (1 << 32) - 1


@dataclass(frozen=True, slots=True)
class UrlOptions:
    """The options in a request's URL. As in rqlite, an option without a value is enabled."""

    params: Mapping[str, str]
    enabled: frozenset[str]  # the options whose value is not in FALSE_VALUES
    consistency: pb.Consistency.ValueType
    max_staleness_ms: int
    db_timeout_ms: int  # for all statements together; 0 means the server's limit
    timeout_s: float | None  # for the whole request
    connection: pb.Connection  # the connection settings for the statements
    # For confirming the leader before a read; 0 means the server's own limit.
    linearizable_timeout_ms: int
    allows_fast_path: bool  # a single write may take the fast path

    @classmethod
    @lru_cache(maxsize=256)  # clients repeat a few query strings
    def parse(cls, query: str, supported: frozenset[str] = STATEMENT_OPTIONS) -> UrlOptions:
        """Parse the query of a URL; raise GrpcError for a bad value or an unsupported name."""
        params: dict[str, str] = {}
        try:
            for name, value in parse_qsl(query, keep_blank_values=True, errors="strict"):
                params.setdefault(name, value)
        except ValueError:
            raise GrpcError(Code.INVALID_ARGUMENT, "the URL's query string is not valid UTF-8") from None
        _check_names(params, supported)
        _check_values(params)
        consistency, staleness_ms = pb.LINEARIZABLE, _duration_ms(params, "freshness")
        if params.get("level", "").lower() == "none":
            consistency = pb.BOUNDED if staleness_ms else pb.LOCAL
        timeout_ms = _duration_ms(params, "timeout")
        on = frozenset(name for name, value in params.items() if value.lower() not in FALSE_VALUES)
        # None: the database's default.
        keys = "foreign_keys" in on if "foreign_keys" in params else None
        # The leader's refusal must arrive before the request's own timeout, whose outcome is unknown.
        busy_ms = timeout_ms // 2 if timeout_ms else MAX_BUSY_TIMEOUT_MS
        return cls(
            params,
            on,
            consistency,
            staleness_ms,
            _duration_ms(params, "db_timeout"),
            timeout_ms / 1000 if timeout_ms else None,
            pb.Connection(foreign_keys=keys, qualify_columns="qualify_columns" in on, busy_timeout_ms=busy_ms),
            _duration_ms(params, "linearizable_timeout"),
            params.keys() <= FAST_PATH_OPTIONS,
        )

    def is_enabled(self, name: str) -> bool:
        """Return whether a boolean option is present in the URL and not set to false."""
        return name in self.enabled

    @property
    def database(self) -> str:
        """The name of the database that the request addresses."""
        return self.params.get("database") or DEFAULT_DATABASE

    @property
    def error_format(self) -> str:
        """The rqlite error format that the client selected: "v1" (a message), "v2" (an object with
        codes), or empty for both.
        """
        return self.params.get("errors", "").lower()

    @property
    def may_create_database(self) -> bool:
        """Whether the request creates its database if the database does not exist."""
        return self.database == DEFAULT_DATABASE or self.is_enabled("create")


def _check_names(params: Mapping[str, str], supported: frozenset[str]) -> None:
    """Raise GrpcError for a URL option that the endpoint does not support. (rqlite ignores such
    options.)
    """
    if "db" in params:
        raise GrpcError(Code.INVALID_ARGUMENT, "the option db is not supported: select the database with database=NAME")
    for name in params:
        if name not in supported:
            suggestion = nearest(name, sorted(supported))
            remedy = f"write {suggestion}" if suggestion else "remove it from the URL"
            text = f"the option {name!r} is not supported for this request: {remedy}"
            raise GrpcError(Code.INVALID_ARGUMENT, text)


def _check_values(params: Mapping[str, str]) -> None:
    for name, choices in _CHOICES.items():
        if params.get(name) and params[name].lower() not in choices:
            raise GrpcError(Code.INVALID_ARGUMENT, f"{name} must be one of {', '.join(choices)}")
    if not re.fullmatch(r"[+-]?\d+", params.get("retries", "0")):
        raise GrpcError(Code.INVALID_ARGUMENT, "retries must be an integer")
    if params.get("freshness_strict", "false").lower() not in FALSE_VALUES and "freshness" not in params:
        raise GrpcError(Code.INVALID_ARGUMENT, "freshness_strict needs a limit: add freshness=1s")
    if "raft_index" in params and params.get("database") == KEYSPACE_DATABASE:
        text = f"raft_index is not supported for the database {KEYSPACE_DATABASE}: remove it from the URL"
        raise GrpcError(Code.INVALID_ARGUMENT, text)


def _duration_ms(params: Mapping[str, str], name: str) -> int:
    """Return an option's Go duration, such as 1m30s, in milliseconds; 0 if the option is absent.

    A negative timeout also gives 0, because rqlite's JDBC driver writes "no limit" as -1s.
    """
    text = params.get(name, "0")
    is_unlimited = name.endswith("timeout") and text.startswith("-")
    seconds = parse_unsigned_duration_s(text[1:] if is_unlimited else text)
    if seconds is None:
        raise GrpcError(Code.INVALID_ARGUMENT, f"{name} must be a duration, such as 500ms or 1m30s")
    return max(1, round(min(seconds * 1000, _MAX_DURATION_MS))) if seconds and not is_unlimited else 0
