"""What a connection is told: by its URL, by keyword arguments, the latter winning."""

from __future__ import annotations

import os
import re
from dataclasses import field, fields, replace
from operator import index
from typing import Any, Self
from urllib.parse import parse_qsl, unquote

from dqlite_py.client.exceptions import InterfaceError
from dqlite_py.pb import sql_pb2
from dqlite_py.records import dataclass

DEFAULT_PORT = 2379
ISOLATION_LEVELS = ("DEFERRED", "SERIALIZABLE", "IMMEDIATE")
# sqlite3's other names: a transaction begins with a write there, and is alone here from then on.
SAME_LEVELS = {"": "DEFERRED", "EXCLUSIVE": "DEFERRED"}
# Arguments of sqlite3 that need nothing here.
NEEDLESS = {"cached_statements", "check_same_thread", "uri"}
# A new leader takes a while. Programs for sqlite3 mean other writers when they speak of less.
TIMEOUT_MIN_S = 5.0
SCHEME = "dqlite"
# Python's own urlsplit() knows one server only, and newer ones refuse IPv6 behind another name.
URL = re.compile(SCHEME + r"://(?P<servers>[^/?]*)(?P<path>[^?]*)(?:\?(?P<query>.*))?")


@dataclass(frozen=True, slots=True)
class Consistency:
    """Which writes a read must see: all acknowledged before it, unless the caller asks for less."""

    level: sql_pb2.Consistency.ValueType = sql_pb2.LINEARIZABLE
    max_staleness_ms: int = 0

    @classmethod
    def parse(cls, text: str) -> Self:
        """Return the meaning of ``linearizable``, ``local`` or ``bounded(SECONDS)``.

        Raises InterfaceError for anything else.
        """
        if text in {"linearizable", "local"}:
            return cls(sql_pb2.Consistency.Value(text.upper()))
        bounded = re.fullmatch(r"bounded\((\d+(?:\.\d+)?)\)", text)
        if bounded is None:
            raise InterfaceError(
                f"consistency {text!r} is none of linearizable, bounded(SECONDS), local"
            )
        return cls(sql_pb2.BOUNDED, round(float(bounded[1]) * 1000))

    def __str__(self) -> str:
        if self.level == sql_pb2.BOUNDED:
            return f"bounded({self.max_staleness_ms / 1000:g})"
        return sql_pb2.Consistency.Name(self.level).lower()


@dataclass(frozen=True, slots=True)
class Settings:
    """Everything about a connection. Paths are of PEM files, empty when not given."""

    addresses: tuple[str, ...] = (f"127.0.0.1:{DEFAULT_PORT}",)
    database: str = ""
    consistency: str = "linearizable"
    # True: each statement is a transaction of its own. False: a write begins one.
    autocommit: bool = False
    # DEFERRED: a transaction begins with its first write, as with sqlite3. SERIALIZABLE: and is
    # refused if what was read before it has changed. IMMEDIATE: it begins with the first read.
    # None: each statement is a transaction of its own, unless BEGIN was said.
    isolation_level: str | None = "DEFERRED"
    # Whether foreign keys are enforced, as PRAGMA foreign_keys says later. None: only in databases
    # that were made by a version which always did so.
    foreign_keys: bool | None = None
    # sqlite3's PARSE_DECLTYPES and PARSE_COLNAMES: by what to find the converters of values.
    detect_types: int = 0
    # How long to ask one server after the other before giving up.
    timeout_s: float = 30.0
    # Make the database if there is none of this name.
    create: bool = False
    user: str = ""
    password: str = field(default="", repr=False)
    tls: bool = False  # implied by each of the next three
    cafile: str = ""
    certfile: str = ""
    keyfile: str = ""

    def __post_init__(self) -> None:
        Consistency.parse(self.consistency)
        if self.isolation_level not in (*ISOLATION_LEVELS, None):
            raise InterfaceError(f"isolation_level is one of {', '.join(ISOLATION_LEVELS)}")
        if bool(self.certfile) != bool(self.keyfile):
            raise InterfaceError("certfile and keyfile belong together")

    @property
    def secure(self) -> bool:
        """Tell whether the servers are spoken to under TLS."""
        return bool(self.tls or self.cafile or self.certfile)

    @classmethod
    def parse(cls, url: str, **more: Any) -> Self:
        """Return the settings in ``dqlite://[USER[:PASSWORD]@]HOST[:PORT],.../DATABASE?NAME=VALUE``.

        ``more`` wins over the URL. Raises InterfaceError if the URL is none, as the path of a file
        for sqlite3, or names what there is not; TypeError for values of types that sqlite3 refuses.
        """
        url = os.fsdecode(url)
        parts = URL.fullmatch(url)
        if parts is None:
            raise InterfaceError(
                f"{url!r} does not begin with {SCHEME}://: a database is named by "
                f"{SCHEME}://HOST/DATABASE, as in {SCHEME}://127.0.0.1/app?create=true"
            )
        login, _, hosts = parts["servers"].rpartition("@")
        user, _, password = login.partition(":")
        given: dict[str, Any] = {
            "database": unquote(parts["path"].strip("/")),
            "user": unquote(user),
            "password": unquote(password),
        }
        further = []
        for name, value in parse_qsl(parts["query"] or "", keep_blank_values=True):
            if name == "host":
                further.append(value)
            else:
                given[name] = from_text(name, value)
        addresses = to_addresses(",".join(filter(None, (hosts, *further))))
        if addresses:
            given["addresses"] = addresses
        return cls().with_changes(**{**given, **more})

    def with_changes(self, **changes: Any) -> Self:
        """Return the settings with others in place; raise InterfaceError for unknown names."""
        changes = _translated(changes)
        unknown = changes.keys() - KINDS.keys()
        if unknown:
            raise InterfaceError(
                f"no such setting: {', '.join(sorted(unknown))}; there are {', '.join(KINDS)}"
            )
        return replace(self, **changes)


def _translated(changes: dict[str, Any]) -> dict[str, Any]:
    """Return the settings that sqlite3's arguments mean, among others."""
    changes = {name: value for name, value in changes.items() if name not in NEEDLESS}
    for name in changes.keys() & {"timeout", "timeout_s"}:
        try:
            changes[name] = float(changes[name])
        except (TypeError, ValueError):
            raise TypeError(f"{name} must be a real number, not {changes[name]!r}") from None
    if "timeout" in changes:
        changes.setdefault("timeout_s", max(changes.pop("timeout"), TIMEOUT_MIN_S))
    if "detect_types" in changes:
        changes["detect_types"] = index(changes["detect_types"])
    level = changes.get("isolation_level")
    if not isinstance(level, str | None):
        raise InterfaceError("isolation_level is a str or None")
    if level is not None:
        changes["isolation_level"] = SAME_LEVELS.get(level.upper(), level.upper())
    if "autocommit" in changes:  # -1 says that isolation_level decides, as it does here
        changes["autocommit"] = changes["autocommit"] is True
    return changes


KINDS = {one.name: str(one.type) for one in fields(Settings)}


def from_text(name: str, text: str) -> str | bool | int | float:
    """Return the value of a setting that is written in a URL."""
    kind = "float" if name == "timeout" else KINDS.get(name)
    if kind in {"bool", "bool | None"}:
        if text.lower() not in {"true", "false", "1", "0", "yes", "no"}:
            raise InterfaceError(f"{name}={text!r} is neither true nor false")
        return text.lower() in {"true", "1", "yes"}
    if kind == "int" and text.isdecimal():
        return int(text)
    if kind == "float":
        try:
            return float(text)
        except ValueError:
            raise InterfaceError(f"{name}={text!r} is no number") from None
    return text


def to_addresses(hosts: str) -> tuple[str, ...]:
    """Return host:port of each of ``hosts``, separated by commas.

    A port that only the last one has is that of all, as in ``a,b,c:2379``.
    """
    found = [re.fullmatch(r"(\[[^\]]+\]|[^:\[\]]+)(?::(\d+))?", one) for one in _parts(hosts)]
    if None in found:
        raise InterfaceError(f"{hosts!r} is not HOST[:PORT],...: name servers without http://")
    pairs = [(one[1], one[2]) for one in found if one is not None]
    alone = all(port is None for _, port in pairs[:-1])
    default = pairs[-1][1] if pairs and alone and pairs[-1][1] else str(DEFAULT_PORT)
    return tuple(f"{host}:{port or default}" for host, port in pairs)


def _parts(hosts: str) -> list[str]:
    return [one.strip() for one in hosts.split(",") if one.strip()]


class ByLevel(int):
    """sqlite3's LEGACY_TRANSACTION_CONTROL, but false, and equal to False.

    Libraries compare ``autocommit`` with it; programs ask ``if not connection.autocommit``.
    """

    def __eq__(self, other: object) -> bool:
        return other in (-1, 0)

    __hash__ = int.__hash__

    def __bool__(self) -> bool:
        return False


BY_LEVEL = ByLevel(-1)
