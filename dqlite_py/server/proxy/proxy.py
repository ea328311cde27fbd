"""A TCP proxy that connects k3s to a member that can serve, preferably the local one.

TLS passes through: every member's certificate is valid for 127.0.0.1, and the member verifies k3s's
certificate. The main thread makes all decisions, and never waits for a disk or a member.

The proxy runs on every machine and is usually idle. To save memory, it imports neither asyncio,
logging nor dataclasses. It imports nothing after its start, because that would read the disk.
"""

from __future__ import annotations

import os
import select
import socket
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Final

from dqlite_py.lib.system.handoff import REPORT_INTERVAL_S, URGENT_REPORT_INTERVAL_S, Report
from dqlite_py.server.proxy.files import Log, ProxyFiles
from dqlite_py.server.proxy.handoff import MemberLink
from dqlite_py.server.proxy.probe import Observation, Probe
from dqlite_py.server.proxy.relay import Relay
from dqlite_py.server.proxy.routing import (
    BUSY_CPU_SHARE,
    CPU_SAMPLE_S,
    MAX_DRAINING,
    SILENCE_S,
    Health,
    Route,
    State,
    choose_route,
    is_drained,
    is_reachable,
    replacement_for,
)

TICK_S: Final = 0.05  # while members are probed
RETRY_INTERVAL_S: Final = 0.1
ROUTE_WAIT_S: Final = 1.0  # how long new connections wait for the first response to a probe
LISTEN_BACKLOG: Final = 1024
MAX_QUEUED_OBSERVATIONS: Final = 256
THREAD_STACK_BYTES: Final = 512 << 10  # the default of 8 MiB would exhaust a 32-bit address space


def _start_thread(run: Callable[[], None]) -> None:
    threading.Thread(target=run, daemon=True).start()


class Proxy:
    """Routes the connections of a listening socket. While the local member serves, it copies no bytes."""

    def __init__(self, listener: socket.socket | None, local_url: str, files: ProxyFiles, log: Log) -> None:
        self._listener = listener
        self._local_url = local_url
        self._files = files
        self._log = log
        self._events = select.epoll()
        self._link = MemberLink(self._events)
        self._next_link_s = 0.0
        self._cpu_sample: tuple[float, float] | None = None  # the time, and the silent local member's CPU time
        self._route = Route(local_url)
        self._reachable_at_s = time.monotonic()  # when the route last led to a reachable member
        self._members = {local_url: Health()}
        self._problems: dict[str, str] = {}  # by URL, for the log
        self._probes: dict[str, Probe] = {}
        self._observations: deque[Observation] = deque(maxlen=MAX_QUEUED_OBSERVATIONS)
        self._relays: list[Relay] = []
        if listener is not None:
            listener.setblocking(False)
            self._events.register(listener, select.EPOLLIN)

    def run(self) -> None:
        """Serve forever."""
        ready: set[int] = set()
        while True:
            try:
                self._iterate(ready)
            except (OSError, RuntimeError) as error:  # no file descriptor or thread is left
                self._log.write(f"cannot serve a connection: {error}")
                time.sleep(RETRY_INTERVAL_S)
            silent_in_s = self._members[self._local_url].failing_since_s - time.monotonic()
            timeout_s = TICK_S if self._probes else min(max(silent_in_s, TICK_S), SILENCE_S)
            ready = {descriptor for descriptor, _ in self._events.poll(timeout_s)}

    def _iterate(self, ready: set[int]) -> None:
        while self._observations:
            if (observation := self._observations.popleft()).url in self._probes:
                self._record(observation)
        self._follow_link(ready)
        now_s = time.monotonic()
        self._relays = [relay for relay in self._relays if not relay.is_finished]
        self._observe_work(now_s)
        self._update_route(now_s)
        self._move_connections(now_s)
        self._update_probes(now_s)
        if self._listener is not None and self._listener.fileno() in ready:
            self._accept(self._listener, now_s)

    def _follow_link(self, ready: set[int]) -> None:
        try:
            if report := self._link.handle_events(ready):
                self._record(Observation.of(self._local_url, report))
        except ConnectionError as error:
            self._record(Observation.failure(self._local_url, str(error)))
        # The member serves only one proxy, so a process that just maintains the cache leaves it alone.
        if self._listener is not None and not self._link.is_open and time.monotonic() >= self._next_link_s:
            self._next_link_s = time.monotonic() + RETRY_INTERVAL_S
            if self._link.try_open(self._files.link_address):
                self._members[self._local_url] = Health()
                self._record(Observation.of(self._local_url, Report("")))  # it is left if no report follows
                self._log.write("passing new connections to the local member while it can serve")

    def _record(self, observation: Observation) -> None:
        url, state, report, at_s = observation
        self._members[url] = self._members.get(url, Health(since_s=at_s)).after(state, at_s)
        self._problems[url] = report.problem
        # A member that cannot serve may have an outdated list.
        if report.own_urls and url == self._route.url and (state is State.READY or not self._files.urls):
            self._files.set_urls([*report.other_urls, *(() if url == self._local_url else report.own_urls)])

    def _observe_work(self, now_s: float) -> None:
        """Record which of the silent members still send data to k3s or, for the local one, use the CPU."""
        silent = {url for url, one in self._members.items() if one.state is State.READY and not one.can_serve(now_s)}
        if self._local_url not in silent:
            self._cpu_sample = None
        elif self._has_used_cpu(now_s):
            self._members[self._local_url] = self._members[self._local_url].after_work(now_s)
        for url in silent:
            received_at_s = [relay.received_at_s for relay in self._relays if relay.url == url]
            self._members[url] = self._members[url].after_work(max(received_at_s, default=0.0), len(received_at_s))

    def _has_used_cpu(self, now_s: float) -> bool:
        earlier = self._cpu_sample
        if earlier is not None and now_s - earlier[0] < CPU_SAMPLE_S:
            return False
        self._cpu_sample = now_s, (cpu_s := self._link.loop_cpu_s())
        return earlier is not None and cpu_s - earlier[1] > BUSY_CPU_SHARE * (now_s - earlier[0])

    def _update_route(self, now_s: float) -> None:
        old_url = self._route.url
        self._route = choose_route(self._route, self._members, now_s, has_relays=bool(self._relays))
        if is_reachable(self._route.url, self._members):
            self._reachable_at_s = now_s
        if self._route.url == old_url:
            return
        if self._route.url == self._local_url:
            self._log.write("returning to the local member")
        else:
            problem = self._problems.get(old_url) or "it does not respond"
            self._log.write(f"{old_url} cannot serve ({problem}); relaying connections to {self._route.url}")

    def _move_connections(self, now_s: float) -> None:
        used = {self._local_url, *(relay.url for relay in self._relays)} - {self._route.url}
        failed = {url for url in used if replacement_for(url, self._members, now_s)}
        if self._local_url in failed:
            self._link.disconnect_clients()
        target = self._members.get(self._route.url, Health())
        prefers_handoff = self._route.url == self._local_url and self._link.is_open
        draining = sum(relay.draining_since_s is not None for relay in self._relays)
        for relay in self._relays:
            # Earlier reports prove nothing: the route's member may have refused this very connection.
            can_move = target.is_confirmed_since(relay.opened_at_s, now_s)
            if relay.url in failed:
                relay.disconnect()
            elif not can_move or (relay.url == self._route.url and not prefers_handoff):
                relay.draining_since_s = None
            elif relay.draining_since_s is None:
                if draining < MAX_DRAINING:
                    relay.draining_since_s, draining = now_s, draining + 1
            elif is_drained(relay.draining_since_s, relay.active_at_s, now_s):
                relay.disconnect()

    def _update_probes(self, now_s: float) -> None:
        """Probe the members that are in use, and all others only while the route's member cannot serve."""
        is_urgent = not self._members.get(self._route.url, Health()).can_serve(now_s)
        urls = {self._local_url, self._route.url, *(relay.url for relay in self._relays)}
        if is_urgent:
            urls.update(self._files.urls)
        if self._link.is_open:
            urls.remove(self._local_url)
        for url in self._probes.keys() - urls:
            self._probes.pop(url).is_stopped = True
            if url != self._local_url:
                self._members.pop(url, None)
                self._problems.pop(url, None)
        for url in urls:
            if (probe := self._probes.get(url)) is None:
                probe = Probe(url, self._files, self._observations.append)
                _start_thread(probe.run)
                self._probes[url] = probe
            probe.interval_s = URGENT_REPORT_INTERVAL_S if is_urgent else REPORT_INTERVAL_S
            probe.draining_ports = [one.source_port for one in self._relays if one.url == url and one.draining_since_s]

    def _accept(self, listener: socket.socket, now_s: float) -> None:
        if not is_reachable(self._route.url, self._members) and now_s - self._reachable_at_s < ROUTE_WAIT_S:
            time.sleep(TICK_S)
            return
        try:
            client, _ = listener.accept()
        except (BlockingIOError, ConnectionAbortedError):
            return
        if self._route.url == self._local_url and self._link.try_hand_over(client):
            return
        # The route's member may have just stopped, and a member that refuses probes may still accept k3s.
        known = dict.fromkeys([self._route.url, self._local_url, *self._files.urls])
        with client:
            if urls := [url for url in known if self._members.get(url, Health()).state is not State.STRANGER]:
                relay = Relay(client.dup(), urls)
                _start_thread(relay.run)
                self._relays.append(relay)


def main(port: str, local_url: str, data_directory: str, cache: str) -> None:
    """Run the proxy on the loopback address. With port 0, run until standard input closes."""
    threading.stack_size(THREAD_STACK_BYTES)
    log = Log()
    files = ProxyFiles(data_directory, cache, os.environ.get("DQLITE_PY_CERT_DIR", "/etc/dqlite-py"), log)
    files.refresh()
    _start_thread(log.run)
    _start_thread(files.run)
    if int(port):
        with socket.create_server(("127.0.0.1", int(port)), backlog=LISTEN_BACKLOG) as listener:
            Proxy(listener, local_url, files, log).run()
    else:
        _start_thread(Proxy(None, local_url, files, log).run)
        sys.stdin.read()
