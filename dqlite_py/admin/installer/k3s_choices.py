"""The migration, token and settings that ``--k3s`` chooses from the facts. This module is pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from dqlite_py.admin.installer.arguments import NO_VIRTUAL_IP
from dqlite_py.admin.installer.credentials import split_token
from dqlite_py.admin.installer.facts import Facts
from dqlite_py.admin.installer.k3s.configuration import Datastore, K3s, Rank, derived_secret, secret_of
from dqlite_py.admin.installer.k3s.migration import UNDO_COMMAND, Migration
from dqlite_py.admin.installer.k3s.shared_settings import (
    PERMANENT,
    RECORD_COMMAND,
    VIRTUAL_IP,
    K3sState,
    default_lines,
    differences,
    inherited_settings,
    own_settings,
)
from dqlite_py.errors import StartRefused
from dqlite_py.etcd.kubernetes.keys import bootstrap_key

OLD_DATA_ADVICE: Final = (
    "this k3s is new, but the datastore holds an existing cluster, whose objects and certificates it takes over. To "
    "start over instead, run `k3s-uninstall.sh` and `dqlite-py service uninstall --data` on every server, which "
    "deletes all data, and then install with --cluster-init"
)


@dataclass(frozen=True, slots=True)
class K3sChoices:
    """The k3s server as it will be."""

    secret: str = field(repr=False)
    inherited: Mapping[str, str]
    record: Mapping[str, str] | None  # the cluster's record afterwards
    warnings: tuple[str, ...]


def migration_of(facts: Facts) -> Migration | None:
    """Return the migration that this run begins or continues."""
    if not (facts.k3s and facts.sets_up_k3s):
        return None
    k3s = facts.k3s.config
    if facts.unfinished_migration or k3s.datastore not in (Datastore.SQLITE, Datastore.ETCD):
        return facts.unfinished_migration
    return Migration(k3s.datastore, k3s.server_directory / "db", imports=not _joins(facts))


def choose_virtual_ip(facts: Facts) -> str:
    """Return the given virtual IP, or else the cluster's, or else this machine's; "" if there is none."""
    if given := facts.request.virtual_ip:
        return "" if given == NO_VIRTUAL_IP else given
    if facts.cluster.k3s and facts.cluster.k3s.record is not None:
        return facts.cluster.k3s.record.get(VIRTUAL_IP, "")
    is_new = facts.sets_up_k3s and not facts.service.has_data  # its drop-in may be left from another cluster
    return facts.k3s.config.virtual_ip if facts.k3s and not is_new else ""


def choose_k3s(facts: Facts, k3s: K3s, address: str) -> K3sChoices:
    """Return the choices. Raises StartRefused if the machine does not fit the cluster, as far as that is known."""
    state = facts.cluster.k3s or K3sState()
    try:
        secret, record = _secret(facts, k3s, state), _record(facts, k3s, state)
        inherited = inherited_settings(k3s, own_settings(k3s) if record is None else record)
        warnings = list(_compare(facts, k3s.with_drop_in(inherited), record, address))
    except StartRefused as error:
        if facts.has_new_k3s_on_old_data:
            raise StartRefused(reason=f"{error.reason}. Note that {OLD_DATA_ADVICE}") from None
        raise
    deleted = inherited.keys() & facts.service.own_k3s_names
    if names := ", ".join(sorted(deleted.intersection(PERMANENT))):
        warnings.append(
            f"k3s still runs with {names}, which a cluster cannot give up. Return that to its configuration"
        )
    if names := ", ".join(sorted(deleted.difference(PERMANENT))):
        warnings.append(
            f"k3s still runs with the cluster's {names}, which this machine's files no longer set. To remove that "
            f"from the cluster, run `{RECORD_COMMAND}`"
        )
    if facts.request.records_k3s_settings and (advice := _removal_advice(k3s, inherited)):
        warnings.append(f"the cluster keeps some settings, because {advice}")
    if secret_of(facts.host.environment.get("K3S_TOKEN", "")) not in ("", secret):
        why = f"{k3s.token_origin} sets another" if k3s.configured_secret() else "it does not fit the datastore"
        warnings.append(f"the token in K3S_TOKEN is not used, because {why}")
    return K3sChoices(secret, inherited, record, tuple(warnings))


def own_k3s_names(facts: Facts) -> list[str]:
    """Return the shared settings that the operator's files have, or have had while the cluster's record has them.

    Those on k3s's command line do not count, because k3s's script drops them by accident.
    """
    k3s = facts.k3s.config.without_drop_in() if facts.k3s else None
    in_files = {one.name for one in k3s.settings if one.rank is not Rank.FLAG} & {*own_settings(k3s)} if k3s else set()
    state, earlier = facts.cluster.k3s, {*facts.service.own_k3s_names} if facts.service.has_data else set()
    return sorted(in_files | (earlier & {*(state.record or ())} if state else earlier))


def recorded_form(k3s: K3s, virtual_ip: str) -> dict[str, str]:
    """Return the record of a cluster whose servers are all like this one. Own settings replace inherited ones."""
    return _with_virtual_ip(own_settings(k3s) | own_settings(k3s.without_drop_in()), virtual_ip)


def _with_virtual_ip(record: Mapping[str, str], virtual_ip: str) -> dict[str, str]:
    return {name: value for name, value in {**record, VIRTUAL_IP: virtual_ip}.items() if value}


def _joins(facts: Facts) -> bool:
    return bool(facts.settings.values.join_urls)


def _is_established(facts: Facts, k3s: K3s) -> bool:
    """Return whether this k3s has served its cluster before."""
    is_member = facts.service.has_data and not facts.service.is_joining
    return bool(migration_of(facts) or (is_member and k3s.stored_secret()))


def _secret(facts: Facts, k3s: K3s, state: K3sState) -> str:
    """Return the first known token that fits the datastore. k3s would ignore all but a configured one."""
    token, joined = split_token(facts.request.token)
    given = secret_of(facts.host.environment.get("K3S_TOKEN", ""))
    derived = [derived_secret(one) for one in (facts.service.token, token) if one]
    known = [given, k3s.stored_secret(), joined, *k3s.saved_secrets(), *derived]
    known += facts.service.k3s_secrets if state.bootstrap_keys else ()
    candidates = [k3s.configured_secret()] if k3s.configured_secret() else list(filter(None, known))
    migration = migration_of(facts) if facts.cluster.k3s else None
    if not state.bootstrap_keys and not migration:
        return [*candidates, ""][0]  # a new cluster has no token before its member is installed
    if migration and not k3s.configured_secret():  # the joined token would also fit another cluster's data
        candidates = [given, k3s.stored_secret(), *k3s.saved_secrets()]
    for secret in candidates:
        if secret and bootstrap_key(secret) in state.bootstrap_keys:
            return secret
    if migration:
        undo = f"Run `{UNDO_COMMAND}`, and migrate" if facts.unfinished_migration else "Migrate"
        reason = f"the datastore does not hold the data of this machine's k3s cluster. {undo} its first server first"
    elif k3s.configured_secret():
        reason = (
            f"the datastore holds a k3s cluster with another token than {k3s.token_origin} sets; correct or remove it"
        )
    elif facts.rebuilds:
        reason = (
            "the backup holds a k3s cluster with another token. Check that it is the right backup or timeline, and "
            "pass the --token that you have saved, or that cluster's k3s token in K3S_TOKEN"
        )
    else:
        reason = (
            "the datastore holds a k3s cluster with another token. Repeat the command with the --token that "
            "`dqlite-py service token` prints on a running server, or with that cluster's k3s token in K3S_TOKEN"
        )
    raise StartRefused(reason=reason)


def _record(facts: Facts, k3s: K3s, state: K3sState) -> Mapping[str, str] | None:
    """Return the record after this run. A new server never replaces the settings of a running cluster."""
    virtual_ip, is_established = choose_virtual_ip(facts), _is_established(facts, k3s)
    may_change = is_established or not _joins(facts)
    if facts.request.records_k3s_settings and not may_change:
        raise StartRefused(reason="--record-k3s-settings is for a server of the cluster; join without it")
    is_sole_founder = not (state.bootstrap_keys or _joins(facts) or facts.settings.listed_peer_urls)
    if facts.request.records_k3s_settings or is_sole_founder:
        own, recorded = own_settings(k3s.without_drop_in()), None if is_sole_founder else state.record
        # The drop-in may be older than the record.
        others = own_settings(k3s) if recorded is None else inherited_settings(k3s, recorded)
        # Before k3s's first start, every setting can still change.
        deleted = {*facts.service.own_k3s_names}.difference(() if is_sole_founder else PERMANENT)
        kept = {name: value for name, value in others.items() if name not in (*own, *deleted)}
        # A recording without a change is probably meant to remove a setting.
        if (record := _with_virtual_ip(kept | own, virtual_ip)) == recorded and (advice := _removal_advice(k3s, kept)):
            raise StartRefused(
                reason=f"there is nothing to record: the cluster already has this server's own settings, and {advice}. "
                "Otherwise omit --record-k3s-settings"
            )
        return record
    if state.record is None:
        return recorded_form(k3s, virtual_ip) if may_change or not state.bootstrap_keys else None
    if not may_change and state.record.get(VIRTUAL_IP, virtual_ip) != virtual_ip:
        raise StartRefused(reason=f"the cluster has the virtual IP {state.record[VIRTUAL_IP]}; omit --virtual-ip")
    return _with_virtual_ip(state.record, virtual_ip)


def _removal_advice(k3s: K3s, inherited: Mapping[str, str]) -> str:
    """Return how to remove the inherited settings, or "". Only its own server knows that one was deleted."""
    if not (defaults := default_lines(inherited)):
        return ""
    return (
        f"this server only inherits {', '.join(defaults)}. To remove one of those, run this command on the server from "
        f"whose files you deleted it, or add its default ({', '.join(defaults.values())}) to "
        f"{k3s.drop_in.parent.with_suffix('')} here and repeat the command"
    )


def _compare(facts: Facts, k3s: K3s, record: Mapping[str, str] | None, address: str) -> Iterator[str]:
    """Yield a warning for each difference, or raise StartRefused. A server that already runs is never refused."""
    if record is None:
        yield (
            "the cluster has not recorded k3s's settings, so give this machine the same ones yourself. To record "
            "them, upgrade dqlite-py on another server"
        )
        return
    found = differences(k3s, record, is_ipv6=":" in address)
    if not _is_established(facts, k3s) and (critical := [one.text for one in found if one.is_critical]):
        other = "" if _joins(facts) else ", or add --record-k3s-settings to replace the cluster's"
        raise StartRefused(
            reason=f"k3s's settings must be equal on all servers: {'; '.join(critical)}. Correct or remove this "
            f"machine's setting{other}"
        )
    yield from (f"k3s's {one.text}. Correct it, or make it the cluster's with `{RECORD_COMMAND}`" for one in found)
