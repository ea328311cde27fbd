"""What ``--k3s`` adds for a machine that takes the place of a lost one. This module needs installed packages."""

from __future__ import annotations

import os
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import compress
from pathlib import Path
from typing import Final

from dqlite_py import kubernetes
from dqlite_py.backup import storage
from dqlite_py.cli.installer import k3s_bootstrap, restore
from dqlite_py.cli.installer.choices import choose
from dqlite_py.cli.installer.credentials import split_token
from dqlite_py.cli.installer.dependencies import missing_extras
from dqlite_py.cli.installer.facts import Cluster, Facts
from dqlite_py.cli.installer.flags import name_of
from dqlite_py.cli.installer.k3s import K3s, is_true
from dqlite_py.cli.installer.k3s_state import RECORD_KEY, DatastoreClient, parse_record
from dqlite_py.cli.installer.shared_settings import K3sState
from dqlite_py.cli.installer.steps import say
from dqlite_py.cluster.enrollment import STATUS_REQUEST, EnrollmentFailed, send_request
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.config import load
from dqlite_py.kv import store
from dqlite_py.pb import rpc_pb2
from dqlite_py.server.restore_source import build_restore_source
from dqlite_py.system.address_choice import is_ip_address
from dqlite_py.system.escaping import printable

_API_SERVERS_PREFIX: Final = kubernetes.REGISTRY_PREFIX + b"masterleases/"  # each key ends in an address
_SERVER_LABEL: Final = b"node-role.kubernetes.io/control-plane"
_NODE_PASSWORD_FILE: Final = Path("/etc/rancher/node/password")
_MAX_PARALLEL_QUERIES: Final = 16


def read_backup(facts: Facts) -> Cluster:
    """Verify the backup in ``--restore``, and return the facts about its cluster. Raises StartRefused.

    A backup that needs a conversion or a missing package yields no facts. It is checked after its restore.
    """
    settings = choose(facts).settings
    path = settings.configured.value("restore")
    if missing_extras(settings, facts.host.optional_modules) or (os.path.isfile(path) and restore.foreign_format(path)):
        return Cluster()
    say(f"Checking {printable(path)}")
    os.environ.update(
        {key: os.environ.get(key, value) for key, value in settings.variables.items() if key[:4] == "AWS_"}
    )
    given = {name_of(word): word.partition("=")[2] for word in settings.configured.only("restore(-[a-z]+)?")}
    source = build_restore_source(
        load({**given, "cluster-init": True, "data-dir": str(settings.data_directory)}, {}, {}), path
    )
    # TMPDIR may be in memory, and the data's disk needs this space anyway.
    parent = str(next(filter(Path.is_dir, (settings.data_directory, *settings.data_directory.parents))))
    with storage.translate_os_errors(f"cannot write to {parent}"), source.open_snapshot(parent) as snapshot:
        snapshot.verify()
        with k3s_bootstrap.open_keyspace(snapshot, parent) as keyspace:
            keys = k3s_bootstrap.live_keys(keyspace, k3s_bootstrap.BOOTSTRAP_PREFIX)
            servers = k3s_bootstrap.live_keys(keyspace, _API_SERVERS_PREFIX)
            row = store.find_latest_key_row(keyspace, RECORD_KEY, store.UNBOUNDED_ID, with_value=True) if keys else None
    state = K3sState(
        frozenset(key.decode(errors="replace") for key in keys), parse_record(row.value or b"") if row else None
    )
    addresses = [key.removeprefix(_API_SERVERS_PREFIX).decode(errors="replace") for key in servers]
    return Cluster(k3s=state, running_old_servers=_running_servers(facts, addresses))


def _running_servers(facts: Facts, addresses: Sequence[str]) -> tuple[str, ...]:
    """Return the URLs, at these addresses, of members that have this machine's token."""
    if not (secret := split_token(facts.request.token)[0] or facts.service.token):
        return ()
    hosts = (f"[{one}]" if ":" in one else one for one in filter(is_ip_address, addresses))
    urls = [f"https://{host}:{facts.settings.port}" for host in hosts]
    with ThreadPoolExecutor(_MAX_PARALLEL_QUERIES) as pool:
        return tuple(compress(urls, pool.map(partial(_is_member, ClusterToken.parse(secret)), urls)))


def _is_member(token: ClusterToken, url: str) -> bool:
    try:
        return bool(send_request(url, token, STATUS_REQUEST)["cluster_id"])
    except EnrollmentFailed:
        return False


def take_over_node(client: DatastoreClient, k3s: K3s) -> None:
    """Let a new machine register under the name of a lost k3s server. Raises StartRefused.

    k3s would reject it for having another node password. The Node itself is kept, with its labels. An agent
    keeps its password, because only the names of servers are known to be free once this member has joined.
    """
    if _NODE_PASSWORD_FILE.exists() or is_true(k3s.value("with-node-id")):
        return
    name = (k3s.value("node-name") or os.uname().nodename).lower()
    read = rpc_pb2.RangeRequest(key=kubernetes.REGISTRY_PREFIX + f"minions/{name}".encode())
    (response,) = client.txn(rpc_pb2.TxnRequest(success=[rpc_pb2.RequestOp(request_range=read)])).responses
    if any(_SERVER_LABEL in node.value for node in response.response_range.kvs):
        key = kubernetes.REGISTRY_PREFIX + f"secrets/kube-system/{name}.node-password.k3s".encode()
        delete = rpc_pb2.DeleteRangeRequest(key=key)
        client.txn(rpc_pb2.TxnRequest(success=[rpc_pb2.RequestOp(request_delete_range=delete)]))
        say(f"This machine takes over the node {printable(name)} of a lost server.")
