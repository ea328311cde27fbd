"""Heavy load from etcd's Go client gets no error that etcd does not return, and loses no connection.

The quick tests have fixed expectations. With ``--long``, the full loads also run against etcd 3.7.
The clients connect to the two followers. ``pytest -s`` prints the results and the peak memory use.
"""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from harness.memory import peak_bytes
from harness.processes import Cluster
from harness.products import NEWER_ETCD, Dqlite, Etcd, Options, Product, etcd_binary
from harness.toolchains import go_program
from tests.interop.clients import INTEROP

pytestmark = [pytest.mark.process, pytest.mark.dqlite_only]

MAX_MEMORY_BYTES = 512_000_000
MB = 1_000_000
GAVE_UP = "the client gave up"
TIMED_OUT = "etcdserver: request timed out"  # a write that the killed leader may have received
STREAM_ENDED = "EOF"  # under short deadlines, the client occasionally reports this with etcd too
PATIENT = Options(heartbeat_ms=300, election_ms=3000)  # a busy machine must not cause an election


@dataclass(frozen=True)
class Load:
    """A scenario of ``goload``. With ``seconds``, ``count`` is the number of calls per second."""

    scenario: str
    count: int
    size: int = 0
    seconds: int = 0
    clients: int = 1

    def __str__(self) -> str:
        return f"{self.scenario}-{self.count}x{self.size}-{self.clients}-clients"

    @property
    def calls(self) -> int:
        return self.count * (self.seconds or 1)


def run(load: Load, cluster: Cluster) -> dict[str, Any]:
    """Return the program's report. The scenario with short deadlines runs across an election."""
    program = go_program("goload", ".", build=True, beside=INTEROP)
    leader = cluster.wait_leader()
    options = {
        "endpoints": ",".join(member.address.client for member in cluster.members if member is not leader),
        "scenario": load.scenario,
        "count": load.count,
        "size": load.size,
        "clients": load.clients,
        "duration": f"{load.seconds}s",
    }
    command = [str(program), *(f"-{name}={value}" for name, value in options.items())]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline() == "ready\n"
            if load.scenario == "deadlines":
                leader.kill_after(0.5)
            report = json.loads(process.stdout.readline())
        finally:
            process.kill()
    report["peak_bytes"] = [peak_bytes(member.pid) for member in cluster.running()]
    print(cluster.product.name, load, report)
    return report


def error_kinds(report: dict[str, Any]) -> set[str]:
    """Return the texts of the errors, without a timeout's guess at its cause."""
    return {text.partition(", possibly due to")[0] for text in report["errors"]}


def assert_served(load: Load, report: dict[str, Any], tolerated_errors: set[str]) -> None:
    assert error_kinds(report) <= tolerated_errors
    assert report["succeeded"] + sum(report["errors"].values()) == load.calls
    assert report["closed_connections"] == 0
    assert max(report["peak_bytes"]) < MAX_MEMORY_BYTES


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    options = replace(PATIENT, election_ms=10_000)  # other tests compete for the CPU and the disk
    with Cluster(Dqlite(), options=options, directory=tmp_path_factory.mktemp("load")) as shared:
        yield shared.start()


@pytest.mark.parametrize(
    "load", [Load("renewals", 2000, seconds=2), Load("puts", 160, MB), Load("watches", 4000)], ids=str
)
def test_every_call_of_a_burst_succeeds(load: Load, cluster: Cluster) -> None:
    assert_served(load, run(load, cluster), set())


def test_calls_that_give_up_during_an_election_do_not_close_the_connection(tmp_path: Path) -> None:
    load = Load("deadlines", 3000, seconds=3)
    with Cluster(Dqlite(), directory=tmp_path) as own:
        report = run(load, own.start())
    assert_served(load, report, {GAVE_UP, TIMED_OUT, STREAM_ENDED})
    assert report["errors"].get(STREAM_ENDED, 0) <= 10
    assert report["errors"][GAVE_UP] > 1000


def run_on_new_cluster(load: Load, product: Product) -> dict[str, Any]:
    options = Options() if load.scenario == "deadlines" else PATIENT
    with Cluster(product, options=options) as own:  # deletes the gigabytes of data at once
        return run(load, own.start())


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "load",
    [
        Load("renewals", 2000, seconds=20),
        Load("puts", 500, MB),
        Load("puts", 500, MB, clients=250),
        Load("puts", 4000, 140_000, clients=400),
        Load("puts", 15_000, 30_000),
        Load("puts", 40_000, 100, clients=2),
        Load("watches", 10_000),
        Load("deadlines", 2000, seconds=10),
        Load("gets", 1500, MB),
        Load("gets", 40_000, 100, clients=2),
        Load("fan-out", 600, MB),
        Load("fan-out", 600, MB, clients=600),
        Load("catch-up", 1200, MB),
        Load("times-to-live", 20_000),
    ],
    ids=str,
)
def test_the_full_load_gets_no_error_that_etcd_does_not_return(load: Load) -> None:
    etcd_binary("etcd", NEWER_ETCD, build=True)
    expected = run_on_new_cluster(load, Etcd(NEWER_ETCD))
    # On a small machine, etcd's requests time out in its queues. This server must serve them all.
    tolerated_errors = error_kinds(expected) if load.scenario == "deadlines" else set()
    assert_served(load, run_on_new_cluster(load, Dqlite()), tolerated_errors)
