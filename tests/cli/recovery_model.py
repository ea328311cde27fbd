"""A model of machines on which the real recovery procedures run, one effect at a time."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

from dqlite_py.admin.recovery import procedures
from dqlite_py.admin.recovery.decisions import Announcement, Observation, Operation, OwnState, Peer, Progress
from dqlite_py.errors import StartRefused

MAX_WAITS = 40


class Killed(BaseException):
    """Ends a command without running its handlers for errors."""


@dataclass
class Unit:
    runs: bool = True
    is_held: bool = False

    def hold(self) -> None:
        self.runs, self.is_held = False, True

    def release(self, *, runs: bool) -> None:
        self.runs, self.is_held = runs, False


@dataclass
class Node:
    name: str
    cluster_id: int = 1
    former: set[int] = field(default_factory=set)
    service: Unit = field(default_factory=Unit)
    k3s: Unit = field(default_factory=Unit)
    is_on: bool = True
    server: str = ""  # through which an empty data directory joins
    progress: Progress | None = None
    announcement: Announcement | None = None
    command: Command | None = None

    @property
    def is_up(self) -> bool:
        return self.is_on and self.service.runs and bool(self.cluster_id)

    @property
    def is_busy(self) -> bool:
        return self.command is not None and not self.command.outcome

    def observation(self) -> Observation:
        is_listening = self.is_up or self.announcement is not None
        return Observation(self.name, self.name, is_listening, self.cluster_id * self.is_up, self.announcement)

    def boot(self) -> None:
        self.is_on = True
        for unit in (self.service, self.k3s):
            unit.runs = not unit.is_held


class World:
    """The machines, and the members of every cluster that has existed."""

    def __init__(self, size: int) -> None:
        self.nodes = {f"n{number}": Node(f"n{number}") for number in range(1, size + 1)}
        self.members = {1: set(self.nodes)}
        self.confirmed = {1}  # the clusters whose creation a command has reported

    def serving(self) -> set[int]:
        """Return the clusters that have a quorum."""
        up = [node.cluster_id for node in self.nodes.values() if node.is_up]
        return {one for one, names in self.members.items() if 2 * up.count(one) > len(names)}

    def others(self, node: Node) -> list[Node]:
        return [self.nodes[name] for name in sorted(self.members[node.cluster_id] - {node.name})]


class Command:
    """One run of a command. It is the ``Machine`` and the ``NewCluster`` of its procedure.

    Its thread runs only during ``step``, so a seed determines the order of all effects.
    """

    def __init__(self, world: World, node: Node, operation: Operation, argument: str = "") -> None:
        self.world, self.node, self.operation, self.request = world, node, operation, argument
        self.outcome: object = None  # "done" or an exception
        self.waits = 0
        self._fault: type[BaseException] | None = None
        self._may_run, self._has_paused = threading.Semaphore(0), threading.Semaphore(0)
        self._thread = threading.Thread(target=self._run, daemon=True)
        node.command = self
        self._thread.start()
        self._has_paused.acquire()

    def step(self, fault: type[BaseException] | None = None) -> None:
        """Perform the next effect, or raise ``fault`` in its place."""
        self._fault = fault
        self._may_run.release()
        self._has_paused.acquire()
        if self.outcome:
            self._thread.join()
        if isinstance(self.outcome, Exception) and not isinstance(self.outcome, StartRefused | OSError):
            raise self.outcome

    def _run(self) -> None:
        try:
            if self.operation is Operation.REJOIN:
                procedures.rejoin(self, _Destination(self.node, self.world.nodes[self.request], self._pause))
            else:
                procedures.recover(self, self)
            self.outcome = "done"
        except BaseException as error:
            self.outcome = error
        self._has_paused.release()

    def _pause(self) -> None:
        self._has_paused.release()
        self._may_run.acquire()
        if self._fault:
            raise self._fault

    def state(self) -> OwnState:
        self._pause()
        node = self.node
        former = node.former - {node.cluster_id}
        return OwnState(node.cluster_id, former, node.service.runs, node.k3s.runs, node.service.is_held, node.progress)

    def save(self, progress: Progress) -> None:
        self._pause()
        self.node.progress = progress

    def hold_service(self) -> None:
        self._pause()
        assert self.node.progress
        self.node.service.hold()

    def hold_k3s(self) -> None:
        self._pause()
        assert self.node.progress
        self.node.k3s.hold()

    def start_service(self) -> None:
        self._pause()
        node, world = self.node, self.world
        assert not node.announcement
        assert node.k3s.is_held, "k3s would keep the caches of the old cluster"
        node.service.release(runs=True)
        if not node.cluster_id:
            server = world.nodes[node.server]
            if (
                not (server.is_up and server.cluster_id in world.serving())
                or node.name in world.members[server.cluster_id]
            ):
                raise StartRefused(reason="cannot join")
            node.cluster_id = server.cluster_id
            world.members[node.cluster_id].add(node.name)

    def finish(self, progress: Progress) -> None:
        self._pause()
        if self.operation is not Operation.REJOIN:
            self.world.confirmed.add(self.node.cluster_id)
        self.node.k3s.release(runs=progress.was_k3s_running)
        self.node.progress = None

    def resume(self, progress: Progress) -> None:
        self._pause()
        self.node.service.release(runs=progress.was_running)
        self.node.k3s.release(runs=progress.was_k3s_running)
        self.node.progress = None

    def read_peers(self) -> Sequence[Peer]:
        assert not self.node.service.runs
        return [Peer(other.name, 0, (), ()) for other in self.world.others(self.node)]

    def observe(self, peers: Sequence[Peer]) -> Sequence[Observation]:
        found = []
        for peer in peers:
            self._pause()
            found.append(self.world.nodes[peer.name].observation())
        return found

    @contextmanager
    def announcing(self, announcement: Announcement) -> Iterator[None]:
        self._pause()
        self.node.announcement = announcement
        try:
            yield
        finally:
            self.node.announcement = None

    def wait(self, condition: str, advice: str = "") -> None:
        self._pause()
        self.waits += 1
        if self.waits > MAX_WAITS:
            raise StartRefused(reason=f"timeout: {condition} {advice}")

    def rejoin_command(self, url: str = "") -> str:
        return f"rejoin {url or self.node.name}"

    def check(self, _progress: Progress) -> None:
        if self.request == "damaged" or not self.node.cluster_id:
            raise StartRefused(reason="no usable data")

    def prepare(self, _progress: Progress) -> Announcement:
        return Announcement(self.operation)

    def commit(self, _progress: Progress) -> None:
        """Apply the rules of server/reset_safety.py."""
        node, world = self.node, self.world
        others = self.observe(self.read_peers())
        alive = [one for one in others if one.is_listening]
        may_reset = all(one.cluster_id == node.cluster_id for one in alive) and 2 * len(alive) < len(others)
        if not (may_reset if self.operation is Operation.RESET else not alive):
            raise StartRefused(reason="other members run")
        self._pause()
        node.former.add(node.cluster_id)
        node.cluster_id = len(world.members) + 1
        world.members[node.cluster_id] = {node.name}

    def complete(self) -> None:
        self._pause()
        assert not self.node.service.runs


@dataclass
class _Destination:
    node: Node
    server: Node
    pause: Callable[[], None]

    def observe(self) -> Observation:
        self.pause()
        return self.server.observation()

    def check(self, _server: Observation) -> None:
        self.pause()

    def prepare_join(self) -> None:
        self.pause()
        assert self.node.service.is_held
        self.node.former |= {self.node.cluster_id} - {0}
        self.node.cluster_id, self.node.server = 0, self.server.name
