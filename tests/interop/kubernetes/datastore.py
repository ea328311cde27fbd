"""A three-member datastore with TLS for Kubernetes: dqlite-py or the real etcd."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from pathlib import Path

from dqlite_py.pb import rpc_pb2 as rpc
from harness.mixed_versions import runs_as
from harness.pki import Authority
from harness.processes import Cluster, ServerProcess, eventually
from harness.products import (
    NEWER_ETCD,
    OLDER_ETCD,
    Address,
    Dqlite,
    Etcd,
    Options,
    Product,
    why_etcd_unavailable,
)
from harness.tls_servers import client_flags, credentials, peer_flags, under_https
from harness.toolchains import NotBuilt

STOP_TIMEOUT_S = 60.0
REJOIN_TIMEOUT_S = 60.0
PROGRESS = "--watch-progress-notify-interval=5s"
PROGRESS_IN_35 = "--experimental-watch-progress-notify-interval=5s"


class TlsProduct:
    """Wraps a product so that its clients and peers use mutual TLS."""

    def __init__(self, product: Product, ca: Authority) -> None:
        self._product = product
        self._ca = ca
        self.name = product.name
        self.starts_together = product.starts_together

    def command(self, own: Address, everyone: Sequence[Address], options: Options, secret: str) -> list[str]:
        pair = self._ca.issue(own.name)
        plain = self._product.command(own, everyone, options, secret)
        flags = [*client_flags(pair, self._ca), *peer_flags(pair, self._ca)]
        return [*under_https(plain), *flags]


class Datastore:
    """Members that are upgraded, replaced and killed while Kubernetes runs on them."""

    def __init__(self, product: Product, upgraded: Product, ca: Authority, folder: Path) -> None:
        self.name = upgraded.name
        is_35 = isinstance(product, Etcd) and product.version == OLDER_ETCD
        progress = PROGRESS_IN_35 if is_35 else PROGRESS
        self._upgraded = TlsProduct(upgraded, ca)
        self.cluster = Cluster(TlsProduct(product, ca), 3, options=Options(extra=(progress,)), directory=folder)
        self._client = ca.issue("client")
        self._ca = ca
        for member in self.cluster.members:
            member.credentials = credentials(ca, self._client)

    def apiserver_flags(self) -> list[str]:
        """Return the flags with which kube-apiserver connects to this datastore."""
        return [
            f"--etcd-servers={','.join(f'https://{at}' for at in self.cluster.endpoints)}",
            f"--etcd-cafile={self._ca.path}",
            f"--etcd-certfile={self._client.certificate}",
            f"--etcd-keyfile={self._client.key}",
        ]

    def upgrade(self, member: ServerProcess) -> None:
        """Restart a member as the newer version, and wait until it is ready."""
        member.terminate(STOP_TIMEOUT_S)
        runs_as(self.cluster, member, self._upgraded)
        member.start()

    def kill_leader(self) -> ServerProcess:
        """Kill the leader with SIGKILL and return it."""
        leader = self.cluster.wait_leader()
        leader.kill()
        return leader

    def replace(self, member: ServerProcess) -> None:
        """Remove a member, and let its machine join as a new member with an empty disk."""
        others = [one for one in self.cluster.members if one is not member]
        client = others[0].client
        everyone = client.members().members
        removal = rpc.MemberRemoveRequest(ID=_named(everyone, member.name))
        # etcd refuses until all have been connected for some seconds, in both directions.
        eventually(lambda: client.call(removal), "a member is let go", REJOIN_TIMEOUT_S)
        member.wait_exit(REJOIN_TIMEOUT_S)
        member.hang_up()
        shutil.rmtree(member.address.data_dir)
        if self._upgraded.starts_together:
            url = f"https://127.0.0.1:{member.address.peer_port}"
            request = rpc.MemberAddRequest(peerURLs=[url])
            eventually(lambda: client.call(request), "a new member is let in", REJOIN_TIMEOUT_S)
            member.command.append("--initial-cluster-state=existing")
        member.start()
        eventually(lambda: member.client.revision(), f"{member.name} votes", REJOIN_TIMEOUT_S)

    def memory_mb(self) -> float:
        """Return the largest resident memory of any member."""
        return max(_resident_kb(pid) for pid in self.cluster.pids().values()) / 1000


def _named(members: Sequence[rpc.Member], name: str) -> int:
    return next(one.ID for one in members if one.name == name)


def _resident_kb(pid: int) -> int:
    status = Path(f"/proc/{pid}/status").read_text()
    return int(next(line for line in status.splitlines() if line.startswith("VmRSS")).split()[1])


def dqlite_datastore(released: Product, ca: Authority, folder: Path) -> Datastore:
    """Return a dqlite-py datastore that starts as the release and upgrades to this version."""
    return Datastore(released, Dqlite(), ca, folder)


def newest_etcd(*, build: bool) -> Etcd:
    """Return the newest available real etcd; raise NotBuilt if there is none."""
    if not why_etcd_unavailable(NEWER_ETCD, build=build):
        return Etcd(NEWER_ETCD)
    if why := why_etcd_unavailable(OLDER_ETCD):
        raise NotBuilt(f"etcd-{OLDER_ETCD}", why)
    return Etcd(OLDER_ETCD)


def etcd_datastore(product: Etcd, ca: Authority, folder: Path) -> Datastore:
    """Return an etcd datastore, whose upgrade step is just a restart."""
    return Datastore(product, product, ca, folder)
