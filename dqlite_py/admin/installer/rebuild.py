"""What the installer does for a machine that takes the place of a lost one. This module needs installed packages."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from dqlite_py.admin.installer import restore
from dqlite_py.admin.installer.backup_continuation import BackupSource
from dqlite_py.admin.installer.choices import choose
from dqlite_py.admin.installer.credentials import split_token
from dqlite_py.admin.installer.facts import Cluster, Facts
from dqlite_py.admin.installer.flags import Flags, family
from dqlite_py.admin.installer.k3s.configuration import K3s, is_true
from dqlite_py.admin.installer.k3s.release import NODES_PREFIX, SERVER_LABEL, release_of_servers
from dqlite_py.admin.installer.k3s.shared_settings import K3sState
from dqlite_py.admin.installer.k3s.state import RECORD_KEY, DatastoreClient, parse_record
from dqlite_py.admin.installer.paths import backup_directories, new_data_directory, resolved
from dqlite_py.admin.installer.settings import Settings
from dqlite_py.admin.installer.steps import say, warn
from dqlite_py.backup.formats.inventory import BackupLister
from dqlite_py.backup.formats.snapshot_file import SnapshotOrigin, read_encrypted_manifest, read_summary
from dqlite_py.backup.formats.snapshot_keys import read_keys
from dqlite_py.backup.restore import rewind
from dqlite_py.backup.restore.new_cluster import RestoreSource
from dqlite_py.backup.restore.targets import RecoveryTarget, choose_timeline
from dqlite_py.backup.restore.time_input import describe_moment
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage.encryption import AgeIdentities, KeyRequired
from dqlite_py.cluster.lineage import store_lineage
from dqlite_py.cluster.machine_survey import survey_with_token
from dqlite_py.cluster.presence import Lineage
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import StartRefused
from dqlite_py.etcd import kubernetes
from dqlite_py.lib.config import load
from dqlite_py.lib.config.inheritance import s3_variables
from dqlite_py.lib.system.address_choice import is_ip_address
from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.lib.system.escaping import printable
from dqlite_py.pb import rpc_pb2
from dqlite_py.replica.journal.datadir import DataDir
from dqlite_py.server.restore_source import build_restore_source

_API_SERVERS_PREFIX: Final = kubernetes.prefix_of("masterleases")  # each key ends in an address
_NODE_PASSWORD_FILE: Final = Path("/etc/rancher/node/password")
_HEARTBEAT_WAIT_S: Final = 15.0  # a kubelet renews its Lease every 10 s


def read_source(facts: Facts) -> BackupSource:
    """Return the newest record of the backup settings in ``--restore``. Raises StartRefused.

    The file of another datastore has no record.
    """
    if (source := _open_source(facts)) is None:
        return BackupSource(is_import=True)
    paths, place = [source.path], os.path.dirname(source.path) if "://" in source.path else ""
    if rewind.is_destination(source.path):
        inventory = BackupLister(source.path, source.identities).list()
        snapshots = choose_timeline(inventory, source.target or RecoveryTarget()).snapshots
        paths = [one.file.path for one in reversed(snapshots) if not one.origin.stopped_member]
        place = "" if resolved(source.path) == resolved(backup_directories(facts.settings)[0]) else source.path
    # pyrage cannot derive the public key of an SSH key. The server's own check then asks for it.
    public_keys = tuple(str(key.to_public()) for key in source.identities.keys if hasattr(key, "to_public"))
    origin = _first_origin(paths, source.identities, _scratch_parent(facts.settings))
    recorded = Flags(origin.backup_flags) if origin and origin.backup_flags is not None else None
    return BackupSource(recorded, place, public_keys, is_import=bool(origin and not origin.cluster_id))


def _first_origin(paths: Sequence[str], identities: AgeIdentities, scratch: str) -> SnapshotOrigin | None:
    """Return the origin of the first usable snapshot. A restore to an earlier time may not need the newest one."""
    failures = []
    for path in paths:
        try:
            return _read_origin(path, identities, scratch)
        except storage.SnapshotRefused as error:
            if storage.is_io_failure(error):
                raise
            failures.append(error)
    for failure in failures:
        raise failure
    return None


def _read_origin(path: str, identities: AgeIdentities, scratch: str) -> SnapshotOrigin:
    """A sidecar lacks the record, so an encrypted snapshot is read in full."""
    with suppress(KeyRequired):
        if not (summary := read_summary(path)).is_encrypted:
            return summary.origin
    return read_encrypted_manifest(path, identities, scratch_dir=scratch).origin


def _open_source(facts: Facts) -> RestoreSource | None:
    """Return the source as the server will interpret it; None for the file of another datastore."""
    settings = (choices := choose(facts)).settings
    given = settings.configured.only(*family("restore*"), "data-dir", "snapshot-dir")
    flags = given.as_mapping() | {"data-dir": str(settings.data_directory)}
    for name in ("restore", "restore-identity"):  # a configuration file may have relative paths
        if flags.get(name) and os.path.exists(path := settings.layout.state / flags[name]):
            flags[name] = str(path)
    if os.path.isfile(flags["restore"]) and restore.foreign_format(flags["restore"]):
        return None
    os.environ.update(s3_variables({**settings.variables, **choices.proxy}))
    return build_restore_source(load({**flags, "cluster-init": True}, {}, {}), flags["restore"])


def _scratch_parent(settings: Settings) -> str:
    """TMPDIR may be in memory, and the data's disk needs this space anyway."""
    return str(next(filter(Path.is_dir, (settings.data_directory, *settings.data_directory.parents))))


def read_backup(facts: Facts) -> Cluster:
    """Verify the backup in ``--restore``, and return the facts about its cluster. Raises StartRefused.

    A backup that needs a conversion yields no facts. It is checked after its restore.
    """
    if (source := _open_source(facts)) is None:
        return Cluster()
    say(f"Checking {printable(path := source.path)}")
    if source.target and source.target.unix_s is not None:
        say(f"--restore-until means {describe_moment(source.target.unix_s)}")
    parent = _scratch_parent(facts.settings)
    with storage.translate_os_errors(f"cannot write to {parent}"), source.open_snapshot(parent) as snapshot:
        snapshot.verify(skips_keyspace=True)
        prefixes = (kubernetes.K3S_BOOTSTRAP_PREFIX, _API_SERVERS_PREFIX, RECORD_KEY, NODES_PREFIX)
        values = read_keys(snapshot, prefixes, parent)

    def keys_below(prefix: bytes) -> list[str]:
        return [key.decode(errors="replace") for key in values if key.startswith(prefix)]

    state = K3sState(frozenset(keys_below(kubernetes.K3S_BOOTSTRAP_PREFIX)), parse_record(values.get(RECORD_KEY, b"")))
    if not state.bootstrap_keys:
        warn(f"{printable(path)} has no data of k3s, which will create new certificates and keys")
    addresses = [key.rpartition("/")[2] for key in keys_below(_API_SERVERS_PREFIX)]
    hosts, port = [f"[{one}]" if ":" in one else one for one in filter(is_ip_address, addresses)], facts.settings.port
    running = _running_servers(facts, [f"https://{host}:{port}" for host in hosts])
    peer_urls = tuple(f"https://{host}:{port + 1}" for host in hosts)
    has_token = bool(facts.request.token or facts.service.token)  # a new one would be refused there for ever
    release = release_of_servers(value for key, value in values.items() if key.startswith(NODES_PREFIX))
    return Cluster(
        k3s=state, k3s_release=release, running_old_servers=running, old_peer_urls=peer_urls if has_token else ()
    )


def _running_servers(facts: Facts, urls: Sequence[str]) -> tuple[str, ...]:
    """Return those of ``urls`` at which a member with this machine's token runs."""
    if not (secret := split_token(facts.request.token)[0] or facts.service.token):
        return ()
    replies = survey_with_token(urls, ClusterToken.parse(secret))
    return tuple(one.url for one in replies if one.presence and one.presence.cluster_id)


def remember_old_servers(settings: Settings, peer_urls: tuple[str, ...]) -> None:
    """Make the rebuilt member watch the old servers' addresses, so that both sides notice if those return."""
    with new_data_directory(settings) as directory:
        store_lineage(DataDir(OsDisk(), str(directory), release=lambda: None), Lineage(urls=peer_urls))


def take_over_node(client: DatastoreClient, k3s: K3s) -> None:
    """Let a new machine register under the name of a lost k3s server. Raises StartRefused.

    k3s would reject it for having another node password. The Node itself is kept, with its labels. An agent
    keeps its password, because it may only be waiting for the servers to return.
    """
    if _NODE_PASSWORD_FILE.exists() or any(is_true(k3s.value(name)) for name in ("with-node-id", "disable-agent")):
        return
    name = (k3s.value("node-name") or os.uname().nodename).lower()
    password = kubernetes.key_of("secrets", f"{name}.node-password.k3s", "kube-system")
    node = kubernetes.parse_object(stored := _read(client, kubernetes.key_of("nodes", name)))
    if SERVER_LABEL.encode() not in (node.value if node else stored) or not _read(client, password):
        return
    say(f"Checking that the server that had the node name {printable(name)} is gone")
    lease = kubernetes.key_of("leases", name, "kube-node-lease")
    heartbeat = _read(client, lease)
    time.sleep(_HEARTBEAT_WAIT_S)
    if _read(client, lease) != heartbeat:
        raise StartRefused(
            reason=f"a running k3s server has the node name {printable(name)}; change this machine's host name, or set "
            "node-name in k3s's configuration"
        )
    delete = rpc_pb2.DeleteRangeRequest(key=password.encode())
    client.txn(rpc_pb2.TxnRequest(success=[rpc_pb2.RequestOp(request_delete_range=delete)]))


def _read(client: DatastoreClient, key: kubernetes.ObjectKey) -> bytes:
    read = rpc_pb2.RequestOp(request_range=rpc_pb2.RangeRequest(key=key.encode()))
    (response,) = client.txn(rpc_pb2.TxnRequest(success=[read])).responses
    return b"".join(one.value for one in response.response_range.kvs)
