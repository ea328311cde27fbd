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
from dqlite_py.backup.snapshot_keys import read_keys
from dqlite_py.cli.installer import restore
from dqlite_py.cli.installer.choices import choose
from dqlite_py.cli.installer.credentials import split_token
from dqlite_py.cli.installer.dependencies import missing_extras
from dqlite_py.cli.installer.facts import Cluster, Facts
from dqlite_py.cli.installer.flags import name_of
from dqlite_py.cli.installer.k3s import K3s, is_true
from dqlite_py.cli.installer.k3s_state import RECORD_KEY, DatastoreClient, parse_record
from dqlite_py.cli.installer.shared_settings import K3sState
from dqlite_py.cli.installer.steps import say, warn
from dqlite_py.cluster.enrollment import STATUS_REQUEST, EnrollmentFailed, send_request
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.config import load
from dqlite_py.pb import rpc_pb2
from dqlite_py.server.restore_source import build_restore_source
from dqlite_py.system.address_choice import is_ip_address
from dqlite_py.system.escaping import printable

_API_SERVERS_PREFIX: Final = kubernetes.prefix_of("masterleases")  # each key ends in an address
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
    for name, value in settings.variables.items():
        if name.startswith("AWS_"):
            os.environ.setdefault(name, value)
    flags = {name_of(word): word.partition("=")[2] for word in settings.configured.only("restore(-[a-z]+)?|data-dir")}
    source = build_restore_source(load({**flags, "cluster-init": True}, {}, {}), path)
    # TMPDIR may be in memory, and the data's disk needs this space anyway.
    parent = str(next(filter(Path.is_dir, (settings.data_directory, *settings.data_directory.parents))))
    with storage.translate_os_errors(f"cannot write to {parent}"), source.open_snapshot(parent) as snapshot:
        snapshot.verify()
        values = read_keys(snapshot, (kubernetes.K3S_BOOTSTRAP_PREFIX, _API_SERVERS_PREFIX, RECORD_KEY), parent)

    def keys_below(prefix: bytes) -> list[str]:
        return [key.decode(errors="replace") for key in values if key.startswith(prefix)]

    state = K3sState(frozenset(keys_below(kubernetes.K3S_BOOTSTRAP_PREFIX)), parse_record(values.get(RECORD_KEY, b"")))
    if not state.bootstrap_keys:
        warn(f"{printable(path)} has no data of k3s, which will create new certificates and keys")
    addresses = [key.rpartition("/")[2] for key in keys_below(_API_SERVERS_PREFIX)]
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
    read = rpc_pb2.RangeRequest(key=kubernetes.key_of("nodes", name).encode())
    (response,) = client.txn(rpc_pb2.TxnRequest(success=[rpc_pb2.RequestOp(request_range=read)])).responses
    if any(_SERVER_LABEL in node.value for node in response.response_range.kvs):
        key = kubernetes.key_of("secrets", f"{name}.node-password.k3s", "kube-system").encode()
        delete = rpc_pb2.DeleteRangeRequest(key=key)
        client.txn(rpc_pb2.TxnRequest(success=[rpc_pb2.RequestOp(request_delete_range=delete)]))
        say(f"This machine takes over the node {printable(name)} of a lost server.")
