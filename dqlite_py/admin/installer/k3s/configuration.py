"""What the k3s server on this machine is configured to do. This module only reads."""

from __future__ import annotations

import hmac
import os
import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, IntEnum, auto
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from dqlite_py.admin.installer.k3s.command import UNKNOWN, server_command
from dqlite_py.admin.installer.layout import Layout
from dqlite_py.admin.installer.service_unit import find_unit_file, read_command
from dqlite_py.admin.installer.steps import warn
from dqlite_py.errors import StartRefused
from dqlite_py.lib.config.loading import LOOPBACK_HOSTS
from dqlite_py.lib.text_files import read_text

K3S_UNIT: Final = "k3s.service"
TOKEN_VARIABLE: Final = "K3S_TOKEN"  # noqa: S105
DATASTORE_KEYS: Final = ("datastore-endpoint", "datastore-cafile", "datastore-certfile", "datastore-keyfile")
_DEFAULT_CONFIG: Final = "/etc/rancher/k3s/config.yaml"
_DEFAULT_DATA: Final = "/var/lib/rancher/k3s"
_DROP_IN_NAME: Final = "dqlite-py.yaml"
_SHORT_FLAGS: Final = {"c": "config", "d": "data-dir", "t": "token"}
_API_PORT: Final = 6443
_VARIABLES: Final = {
    "AWS_ACCESS_KEY_ID": "etcd-s3-access-key",
    "AWS_SECRET_ACCESS_KEY": "etcd-s3-secret-key",
    "AWS_SESSION_TOKEN": "etcd-s3-session-token",
    "K3S_AGENT_TOKEN": "agent-token",
    "K3S_AGENT_TOKEN_FILE": "agent-token-file",
    "K3S_NODE_NAME": "node-name",
    "K3S_DATA_DIR": "data-dir",
    "K3S_DATASTORE_CAFILE": "datastore-cafile",
    "K3S_DATASTORE_ENDPOINT": "datastore-endpoint",
    TOKEN_VARIABLE: "token",
    "K3S_TOKEN_FILE": "token-file",
}


class Datastore(Enum):
    """The place where a k3s server keeps its data. The values are for messages."""

    NONE = "no datastore yet"
    SQLITE = "SQLite"
    ETCD = "embedded etcd"
    EXTERNAL = "an external datastore"


class Rank(IntEnum):
    """The sources of settings in k3s's order of precedence."""

    VARIABLE = auto()
    FILE = auto()  # config.yaml, and drop-ins whose names sort before the installer's
    DROP_IN = auto()  # the installer's file
    LATER_FILE = auto()
    FLAG = auto()


class K3sSetting(NamedTuple):
    """One setting from one source."""

    name: str
    values: tuple[str, ...]
    origin: str
    rank: Rank = Rank.FILE
    appends: bool = False


@dataclass(frozen=True, slots=True)
class K3s:
    """The k3s server of this machine, or the one that its installer would set up."""

    program: str  # empty if k3s is not installed
    drop_in: Path  # the configuration file that belongs to the installer
    settings: Sequence[K3sSetting] = field(repr=False)
    own_data: Datastore = Datastore.NONE  # the data in k3s's directory
    stored_token: str = field(default="", repr=False)  # the content of server/token
    file_token: str = field(default="", repr=False)  # the content of the file that token-file names
    environment_file: Path | None = None  # the file that k3s's installer gives the unit; None for another unit

    def _effective(self, name: str) -> list[K3sSetting]:
        """A file replaces earlier files unless its key ends in +. Flags add to files, and both replace a variable."""
        found: list[K3sSetting] = []
        for one in sorted((one for one in self.settings if one.name == name), key=lambda one: one.rank):
            found = [*(old for old in found if one.appends and old.rank is not Rank.VARIABLE), one]
        return found

    def values(self, name: str) -> list[str]:
        """Return the values that k3s uses for a setting that can be repeated."""
        return [value for one in self._effective(name) for value in one.values]

    def value(self, name: str) -> str:
        """Return the value that k3s uses for a setting, or ""."""
        return ["", *self.values(name)][-1]

    def items(self, name: str) -> list[str]:
        """Return the items of a setting whose values may be lists with commas."""
        return [item.strip() for value in self.values(name) for item in value.split(",") if item.strip()]

    def origin(self, name: str) -> str:
        """Return the last place that sets a setting, or ""."""
        return ["", *(one.origin for one in self._effective(name))][-1]

    def without_drop_in(self) -> K3s:
        """Return the operator's own configuration."""
        return self.with_drop_in({})

    def with_drop_in(self, values: Mapping[str, str]) -> K3s:
        """Return the configuration that results if the installer's file has only these values."""
        own = [K3sSetting(name, (value,), str(self.drop_in), Rank.DROP_IN) for name, value in values.items()]
        return replace(self, settings=(*(one for one in self.settings if one.rank is not Rank.DROP_IN), *own))

    def drop_in_value(self, name: str) -> str:
        """Return the value that the installer's file has for a setting, or ""."""
        return replace(self, settings=[one for one in self.settings if one.rank is Rank.DROP_IN]).value(name)

    @property
    def virtual_ip(self) -> str:
        """The virtual IP that the installer has configured, or ""."""
        return self.drop_in_value("tls-san")

    @property
    def api_url(self) -> str:
        """The URL at which programs on this machine reach the API server."""
        host = {"": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "::1"}.get(bound := self.value("bind-address"), bound)  # noqa: S104
        return f"https://{f'[{host}]' if ':' in host else host}:{self.value('https-listen-port') or _API_PORT}"

    @property
    def server_directory(self) -> Path:
        """The directory with the server's token, certificates and databases."""
        return Path("/", self.value("data-dir") or _DEFAULT_DATA, "server")

    @property
    def datastore(self) -> Datastore:
        """The datastore that k3s uses at its next start. Embedded etcd takes precedence over any setting."""
        is_external = self.own_data is not Datastore.ETCD and self.value("datastore-endpoint")
        return Datastore.EXTERNAL if is_external else self.own_data

    def uses(self, layout: Layout, client_urls: Collection[str]) -> bool:
        """Return whether k3s is configured for the cluster of a service, whose members have these URLs."""
        if self.datastore is not Datastore.EXTERNAL:
            return False
        endpoints = [url.strip() for url in self.value("datastore-endpoint").split(",")]
        if not all(url.startswith(("http", "unix")) for url in endpoints):
            return False
        # The CA identifies the cluster even behind a load balancer or a DNS name.
        has_our_ca = self.value("datastore-cafile") == str(layout.settings_directory / "ca.crt")
        return has_our_ca or not {*map(_place, endpoints)}.isdisjoint(map(_place, client_urls))

    def stored_secret(self) -> str:
        """Return the secret with which k3s has encrypted its data; "" before its first start."""
        return secret_of(self.stored_token)

    @property
    def token_origin(self) -> str:
        """The place where the operator's configuration sets the token, or ""."""
        return self.origin("token-file") or self.without_drop_in().origin("token")

    def configured_secret(self) -> str:
        """Return the secret in the operator's files or flags, which outranks any that the installer saves; or ""."""
        if self.value("token-file"):
            return secret_of(self.file_token)
        return "" if self.token_origin == TOKEN_VARIABLE else secret_of(self.without_drop_in().value("token"))

    def saved_secrets(self) -> list[str]:
        """Return the secrets that installers have saved: in the drop-in, and in the unit's variable."""
        variables = (one.values[0] for one in self.settings if one.origin == TOKEN_VARIABLE)
        return [secret_of(token) for token in (self.drop_in_value("token"), *variables) if token]

    def next_secret(self) -> str:
        """Return the secret that k3s uses at its next start."""
        return secret_of(self.file_token or self.value("token")) or self.stored_secret()


def is_true(value: str) -> bool:
    """Return whether k3s takes the value of a switch as true."""
    return value.lower() in ("true", "t", "1", "y")


def _place(url: str) -> str:
    host, _, port = urlsplit(url).netloc.lower().rpartition(":")
    return f"{'localhost' if host.strip('[]') in LOOPBACK_HOSTS else host}:{port}"


def secret_of(token: str) -> str:
    """Return the secret of a k3s token, whose full form is ``K10<CA hash>::<user>:<secret>``."""
    token = token.strip()
    return token.partition("::")[2].partition(":")[2] if token.startswith("K10") and "::" in token else token


def derived_secret(cluster_secret: str) -> str:
    """Return the token of a new k3s cluster. Agents hold it, so it must not reveal the datastore's token."""
    return hmac.new(cluster_secret.encode(), b"dqlite-py k3s token 1", "sha256").hexdigest()


def unit_drop_in(layout: Layout) -> Path:
    """Return the file that makes k3s start after the datastore. It exists if ``--k3s`` was used."""
    return layout.unit_directory / f"{K3S_UNIT}.d/dqlite-py.conf"


def read_k3s(*, before_installer: bool = False) -> K3s:
    """Read k3s's unit, configuration and directory. Raises StartRefused if a file is malformed, and OSError.

    With ``before_installer``, or without a unit, the result describes the unit that k3s's installer would write.
    """
    if not before_installer and (unit := find_unit_file(K3S_UNIT)):
        words, environment = _known_parts(*server_command(*read_command(K3S_UNIT)))
        file = Path(f"{unit}.env") if f"{unit}.env" in read_text(unit) else None
    else:
        try:
            words = ["", *shlex.split(os.environ.get("INSTALL_K3S_EXEC", ""))]
        except ValueError:
            raise StartRefused(reason="INSTALL_K3S_EXEC contains an unclosed quote") from None
        environment = {key: value for key, value in os.environ.items() if key[:4] == "K3S_" and key != TOKEN_VARIABLE}
        file = Path(os.environ.get("INSTALL_K3S_SYSTEMD_DIR") or Layout().unit_directory, f"{K3S_UNIT}.env")
    return replace(read_configuration(words, environment), environment_file=file)


def _known_parts(words: Sequence[str], environment: Mapping[str, str]) -> tuple[list[str], dict[str, str]]:
    """Drop the flags and variables that a shell computes, and name them in a warning."""
    flags = [f"--{name}={value}" for name, value in _flags(words[1:])]
    unknown = [*flags, *(f"{key}={value}" for key, value in environment.items() if key.startswith(("K3S_", "AWS_")))]
    names = [word.partition("=")[0].replace(UNKNOWN, "*") for word in unknown if UNKNOWN in word]
    if names or any(UNKNOWN in word for word in words):
        _warn_of_script(f"the values of {', '.join(names)}" if names else "any settings")
    known = {key: value for key, value in environment.items() if UNKNOWN not in value}
    return ["k3s" if UNKNOWN in words[0] else words[0], *(flag for flag in flags if UNKNOWN not in flag)], known


@cache  # a command warns once
def _warn_of_script(names: str) -> None:
    warn(
        f"{K3S_UNIT} starts k3s through a script, so dqlite-py cannot see {names} that the script computes. Keep "
        f"k3s's token, addresses, datastore and shared settings in {_DEFAULT_CONFIG}"
    )


def read_configuration(command: Sequence[str], environment: Mapping[str, str]) -> K3s:
    """Return the k3s that this command line would start. Raises the errors of ``read_k3s``."""
    flags = list(_flags(command[1:]))
    config = Path("/", environment.get("K3S_CONFIG_FILE") or dict(reversed(flags)).get("config") or _DEFAULT_CONFIG)
    drop_in = Path(f"{config}.d", _DROP_IN_NAME)
    variables = ((key, name) for key, name in _VARIABLES.items() if environment.get(key))
    found = [K3sSetting(name, (environment[key],), key, Rank.VARIABLE) for key, name in variables]
    found += _read_yaml(config, Rank.FILE)
    for path in sorted(drop_in.parent.glob("*")):
        if path.suffix.lower() in (".yaml", ".yml") and path.is_file():
            found += _read_yaml(
                path, Rank.DROP_IN if path == drop_in else Rank.FILE if path < drop_in else Rank.LATER_FILE
            )
    origin = f"the command line of {K3S_UNIT}" if command[0] else "INSTALL_K3S_EXEC"
    found += [K3sSetting(name, (value,), origin, Rank.FLAG, appends=True) for name, value in flags]
    k3s = K3s(command[0], drop_in, tuple(found))
    places = {"db/etcd/member/wal": Datastore.ETCD, "db/state.db": Datastore.SQLITE}
    stored = (kind for name, kind in places.items() if os.path.exists(k3s.server_directory / name))
    return replace(
        k3s,
        own_data=next(stored, Datastore.NONE),
        stored_token=read_text(k3s.server_directory / "token"),
        file_token=k3s.value("token-file") and read_text(Path("/", k3s.value("token-file"))),
    )


def _flags(words: Sequence[str]) -> Iterator[tuple[str, str]]:
    for word, following in zip(words, [*words[1:], "-"], strict=False):
        if word.startswith("-"):
            name, equals, value = word.lstrip("-").partition("=")
            yield _SHORT_FLAGS.get(name, name), value if equals else "true" if following.startswith("-") else following


def _read_yaml(path: Path, rank: Rank) -> Iterator[K3sSetting]:
    """Yield the settings of a file's first document. A key may be repeated."""
    if not (text := read_text(path)):
        return
    from dqlite_py.admin.installer.k3s.yaml_file import read_settings  # a dry run of install.sh may lack PyYAML

    for key, values in read_settings(text, str(path)):
        name = key.removesuffix("+")
        yield K3sSetting(_SHORT_FLAGS.get(name, name), values, str(path), rank, appends=name != key)
