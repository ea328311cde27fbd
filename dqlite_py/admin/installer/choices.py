"""The settings that an installation chooses from the facts. This module is pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import Final
from urllib.parse import urlsplit

from dqlite_py.admin.installer.facts import Command, Facts
from dqlite_py.admin.installer.flags import ADVERTISE_FLAGS, RESTORE_FLAGS, name_of
from dqlite_py.admin.installer.k3s.configuration import Datastore
from dqlite_py.admin.installer.k3s.etcd_settings import Translation, translate
from dqlite_py.admin.installer.k3s_choices import choose_virtual_ip, migration_of
from dqlite_py.admin.installer.settings import Settings, revised
from dqlite_py.errors import StartRefused
from dqlite_py.lib.config.inheritance import PROXY_VARIABLES, s3_variables
from dqlite_py.lib.system.address_choice import choose_address, is_ip_address

DEFAULT_BACKUPS: Final = "--snapshot-schedule=0 */12 * * *"  # as with k3s's embedded etcd
DEFAULT_HISTORY: Final = "--snapshot-history=48h"  # five snapshots of that schedule reach as far
AWS_VARIABLES: Final = r"AWS_\w*"
_PROXY_URLS: Final = "(?i:https?_proxy)"
_UNSPECIFIC_HOSTS: Final = ("0.0.0.0", "::", "localhost", "127.0.0.1", "::1")  # noqa: S104


class Activation(Enum):
    """The state in which an installation leaves the service."""

    NONE = auto()  # it is neither enabled nor started
    ENABLE = auto()
    START = auto()  # it is enabled, and restarted if necessary
    KEEP = auto()  # it is restarted only if it runs


@dataclass(frozen=True, slots=True)
class Choices:
    """The service as it will be."""

    settings: Settings
    activation: Activation
    translation: Translation
    variables: Mapping[str, str] = field(repr=False)  # those to store in the environment file
    proxy: Mapping[str, str] = field(repr=False)  # further ones, to store only if a bucket needs them


def choose(facts: Facts) -> Choices:
    """Return the choices. Raises StartRefused if the machine's address is in doubt."""
    settings, translation = facts.settings, Translation()
    if not settings.config_file:
        address = _address(facts)
        translation = _translation(facts, replace(settings, address=address))
        saved = settings.saved.plus(translation.flags).without(*RESTORE_FLAGS if facts.idle_restore_flags else ())
        if facts.request.k3s:
            saved = saved.with_defaults(DEFAULT_BACKUPS) if settings.values.schedule is None else saved
            saved = saved.plus([DEFAULT_HISTORY]) if settings.values.lacks_archive else saved
        if sorted(saved, key=name_of) == sorted(facts.service.saved, key=name_of):
            saved = facts.service.saved  # another order is no reason for a restart
        following = _following_flags(replace(facts, settings=replace(settings, saved=saved)), address)
        settings = revised(settings, saved, address, following)
    elif settings.signs_certificates:
        settings = revised(settings, settings.saved, _address(facts))
    variables = _variables(facts, settings, translation)
    settings = replace(settings, variables={**settings.variables, **variables})  # some name files for the unit
    return Choices(settings, choose_activation(facts), translation, variables, _proxy(facts, settings))


def choose_activation(facts: Facts) -> Activation:
    """Return the state in which the command leaves the service."""
    host = facts.host
    if facts.command is Command.UPGRADE:
        starts, may_run = facts.service.was_removed_with_package, host.is_systemd_running
    elif host.environment.get("INSTALL_DQLITE_PY_SKIP_ENABLE") == "true":
        return Activation.NONE
    else:
        starts = facts.command is Command.INSTALL
        may_run = host.environment.get("INSTALL_DQLITE_PY_SKIP_START") != "true"
    if may_run:
        return Activation.START if starts else Activation.KEEP
    return Activation.ENABLE if starts else Activation.NONE


def _translation(facts: Facts, settings: Settings) -> Translation:
    if facts.k3s and (migration := migration_of(facts)) and migration.source is Datastore.ETCD:
        return translate(facts.k3s.config, facts.k3s.etcd_files, settings)
    return Translation()


def _variables(facts: Facts, settings: Settings, translation: Translation) -> dict[str, str]:
    if not settings.values.buckets:
        return {}
    given = s3_variables(facts.host.environment, AWS_VARIABLES) if facts.takes_variables else {}
    known = {*settings.variables, *given}
    known |= {"AWS_SESSION_TOKEN"} if "AWS_ACCESS_KEY_ID" in known else set()
    known |= {"AWS_ENDPOINT_URL_S3"} if "AWS_ENDPOINT_URL" in known else set()
    known |= {"AWS_REGION"} if "AWS_DEFAULT_REGION" in known else set()
    defaults = {**facts.inheritance.variables, **translation.variables}
    return {key: value for key, value in defaults.items() if key not in known} | given


def _proxy(facts: Facts, settings: Settings) -> dict[str, str]:
    """Return the variables for the shell's proxy, or else for that of a migrating k3s, unless they are stored."""
    if not (settings.values.buckets and facts.takes_variables):
        return {}
    proxy = s3_variables(facts.host.environment, PROXY_VARIABLES)
    if not s3_variables(proxy, _PROXY_URLS) and facts.k3s and migration_of(facts):
        proxy = s3_variables(facts.k3s.variables, PROXY_VARIABLES)
    if proxy.items() <= settings.variables.items() or not s3_variables({**settings.variables, **proxy}, _PROXY_URLS):
        return {}
    # A stored variable in lowercase would outrank a given one in uppercase.
    return {name.swapcase(): "" for name in proxy if name.swapcase() in settings.variables} | proxy


def _address(facts: Facts) -> str:
    settings, network, k3s = facts.settings, facts.host.network, facts.k3s.config if facts.k3s else None
    given, installed, listed = settings.saved.value("address"), settings.address, _listed_host(settings)
    if not facts.service.has_data and facts.request.flags and facts.command is Command.INSTALL:
        installed = ""  # a failed attempt may have chosen the wrong one
    if installed and not given and not _may_choose_again(facts):
        return installed
    own = settings.flags if settings.config_file else settings.saved
    client_urls, peer_urls = own.items("advertise-client-urls"), own.items("initial-advertise-peer-urls")
    named = [*(urlsplit(url).hostname or "" for url in (*client_urls, *peer_urls)), listed]
    # The certificate must stay valid for a given client URL, which may be on another network than the peers.
    takes_listed = network.interface_with(listed) and not (network.interface_with(installed) or client_urls)
    try:
        return choose_address(
            network,
            given=given,
            installed=listed if takes_listed else installed,
            node_ips=k3s.items("node-ip") if k3s else (),
            interface=k3s.value("flannel-iface") if k3s else "",
            excluded=_excluded(facts),
            members=facts.cluster.member_addresses,
        )
    except StartRefused:
        # An upgrade must work while the network is down, and URLs in the flags leave no doubt.
        if given or not (known := next(filter(None, (installed, *named)), "")):
            raise
        return known


def _may_choose_again(facts: Facts) -> bool:
    """A package may be upgraded in a chroot, or while a tunnel is down. The server follows real moves by itself."""
    is_about_addresses = bool(facts.request.flags.only("initial-cluster")) or "address" in facts.request.unset
    return facts.command is Command.INSTALL or (is_about_addresses and _can_move(facts.settings))


def _listed_host(settings: Settings) -> str:
    """Return this server's host in ``--initial-cluster``, or ""."""
    return re.sub(r"^\w+://\[?|\]?:\d+/?$", "", dict(settings.values.listed_peers).get(settings.values.name, ""))


def _excluded(facts: Facts) -> list[str]:
    if not facts.k3s:
        return facts.service.unit_flags.items("exclude-addresses")
    return list(filter(is_ip_address, [choose_virtual_ip(facts)]))


def _can_move(settings: Settings) -> bool:
    """Return whether the operator's settings and certificates stay valid at another address."""
    own = settings.saved
    listened = own.items("listen-client-urls", "listen-peer-urls", "listen-metrics-urls")
    hosts = [urlsplit(url).hostname for url in listened if url.lower().startswith("http")]
    names_address = own.only("address", *ADVERTISE_FLAGS, "cert-file", "peer-cert-file", "auto-tls", "peer-auto-tls")
    return not (settings.config_file or names_address) and all(host in _UNSPECIFIC_HOSTS for host in hosts)


def _may_follow(facts: Facts, address: str) -> bool:
    """Addresses in ``--initial-cluster`` are fixed, unless the list was added to reconnect members that follow."""
    settings, listed = facts.settings, _listed_host(facts.settings)
    if settings.values.follows_address is False or not (_can_move(settings) and is_ip_address(address)):
        return False
    is_stale = is_ip_address(listed) and not facts.host.network.interface_with(listed)
    has_followed = settings.values.follows_address or facts.service.unit_flags.is_on("follow-address")
    return not listed or (has_followed and (listed == address or is_stale))


def _following_flags(facts: Facts, address: str) -> list[str]:
    """Return the flags with which the server follows its address, unless the operator has fixed it."""
    if not _may_follow(facts, address):
        return []
    words, link = ["--follow-address"], facts.host.network.interface_with(address)
    if facts.settings.has_plaintext_peers:  # a tunnel may protect them, so they must never use another interface
        if not (interface := link.name if link else facts.service.unit_flags.value("address-interface")):
            return []
        words.append(f"--address-interface={interface}")
    elif facts.k3s and (interface := facts.k3s.config.value("flannel-iface")) and (not link or link.name == interface):
        words.append(f"--address-interface={interface}")
    if excluded := _excluded(facts):
        words.append(f"--exclude-addresses={','.join(excluded)}")
    return words
