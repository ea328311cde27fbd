"""The order of a recovery's steps. All effects go through ``Machine``, so a test can run them on a model.

Each procedure can be repeated after an interruption at any point, and raises StartRefused.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from typing import Protocol

from dqlite_py.admin.recovery import decisions
from dqlite_py.admin.recovery.decisions import (
    Announcement,
    Observation,
    Operation,
    OwnState,
    Peer,
    Progress,
    RejoinStep,
)
from dqlite_py.errors import StartRefused


class Machine(Protocol):
    """This machine's service and k3s, and its view of the other machines."""

    def state(self) -> OwnState:
        """Read the current state."""

    def save(self, progress: Progress) -> None:
        """Store the record durably."""

    def hold_service(self) -> None:
        """Stop the service, and prevent every start, also after a reboot. The record must exist."""

    def hold_k3s(self) -> None:
        """Stop k3s in the same way, if it uses this datastore."""

    def start_service(self) -> None:
        """Release the service, and wait until it is a working member."""

    def finish(self, progress: Progress) -> None:
        """Release k3s, start it if it was running, and delete the record."""

    def resume(self, progress: Progress) -> None:
        """Return both units to their state before the command, and delete the record."""

    def read_peers(self) -> Sequence[Peer]:
        """Return the other members. The service must be stopped."""

    def observe(self, peers: Sequence[Peer]) -> Sequence[Observation]:
        """Contact other members."""

    def announcing(self, announcement: Announcement) -> AbstractContextManager[None]:
        """Respond at the ports of the stopped service during a ``with`` block."""

    def wait(self, condition: str, advice: str = "") -> None:
        """Report what the command waits for, and pause briefly. Raises StartRefused after the timeout."""

    def rejoin_command(self, url: str = "") -> str:
        """Return the command that rejoins the server at ``url``, by default this one."""


class NewCluster(Protocol):
    """The change of this machine's data that creates the recovered cluster."""

    operation: Operation
    request: str

    def check(self, progress: Progress, /) -> None:
        """Find every obstacle that can be found while the service runs."""

    def prepare(self, progress: Progress, /) -> Announcement:
        """Complete the checks after the service has stopped."""

    def commit(self, progress: Progress, /) -> None:
        """Atomically give the data a new cluster id, unless the state of the other members forbids it."""

    def complete(self) -> None:
        """Do the work between the commit and the first start, if any is left."""


class Destination(Protocol):
    """The cluster that this machine rejoins."""

    def observe(self) -> Observation:
        """Contact the server that the operator has named."""

    def check(self, server: Observation) -> None:
        """Raise StartRefused if this machine cannot become a member."""

    def prepare_join(self) -> None:
        """Set the stopped service's data aside, so that its next start joins."""


def recover(machine: Machine, cluster: NewCluster) -> None:
    """Make this machine the only member of a new cluster, and start it."""
    own = machine.state()
    if own.progress and decisions.is_completion(own, cluster.operation, cluster.request):
        progress = own.progress
        _require_only_cluster(machine, progress)
        if own.is_held:
            machine.hold_k3s()
            cluster.complete()
    else:
        progress = _replace_cluster(machine, cluster, own)
    machine.start_service()
    # Between the announcement and the start, another command may have taken this machine for lost.
    _require_only_cluster(machine, progress)
    machine.finish(progress)


def _replace_cluster(machine: Machine, cluster: NewCluster, own: OwnState) -> Progress:
    progress = decisions.begin(own, cluster.operation, cluster.request)
    cluster.check(progress)
    machine.save(progress)
    with _undone_unless_committed(machine, own, progress):
        machine.hold_service()  # k3s keeps working through the other members
        peers = {peer.name: peer for peer in (*progress.peers, *machine.read_peers())}
        progress = replace(progress, peers=tuple(peers.values()))
        machine.save(progress)
        # Each command announces itself before it looks, so that of two commands at least one sees the other.
        with machine.announcing(cluster.prepare(progress)):
            _wait_for_peers(machine, progress)
            cluster.commit(progress)
            machine.hold_k3s()
            cluster.complete()
    return progress


@contextmanager
def _undone_unless_committed(machine: Machine, before: OwnState, progress: Progress) -> Iterator[None]:
    try:
        yield
    except (Exception, KeyboardInterrupt):
        if machine.state().has_replaced_data:
            raise
        if before.progress and decisions.must_stay_held(before):
            machine.save(before.progress)
        else:
            machine.resume(progress)
        raise


def _wait_for_peers(machine: Machine, progress: Progress) -> None:
    """Refuse a second recovery. For a restore, also wait until no other member runs."""
    own, is_first_look = machine.state(), True
    while True:
        others = machine.observe(progress.peers)
        if rival := decisions.find_rival(own, others, yields=is_first_look):
            raise _second_recovery(machine, rival)
        running = [one.name for one in others if one.is_listening]
        if not running or progress.operation is Operation.RESET:
            return
        machine.wait(", ".join(running), f"On each of these machines, run: {machine.rejoin_command()}")
        is_first_look = False


def _require_only_cluster(machine: Machine, progress: Progress) -> None:
    if rival := decisions.find_rival(machine.state(), machine.observe(progress.peers), yields=False):
        machine.hold_service()
        raise _second_recovery(machine, rival)


def _second_recovery(machine: Machine, rival: Observation) -> StartRefused:
    alternative = ""
    if rival.announcement:
        state = f"`service {rival.announcement.operation}` is running on {rival.name}"
    else:
        state = f"{rival.name} already belongs to the new cluster {rival.cluster_id:x}"
        alternative = f". To stop that cluster and give up its newer writes instead, add --replace {rival.cluster_id:x}"
    return StartRefused(
        reason=f"{state}, and only one machine may be reset or restored. On this one, run "
        f"`{machine.rejoin_command(rival.url)}`{alternative}"
    )


def rejoin(machine: Machine, destination: Destination) -> None:
    """Make this machine a new member of a cluster that was, or is being, reset or restored."""
    has_waited = False
    while True:
        own, server = machine.state(), destination.observe()
        step = decisions.next_rejoin_step(own, server, has_waited=has_waited)
        progress = decisions.begin(own, Operation.REJOIN)
        if step in (RejoinStep.HOLD, RejoinStep.JOIN):
            destination.check(server)
            machine.save(progress)
            machine.hold_k3s()  # first, so that it never reaches the new cluster through its proxy
            machine.hold_service()
        if step not in (RejoinStep.HOLD, RejoinStep.WAIT):
            break
        machine.wait(f"the recovered cluster at {server.url}", server.problem)
        has_waited = True
    if step is RejoinStep.RESUME:
        machine.resume(progress)
        raise StartRefused(reason=f"{server.url} was not recovered, and runs the old cluster. No data was changed")
    if step is RejoinStep.JOIN:
        destination.prepare_join()
    machine.start_service()
    machine.finish(progress)
