"""The record that keeps a cluster's first server from creating a second cluster on its old address.

A server that is started with ``--cluster-init``, or without any flag for joining, creates a cluster
whenever its data directory is empty. After its removal, no member dials it any more, and the
operator moves its data away. Such a server therefore records its cluster outside the data directory.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from random import SystemRandom
from typing import Final

from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import AuthenticationFailed, DqliteError, StartRefused
from dqlite_py.lib.config import ServerConfig
from dqlite_py.lib.seams import Disk, Network, replace_file
from dqlite_py.replica.contract import ReplicaPort
from dqlite_py.replica.peers.contract import PeerIdentity, TransportLimits
from dqlite_py.replica.peers.handshake import INCARNATION_BYTES, ConnectionEpoch, Handshaker
from dqlite_py.replica.peers.outbound import peer_url_to_address

log = logging.getLogger(__name__)

PROBE_TIMEOUT_S: Final = 4.0  # a lost SYN is retransmitted after 1 s and after 3 s


@dataclass(frozen=True, slots=True)
class FormerCluster:
    """The cluster to which the server of a data directory last belonged."""

    cluster_id: int
    member_id: int
    own_peer_urls: Sequence[str]
    other_members: Sequence[tuple[int, str]]  # an id and a peer URL
    is_removed: bool


def may_create_cluster_alone(config: ServerConfig) -> bool:
    """Return whether this server's settings create a cluster if its data directory is empty."""
    join = config.join
    return not (join.server or join.requires_existing_cluster or len(join.initial_cluster) > 1)


class FormerClusterFile:
    """The file that holds a ``FormerCluster``. All methods block.

    It is beside the data directory, or beside the symbolic link to it, which the operator may move
    away instead. If the server may not write there, it is in the state directory of its systemd
    service.
    """

    def __init__(self, config: ServerConfig, disk: Disk) -> None:
        self._config = config
        self._disk = disk
        parent, name = os.path.split(config.member.data_dir_link or config.member.data_dir)
        directories = (parent or ".", os.environ.get("STATE_DIRECTORY", "").partition(":")[0])
        self._paths = [os.path.join(each, f".{name}.cluster.json") for each in dict.fromkeys(directories) if each]

    @property
    def path(self) -> str | None:
        """The path of the file; None if there is none."""
        return next(filter(self._disk.exists, self._paths), None)

    def load(self) -> FormerCluster | None:
        """Return the record if it concerns this server's peer address. Raises StartRefused if it is unreadable."""
        if (path := self.path) is None:
            return None
        try:
            fields = json.loads(self._disk.read(path))
            former = FormerCluster(*(fields[name] for name in FormerCluster.__match_args__))
            return former if {*former.own_peer_urls} & {*self._config.member.advertise_peer_urls} else None
        except (OSError, ValueError, LookupError, TypeError) as error:
            raise StartRefused(
                reason=f"cannot read {path}, which records this server's former cluster ({error}). To create a new "
                "cluster, delete the file"
            ) from error

    def store(self, former: FormerCluster) -> None:
        """Write the record durably. Raises OSError if no place is writable."""
        content = json.dumps(asdict(former)).encode() + b"\n"
        for path in self._paths:
            try:
                replace_file(self._disk, path, content)
            except OSError:
                if path == self._paths[-1]:
                    raise
            else:
                return

    def delete(self) -> None:
        """Delete the record, because the server has entered another cluster. A failure is logged."""
        for path in filter(self._disk.exists, self._paths):
            try:
                self._disk.unlink(path)
            except OSError as error:
                log.warning("cannot delete an outdated file", extra={"path": path, "reason": str(error)})

    def refusal(self, former: FormerCluster) -> StartRefused:
        """Return the error for a server that must not create a cluster in place of ``former``."""
        member, join = f"{former.member_id:x}", "start it with --server URL --token TOKEN, and without --cluster-init"
        if former.is_removed:
            state = "which has removed it"
        else:
            state = "which is still running"
            join = f"run `dqlite-py member remove {member}` on another member if that is still listed. Then {join}"
        return StartRefused(
            reason=f"refusing to create a new cluster: this server was member {member} of cluster "
            f"{former.cluster_id:x}, {state}. To let it join again, {join}. To create a separate cluster at this "
            f"address, delete {self.path}"
        )


async def is_still_running(former: FormerCluster, network: Network, token: str) -> bool:
    """Return whether any other member of ``former`` responds as a member of that cluster.

    A member checks the cluster id before the token, so ``token`` may be empty. A member also
    recognizes the ids that its cluster had before a reset.
    """
    random = SystemRandom()
    secret = ClusterToken.parse(token).key if token else b""
    identity = PeerIdentity(former.cluster_id, former.member_id)
    handshaker = Handshaker(identity, secret, random, TransportLimits().max_handshake_frame_bytes)

    async def responds(member_id: int, url: str) -> bool:
        try:
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                stream = await network.connect(peer_url_to_address(url))
                try:
                    epoch = ConnectionEpoch(random.randbytes(INCARNATION_BYTES), 1)
                    await handshaker.initiate(stream, member_id, epoch)
                finally:
                    stream.close()
        except (OSError, DqliteError) as error:
            return isinstance(error, AuthenticationFailed)
        return True

    return any(await asyncio.gather(*(responds(*other) for other in former.other_members)))


class FormerClusterRecorder:
    """Keeps the record of a running server up to date, if its settings could create a cluster."""

    def __init__(self, config: ServerConfig, disk: Disk, replica: ReplicaPort) -> None:
        self.members_changed = asyncio.Event()
        self._config = config
        self._file = FormerClusterFile(config, disk)
        self._replica = replica
        self._lock = asyncio.Lock()
        self._has_warned = False

    async def run(self) -> None:
        """Record the member list now and after each change, until cancelled."""
        while True:
            self.members_changed.clear()
            await self.record(is_removed=False)
            await self.members_changed.wait()

    async def record(self, *, is_removed: bool) -> None:
        """Store the current member list, unless this server is alone. The first failure is logged."""
        own = self._replica
        others = [(one.id, url) for one in own.members() if one.id != own.member_id for url in one.peer_urls]
        if not (others and may_create_cluster_alone(self._config)):
            return
        former = FormerCluster(
            own.cluster_id, own.member_id, self._config.member.advertise_peer_urls, others, is_removed
        )
        try:
            async with self._lock:
                await asyncio.to_thread(self._store, former)
        except OSError as error:
            if not self._has_warned:
                remedy = "start this server with --server URL --token TOKEN, and without --cluster-init"
                event = "cannot write beside the data directory; without its data, this server may form a new cluster"
                log.warning(event, extra={"reason": str(error), "remedy": remedy})
            self._has_warned = True

    def _store(self, former: FormerCluster) -> None:
        """Write the record, unless it already says that this member was removed."""
        try:
            known = self._file.load()
        except StartRefused:
            known = None  # an unreadable record is replaced
        removal = former.cluster_id, former.member_id, True
        if known is None or (known.cluster_id, known.member_id, known.is_removed) != removal:
            self._file.store(former)
