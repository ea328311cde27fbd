"""Proxies in front of slow members, each of which has the connections of a Kubernetes with many resource types."""

from __future__ import annotations

import asyncio
import os
import resource
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest
import uvloop

from harness.cgroups import CpuCgroup, NoCgroup
from harness.etcd_client import RpcFailed
from harness.ledger import ResourceLedger
from harness.provisioned import Machine, client, install, machines
from tests.kit.requirements import requires, unavailable
from tests.server.proxy.proxies import RunningProxy, proxy_of, put
from tests.server.proxy.watchers import KEY, Watchers

CORES = 0.25
CPU_WEIGHT = 1000  # that of the member's unit
CONNECTIONS = 1900
TIMEOUT_S = 400.0


@dataclass
class Server:
    proxy: RunningProxy
    log: Path
    cgroup: CpuCgroup
    member_id: int
    watchers: Watchers

    def departures(self) -> list[str]:
        return [line for line in self.log.read_text().splitlines() if "cannot serve" in line]


@contextmanager
def throttled(machine: Machine, ledger: ResourceLedger) -> Iterator[CpuCgroup]:
    try:
        cgroup = CpuCgroup(f"busy-{os.getpid()}-{machine.name}", CORES, ledger)
    except NoCgroup as error:
        requires(unavailable("cgroups", error))
    cgroup.set_weight(CPU_WEIGHT)
    (cgroup.path / "cgroup.procs").write_text(str(machine.server.pid))
    machine.server.launcher = cgroup.launcher
    yield cgroup


@pytest.fixture
def servers(tmp_path: Path) -> Iterator[list[Server]]:
    with closing(ResourceLedger.claim()) as ledger, machines(tmp_path, 3) as cluster, ExitStack() as stack:
        limits = _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))  # for the clients, and for the proxies that inherit it
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        for machine in cluster:
            words = [word for word in machine.server.command if not word.startswith("--election-timeout")]
            machine.server.command = [*words, "--watch-progress-notify-interval=5s"]
        install(cluster)
        found = []
        for number, machine in enumerate(cluster):
            log = machine.address.directory / "proxy.log"
            proxy = stack.enter_context(proxy_of(machine, log=stack.enter_context(log.open("wb")).fileno()))
            proxy.wait_until_known(*(other for other in cluster if other is not machine))
            with closing(client(machine, machine.certs)) as direct:
                member_id = put(direct)
            # The limit on connections applies to each address, and each API server has its own.
            watchers = Watchers(f"127.0.0.{2 + number}", proxy.port, machine.certs)
            found.append(Server(proxy, log, stack.enter_context(throttled(machine, ledger)), member_id, watchers))
        yield found


async def keep_writing(server: Server) -> None:
    """Write as Kubernetes' leader elections do, so that a member can fall behind."""
    with closing(server.proxy.client()) as writer:
        while True:
            with suppress(RpcFailed):
                await asyncio.to_thread(put, writer)
            await asyncio.sleep(0.5)


async def restart_a_follower(servers: list[Server]) -> None:
    with closing(servers[0].proxy.client()) as reader:
        leader_id = reader.status().leader
    restarted = next(server for server in servers if server.member_id != leader_id)
    machine, began_s = restarted.proxy.machine, time.monotonic()
    earlier = [len(server.departures()) for server in servers]
    throttled_periods = sum(server.cgroup.throttled_periods() for server in servers)

    async def wait_until(condition: Callable[[], bool], what: str, max_moving: int = CONNECTIONS) -> None:
        while True:
            departures = [line for one, n in zip(servers, earlier, strict=True) for line in one.departures()[n:]]
            assert departures[1:] == [], "only the restarted member's proxy may leave it"
            assert all(line.startswith(machine.url) for line in departures)
            moving = CONNECTIONS - restarted.watchers.by_member.total()
            assert moving <= max_moving, "too many connections move at once"
            if condition():
                print(f"{what} after {time.monotonic() - began_s:.0f} s")
                return
            assert time.monotonic() - began_s < TIMEOUT_S, f"{what}: {[one.watchers.by_member for one in servers]}"
            await asyncio.sleep(0.2)

    await asyncio.to_thread(machine.server.terminate)
    await asyncio.to_thread(machine.start)
    watchers = restarted.watchers
    await wait_until(lambda: watchers.created > CONNECTIONS == watchers.by_member.total(), "all watches are open")
    await wait_until(lambda: watchers.by_member[restarted.member_id] == CONNECTIONS, "all have returned", 500)
    with closing(restarted.proxy.client()) as writer:
        await asyncio.to_thread(writer.put, KEY, b"")
    await wait_until(lambda: all(one.watchers.events == CONNECTIONS for one in servers), "all watches have an event")
    assert [one.watchers.created for one in servers if one is not restarted] == [CONNECTIONS] * 2
    assert machine.server.pid in restarted.cgroup.pids()
    assert sum(server.cgroup.throttled_periods() for server in servers) - throttled_periods > 500
    print(f"departures before the restart: {earlier}")


@pytest.mark.long
@pytest.mark.process
def test_the_restart_of_a_follower_makes_no_proxy_leave_a_living_member(servers: list[Server]) -> None:
    async def run() -> None:
        writers = [asyncio.create_task(keep_writing(server)) for server in servers]
        try:
            async with asyncio.timeout(TIMEOUT_S):
                await asyncio.gather(*(server.watchers.open(CONNECTIONS) for server in servers))
            assert [one.watchers.by_member[one.member_id] for one in servers] == [CONNECTIONS] * 3
            await restart_a_follower(servers)
        finally:
            for task in writers:
                task.cancel()
            await asyncio.gather(*writers, *(server.watchers.close() for server in servers), return_exceptions=True)

    uvloop.run(run())
