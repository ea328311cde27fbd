"""Finds an installed service and its settings. This module only reads."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from urllib.parse import urlsplit

from dqlite_py.cli.installer.flags import RESTORE_FLAGS, Flags, read_flags, read_text
from dqlite_py.cli.installer.layout import Layout, Program, has_systemd, read_record
from dqlite_py.cli.installer.settings import Settings, read_variables, resolve
from dqlite_py.cli.installer.steps import warn
from dqlite_py.cli.service_unit import find_unit_file, parse_exec_start
from dqlite_py.config.data_directory import followed_address, has_member_data, last_peer_urls
from dqlite_py.errors import StartRefused


def is_installed(layout: Layout) -> bool:
    """Return whether a service exists, or has only been removed together with the package."""
    has_unit = layout.unit_file.exists() or find_unit_file(layout.unit) or not has_systemd()
    return layout.flags_file.exists() and bool(has_unit or layout.reinstall_marker.exists())


def installed_settings(layout: Layout) -> Settings:
    """Return the settings of a service that has been installed."""
    if not layout.flags_file.exists():
        raise not_installed(layout)
    return resolve(layout, saved_flags(layout), installed_address(layout))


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
    """Releases before 0.4.0 did not record INSTALL_DQLITE_PY_SYSTEMD_DIR."""
    actual = None if layout.unit_file.exists() else find_unit_file(layout.unit)
    return replace(layout, unit_directory=actual.parent) if actual else layout


def saved_flags(layout: Layout) -> Flags:
    """Return the saved flags. Those of a one-time restore are kept only until the member has data."""
    saved = read_flags(layout.flags_file)
    is_restored = has_member_data(str(layout.data)) and not saved.is_on("auto-restore")
    return saved.without(RESTORE_FLAGS) if is_restored else saved


def readable_flags(layout: Layout) -> Flags:
    """Return the saved flags for a run that does not depend on them, and so must accept a damaged file."""
    try:
        return saved_flags(layout)
    except StartRefused as error:
        warn(error.reason)
        return Flags()


def installed_command(layout: Layout) -> tuple[Program | None, Flags]:
    """Return the program and the flags in the service's unit, unless it is missing or was edited beyond recognition."""
    try:
        words = parse_exec_start(read_text(layout.unit_file), read_variables(layout), layout.unit)
    except (StartRefused, ValueError):  # the next installation replaces it
        words = []
    return Program(Path(words[0]).parent.parent) if words else None, Flags(tuple(words[2:]))


def installed_address(layout: Layout, *, with_moves: bool = True) -> str:
    """Return the address that the installer chose, or the one to which the server has moved since; or ""."""
    flags, given = installed_command(layout)[1], Flags(tuple(read_text(layout.flags_file).splitlines()))
    moved = followed_address(str(layout.data)) if with_moves and (not flags or flags.is_on("follow-address")) else ""
    names = [name for name in ("advertise-client-urls", "initial-advertise-peer-urls") if not given.only(name)]
    hosts = [urlsplit(url).hostname for name in names for url in flags.items(name)]
    hosts.append(read_record(layout.record_file).get("address"))
    if not given.only("initial-advertise-peer-urls|initial-cluster|config-file"):  # 0.4.0 recorded no address
        hosts += [urlsplit(url).hostname for url in last_peer_urls(str(layout.data))]
    return next(filter(None, (moved, *hosts)), "")
