"""Parsing and validation of the URL options of rqlite's API."""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import lru_cache
from typing import Final
from urllib.parse import parse_qsl

from dqlite_py.config import nearest
from dqlite_py.config.parsing import unsigned_duration_s
from dqlite_py.http.grpc.service import Code, Refused
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.records import dataclass
from dqlite_py.sql.keyspace import KEYSPACE

DATABASE: Final = "main"
# These have nothing to change here. Statements run once, on the leader, so they are never parsed
# and rewritten; a request is forwarded again whenever that is safe; uploads need no chunk size.
_WITHOUT_EFFECT: Final = ("noparse", "norwrandom", "norwtime", "bypass", "retries", "chunk_kb")
# `_` is how browsers' libraries defeat caches. Some clients send `level` and `timings` everywhere.
_EVERYWHERE: Final = frozenset(
    ("_", "pretty", "timeout", "redirect", "level", "timings", *_WITHOUT_EFFECT)
)
FOR_STATEMENTS: Final = _EVERYWHERE | {
    "database", "create", "foreign_keys", "transaction", "db_timeout", "queue", "wait",
    "noleader", "freshness", "freshness_strict", "linearizable_timeout", "raft_index",
    "associative", "blob_array", "qualify_columns", "errors",
}  # fmt: skip
FOR_URL_QUERY: Final = FOR_STATEMENTS | {"q"}
FOR_BACKUP: Final = _EVERYWHERE | {"database", "fmt", "vacuum", "compress", "tables", "noleader"}
FOR_BOOT: Final = _EVERYWHERE | {"database", "create", "raft_index"}
FOR_NODES: Final = _EVERYWHERE | {"nonvoters", "ver"}
FOR_STATUS: Final = _EVERYWHERE | {"key"}
_CHOICES: Final = {"fmt": ("binary", "sql", "delete"), "errors": ("v1", "v2"), "ver": ("1", "2")}
# Options that affect neither how a single write runs nor the format of a response without rows.
PLAIN: Final = frozenset(
    (
        "database", "create", "foreign_keys", "db_timeout", "transaction", "level", "freshness",
        "associative", "blob_array",
    )
)  # fmt: skip
OFF: Final = frozenset({"false", "0", "off", "no"})
_MOST_MS: Final = (1 << 32) - 1


@dataclass(frozen=True, slots=True)
class Options:
    """The options in a request's URL. As in rqlite, an option without a value is enabled."""

    said: Mapping[str, str]
    on: frozenset[str]  # the options whose value is not in FALSE_VALUES
    consistency: pb.Consistency.ValueType
    staleness_ms: int
    work_ms: int  # for all statements together; 0 means the server's limit
    timeout_s: float | None  # for the whole request
    connection: pb.Connection  # the connection settings for the statements
    linearizable_ms: int  # for confirming the leader before a read; 0: the server's own limit
    is_plain: bool  # a single write may take the fast path

    @classmethod
    @lru_cache(maxsize=256)  # clients repeat a few query strings
    def of(cls, query: str, supported: frozenset[str] = FOR_STATEMENTS) -> Options:
        """Parse the query of a URL; raise Refused for a bad value or an unsupported name."""
        said: dict[str, str] = {}
        try:
            for name, value in parse_qsl(query, keep_blank_values=True, errors="strict"):
                said.setdefault(name, value)
        except ValueError:
            raise Refused(Code.INVALID_ARGUMENT, "the URL's query is not UTF-8") from None
        _check_names(said, supported)
        _check_values(said)
        consistency, staleness_ms = pb.LINEARIZABLE, _ms(said, "freshness")
        if said.get("level", "").lower() == "none":
            consistency = pb.BOUNDED if staleness_ms else pb.LOCAL
        timeout_ms = _ms(said, "timeout")
        on = frozenset(name for name, value in said.items() if value.lower() not in OFF)
        # None: the database's default.
        keys = "foreign_keys" in on if "foreign_keys" in said else None
        return cls(
            said,
            on,
            consistency,
            staleness_ms,
            _ms(said, "db_timeout"),
            timeout_ms / 1000 if timeout_ms else None,
            pb.Connection(foreign_keys=keys, qualify_columns="qualify_columns" in on),
            _ms(said, "linearizable_timeout"),
            said.keys() <= PLAIN,
        )

    def has(self, name: str) -> bool:
        """Return whether a boolean option is present in the URL and not set to false."""
        return name in self.on

    @property
    def database(self) -> str:
        """The name of the database that the request addresses."""
        return self.said.get("database") or DATABASE

    @property
    def errors(self) -> str:
        """The error format that the client selected, "v1" or "v2"; empty if both are to be sent."""
        return self.said.get("errors", "").lower()

    @property
    def creates(self) -> bool:
        """Whether the request creates its database if the database does not exist."""
        return self.database == DATABASE or self.has("create")


def _check_names(said: Mapping[str, str], supported: frozenset[str]) -> None:
    """Reject every option that the endpoint does not implement; rqlite would ignore it."""
    if "db" in said:
        raise Refused(Code.INVALID_ARGUMENT, "a database is named by database=NAME, not db")
    for name in said:
        if name not in supported:
            meant = nearest(name, sorted(supported))
            remedy = f"write {meant}" if meant else "remove it from the URL"
            text = f"the option {name!r} is not supported for this request: {remedy}"
            raise Refused(Code.INVALID_ARGUMENT, text)


def _check_values(said: Mapping[str, str]) -> None:
    for name, choices in _CHOICES.items():
        if said.get(name) and said[name].lower() not in choices:
            raise Refused(Code.INVALID_ARGUMENT, f"{name} must be one of {', '.join(choices)}")
    if not re.fullmatch(r"[+-]?\d+", said.get("retries", "0")):
        raise Refused(Code.INVALID_ARGUMENT, "retries must be an integer")
    if "freshness_strict" in said and "freshness" not in said:
        raise Refused(Code.INVALID_ARGUMENT, "freshness_strict needs a limit: add freshness=1s")
    if "raft_index" in said and said.get("database") == KEYSPACE:
        text = f"raft_index is not supported for the database {KEYSPACE}: remove it from the URL"
        raise Refused(Code.INVALID_ARGUMENT, text)


def _ms(said: Mapping[str, str], name: str) -> int:
    """Return an option's Go duration, such as 1m30s, in milliseconds; 0 if the option is absent."""
    seconds = unsigned_duration_s(said.get(name, "0"))
    if seconds is None:
        raise Refused(Code.INVALID_ARGUMENT, f"{name} is a duration, such as 500ms or 1m30s")
    return max(1, round(min(seconds * 1000, _MOST_MS))) if seconds else 0
