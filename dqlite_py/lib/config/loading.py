"""Merging of flags, environment variables and a settings file into a validated ServerConfig.

This module holds the defaults and checks that depend on several settings.
"""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from dqlite_py.errors import InvalidSetting
from dqlite_py.lib.config import data_directory
from dqlite_py.lib.config.etcd_flags import UNSUPPORTED_FLAGS, flags_set_by_gates, ignored_gate_warnings
from dqlite_py.lib.config.inheritance import INHERITED_FLAG
from dqlite_py.lib.config.settings import (
    CLIENT_TLS_PORT,
    PEER_TLS_PORT,
    SETTINGS,
    IneffectiveSettingNotice,
    JoinConfig,
    MemberConfig,
    SecurityConfig,
    ServerConfig,
    TlsConfig,
    TlsFlagWording,
    with_flag_values,
)
from dqlite_py.lib.config.sources import SettingsFile, SettingSources
from dqlite_py.lib.endpoint import WILDCARD_HOSTS, Endpoint
from dqlite_py.lib.text_files import NotText, decode_text

DEFAULT_PEER_URLS: Final = MemberConfig().listen_peer_urls
LOOPBACK_HOSTS = ("localhost", "127.0.0.1", "::1")
MAX_SECRET_FILE_BYTES: Final = 64 << 10
MAX_PASSWORD_BYTES: Final = 72  # the limit of bcrypt
TOKEN_CHECKSUM_LINE: Final = re.compile("format [0-9]+ check [0-9a-f]+")


def load(
    flags: Mapping[str, Any], environ: Mapping[str, str], file: Mapping[str, Any], *, checks_data_dir: bool = True
) -> ServerConfig:
    """Build a validated ServerConfig from flags, environment variables and a settings file.

    The keys of ``flags`` and ``file`` are setting names. A flag whose value is None was not given.
    A file that is not empty replaces the flags and variables; otherwise a flag overrides a variable
    (etcd behaviour). With ``checks_data_dir``, the current user must be able to use the data
    directory. Raises InvalidSetting.
    """
    try:
        return _load(flags, environ, file, checks_data_dir=checks_data_dir)
    except InvalidSetting as error:
        raise (file.error_with_file_location(error) if isinstance(file, SettingsFile) else error) from None


def _load(
    flags: Mapping[str, Any], environ: Mapping[str, str], file: Mapping[str, Any], *, checks_data_dir: bool
) -> ServerConfig:
    sources = SettingSources(flags, environ, file)
    values = {one.name: sources.value(one) for one in SETTINGS}
    sources.check_misspellings(values)
    if isinstance(file, SettingsFile) and file.is_blank and sources.find("data-dir") is None:
        # A file truncated by a full disk would bootstrap a new cluster in the default directory.
        raise file.error_at("the file contains no settings. To use the defaults, omit --config-file")
    gates = dict(values["feature-gates"])
    values.update(flags_set_by_gates(gates))
    sources.notices += [IneffectiveSettingNotice("--feature-gates", line) for line in ignored_gate_warnings(gates)]
    for flag in UNSUPPORTED_FLAGS:
        sources.check_unsupported(flag)
    listens = sources.find("listen-peer-urls") is not None
    values.update(_peer_urls_from_initial_cluster(values, listens=listens))
    values.update(_peer_urls_for_joining(values, listens=listens))
    given_dir = values["data-dir"] or data_directory.default_data_directory(values["name"])
    data_dir = data_directory.resolve_data_directory(given_dir) if checks_data_dir else os.path.realpath(given_dir)
    _require_backup_directories(values, data_dir)
    _refuse_ignored_recipients(sources, values)
    sources.notices += _idle_backup_settings(sources, values)
    if not listens and not values["initial-advertise-peer-urls"]:
        values.update(_peer_urls_from_last_start(data_dir))
    sources.notices += _wrong_role_notices(sources, is_witness=values["witness"])
    sources.notices += _wildcard_notices(values)
    sources.notices += _unused_value_notices(sources, values, data_dir)
    values.update(_advertised_urls(values))
    values["token"] = _token(values)
    config: ServerConfig = with_flag_values(ServerConfig(), values)
    _require_tls_for(config)
    must_listen = sources.find("listen-metrics-urls") is not None
    link = os.path.abspath(given_dir) if os.path.islink(given_dir.rstrip("/")) else ""
    member = replace(config.member, data_dir=data_dir, data_dir_link=link, metrics_port_required=must_listen)
    member = _with_effective_following(member, sources)
    raft = replace(config.raft, adapts_to_rtt=sources.find("election-timeout") is None)
    logins = replace(config.authentication, root_password=_root_password(values))
    if config.snapshots.max_age_s and sources.find("snapshot-retention") is None:  # an age replaces the default count
        config = replace(config, snapshots=replace(config.snapshots, retention=0))
    config = _without_ineffective_openings(config, sources)
    config = replace(config, inheritable_flags=tuple(_inheritable_flags(sources, values)))
    return replace(config, member=member, raft=raft, authentication=logins, notices=tuple(sources.notices))


def _without_ineffective_openings(config: ServerConfig, sources: SettingSources) -> ServerConfig:
    """Drop, with a notice, the values that would open the server further than its operator can have meant."""
    serving, reasons = config.serving, {}
    if "*" in serving.cors_origins:  # etcd's default, which many configurations repeat
        serving = replace(serving, cors_origins=tuple(one for one in serving.cors_origins if one != "*"))
        reasons["cors"] = "* allows no origin, because any web page could then use the data; name each origin"
    if serving.allows_anonymous and config.security.client.verifies_clients:
        serving = replace(serving, allows_anonymous=False)
        reasons["allow-anonymous"] = "it contradicts --client-cert-auth and --trusted-ca-file; remove those to use it"
    given = ((sources.find(name), reason) for name, reason in reasons.items())
    sources.notices += [IneffectiveSettingNotice(one.source, reason) for one, reason in given if one]
    return replace(config, serving=serving)


def _inheritable_flags(sources: SettingSources, values: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    for name, value in values.items():
        if INHERITED_FLAG.fullmatch(name) and (given := sources.find(name)) and given.value is not None:
            yield name, str(value if isinstance(given.value, list | tuple) else given.value)


def _with_effective_following(member: MemberConfig, sources: SettingSources) -> MemberConfig:
    """Turn ``--follow-address`` off, with a notice, if the member cannot move."""
    address = member.installed_address
    listened = {Endpoint.parse("", url).ip for url in (*member.listen_peer_urls, *member.listen_client_urls)}
    names = ["follow-address"]
    if not member.follows_address:
        names, reason = ["address-interface", "exclude-addresses"], "it applies only with --follow-address"
    elif not hasattr(socket, "AF_NETLINK"):
        reason = "it needs Linux"
    elif not address:
        reason = "--initial-advertise-peer-urls has no routable IP address"
    elif address in listened:
        reason = f"the server listens on {address}; use 0.0.0.0 in the listen URLs"
    else:
        return member
    sources.notices += [IneffectiveSettingNotice(one.source, reason) for one in map(sources.find, names) if one]
    return replace(member, follows_address=False)


def _wrong_role_notices(sources: SettingSources, *, is_witness: bool) -> list[IneffectiveSettingNotice]:
    """Return warnings for settings that do not apply to this kind of member.

    A witness (a member that only votes) ignores client settings and the leader priority. A regular
    server ignores ``--witness-log-mib``.
    """
    if is_witness:
        client_settings = ("listen-client-urls", "advertise-client-urls", "cluster-name", "sql-extension")
        reasons = dict.fromkeys((*client_settings, "root-password-file"), "a witness serves no clients")
        reasons["leader-priority"] = "a witness always passes leadership on to a server"
    else:
        reasons = {"witness-log-mib": "it applies only with --witness"}
    given = [(sources.find(name), reason) for name, reason in reasons.items()]
    return [IneffectiveSettingNotice(value.source, reason) for value, reason in given if value is not None]


def _unused_value_notices(
    sources: SettingSources, values: Mapping[str, Any], data_dir: str
) -> Iterator[IneffectiveSettingNotice]:
    """Yield notices for the values that only a cluster's creation or automatic TLS would use.

    A default causes none, because etcd's sample configuration lists them.
    """
    token, validity = sources.find("initial-cluster-token"), sources.find("self-signed-cert-validity")
    is_member = data_directory.has_member_data(data_dir)
    if token and values["initial-cluster-token"] != JoinConfig().cluster_token and (is_member or values["server"]):
        reason = "it applies only when a cluster is created, so you can keep or remove it"
        yield IneffectiveSettingNotice(token.source, reason)
    is_automatic = any(values[f"{port}auto-tls"] and not values[f"{port}cert-file"] for port in ("", "peer-"))
    if validity and values["self-signed-cert-validity"] != SecurityConfig().self_signed_years and not is_automatic:
        reason = "it applies only to the certificates that --auto-tls and --peer-auto-tls generate"
        yield IneffectiveSettingNotice(validity.source, reason)


def _require_backup_directories(values: Mapping[str, Any], data_dir: str) -> None:
    """Raise InvalidSetting if a configured backup directory is a file instead of a directory.

    This is checked only at a member's first start. A backup directory that breaks later must not
    keep the member from restarting; `status` reports it instead.
    """
    if data_directory.has_member_data(data_dir):
        return
    if any(values[f"snapshot-{name}"] for name in ("dir", "schedule", "changes")):
        place = values["snapshot-dir"] or data_directory.default_snapshot_directory(data_dir)
        data_directory.reject_file_as_snapshot_directory(place)
    if values["snapshot-mirror"]:
        data_directory.reject_file_as_snapshot_directory(values["snapshot-mirror"], "snapshot-mirror")


def _refuse_ignored_recipients(sources: SettingSources, values: Mapping[str, Any]) -> None:
    """Raise InvalidSetting if backups would be plaintext because a settings file replaces the recipients."""
    ignored = sources.find_overridden("snapshot-recipients")
    if ignored and not values["snapshot-recipients"] and (values["snapshot-schedule"] or values["snapshot-changes"]):
        reason = f"the file replaces {ignored}, so backups would not be encrypted; add snapshot-recipients to the file"
        raise InvalidSetting(setting="config-file", reason=reason)


def _idle_backup_settings(sources: SettingSources, values: Mapping[str, Any]) -> list[IneffectiveSettingNotice]:
    """Return a notice for each backup setting that was given to a member that makes no backups."""
    if values["witness"]:
        reason, names = "a witness has no data to back up", ["schedule", "changes", "dir"]
    elif not values["snapshot-schedule"] and not values["snapshot-changes"]:
        reason, names = "backups need --snapshot-schedule or --snapshot-changes", ["retention"]
        names += [] if values["cluster-reset"] or values["restore"] else ["dir"]
    else:
        return []
    given = (sources.find(f"snapshot-{name}") for name in names)
    return [IneffectiveSettingNotice(setting.source, reason) for setting in given if setting is not None]


def _peer_urls_from_initial_cluster(values: Mapping[str, Any], *, listens: bool) -> dict[str, Any]:
    """Derive this server's peer URL settings from its entry in ``--initial-cluster``.

    This lets the same command line start every server. Return the settings by flag name, or an
    empty dict unless the flag lists this server and at least one other. An explicit
    ``--initial-advertise-peer-urls`` takes precedence over the entry. The listen URLs are derived
    too, unless ``listens`` says that the user gave ``--listen-peer-urls``.
    """
    listed = dict(values["initial-cluster"])
    if len(listed) < 2 or values["name"] not in listed:
        return {}
    urls = values["initial-advertise-peer-urls"] or listed[values["name"]]
    own = {"initial-advertise-peer-urls": urls}
    listened = (_listen_url_for(url, may_move=values["follow-address"]) for url in urls)
    return own if listens else own | {"listen-peer-urls": tuple(listened)}


def _peer_urls_for_joining(values: Mapping[str, Any], *, listens: bool) -> dict[str, Any]:
    """Choose peer URLs for a server that joins a cluster on other machines and has none configured.

    Return the derived settings by flag name. The server listens on all interfaces, and advertises
    the local IP address from which it reaches the cluster. If there is no route to the cluster, the
    server advertises the default URL, and the join later fails.
    """
    endpoints = [Endpoint.parse("listen-peer-urls", url) for url in values["listen-peer-urls"]]
    is_open = not listens or any(one.is_wildcard for one in endpoints)
    if not values["server"] or values["initial-advertise-peer-urls"] or not is_open:
        return {}
    host = local_address_towards(values["server"])
    if host in LOOPBACK_HOSTS or host.startswith("127."):
        return {}
    if not listens:
        is_secure = values["peer-auto-tls"] or values["peer-cert-file"]
        scheme = "https" if is_secure else "http"
        endpoints = [replace(one, scheme=scheme, host="0.0.0.0") for one in endpoints]  # noqa: S104
    elif not host:
        return {}
    advertised = [replace(one, host=host) if one.is_wildcard else one for one in endpoints]
    return {
        "listen-peer-urls": tuple(map(str, endpoints)),
        "initial-advertise-peer-urls": tuple(map(str, advertised)) if host else DEFAULT_PEER_URLS,
    }


def _peer_urls_from_last_start(data_dir: str) -> dict[str, Any]:
    """Return the peer URL settings that this server used at its previous start, by flag name.

    This is for a restart without peer URL flags. The first start may have derived the URLs from
    ``--server``, and a restart may omit that flag too.
    """
    urls = data_directory.last_peer_urls(data_dir)
    if not urls:
        return {}
    endpoints = [Endpoint.parse("listen-peer-urls", url) for url in urls]
    listened = (
        one if one.host in LOOPBACK_HOSTS else replace(one, host="0.0.0.0")  # noqa: S104
        for one in endpoints
    )
    return {"listen-peer-urls": tuple(map(str, listened)), "initial-advertise-peer-urls": urls}


def local_address_towards(urls: Sequence[str]) -> str:
    """Return the local IP address used to reach the first routable URL in ``urls``.

    Return "" if there is no route to any of them. The address comes from connecting a UDP socket,
    which makes the kernel choose a route without sending anything.
    """
    for url in urls:
        endpoint = Endpoint.parse("server", url)
        with suppress(OSError):
            places = socket.getaddrinfo(endpoint.host, endpoint.port, type=socket.SOCK_DGRAM)
            for family, kind, protocol, _, place in places:
                with suppress(OSError), socket.socket(family, kind, protocol) as way:
                    way.connect(place)
                    return str(way.getsockname()[0])
    return ""


def _listen_url_for(url: str, *, may_move: bool) -> str:
    """Return the URL to listen on for the advertised peer URL ``url``.

    A host name other than localhost is replaced by 0.0.0.0. On the machine itself, the name may
    resolve to a loopback address such as 127.0.1.1, which peers cannot reach. With ``may_move``, an
    IP address is replaced too.
    """
    endpoint = Endpoint.parse("initial-cluster", url)
    is_address = ":" in endpoint.host or endpoint.host.replace(".", "").isdecimal()
    if (is_address and not may_move) or endpoint.is_loopback:
        return url
    return str(replace(endpoint, host="0.0.0.0"))  # noqa: S104 - peers have to prove themselves


def _advertised_urls(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the peer and client URLs that this server advertises."""
    for setting in ("listen-client-urls", "listen-peer-urls"):
        if not values[setting]:
            raise InvalidSetting(setting=setting, reason="at least one URL is required")
    peer_urls = _advertised(values, "initial-advertise-peer-urls", "listen-peer-urls")
    if not values["advertise-client-urls"]:
        clients = _client_urls_at_peer_host(peer_urls, values["listen-client-urls"])
        values = {**values, "advertise-client-urls": clients}
    return {
        "initial-advertise-peer-urls": peer_urls,
        "advertise-client-urls": _advertised(values, "advertise-client-urls", "listen-client-urls"),
    }


def _client_urls_at_peer_host(peer_urls: Sequence[str], listened: Sequence[str]) -> tuple[str, ...]:
    """Return the client URLs to advertise for a server that listens on a wildcard such as 0.0.0.0.

    In each listen URL, the wildcard is replaced by the host of the advertised peer URL. The result
    is empty if no listen URL has a wildcard, or if the peer URL's host is itself a loopback or
    wildcard address.
    """
    endpoints = [Endpoint.parse("listen-client-urls", url) for url in listened]
    host = Endpoint.parse("initial-advertise-peer-urls", peer_urls[0]).host
    is_near = host in LOOPBACK_HOSTS or host in WILDCARD_HOSTS
    if is_near or not any(one.is_wildcard for one in endpoints):
        return ()
    found = (replace(one, host=host) if one.is_wildcard else one for one in endpoints)
    return tuple(dict.fromkeys(str(one) for one in found))


def _advertised(values: Mapping[str, Any], setting: str, listened: str) -> tuple[str, ...]:
    """Return the client or peer URLs that this server advertises to others.

    These are the value of the flag named by ``setting``. If that flag is not set, the listen URLs
    in the flag named by ``listened`` are used.

    Raises InvalidSetting if such a listen URL has a wildcard host such as 0.0.0.0, which others
    cannot dial. An explicitly advertised wildcard is accepted, because etcd's single-server
    examples use one. The exception is a peer URL in a cluster of several servers, where a wildcard
    is always rejected.
    """
    given: tuple[str, ...] = values[setting]
    has_others = bool(values["server"]) or len(values["initial-cluster"]) > 1
    is_fine = given and not (has_others and setting == "initial-advertise-peer-urls")
    for url in given or values[listened]:
        if not is_fine and Endpoint.parse(setting, url).is_wildcard:
            raise _wildcard_error(url, values, setting)
    return given or values[listened]


def _wildcard_error(url: str, values: Mapping[str, Any], setting: str) -> InvalidSetting:
    if values[setting]:
        reason = f"other members cannot connect to {url}; use a routable address of this machine"
        return InvalidSetting(setting=setting, reason=reason)
    listed, name = dict(values["initial-cluster"]), values["name"]
    if len(listed) > 1 and name not in listed:  # the address would have come from that list
        reason = f"{name} is not listed in --initial-cluster, which has {', '.join(listed)}"
        return InvalidSetting(setting="name", reason=reason)
    example = str(replace(Endpoint.parse(setting, url), host="ADDRESS"))
    reason = (
        f"required, because other machines cannot connect to {url}. Set it to {example}, with a "
        "routable address of this machine"
    )
    return InvalidSetting(setting=setting, reason=reason)


def _wildcard_notices(values: Mapping[str, Any]) -> list[IneffectiveSettingNotice]:
    return [
        IneffectiveSettingNotice(
            f"--{setting}", f"other machines cannot connect to {url}; use a routable address of this machine"
        )
        for setting in ("advertise-client-urls", "initial-advertise-peer-urls")
        for url in values[setting]
        if Endpoint.parse(setting, url).is_wildcard
    ]


def _token(values: Mapping[str, Any]) -> str:
    """Return the cluster's secret from ``--token`` or ``--token-file``."""
    token, path = values["token"], values["token-file"]
    if path and token:
        raise InvalidSetting(setting="token-file", reason="cannot be combined with --token")
    return read_token(path) if path else str(token)


def read_token(path: str) -> str:
    """Read a token from a UTF-8 or UTF-16 file, ignoring line endings and surrounding spaces."""
    token = _read_secret("token-file", "token", path)
    if not token.isascii():
        reason = f"{path} is not a token file: it contains non-ASCII characters"
        raise InvalidSetting(setting="token-file", reason=reason)
    return token


def _root_password(values: Mapping[str, Any]) -> str:
    """Return the password in ``--root-password-file``, or "" without that setting."""
    path = values["root-password-file"]
    password = _read_secret("root-password-file", "password", path) if path else ""
    if len(password.encode()) > MAX_PASSWORD_BYTES:
        reason = f"the password in {path} is longer than {MAX_PASSWORD_BYTES} bytes"
        raise InvalidSetting(setting="root-password-file", reason=reason)
    return password


def _read_secret(setting: str, kind: str, path: str) -> str:
    """Return the only line of a file, without surrounding spaces. ``kind`` names the secret in errors."""
    try:
        with open(path, "rb") as file:
            text = decode_text(file.read(MAX_SECRET_FILE_BYTES))
    except OSError as error:
        raise InvalidSetting(setting=setting, reason=f"cannot read {path}: {error.strerror}") from None
    except NotText:
        reason = f"{path} is not a {kind} file: save it as plain text, in UTF-8"
        raise InvalidSetting(setting=setting, reason=reason) from None
    content = [line for line in map(str.strip, text.splitlines()) if line]
    if len(content) == 2 and TOKEN_CHECKSUM_LINE.fullmatch(content[1]):  # a member's own token file
        del content[1]
    if not content:  # the secret may not be provisioned yet, so do not generate one
        raise InvalidSetting(setting=setting, reason=f"{path} is empty")
    if len(content) > 1:
        reason = f"{path} has {len(content)} lines, but must contain only the {kind}"
        raise InvalidSetting(setting=setting, reason=reason)
    return content[0]


def _require_tls_for(config: ServerConfig) -> None:
    """Reject TLS settings that contradict each other or the listen URLs."""
    own, security = config.member, config.security
    listened = (*own.listen_client_urls, *config.serving.http_urls, *own.listen_metrics_urls)
    _require_consistent_tls(security.client, CLIENT_TLS_PORT, listened)
    _require_consistent_tls(security.peer, PEER_TLS_PORT, own.listen_peer_urls)


def _require_consistent_tls(side: TlsConfig, port: TlsFlagWording, urls: Sequence[str]) -> None:
    prefix = port.flag_prefix
    _require_both(side.cert_file, side.key_file, prefix)
    _require_both(side.client_cert_file, side.client_key_file, f"{prefix}client-")
    if side.crl_file and not side.verifies_clients:
        raise InvalidSetting(
            setting=f"{port.name}-crl-file", reason=f"has no effect without --{prefix}client-cert-auth"
        )
    if side.allowed_names and side.allowed_hosts:
        raise InvalidSetting(
            setting="peer-cert-allowed-cn",
            reason="cannot be combined with --peer-cert-allowed-hostname",
        )
    if (side.allowed_names or side.allowed_hosts) and not side.verifies_clients:
        kind = "cn" if side.allowed_names else "hostname"
        raise InvalidSetting(
            setting=f"{port.name}-cert-allowed-{kind}", reason=f"has no effect without --{prefix}client-cert-auth"
        )
    if not side.enabled:
        _require_plain(urls, port)


def _require_both(cert_file: str, key_file: str, prefix: str) -> None:
    if bool(cert_file) != bool(key_file):
        missing = "key-file" if cert_file else "cert-file"
        raise InvalidSetting(
            setting=prefix + missing,
            reason=f"KeyFile and CertFile must both be present[key: {key_file or 'none'}, cert: {cert_file or 'none'}]",
        )


def _require_plain(urls: Sequence[str], port: TlsFlagWording) -> None:
    """Raise InvalidSetting if a port without a certificate has a listen URL that requires TLS.

    ``urls`` are the listen URLs of ``port``. The error message is the same as etcd's.
    """
    for url in urls:
        if Endpoint.parse("listen-urls", url).uses_tls:
            prefix = port.flag_prefix
            raise InvalidSetting(
                setting=f"{prefix}cert-file",
                reason=f"TLS key/cert (--{prefix}cert-file, --{prefix}key-file) must be provided "
                f"for {port.name} url {url} with HTTPS scheme",
            )
