"""The reasons to refuse an installation. This module is pure, so a refusal changes nothing."""

from __future__ import annotations

import os
import shlex
from typing import Final
from urllib.parse import urlsplit

from dqlite_py.admin.installer import restore
from dqlite_py.admin.installer.choices import DEFAULT_BACKUPS, DEFAULT_HISTORY, Choices, choose
from dqlite_py.admin.installer.credentials import split_token
from dqlite_py.admin.installer.dependencies import missing_extras
from dqlite_py.admin.installer.facts import Command, Contact, Facts
from dqlite_py.admin.installer.flags import (
    CERTIFICATE_FLAGS,
    ROLE_FLAGS,
    SOURCE_FLAGS,
    config_line,
    either_form,
    name_of,
)
from dqlite_py.admin.installer.k3s.configuration import derived_secret
from dqlite_py.admin.installer.k3s.migration import UNFINISHED
from dqlite_py.admin.installer.k3s_checks import check_fit, check_k3s
from dqlite_py.errors import StartRefused
from dqlite_py.etcd.kubernetes.keys import bootstrap_key

_JOIN_FLAGS: Final = ("server", "config-file")


def check(facts: Facts) -> Choices:
    """Return the choices for an installation that may proceed. Raises StartRefused otherwise."""
    for name in facts.request.unset:
        if not facts.service.saved.only(*either_form(name)):
            raise StartRefused(reason=f"--unset {name}: {facts.settings.layout.flags_file} has no such flag")
    if facts.command is Command.INSTALL:
        _check_install(facts)
    elif facts.unfinished_migration:
        raise StartRefused(reason=UNFINISHED)
    elif facts.command is Command.SET:
        _check_set(facts)
    _check_directories(facts)
    _check_restore(facts)
    if facts.sets_up_k3s:
        check_k3s(facts)
    choices = choose(facts)
    for extra in missing_extras(choices.settings, facts.host.optional_modules) if facts.host.is_bundle else ():
        raise StartRefused(
            reason=f"{extra.purpose} need the package {extra.module}, which the build for this machine does not "
            "include; install from a checkout, or remove the setting"
        )
    _check_cluster(facts)
    if facts.sets_up_k3s:
        check_fit(facts, choices.settings)
    return choices


def _check_directories(facts: Facts) -> None:
    layout = facts.settings.layout
    remedies = {
        layout.settings_directory: "make it writable",
        layout.command_directory: "set INSTALL_DQLITE_PY_BIN_DIR to another directory for commands",
    }
    if facts.host.has_systemd:
        remedies[layout.unit_directory] = "set INSTALL_DQLITE_PY_SYSTEMD_DIR to another directory for units"
    if not facts.service.has_data:  # a failed data disk must not block an upgrade
        remedies[layout.state] = "make it writable"
    for directory, remedy in remedies.items():
        if directory in facts.host.read_only_directories:
            raise StartRefused(reason=f"cannot write to {directory}; {remedy}, and repeat the command")


def _check_restore(facts: Facts) -> None:
    """A member with data accepts only the repetition of the command that restored it."""
    if not facts.idle_restore_flags:
        for name, path in restore.local_sources(facts.settings).items():
            if path in facts.host.unreadable_paths:
                raise StartRefused(reason=f"--{name}: cannot read {path}")
        return
    given, earlier = facts.idle_restore_flags.only(*SOURCE_FLAGS), facts.service.restored
    is_other = {*map(os.path.normpath, given)} != {*map(os.path.normpath, earlier)}
    if given.value("restore") and is_other and not facts.service.has_unknown_source:
        origin, option = f", which came from {shlex.join(earlier)}" if earlier else "", facts.settings.layout.option
        raise StartRefused(
            reason=f"--restore would have no effect, because this member has data{origin}. Nothing was changed. To "
            f"roll its cluster back, run `dqlite-py service restore{option} {shlex.quote(given.value('restore'))}`. To "
            f"rebuild it, run `dqlite-py service uninstall{option} --data`, and "
            "repeat this command. If this member saves its backups in that place, name an earlier snapshot there, "
            "because the newest one has its present data. To keep the data, omit --restore"
        )


def _check_install(facts: Facts) -> None:
    settings, layout = facts.settings, facts.settings.layout
    for path in facts.service.foreign_files:  # the service would take them over
        raise StartRefused(reason=f"{path} exists, but is not from this installer; choose another --instance")
    if settings.config_file:
        _check_beside_config_file(facts)
    elif not settings.saved.only(*ROLE_FLAGS):
        raise StartRefused(
            reason="pass --cluster-init to create a cluster, or --server https://HOST:2379 --token TOKEN to join one"
        )
    joins = (settings.values.join_urls or settings.values.listed_peers) and not settings.values.creates_cluster
    if joins and settings.uses_token_file and not (facts.request.token or facts.service.has_token_file):
        raise StartRefused(
            reason=f"--token is required to join a cluster; `dqlite-py service token{layout.option}` prints it on a "
            "running server"
        )


def _check_beside_config_file(facts: Facts) -> None:
    """The server ignores flags beside a configuration file. Refuse those whose purpose the file misses."""
    settings, request = facts.settings, facts.request
    file, in_file = settings.config_file, settings.flags
    for name in map(name_of, request.flags.without(*CERTIFICATE_FLAGS, "config-file")):
        if not (in_file.only(name) or (name == "cluster-init" and not in_file.only("server"))):
            raise StartRefused(reason=f"--{name} has no effect together with --config-file; add it to {file}")
    if (request.token or request.token_file) and not settings.uses_token_file:
        raise StartRefused(
            reason=f"the token has no effect together with --config-file; add "
            f"'token-file: {settings.layout.token_file}' to {file}"
        )
    lines = [config_line(DEFAULT_BACKUPS)] if settings.values.schedule is None else []
    lines += [config_line(DEFAULT_HISTORY)] if settings.values.lacks_archive and not facts.service.has_k3s else []
    if request.k3s and lines:
        raise StartRefused(reason=f"--k3s takes backups; add {' and '.join(lines)} to {file}")


def _check_set(facts: Facts) -> None:
    request, settings, layout = facts.request, facts.settings, facts.settings.layout
    if not (request.flags or request.unset):
        raise StartRefused(reason=f"name a flag to change, or --unset NAME. The saved flags are in {layout.flags_file}")
    if settings.config_file and (ignored := request.flags.without(*CERTIFICATE_FLAGS, "config-file")):
        raise StartRefused(
            reason=f"the server takes all of its settings from {settings.config_file}; set {name_of(ignored[0])} "
            f"there, and run `dqlite-py service install{layout.option}`"
        )
    if not settings.config_file and not settings.saved.only(*ROLE_FLAGS):
        raise StartRefused(reason="the service needs one of --cluster-init, --server and --initial-cluster")


def _check_cluster(facts: Facts) -> None:
    """Raise StartRefused unless the service can be a member of the cluster that its flags and token name."""
    cluster, servers = facts.cluster, ",".join(facts.settings.values.join_urls)
    if urls := cluster.running_old_servers:
        raise StartRefused(
            reason=f"a cluster with this token runs at {', '.join(urls)}, where the backup's servers were, so a "
            f"rebuild would create a second one. To join it, pass --server {urls[0]} instead of --cluster-init and "
            "--restore. Otherwise turn those machines off"
        )
    if facts.service.has_data:
        if facts.is_asked_to_join and (facts.request.flags.only("initial-cluster") or not servers):
            _check_listed_peers(facts)
        elif facts.is_asked_to_join:
            _check_membership(facts, servers)
        if facts.is_cluster_read or not facts.is_asked_to_join:  # the token may be that of another cluster
            _check_token(facts)
    elif cluster.contact is Contact.REFUSED:
        option = facts.settings.layout.option
        raise StartRefused(reason=f"{cluster.detail}; `dqlite-py service token{option}` prints the token on a server")
    elif cluster.contact is Contact.UNREACHABLE and facts.sets_up_k3s:  # its settings would be unknown
        raise StartRefused(
            reason=f"cannot reach {servers}; start that server, check its firewall, or name another with --server URL"
        )


def _check_membership(facts: Facts, servers: str) -> None:
    cluster = facts.cluster
    has_joined_there = facts.service.saved.only(*_JOIN_FLAGS) == facts.settings.saved.only(*_JOIN_FLAGS)
    if cluster.contact is Contact.UNREACHABLE and not has_joined_there:
        raise StartRefused(
            reason=f"cannot reach {servers} to verify that this server's data belongs to that cluster; "
            "name a running server with --server URL"
        )
    if cluster.contact is Contact.REFUSED:
        raise StartRefused(reason=f"{cluster.detail}. {_describe_own_cluster(facts)}")
    if cluster.id not in (0, facts.service.cluster_id):
        raise StartRefused(reason=f"{servers} belongs to cluster {cluster.id:x}. {_describe_own_cluster(facts)}")
    if cluster.is_clone:
        raise StartRefused(
            reason="this machine's disk is a clone: another machine runs as the same member, so nothing was changed. "
            "To set this machine's data aside and make it a new member, run `dqlite-py service "
            f"rejoin{facts.settings.layout.option} --server {shlex.quote(servers)}`"
        )


def _check_listed_peers(facts: Facts) -> None:
    """Unknown URLs are no reason to refuse, because the members may have moved."""
    listed, known, cluster = facts.settings.listed_peer_urls, facts.service.peer_urls, facts.cluster
    if (
        not listed
        or known is None
        or {urlsplit(url).netloc for url in listed} & {urlsplit(url).netloc for url in known}
    ):
        return
    is_foreign = cluster.id or cluster.contact is Contact.REFUSED or not known
    if is_foreign and cluster.id != facts.service.cluster_id:
        raise StartRefused(reason=f"--initial-cluster lists only unknown servers. {_describe_own_cluster(facts)}")


def _check_token(facts: Facts) -> None:
    """A member keeps its token. Another one is useful only if it provides the token of a restored k3s."""
    (token, joined), service, state = split_token(facts.request.token), facts.service, facts.cluster.k3s
    if not service.token or token in ("", service.token, service.first_token):
        return
    fits_k3s = not state or state.bootstrap_keys & {*map(bootstrap_key, (joined, derived_secret(token)))}
    if not (facts.sets_up_k3s and fits_k3s):
        raise StartRefused(
            reason="the given token is not this member's; omit it, or change the member's with `dqlite-py token rotate`"
        )


def _describe_own_cluster(facts: Facts) -> str:
    settings = facts.settings
    own = "an unknown cluster" if facts.service.is_identity_damaged else f"cluster {facts.service.cluster_id:x}"
    return (
        f"This server is a member of {own}, and cannot join another with its data. If "
        f"its cluster was reset or restored, run `dqlite-py service rejoin{settings.layout.option} --server URL`. To "
        f"move it to another cluster, stop {settings.layout.unit}, move the contents of {settings.data_directory} "
        "away, and repeat this command"
    )
