"""Reads the facts from the machine, from k3s's configuration and from the cluster. It changes none of them."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import TypeVar

from dqlite_py.admin.installer import credentials, installed, k3s_script, k3s_setup, membership, restore
from dqlite_py.admin.installer.arguments import Request
from dqlite_py.admin.installer.dependencies import EXTRAS, find_modules
from dqlite_py.admin.installer.facts import Command, Facts, Host, K3sFacts, Service
from dqlite_py.admin.installer.flags import SOURCE_FLAGS, Flags
from dqlite_py.admin.installer.help_files import installed_shells
from dqlite_py.admin.installer.k3s import migration as k3s_migration
from dqlite_py.admin.installer.k3s.configuration import K3S_UNIT, Datastore, read_k3s, unit_drop_in
from dqlite_py.admin.installer.k3s.etcd_settings import read_etcd_files
from dqlite_py.admin.installer.k3s.shared_settings import VIRTUAL_IP
from dqlite_py.admin.installer.k3s_choices import migration_of
from dqlite_py.admin.installer.k3s_token import kept_secrets
from dqlite_py.admin.installer.layout import (
    FALLBACK_COMMAND_DIRECTORY,
    Layout,
    Program,
    has_systemd,
    read_record,
    require_root,
)
from dqlite_py.admin.installer.removal import is_systemd_running
from dqlite_py.admin.installer.service_unit import find_unit_file, read_command, systemctl
from dqlite_py.admin.installer.settings import Settings, resolve
from dqlite_py.admin.installer.steps import warn
from dqlite_py.admin.installer.virtual_ip import find_keepalived, is_virtual_ip_taken
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import DqliteError, StartRefused
from dqlite_py.lib.config.data_directory import default_snapshot_directory, has_member_data
from dqlite_py.lib.config.loading import read_token
from dqlite_py.lib.system.interfaces import read_network
from dqlite_py.lib.text_files import read_text

_T = TypeVar("_T")


def read_machine(command: Command, request: Request, program: Program, layout: Layout) -> Facts:
    """Return the facts that need no other machine. Raises StartRefused and InvalidSetting for a malformed file."""
    layout = _with_writable_commands(layout)
    if request.token_file:
        request = replace(request, token=read_token(request.token_file))
    if request.token and not request.is_dry_run:
        ClusterToken.parse(credentials.split_token(request.token)[0])
    previous = installed.saved_flags(layout)
    saved = request.applied_to(previous, is_new=command is Command.INSTALL and not has_member_data(str(layout.data)))
    # An unattended upgrade must not make a move permanent, which may last only as long as an interface is down.
    settings = resolve(layout, saved, installed.installed_address(layout, with_moves=command is not Command.UPGRADE))
    service = _read_service(settings, previous)
    if request.flags.only("restore") and service.has_data and not service.restored:
        is_restored = _unless_damaged("manifest", membership.has_parent_cluster, settings)
        service = replace(service, has_unknown_source=bool(is_restored))
    k3s = _read_k3s(request, layout, service)
    return Facts(command, request, program, settings, _read_host(request, program, settings), service, k3s)


def _with_writable_commands(layout: Layout) -> Layout:
    is_chosen = os.environ.get("INSTALL_DQLITE_PY_BIN_DIR") or layout.command_directory != Layout().command_directory
    if is_chosen or not _is_read_only(layout.command_directory):
        return layout
    return replace(layout, command_directory=FALLBACK_COMMAND_DIRECTORY)


def _is_read_only(directory: Path) -> bool:
    """Return whether root can neither write to ``directory`` nor create it. Other users cannot tell."""
    existing = next(filter(os.path.exists, (directory, *directory.parents)))
    return os.geteuid() == 0 and not (existing.is_dir() and os.access(existing, os.W_OK))


def _read_host(request: Request, program: Program, settings: Settings) -> Host:
    paths = list(filter(None, (*restore.local_sources(settings).values(), request.k3s_installer)))
    layout = settings.layout
    written = (layout.settings_directory, layout.state, layout.unit_directory, layout.command_directory)
    return Host(
        network=read_network(settings.values.join_urls),
        environment=dict(os.environ),
        has_systemd=has_systemd(),
        is_systemd_running=is_systemd_running(),
        has_terminal=bool(sys.stdin) and sys.stdin.isatty(),
        keepalived=find_keepalived(),
        shells=installed_shells(),
        is_bundle=program.is_bundle,
        optional_modules=find_modules(program, *(extra.module for extra in EXTRAS)),
        read_only_directories=frozenset(filter(_is_read_only, written)),
        unreadable_paths=frozenset(path for path in paths if not os.access(path, os.R_OK)),
        directories=frozenset(filter(os.path.isdir, paths)),
    )


def _read_service(settings: Settings, saved: Flags) -> Service:
    layout, has_data = settings.layout, settings.has_data
    records_peers = has_data and saved.is_on("cluster-init") and layout.record_file.exists()
    cluster_id = _unless_damaged("cluster ID", membership.own_cluster_id, settings) if has_data else 0
    peer_urls = _unless_damaged("list of peers", membership.other_peer_urls, settings) if records_peers else None
    record = read_record(layout.record_file)
    # If the record lacks this field, only the saved flags name the backup.
    restored = Flags(record.get("restored") or read_text(layout.flags_file).splitlines()).only(*SOURCE_FLAGS)
    return Service(
        saved=saved,
        has_unit=layout.unit_file.exists(),
        unit_flags=installed.installed_command(layout)[1] or Flags(record.get("following", ())),
        restored=restored,
        own_k3s_names=tuple(record.get("k3s_settings", ())),
        cluster_id=cluster_id or 0,
        is_identity_damaged=has_data and not cluster_id,
        token=_unless_damaged("current token", credentials.stored_token, settings) or "",
        first_token=_unless_damaged("token file", credentials.first_token, settings) or "",
        has_token_file=credentials.has_token_file(layout),
        peer_urls=None if peer_urls is None else tuple(peer_urls),
        foreign_files=_foreign_files(layout) if layout.instance else (),
        has_k3s=not layout.instance and unit_drop_in(layout).exists(),
        is_joining=layout.join_marker.exists() and not (find_unit_file(K3S_UNIT) and _is_k3s_ready()),
        was_removed_with_package=layout.reinstall_marker.exists(),
        k3s_secrets=kept_secrets(layout),
    )


def _unless_damaged(what: str, read: Callable[[Settings], _T], settings: Settings) -> _T | None:
    """Damage must not block the upgrade or the new setting that repairs it."""
    try:
        return read(settings)
    except (DqliteError, OSError, TypeError, ValueError):
        warn(f"cannot read the {what} of {settings.layout.unit}; if the server fails to start, its log has the remedy")
        return None


def _foreign_files(layout: Layout) -> tuple[str, ...]:
    foreign = [layout.unit_file] if layout.unit_file.exists() and not layout.record_file.exists() else []
    if not layout.settings_directory.exists():  # every run creates it first
        own = (layout.data.name, default_snapshot_directory(layout.data.name), "lost+found")
        foreign += [path for path in layout.state.glob("*") if path.name not in own]
    return tuple(map(str, foreign))


def _read_k3s(request: Request, layout: Layout, service: Service) -> K3sFacts | None:
    if not (request.k3s or k3s_migration.unfinished_migration(layout)):
        try:
            return K3sFacts(read_k3s()) if service.has_k3s else None
        except (StartRefused, OSError) as error:  # this must not block an upgrade of the datastore
            warn(f"cannot read k3s's configuration, so its files are not updated: {error}")
            return None
    if has_unit := bool(find_unit_file(K3S_UNIT)):
        require_root()  # even a dry run must read k3s's files
    untried, flags = k3s_script.untried_flags_file(layout), os.environ.get("INSTALL_K3S_EXEC", "")
    is_corrected = bool(request.flags or flags) and untried.exists() and read_text(untried) != flags
    must_install = not has_unit or k3s_script.script_copy(layout).exists() or (is_corrected and not _is_k3s_ready())
    config = read_k3s(before_installer=must_install)
    retired = k3s_migration.Migration(Datastore.ETCD, config.server_directory / "db", imports=True).retired_etcd
    has_variables = any(name.startswith(("K3S_", "INSTALL_K3S_")) for name in os.environ)
    is_read = not must_install and (has_variables or config.datastore in (Datastore.SQLITE, Datastore.ETCD))
    command, variables = read_command(K3S_UNIT) if is_read else ([], {})
    return K3sFacts(
        config,
        is_untried=untried.exists(),
        release=k3s_script.installed_release(config) if os.environ.get(k3s_script.VERSION) else "",
        command=tuple(command),
        variables=variables,
        has_agent=bool(find_unit_file("k3s-agent.service")),
        must_install=must_install,
        migration=k3s_migration.load_migration(layout),
        has_retired_etcd=os.path.exists(retired),
        etcd_files=read_etcd_files(config),
    )


def _is_k3s_ready() -> bool:
    """k3s may have completed its first start after the installer was interrupted."""
    return systemctl("show", "--property=ActiveState", "--value", K3S_UNIT).strip() == "active"


def with_own_member(facts: Facts) -> Facts:
    """Return the facts with those that this machine's member provides, for a dry run."""
    if not (facts.sets_up_k3s and facts.service.has_data):
        return facts
    from dqlite_py.admin.installer.cluster_facts import with_local_state  # it needs installed packages

    return replace(facts, cluster=with_local_state(facts, facts.cluster))


def with_cluster(facts: Facts) -> Facts:
    """Return the facts with those that other machines provide."""
    from dqlite_py.admin.installer.cluster_facts import read_cluster  # it needs installed packages

    facts = replace(facts, cluster=read_cluster(facts), is_cluster_read=True)
    if not (facts.k3s and facts.sets_up_k3s):
        return facts
    migration, k3s, state = migration_of(facts), facts.k3s.config, facts.cluster.k3s
    # A joining machine cannot tell its own cluster from a stranger before it has read the record.
    is_unknown = state is None and bool(facts.settings.values.join_urls or facts.settings.listed_peer_urls)
    is_new = facts.request.virtual_ip not in ("", ((state and state.record) or {}).get(VIRTUAL_IP)) and not is_unknown
    is_taken = is_new and is_virtual_ip_taken(
        facts.request.virtual_ip, facts.host.network, api_url=k3s.api_url, k3s_server_directory=k3s.server_directory
    )
    running = k3s_migration.running_etcd_urls(migration) if migration and not facts.k3s.has_retired_etcd else ()
    return replace(facts, k3s=replace(facts.k3s, running_etcd_urls=running, is_virtual_ip_taken=is_taken))


def with_running_member(facts: Facts, settings: Settings) -> Facts:
    """Return the facts with the member's token, the installed k3s, and k3s's state in the datastore."""
    assert facts.k3s is not None
    config = read_k3s()
    release = k3s_script.installed_release(config) if facts.cluster.k3s_release else ""
    return replace(
        facts,
        service=replace(facts.service, token=credentials.stored_token(settings)),
        k3s=replace(facts.k3s, config=config, release=release, migration=k3s_migration.load_migration(settings.layout)),
        cluster=replace(facts.cluster, k3s=k3s_setup.local_client(settings).read_state()),
    )
