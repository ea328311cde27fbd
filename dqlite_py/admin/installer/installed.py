"""Finds an installed service, and its settings, identity, backups and cluster. This module only reads.

Commands act on the effective settings, which include systemd's drop-ins. Only an installation starts from
the saved flags, because it must not copy a drop-in into the files that it writes.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from dqlite_py.admin.installer.flags import RESTORE_FLAGS, Flags, name_of, read_flags, value_of
from dqlite_py.admin.installer.layout import Layout, Program, has_systemd, read_record
from dqlite_py.admin.installer.membership import Identity, other_peer_urls, read_identity
from dqlite_py.admin.installer.service_unit import SystemdUnit, find_unit_file, parse_exec_start, read_unit
from dqlite_py.admin.installer.settings import PREFIXES, Settings, read_variables, resolve
from dqlite_py.admin.installer.steps import warn
from dqlite_py.errors import StartRefused
from dqlite_py.lib.config import Endpoint, ServerConfig, load
from dqlite_py.lib.config.data_directory import followed_address, has_member_data, last_peer_urls
from dqlite_py.lib.config.sources import find_config_file
from dqlite_py.lib.text_files import read_text

ONE_TIME_FLAGS: Final = (*RESTORE_FLAGS, "force-new-cluster")  # a unit may have them from an earlier start
PROXY_CACHE_FILE: Final = "proxy.json"  # in the service's working directory


def is_installed(layout: Layout) -> bool:
    """Return whether a service exists, or has only been removed together with the package."""
    has_unit = layout.unit_file.exists() or find_unit_file(layout.unit) or not has_systemd()
    return layout.flags_file.exists() and bool(has_unit or layout.reinstall_marker.exists())


def installed_settings(layout: Layout) -> Settings:
    """Return the effective settings of an installed service. Raises StartRefused and InvalidSetting.

    The saved flags stand in if systemd does not run, or if it has no usable unit.
    """
    if not layout.flags_file.exists():
        raise not_installed(layout)
    if unit := usable_unit(layout):
        return unit_settings(layout, unit)
    settings = resolve(layout, saved_flags(layout), installed_address(layout))
    return _effective(settings, settings.flags, settings.variables, str(layout.state))


def usable_unit(layout: Layout) -> SystemdUnit | None:
    """Return the service's unit with its drop-ins; None if it is missing, unreadable or invalid."""
    try:
        return read_unit(layout.unit) if find_unit_file(layout.unit) else None
    except PermissionError:  # only root can read the environment file, and a dry run needs no root
        return None
    except StartRefused as error:
        warn(f"{error.reason}; using the settings in {layout.flags_file}")
        return None


def unit_settings(layout: Layout, unit: SystemdUnit) -> Settings:
    """Return the effective settings of a unit, which need not be the installer's. Raises as ``installed_settings``."""
    saved, path = readable_flags(layout), config_file_of(unit)
    given = saved.without("config-file").plus([f"--config-file={path}"] if path else [])
    settings = replace(resolve(layout, given, installed_address(layout)), saved=saved, config_file=path)
    flags = settings.flags if path else Flags(unit.flags)
    return _after_move(_effective(settings, flags, unit.environment, unit.working_directory))


def _effective(settings: Settings, flags: Flags, environment: Mapping[str, str], directory: str) -> Settings:
    """Return settings whose flags have each value that the server uses, once, and whose variables have none."""
    words = {name_of(word): word for word in replace(settings, flags=flags, variables=environment).configured}
    for name in ("data-dir", "snapshot-dir", "snapshot-mirror"):
        if (place := value_of(words.get(name, ""))) and "://" not in place:
            words[name] = f"--{name}={Path(directory, place)}"
    others = {key: value for key, value in environment.items() if not key.startswith(PREFIXES)}
    return replace(settings, flags=Flags(words.values()), variables=others)


def _after_move(settings: Settings) -> Settings:
    """The unit keeps the address of the installation when the server follows its machine to another."""
    flags = settings.flags
    if flags.is_on("follow-address") and (address := followed_address(str(settings.data_directory))):
        old = [urlsplit(url).hostname for url in flags.items("initial-advertise-peer-urls")[:1]]
        for name in filter(flags.value, ("advertise-client-urls", "initial-advertise-peer-urls")):
            endpoints = (Endpoint.parse(name, url) for url in flags.items(name))
            urls = ",".join(str(replace(one, host=address) if one.host in old else one) for one in endpoints)
            flags = flags.without(name).plus([f"--{name}={urls}"])
    return replace(settings, flags=flags)


def config_file_of(unit: SystemdUnit) -> str:
    """Return the absolute path of the configuration file that the unit's server reads, or ""."""
    path = find_config_file(Flags(unit.flags).value("config-file"), unit.environment)
    return os.path.join(unit.working_directory, path) if path else ""


def lasting_flags(unit: SystemdUnit) -> Flags:
    """Return the unit's flags without those of a first start or an earlier recovery."""
    return Flags(unit.flags).without(*ONE_TIME_FLAGS)


def server_config(unit: SystemdUnit, flags: Iterable[str]) -> ServerConfig:
    """Return the validated configuration that the unit's server would load from ``flags``. Raises InvalidSetting.

    This process changes to the unit's working directory, so that relative paths resolve as they do for the server.
    """
    from dqlite_py.lib.config.settings_file import read_config_file  # it needs PyYAML

    os.chdir(unit.working_directory)
    given, path = Flags(flags).as_mapping(), config_file_of(unit)
    return load(given, unit.environment, read_config_file(path) if path else {})


def installed_identity(settings: Settings) -> Identity:
    """Return the ids of the service's cluster and member. Raises StartRefused and OSError."""
    return read_identity(settings.data_directory)


def backup_destinations(settings: Settings) -> tuple[str, ...]:
    """Return the directory or bucket of the backups, and then any mirror. ``settings`` must be effective ones."""
    return (settings.backup_directory, *settings.flags.values("snapshot-mirror"))


def member_urls(settings: Settings) -> list[str]:
    """Return the client URL of the local server, and then those that its records and settings name.

    No server needs to run. A URL may be outdated, so compare a response with ``installed_identity``.
    Where only a peer URL is known, the client port is assumed to be the same as on this machine.
    """
    local = urlsplit(settings.local_url)
    urls, peers = [settings.local_url], [url for _, url in settings.values.listed_peers]
    # Both records are hints, which their writers replace if they are damaged.
    with suppress(OSError, TypeError, ValueError):
        urls += map(str, json.loads((settings.layout.state / PROXY_CACHE_FILE).read_bytes()))
    with suppress(OSError, TypeError, ValueError, StartRefused):
        peers[:0] = other_peer_urls(settings)
    assumed = (f"{local.scheme}://{urlsplit(url).netloc.rpartition(':')[0]}:{local.port}" for url in peers)
    return list(dict.fromkeys([*urls, *settings.values.join_urls, *assumed]))


def not_installed(layout: Layout) -> StartRefused:
    """Return the error for a command that needs an installed service."""
    return StartRefused(reason=f"{layout.unit} is not installed; see `dqlite-py service install --help`")


def installed_layout(instance: str) -> Layout:
    """Return the layout of a service. Raises StartRefused unless it is installed."""
    layout = Layout.of(instance)
    if not is_installed(layout):
        raise not_installed(layout)
    return with_actual_unit(layout)


def with_actual_unit(layout: Layout) -> Layout:
    """A service without a record may have its unit in another directory than the default one."""
    actual = None if layout.unit_file.exists() else find_unit_file(layout.unit)
    return replace(layout, unit_directory=actual.parent) if actual else layout


def saved_flags(layout: Layout) -> Flags:
    """Return the saved flags. Those of a one-time restore are kept only until the member has data."""
    saved = read_flags(layout.flags_file)
    is_restored = has_member_data(str(layout.data)) and not saved.is_on("auto-restore")
    return saved.without(*RESTORE_FLAGS) if is_restored else saved


def readable_flags(layout: Layout) -> Flags:
    """Return the saved flags for a run that does not depend on them, and so must accept a damaged file."""
    try:
        return saved_flags(layout)
    except StartRefused as error:
        warn(error.reason)
        return Flags()


def installed_command(layout: Layout) -> tuple[Program | None, Flags]:
    """Return the program and the flags in the unit file that the installer wrote, without drop-ins."""
    words = parse_exec_start(read_text(layout.unit_file), read_variables(layout))
    if words[1:2] != ["server"]:  # it is missing or was edited, and the next installation replaces it
        return None, Flags()
    return Program(Path(words[0]).parent.parent), Flags(words[2:])


def installed_address(layout: Layout, *, with_moves: bool = True) -> str:
    """Return the address that the installer chose, or the one to which the server has moved since; or ""."""
    flags, given = installed_command(layout)[1], Flags(read_text(layout.flags_file).splitlines())
    moved = followed_address(str(layout.data)) if with_moves and (not flags or flags.is_on("follow-address")) else ""
    names = [name for name in ("advertise-client-urls", "initial-advertise-peer-urls") if not given.only(name)]
    hosts = [urlsplit(url).hostname for name in names for url in flags.items(name)]
    hosts.append(read_record(layout.record_file).get("address"))
    # The record may have no address.
    if not given.only("initial-advertise-peer-urls", "initial-cluster", "config-file"):
        hosts += [urlsplit(url).hostname for url in last_peer_urls(str(layout.data))]
    return next(filter(None, (moved, *hosts)), "")
