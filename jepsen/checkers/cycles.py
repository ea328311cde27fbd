"""Dependency graphs of transactions, and the anomalies that their cycles represent.

An edge from A to B means that A must precede B. In a ``ww`` edge, B overwrote A's version. In a
``wr`` edge, B read it. In an ``rw`` edge, B overwrote what A read. ``process`` edges follow the
order of one client, and ``realtime`` edges follow real time. A history is strictly serializable
only if the graph has no cycle.

The anomalies have Adya's names, as in Elle. G0 is a cycle of ``ww`` edges, and G1c one of ``ww``
and ``wr`` edges. G-single has one ``rw`` edge, and G2-item has several. The suffix ``-process`` or
``-realtime`` means that such an edge is needed to close the cycle.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace

from jepsen.checkers.result import Result, describe
from jepsen.history import NEVER, Operation

WW = 1
WR = 2
RW = 4
PROCESS = 8
REALTIME = 16
EDGE_NAMES = {WW: "ww", WR: "wr", RW: "rw", PROCESS: "process", REALTIME: "realtime"}
LEVELS = ((0, ""), (PROCESS, "-process"), (PROCESS | REALTIME, "-realtime"))


@dataclass(frozen=True, slots=True)
class Cycle:
    """A cycle: the nodes in order, and the kind of the edge that leaves each."""

    name: str
    nodes: tuple[int, ...]
    kinds: tuple[int, ...]


class DependencyGraph:
    """A dependency graph. Nodes are indexes into a list of transactions; edges are bit masks."""

    def __init__(self, size: int) -> None:
        self.successors: list[dict[int, int]] = [{} for _ in range(size)]

    def add(self, earlier: int, later: int, kind: int) -> None:
        """Add an edge of the given kind from ``earlier`` to ``later``."""
        if earlier != later:
            edges = self.successors[earlier]
            edges[later] = edges.get(later, 0) | kind

    def add_realtime_edges(self, operations: Sequence[Operation]) -> None:
        """Add real-time edges, except those that follow from others by transitivity.

        Reads that may be stale get no real-time edges.
        """
        moments: list[tuple[int, bool, int]] = []
        for node, operation in enumerate(operations):
            if operation.serializable:
                continue
            moments.append((operation.start, False, node))
            if operation.end != NEVER:
                moments.append((operation.end, True, node))
        newest: set[int] = set()
        for _, ended, node in sorted(moments):
            if not ended:
                for earlier in newest:
                    self.add(earlier, node, REALTIME)
                continue
            start = operations[node].start
            newest = {each for each in newest if operations[each].end > start}
            newest.add(node)

    def add_process_edges(self, operations: Sequence[Operation]) -> None:
        """Add edges between the consecutive operations of each process, except stale reads."""
        last: dict[int, int] = {}
        for node, operation in enumerate(operations):
            if operation.serializable:
                continue
            before = last.get(operation.process)
            if before is not None:
                self.add(before, node, PROCESS)
            last[operation.process] = node

    def components(self, kinds: int, nodes: Iterable[int] | None = None) -> list[list[int]]:
        """Return the strongly connected components with more than one node (Tarjan's algorithm)."""
        among = None if nodes is None else set(nodes)
        index: dict[int, int] = {}
        low: dict[int, int] = {}
        stack: list[int] = []
        stacked: set[int] = set()
        components: list[list[int]] = []
        for root in range(len(self.successors)) if among is None else sorted(among):
            if root in index:
                continue
            work: list[tuple[int, Iterator[int]]] = []
            entered: int | None = root
            while entered is not None or work:
                if entered is not None:
                    index[entered] = low[entered] = len(index)
                    stack.append(entered)
                    stacked.add(entered)
                    work.append((entered, self._successors_of(entered, kinds, among)))
                node, successors = work[-1]
                entered = None
                for successor in successors:
                    if successor not in index:
                        entered = successor
                        break
                    if successor in stacked:
                        low[node] = min(low[node], index[successor])
                if entered is not None:
                    continue
                work.pop()
                if work:
                    parent = work[-1][0]
                    low[parent] = min(low[parent], low[node])
                if low[node] == index[node]:
                    component = _pop_component(stack, stacked, node)
                    if len(component) > 1:
                        components.append(component)
        return components

    def path(self, start: int, end: int, kinds: int, among: set[int]) -> list[int] | None:
        """Return the shortest path between two nodes, both included."""
        came: dict[int, int] = {start: start}
        queue = deque([start])
        while queue:
            node = queue.popleft()
            for successor in self._successors_of(node, kinds, among):
                if successor in came:
                    continue
                came[successor] = node
                if successor == end:
                    steps = [end]
                    while steps[-1] != start:
                        steps.append(came[steps[-1]])
                    return steps[::-1]
                queue.append(successor)
        return None

    def _successors_of(self, node: int, kinds: int, among: set[int] | None) -> Iterator[int]:
        for successor, kind in self.successors[node].items():
            if kind & kinds and (among is None or successor in among):
                yield successor


def _pop_component(stack: list[int], stacked: set[int], node: int) -> list[int]:
    component: list[int] = []
    while True:
        member = stack.pop()
        stacked.discard(member)
        component.append(member)
        if member == node:
            return component


def find_cycles(graph: DependencyGraph) -> list[Cycle]:
    """Return one cycle per kind of anomaly for each strongly connected component.

    Graphs with fewer kinds of edges are searched first, so a cycle's name has a suffix only if the
    cycle needs process or real-time edges.
    """
    cycles: list[Cycle] = []
    for component in graph.components(WW | WR | RW | PROCESS | REALTIME):
        named: set[str] = set()
        for extra, suffix in LEVELS:
            for cycle in list(_anomalies(graph, component, extra)):
                if cycle.name not in named:
                    named.add(cycle.name)
                    cycles.append(replace(cycle, name=cycle.name + suffix))
    return cycles


def _anomalies(graph: DependencyGraph, nodes: list[int], extra: int) -> Iterator[Cycle]:
    """Yield at most one G0, one G1c, and one G-single or G2-item cycle among ``nodes``."""
    for kinds, needed, name in ((WW, WW, "G0"), (WW | WR, WR, "G1c")):
        for part in graph.components(kinds | extra, nodes):
            cycle = _find_cycle_through(graph, part, needed, kinds | extra)
            if cycle is not None:
                yield _make_cycle(graph, name, cycle, kinds | extra, needed)
                break
    for part in graph.components(WW | WR | RW | extra, nodes):
        single = _find_cycle_through(graph, part, RW, WW | WR | extra)
        if single is not None:
            yield _make_cycle(graph, "G-single", single, WW | WR | extra, RW)
            break
        double = _find_cycle_through(graph, part, RW, WW | WR | RW | extra)
        if double is not None:
            yield _make_cycle(graph, "G2-item", double, WW | WR | RW | extra, RW)
            break


def _find_cycle_through(graph: DependencyGraph, part: list[int], needed: int, kinds: int) -> list[int] | None:
    """Return a cycle whose first edge is of kind ``needed``, and the others of ``kinds``."""
    among = set(part)
    for node in sorted(part):
        for successor, kind in graph.successors[node].items():
            if kind & needed and successor in among:
                back = graph.path(successor, node, kinds, among)
                if back is not None:
                    return [node, *back[:-1]]
    return None


def _make_cycle(graph: DependencyGraph, name: str, nodes: list[int], kinds: int, first: int) -> Cycle:
    chosen = []
    for place, node in enumerate(nodes):
        kind = graph.successors[node][nodes[(place + 1) % len(nodes)]]
        usable = kind & (first if place == 0 else kinds)
        chosen.append(usable & -usable)
    return Cycle(name, tuple(nodes), tuple(chosen))


def report_cycles(result: Result, graph: DependencyGraph, operations: Sequence[Operation]) -> None:
    """Add a violation to ``result`` for each anomaly in the dependency graph."""
    for cycle in find_cycles(graph):
        members = [operations[node] for node in cycle.nodes]
        steps = " ".join(
            f"{describe(member)} --{EDGE_NAMES[kind]}-->" for member, kind in zip(members, cycle.kinds, strict=True)
        )
        result.add(cycle.name, f"{steps} back to the first", *members)
