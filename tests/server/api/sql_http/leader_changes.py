"""Repeated transfers of the leadership in a running cluster."""

from __future__ import annotations

import random
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from harness.processes import Cluster


@contextmanager
def changing_leaders(cluster: Cluster, seed: int) -> Iterator[None]:
    stop, chance = threading.Event(), random.Random(seed)

    def move() -> None:
        while not stop.wait(chance.uniform(0.05, 0.3)):
            cluster.move_leader_to(chance.choice(cluster.members))

    with ThreadPoolExecutor(1) as pool:
        moving = pool.submit(move)
        try:
            yield
        finally:
            stop.set()
        moving.result()
