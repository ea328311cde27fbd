"""Mixed-version clusters, whose members switch between a release and this checkout.

The released server's source comes from its commit; see ``harness.released``.
"""

from __future__ import annotations

from harness import released
from harness.processes import Cluster, ServerProcess
from harness.products import TOKEN, Dqlite, EarlierDqlite, Product


def released_server(commit: str = released.PREVIOUS) -> Product:
    """Return the server of a release, one of ``released.COMMITS``."""
    return EarlierDqlite(released.source(commit))


def runs_as(cluster: Cluster, member: ServerProcess, product: Product) -> None:
    """Make a member run ``product`` from its next start on."""
    everyone = [one.address for one in cluster.members]
    member.command = product.command(member.address, everyone, cluster.options, TOKEN)


def restart_as(cluster: Cluster, member: ServerProcess, product: Product) -> None:
    """Stop a member cleanly, start ``product`` on its data, and wait until it is ready."""
    assert member.terminate() == 0
    runs_as(cluster, member, product)
    member.start()


def restart_all_as(cluster: Cluster, product: Product) -> None:
    """Stop all running members, start ``product`` on the data of every member, and wait for a leader."""
    for member in cluster.running():
        assert member.terminate() == 0
    for member in cluster.members:
        member.hang_up()
        runs_as(cluster, member, product)
    cluster.start()


CURRENT_SERVER = Dqlite()
