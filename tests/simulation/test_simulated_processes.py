"""The models behind the lasting faults: suspended processes, waits for disks, and dropped packets."""

from __future__ import annotations

import asyncio

import pytest

from dqlite_py.lib.disk_activity import DiskActivity
from tests.kit.simulation.loop import run_virtual
from tests.kit.simulation.packet_network import Link, PacketNetwork
from tests.kit.simulation.process import ProcessWorkers, SimProcess


async def time_after_sleep() -> float:
    await asyncio.sleep(1.0)
    return asyncio.get_running_loop().time()


def test_a_suspension_delays_the_timers_of_only_that_process() -> None:
    async def main() -> list[float]:
        processes = SimProcess(), SimProcess()
        tasks = [process.spawn(time_after_sleep()) for process in processes]
        await asyncio.sleep(0.5)
        processes[0].suspend_until(5.0)
        return await asyncio.gather(*tasks)

    assert run_virtual(main) == [5.0, 1.0]


@pytest.mark.parametrize(("thread", "timer_s"), [("raft-log", 1.0), ("files", 1.0), ("loop", 3.0)])
def test_a_slow_sync_delays_only_the_thread_that_calls_it(thread: str, timer_s: float) -> None:
    async def main() -> list[float]:
        loop, process = asyncio.get_running_loop(), SimProcess()
        process.device.sync_s = 3.0

        async def sync() -> float:
            if thread == "loop":
                process.wait_for_disk("fdatasync")
            else:
                await (
                    ProcessWorkers(loop, 0, process, DiskActivity(loop.time))
                    .create_worker(thread)
                    .run(lambda: process.wait_for_disk("fdatasync"))
                )
            return process.time_s()

        return [*await asyncio.gather(process.spawn(time_after_sleep()), process.spawn(sync()))]

    assert run_virtual(main) == pytest.approx([timer_s, 3.0], abs=0.01)


def test_later_bytes_wait_until_a_dropped_packet_is_retransmitted_with_backoff() -> None:
    async def main() -> list[float]:
        loop, writes, arrivals_s = asyncio.get_running_loop(), (b"before", bytes(5000), b"after"), []
        network = PacketNetwork(loop, 0, {"a": SimProcess(), "b": SimProcess()})
        network.degrade("a", "b", Link(max_segment_bytes=1200))
        loop.call_later(2.0, network.heal)
        sender, receiver = network.pair("a", "b")
        for data in writes:
            sender.write(data)
        for data in writes:
            assert await receiver.read_exactly(len(data)) == data
            arrivals_s.append(loop.time())
        return arrivals_s

    assert run_virtual(main) == pytest.approx([0.0, 3.0, 3.0], abs=0.03)  # 0.2 + 0.4 + 0.8 + 1.6
