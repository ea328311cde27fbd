"""Real clients of gRPC and of etcd, in three languages, against one server process."""

from __future__ import annotations

from typing import Any

import pytest

from harness.processes import ServerProcess
from tests.interop.clients.programs import PROGRAMS, Expectations, run_program
from tests.interop.clients.scenarios import LONG, QUICK, RepeatCounts

pytestmark = pytest.mark.process

REPEATING = ("sequential", "concurrent")
DEADLINE_MARK = pytest.mark.dqlite_only("etcd ends a watch with UNKNOWN if its timer fires first")
CASES = [
    pytest.param(program.name, scenario, marks=DEADLINE_MARK if scenario == "deadline" else ())
    for program in PROGRAMS.values()
    for scenario in program.expected(QUICK)
]


@pytest.fixture(scope="module")
def seen() -> dict[str, Expectations]:
    """A cache of each program's results, so that its quick scenarios run once for all tests."""
    return {}


@pytest.mark.parametrize(("name", "scenario"), CASES)
def test_a_client_sees_what_grpc_and_etcd_promise(
    name: str, scenario: str, server: ServerProcess, seen: dict[str, Expectations], may_build: bool
) -> None:
    wanted = PROGRAMS[name].expected(QUICK)
    if name not in seen:
        seen[name] = run_scenarios(server, name, list(wanted), QUICK, build=may_build)
    assert seen[name][scenario] == wanted[scenario]


@pytest.mark.long
@pytest.mark.parametrize("name", PROGRAMS)
def test_thousands_of_streams_on_one_connection(name: str, server: ServerProcess, may_build: bool) -> None:
    every = PROGRAMS[name].expected(LONG)
    wanted = {scenario: every[scenario] for scenario in REPEATING}
    found = run_scenarios(server, name, ["unary", *wanted], LONG, build=may_build)
    assert {scenario: found[scenario] for scenario in REPEATING} == wanted
    assert server.running


def run_scenarios(
    server: ServerProcess, name: str, scenarios: list[str], counts: RepeatCounts, **build: Any
) -> Expectations:
    return run_program(PROGRAMS[name], server.address.client, scenarios, counts, **build)
