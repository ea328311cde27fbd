"""The settings of a service: the operator's flags, completed with the installer's defaults."""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from dqlite_py.admin.installer.flags import CERTIFICATE_FLAGS, Flags
from dqlite_py.admin.installer.layout import DEFAULT_CLIENT_PORT, Layout, known_services
from dqlite_py.admin.installer.server_values import ServerValues, interpret
from dqlite_py.admin.installer.service_unit import parse_environment
from dqlite_py.cluster.ca_names import is_managed
from dqlite_py.errors import StartRefused
from dqlite_py.lib.config import ENV_PREFIX, ETCD_ENV_PREFIX, MemberConfig, load
from dqlite_py.lib.config.data_directory import default_data_directory, default_snapshot_directory, has_member_data
from dqlite_py.lib.config.inheritance import BACKUP_FLAGS
from dqlite_py.lib.config.sources import find_config_file
from dqlite_py.lib.go_flags import WrongFlag, as_options, commands_flags
from dqlite_py.lib.text_files import read_text

INSTANCE_PORT_STEP: Final = 100
PREFIXES: Final = (ENV_PREFIX, ETCD_ENV_PREFIX)


@dataclass(frozen=True, slots=True)
class Settings:
    """Everything that decides how one service runs."""

    layout: Layout
    saved: Flags  # the operator's flags, which the next run reuses
    flags: Flags  # the server's settings: its complete flags, or the content of its configuration file
    variables: Mapping[str, str]  # the content of the environment file
    config_file: str = ""
    address: str = ""  # empty before it is chosen, and if a configuration file makes it unnecessary
    port: int = DEFAULT_CLIENT_PORT  # the default client port; the peer and metrics ports follow it
    signs_certificates: bool = False
    host_name: str = ""

    @property
    def values(self) -> ServerValues:
        """The settings as the server reads them from all sources."""
        # A configuration file replaces the variables.
        variables = (item for item in self.variables.items() if item[0].startswith(PREFIXES) and not self.config_file)
        return interpret(self.flags, tuple(variables))

    @property
    def configured(self) -> Flags:
        """The same settings as flags, for code that selects a family of them."""
        return self.values.flags

    @property
    def is_witness(self) -> bool:
        """Whether the member only votes."""
        return self.values.is_witness

    @property
    def command_line(self) -> Flags:
        """The flags with which the server is started."""
        return Flags((f"--config-file={self.config_file}",)) if self.config_file else self.flags

    @property
    def data_directory(self) -> Path:
        """The absolute path of the data directory, which may be a symbolic link."""
        name = self.values.name or MemberConfig().name
        return self.layout.state / (self.configured.value("data-dir") or default_data_directory(name))

    @property
    def backup_directory(self) -> str:
        """The directory or bucket of the backups, if the server makes any."""
        default = default_snapshot_directory(os.path.realpath(self.data_directory))
        return self.configured.value("snapshot-dir") or default

    @property
    def has_data(self) -> bool:
        """Whether the server has become a member of a cluster by now. This reads the disk."""
        return has_member_data(str(self.data_directory))

    @property
    def uses_token_file(self) -> bool:
        """Whether the server reads the token that the installer writes."""
        return self.flags.value("token-file") == str(self.layout.token_file)

    @property
    def listed_peer_urls(self) -> list[str]:
        """The other servers' URLs in ``--initial-cluster``."""
        return [url for name, url in self.values.listed_peers if name != self.values.name]

    @property
    def has_plaintext_peers(self) -> bool:
        """Whether the traffic between members is not encrypted."""
        lists = self.configured.values("listen-peer-urls", "initial-advertise-peer-urls", "initial-cluster")
        return any("http://" in urls.lower() for urls in lists)

    @property
    def client_url(self) -> str:
        """The URL at which other machines reach this server."""
        return [*self.configured.items("advertise-client-urls"), self.url("https", self.port)][0]

    @property
    def local_url(self) -> str:
        """The URL at which programs on this machine reach this server."""
        return self._local_url("listen-client-urls", self.port)

    @property
    def local_peer_url(self) -> str:
        """The URL at which programs on this machine reach this member's peer port."""
        return self._local_url("listen-peer-urls", self.port + 1)

    def _local_url(self, flag: str, default_port: int) -> str:
        for url in map(urlsplit, self.configured.items(flag)):
            if url.scheme in ("http", "https"):
                return f"{url.scheme}://localhost:{url.port}" if url.hostname in ("0.0.0.0", "::") else url.geturl()  # noqa: S104
        return f"https://localhost:{default_port}"

    def url(self, scheme: str, port: int) -> str:
        """Return a URL with this machine's address."""
        host = self.address or self.host_name
        return f"{scheme}://[{host}]:{port}" if ":" in host else f"{scheme}://{host}:{port}"


def resolve(layout: Layout, saved: Flags, address: str = "") -> Settings:
    """Return the settings that result from the operator's flags and the files that belong to them.

    ``address`` applies unless the flags have one. Raises StartRefused and InvalidSetting.
    """
    variables = read_variables(layout)
    config_file = find_config_file(saved.value("config-file"), variables)
    flags = _read_config_file(config_file) if config_file else saved.without(*CERTIFICATE_FLAGS)
    settings = Settings(layout, saved, flags, variables, config_file, port=_choose_port(layout, flags))
    settings = replace(settings, signs_certificates=_signs_certificates(settings), host_name=socket.gethostname())
    return revised(settings, saved, saved.value("address") or address)


def revised(settings: Settings, saved: Flags, address: str, unsaved: Sequence[str] = ()) -> Settings:
    """Return the settings with other flags and another address. Only the unit gets ``unsaved``. This is pure."""
    settings = replace(settings, saved=saved, address=address)
    if settings.config_file:
        return settings
    own = saved.without(*CERTIFICATE_FLAGS).with_defaults(*unsaved)
    return replace(settings, flags=_with_defaults(replace(settings, flags=own)))


def read_variables(layout: Layout) -> dict[str, str]:
    """Return the variables of the service's environment file."""
    try:
        return parse_environment(read_text(layout.environment_file))
    except PermissionError:  # a dry run needs no root
        return {}


def validate(settings: Settings) -> None:
    """Check the server's flags as far as possible before anything is installed.

    Raises StartRefused and InvalidSetting.
    """
    if settings.config_file:
        return
    try:
        options = as_options(settings.flags.without("token-file"), commands_flags())
    except WrongFlag as error:
        raise StartRefused(reason=str(error)) from None
    # Before the program is installed, the packages that check some values are missing. A later
    # step runs the server's own check.
    with suppress(ImportError):
        values = Flags(options).as_mapping()
        load(values, settings.variables, {}, checks_data_dir=os.geteuid() == 0)  # a dry run needs no root


def _read_config_file(path: str) -> Flags:
    if not os.access(path, os.R_OK):
        raise StartRefused(reason=f"--config-file: cannot read {path}")
    from dqlite_py.lib.config.settings_file import read_config_file  # it needs PyYAML

    words = []
    for name, value in read_config_file(path).items():
        is_decision = value is not None and name in BACKUP_FLAGS  # an empty value or 0 turns it off
        if name != "token" and (is_decision or value not in (None, False, "")):
            text = ",".join(map(str, value)) if isinstance(value, list) else str(value)
            separator = "," if name == "snapshot-recipients" else " "  # it takes one item per line too
            words.append(f"--{name}={separator.join(text.splitlines())}")
    return Flags(words)


def _choose_port(layout: Layout, flags: Flags) -> int:
    """Return the default client port. A new instance prefers the port of the server that it joins."""
    if not layout.instance:
        return DEFAULT_CLIENT_PORT
    if layout.recorded_port:
        return layout.recorded_port
    taken = {DEFAULT_CLIENT_PORT, *(other.recorded_port for other in known_services())}
    ports = range(DEFAULT_CLIENT_PORT, 1 << 15, INSTANCE_PORT_STEP)
    preferred = [port for port in _ports(flags, "listen-client-urls") + _ports(flags, "server") if port in ports]
    return next(port for port in (*preferred, *ports) if port not in taken)


def _ports(flags: Flags, name: str) -> list[int]:
    return [int(match[1]) for url in flags.items(name) if (match := re.fullmatch(r"(?i)http.*:(\d+)/?", url))]


def _is_plaintext(flags: Flags) -> bool:
    return any(url.startswith("http:") for url in flags.values("server", "listen-client-urls"))


def _signs_certificates(settings: Settings) -> bool:
    flags, directory = settings.flags, settings.layout.settings_directory
    if not settings.config_file:
        return not _is_plaintext(flags) and not flags.only("cert-file", "auto-tls")
    if flags.value("cert-file") != str(directory / "server.crt") or not settings.uses_token_file:
        return False
    # Certificates that the operator put there are not replaced.
    is_ours = (directory / "ca.key").exists() or (settings.is_witness and is_managed(str(directory / "ca.crt")))
    return is_ours or not (directory / "server.crt").exists()


def _with_defaults(settings: Settings) -> Flags:
    flags, layout = settings.flags, settings.layout
    client = "http" if _is_plaintext(flags) else "https"
    peer = "https" if flags.only("peer-cert-file", "peer-auto-tls") else client
    everywhere = "[::]" if ":" in settings.address else "0.0.0.0"  # noqa: S104
    client_port, peer_port = settings.port, settings.port + 1
    defaults = [f"--name={settings.host_name}"]
    if layout.instance:
        client_port = [*_ports(flags, "listen-client-urls"), client_port][0]
        peer_port = [*_ports(flags, "listen-peer-urls"), peer_port][0]
        defaults.append(f"--listen-metrics-urls=http://localhost:{settings.port + 2}")
    if not settings.is_witness:
        defaults.append(f"--listen-client-urls={client}://{everywhere}:{client_port}")
        defaults.append(f"--advertise-client-urls={settings.url(client, client_port)}")
    entries = dict(entry.partition("=")[::2] for entry in flags.items("initial-cluster"))
    if own := re.fullmatch(r"(\w+)://.*:(\d+)/?", entries.get(flags.value("name") or settings.host_name, "")):
        peer, peer_port = own[1], int(own[2])
    if not flags.only("initial-cluster") or settings.values.follows_address:  # a move outdates its entry
        defaults.append(f"--listen-peer-urls={peer}://{everywhere}:{peer_port}")
        defaults.append(f"--initial-advertise-peer-urls={settings.url(peer, peer_port)}")
    defaults.append("--watch-progress-notify-interval=5s")  # kube-apiserver's watch caches need this
    if settings.signs_certificates:
        for side, pair in (("", "server"), ("peer-", "peer")):
            defaults += [
                f"--{side}cert-file={layout.settings_directory}/{pair}.crt",
                f"--{side}key-file={layout.settings_directory}/{pair}.key",
                f"--{side}trusted-ca-file={layout.settings_directory}/ca.crt",
                f"--{side}client-cert-auth",
            ]
    return flags.with_defaults(*defaults).plus([f"--data-dir={layout.data}", f"--token-file={layout.token_file}"])
