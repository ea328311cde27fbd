"""The ``availability`` workload: each client repeats one kind of operation on one server."""

from __future__ import annotations

from collections.abc import Sequence

from jepsen.checkers.pauses import BOUND_S, PROBES, check_pauses
from jepsen.checkers.result import Result
from jepsen.history import Event, Operation
from jepsen.workloads.session import Session
from jepsen.workloads.set import Sets, add_element, read_set

TIMEOUT_S = BOUND_S + 1  # a shorter timeout would hide a request that hangs
LARGE_BYTES = 8192  # several packets
LARGE_INTERVAL_S = 0.2  # so that the values fit on a small disk


class Availability(Sets):
    """Sends small writes, large writes and linearizable reads of sets to every server."""

    name = "availability"

    def step(self, session: Session) -> None:
        servers = session.cluster.servers
        group, place = divmod(session.number, len(servers))
        node, probe = servers[place], PROBES[group % len(PROBES)]
        extra = {"probe": probe}
        if probe == "read":
            name = self.recent_set(session.random)
            call = read_set(name, timeout_s=TIMEOUT_S)
            session.perform("read", call, key=name, extra=extra, reads_only=True, node=node)
            return
        name, element = self.next_element()
        value = session.random.randbytes(LARGE_BYTES) if probe == "large write" else b""
        call = add_element(name, element, value, TIMEOUT_S)
        session.perform("add", call, key=name, value=element, extra=extra, node=node)
        if value:
            session.stopping.wait(LARGE_INTERVAL_S)

    def check(self, operations: Sequence[Operation], events: Sequence[Event]) -> list[Result]:
        return [*super().check(operations, events), check_pauses(operations, events)]
