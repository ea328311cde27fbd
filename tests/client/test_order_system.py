"""One order system, run on sqlite3, on the fake service, and on a cluster with failovers."""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from dqlite_py import client
from harness.processes import Cluster
from tests.client.order_system import PRODUCTS, STOCK, Shop, run
from tests.kit.fakes.sql import FakeSql

KILL_EVERY_S = 3.0
CLERKS = 4


def expected(directory: Path, seed: int, steps: int) -> tuple[list[bool], dict[str, Any]]:
    """Return the accepted steps and the final report of the order system on plain sqlite3."""
    connection = sqlite3.connect(directory / "plain.sqlite")
    shop = Shop(connection, sqlite3)
    shop.open()
    allowed = run(shop, seed, steps)
    report = shop.report()
    connection.close()
    assert {True, False} == set(allowed), "the steps should try the shop's rules too"
    return allowed, report


@pytest.mark.parametrize("seed", [1])
def test_the_fake_service_gives_the_results_of_sqlite3(service: FakeSql, tmp_path: Path, seed: int) -> None:
    connection = client.connect(service.url(f"shop{len(service.calls)}"))
    shop = Shop(connection, client)
    shop.open()
    for _ in range(5):
        service.fail_next("Transact.execute")
        service.fail_next("Transact.commit", done=True)
        service.fail_next("Transact.commit", done=False)
    allowed, report = expected(tmp_path, seed, steps=120)
    assert run(shop, seed, steps=120) == allowed
    assert shop.report() == report
    assert not service.faults
    assert shop.repeated == 0  # the driver retries transparently
    connection.close()


@contextmanager
def leaders_killed(cluster: Cluster) -> Iterator[list[str]]:
    """Kill and restart the leader every few seconds. Yield the list of killed members' names."""
    killed: list[str] = []
    over = threading.Event()

    def kill() -> None:
        while not over.wait(KILL_EVERY_S):
            leader = cluster.wait_leader()
            killed.append(leader.name)
            leader.kill()
            leader.start()

    with ThreadPoolExecutor(1) as pool:
        killing = pool.submit(kill)
        try:
            yield killed
        finally:
            over.set()
            killing.result()


@pytest.mark.process
@pytest.mark.long
@pytest.mark.parametrize("seed", [2])
def test_a_cluster_whose_leaders_are_killed_gives_the_results_of_sqlite3(tmp_path: Path, seed: int) -> None:
    allowed, report = expected(tmp_path, seed, steps=1500)
    with Cluster() as cluster:
        cluster.start()
        url = f"dqlite://{','.join(cluster.endpoints)}/shop?create=true"
        connection = client.connect(url)
        shop = Shop(connection, client)
        shop.open()
        with leaders_killed(cluster) as killed:
            assert run(shop, seed, steps=1500) == allowed
        assert shop.report() == report
        assert len(killed) > 2
        connection.close()


@pytest.mark.process
@pytest.mark.long
def test_concurrent_clerks_neither_lose_nor_duplicate_orders_while_leaders_are_killed() -> None:
    with Cluster() as cluster:
        cluster.start()
        url = f"dqlite://{','.join(cluster.endpoints)}/shop?create=true&isolation_level=SERIALIZABLE"
        first = client.connect(url)
        Shop(first, client).open()

        def serve(clerk: int) -> set[str]:
            """Order one cup at a time; return the references that were allowed."""
            connection = client.connect(url)
            shop = Shop(connection, client)

            def order(connection: Any, reference: str) -> None:
                insert = 'INSERT INTO "order" (reference, customer) VALUES (?, ?)'
                number = connection.execute(insert, (reference, f"clerk {clerk}")).lastrowid
                product = number % PRODUCTS + 1
                connection.execute("INSERT INTO line VALUES (?, ?, 1)", (number, product))

            names = [f"{clerk}.{number}" for number in range(PRODUCTS * STOCK // 2)]
            allowed = {name for name in names if shop.do(name, order)}
            connection.close()
            return allowed

        with leaders_killed(cluster) as killed, ThreadPoolExecutor(CLERKS) as pool:
            reported = set().union(*pool.map(serve, range(CLERKS)))
        orders = {name for (name,) in first.execute('SELECT reference FROM "order"')}
        assert orders == reported
        assert killed
        (left,) = first.execute("SELECT sum(stock) FROM product").fetchone()
        assert len(orders) + left == PRODUCTS * STOCK
        first.close()


@pytest.mark.process
@pytest.mark.long
def test_single_writes_happen_once_while_leaders_are_killed() -> None:
    """The table has no constraint that would refuse a duplicate row."""
    with Cluster() as cluster:
        cluster.start()
        url = f"dqlite://{','.join(cluster.endpoints)}/notes?create=true"
        first = client.connect(url)
        first.execute("CREATE TABLE note(text)")

        def write(clerk: int) -> tuple[set[str], set[str]]:
            """Return the texts that were certainly written, and those that certainly were not."""
            connection = client.connect(url)
            written, lost = set(), set()
            for number in range(400):
                text = f"{clerk}.{number}"
                try:
                    connection.execute("INSERT INTO note VALUES (?)", (text,))
                    connection.commit()
                    written.add(text)
                except client.TransactionLost:
                    connection.rollback()
                    lost.add(text)
                except client.OutcomeUnknown:
                    connection.rollback()
            connection.close()
            return written, lost

        with leaders_killed(cluster) as killed, ThreadPoolExecutor(CLERKS) as pool:
            reported = list(pool.map(write, range(CLERKS)))
        notes = [text for (text,) in first.execute("SELECT text FROM note")]
        assert len(notes) == len(set(notes))
        for written, lost in reported:
            assert written <= set(notes)
            assert not lost & set(notes)
        assert killed
        first.close()
