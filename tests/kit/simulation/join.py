"""A member that joins a simulated cluster, with a disk that holds only the member list."""

from __future__ import annotations

from functools import partial

from dqlite_py.replica.contract import Member
from tests.kit.simulation.cluster import SimCluster, SimReplica


class JoiningReplica(SimReplica):
    """A simulated replica that takes the identity which the cluster assigned in ``record``."""

    def __init__(self, cluster: SimCluster, record: Member, members: tuple[Member, ...]) -> None:
        super().__init__(cluster, len(cluster.members) + 1)
        self.number = record.id
        self.prepare_to_join(members)


def peer_url(ordinal: int) -> str:
    return f"http://n{ordinal}:2380"


async def join(
    cluster: SimCluster, through: SimReplica, kind: type[JoiningReplica] = JoiningReplica, *, read_replica: bool = False
) -> JoiningReplica:
    """Add a learner through a member and start it; it is the cluster's newest member."""
    ordinal = len(cluster.members) + 1
    add = through.replica.add_read_replica if read_replica else partial(through.replica.add_member, is_learner=True)
    record = await add([peer_url(ordinal)], name=f"n{ordinal}", token_id="token")
    joiner = kind(cluster, record, tuple(through.replica.members()))
    cluster.members.append(joiner)
    await joiner.start()
    return joiner
