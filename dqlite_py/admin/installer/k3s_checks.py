"""The reasons to refuse ``--k3s``. This module is pure."""

from __future__ import annotations

from dqlite_py.admin.installer.choices import Activation, choose_activation
from dqlite_py.admin.installer.facts import Facts, K3sFacts
from dqlite_py.admin.installer.k3s.configuration import DATASTORE_KEYS, K3S_UNIT, Datastore, K3s, Rank, is_true
from dqlite_py.admin.installer.k3s.migration import EFFECT, UNDO_COMMAND, Migration
from dqlite_py.admin.installer.k3s_choices import K3sChoices, choose_k3s, choose_virtual_ip, migration_of
from dqlite_py.admin.installer.settings import Settings
from dqlite_py.admin.installer.virtual_ip import check_virtual_ip
from dqlite_py.errors import StartRefused


def check_k3s(facts: Facts) -> None:
    """Raise StartRefused unless the service and this machine's k3s can work together."""
    if choose_activation(facts) is not Activation.START:
        raise StartRefused(reason="--k3s starts the service and k3s; unset INSTALL_DQLITE_PY_SKIP_START and _ENABLE")
    _require_suitable_service(facts)
    if (path := facts.request.k3s_installer) in facts.host.unreadable_paths | facts.host.directories:
        raise StartRefused(reason=f"--k3s-installer: cannot read {path}")
    assert facts.k3s is not None
    _require_suitable_k3s(facts, facts.k3s)
    if facts.host.network.interface_with(address := facts.request.virtual_ip):  # the member would have no address left
        check_virtual_ip(address, "", facts.host.network, facts.host.keepalived, ())
    if migration := migration_of(facts):
        _check_migration(migration, facts, facts.k3s)


def check_fit(facts: Facts, settings: Settings) -> K3sChoices:
    """Return the choices for a k3s that fits the cluster, as far as that is known. Raises StartRefused otherwise."""
    assert facts.k3s is not None
    k3s, host = facts.k3s.config, facts.host
    if k3s.datastore is Datastore.EXTERNAL and not k3s.uses(settings.layout, [settings.client_url]):
        raise StartRefused(
            reason="k3s on this machine uses another external datastore. Import that data as docs/migration.md "
            "describes, remove datastore-endpoint from k3s's settings, and pass the snapshot with --restore"
        )
    choices = choose_k3s(facts, k3s, settings.address)
    is_certain = facts.request.virtual_ip or facts.cluster.k3s  # the cluster may have replaced this machine's
    if is_certain and (address := choose_virtual_ip(facts)):
        members, is_taken = facts.cluster.member_addresses, facts.k3s.is_virtual_ip_taken
        try:
            check_virtual_ip(address, settings.address, host.network, host.keepalived, members, is_taken=is_taken)
            _require_servable(address, k3s)
        except StartRefused as error:
            if facts.request.virtual_ip:
                raise
            raise StartRefused(
                reason=f"the cluster was set up with {error.reason}. The first server, or one that has joined, can "
                "change that with --virtual-ip ADDRESS or --virtual-ip none"
            ) from None
    return choices


def _require_servable(address: str, k3s: K3s) -> None:
    """Raise StartRefused if k3s would take the virtual IP as its own, or would not serve it."""
    obstacles = [
        f"k3s's {name} in {k3s.origin(name)} must be this machine's own address"
        for name in ("node-ip", "node-external-ip", "advertise-address")
        if address in k3s.items(name)
    ]
    if k3s.value("bind-address") not in ("", "0.0.0.0", "::"):  # noqa: S104
        obstacles.append(f"k3s would not listen on it; remove bind-address from {k3s.origin('bind-address')}")
    if address not in k3s.with_drop_in({"tls-san": address}).items("tls-san"):
        obstacles.append(f"a file after {k3s.drop_in} replaces the list tls-san; write 'tls-san+' there")
    for obstacle in obstacles:
        raise StartRefused(reason=f"--virtual-ip {address}: {obstacle}")


def _require_suitable_service(facts: Facts) -> None:
    settings = facts.settings
    obstacles = {
        "systemd": not facts.host.has_systemd,
        "the default service, and cannot be combined with --instance": bool(settings.layout.instance),
        "a server, and cannot be combined with --witness": settings.is_witness,
        "a voter, and cannot be combined with --replica": settings.values.is_replica,
        "the installer's certificates, and cannot be combined with http:// URLs, --cert-file or --auto-tls": (
            not settings.signs_certificates
        ),
    }
    for need, is_missing in obstacles.items():
        if is_missing:
            raise StartRefused(reason=f"--k3s needs {need}")


def _require_suitable_k3s(facts: Facts, local: K3sFacts) -> None:
    k3s, environment = local.config, facts.host.environment
    if not k3s.program and (local.has_agent or environment.get("K3S_URL")):
        raise StartRefused(
            reason="--k3s sets up a k3s server, but this machine has k3s-agent.service or K3S_URL is set"
        )
    if not k3s.program and environment.get("INSTALL_K3S_NAME"):
        raise StartRefused(reason=f"--k3s supports only the unit {K3S_UNIT}; unset INSTALL_K3S_NAME")
    if not k3s.program and k3s.datastore in (Datastore.SQLITE, Datastore.ETCD):
        raise StartRefused(
            reason=f"{k3s.server_directory} holds the data of a k3s server, but there is no {K3S_UNIT}; install k3s "
            "first, or move that directory away"
        )
    for name in ("disable-etcd", "disable-apiserver"):
        if is_true(k3s.value(name)):
            raise StartRefused(reason=f"k3s has the setting {name}, which works only with embedded etcd; remove it")
    if k3s.value("token-file") and not k3s.configured_secret():
        raise StartRefused(reason=f"{k3s.value('token-file')} is missing or empty, but {k3s.token_origin} names it")
    for setting in k3s.settings:
        if setting.name in DATASTORE_KEYS and setting.rank > Rank.DROP_IN:
            raise StartRefused(reason=f"{setting.name} in {setting.origin} would override {k3s.drop_in}; remove it")


def _check_migration(migration: Migration, facts: Facts, local: K3sFacts) -> None:
    found = f"k3s on this machine has data in {migration.source.value}"
    if migration.imports == bool(facts.settings.values.join_urls):
        raise StartRefused(
            reason=f"an unfinished migration was started with {'--cluster-init' if migration.imports else '--server'}; "
            f"repeat that command, or run `{UNDO_COMMAND}`"
        )
    if not facts.unfinished_migration and (obstacle := _find_obstacle(migration, facts, local)):
        raise StartRefused(reason=f"{found}, {obstacle}")
    if needs_consent(facts) and not facts.host.has_terminal:
        raise StartRefused(reason=f"{found}. To migrate it, repeat the command with --migrate. That {EFFECT}")
    if local.running_etcd_urls:  # with a quorum, they would go on as a second cluster
        raise StartRefused(
            reason=f"embedded etcd still runs at {', '.join(local.running_etcd_urls)}. Run `systemctl stop k3s` on "
            "every other server, and repeat this command"
        )


def needs_consent(facts: Facts) -> bool:
    """Return whether this run would begin a migration that the operator has not requested."""
    is_agreed = facts.unfinished_migration or facts.request.migrate or facts.request.is_dry_run
    return migration_of(facts) is not None and not is_agreed


def _find_obstacle(migration: Migration, facts: Facts, local: K3sFacts) -> str:
    settings = facts.settings
    if facts.service.has_data:
        return (
            f"and {settings.layout.unit} has data of its own. A migration needs a new datastore; if that data is not "
            "needed, delete it with `dqlite-py service uninstall --data`. To keep it and delete k3s's own data "
            "instead, run `k3s-uninstall.sh` and repeat this command"
        )
    if migration.source is Datastore.SQLITE and not migration.imports:
        return (
            "so it is a separate Kubernetes cluster and cannot join another. Uninstall k3s first, or migrate it "
            "with --cluster-init"
        )
    if settings.config_file or settings.flags.only("restore", "initial-cluster"):
        return "and a migration cannot be combined with --config-file, --restore or --initial-cluster"
    if migration.source is Datastore.ETCD and local.has_retired_etcd:
        return f"and {migration.retired_etcd} is left from an earlier migration; move it away"
    return ""
