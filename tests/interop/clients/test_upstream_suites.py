"""The clients' own test suites, run from their downloaded modules against a follower.

A skipped test, an unexpected failure and an unexpected pass all fail. The suites connect only to
the given URL and to mock servers that they start. pyrqlite publishes no package with its tests.
"""

from __future__ import annotations

import json
import os
import subprocess
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

import pytest

from harness.processes import Cluster
from harness.toolchains import BUILD_TIMEOUT_S
from tests.interop.clients import INTEROP
from tests.kit.requirements import require_program

pytestmark = [pytest.mark.long, pytest.mark.process, pytest.mark.dqlite_only, pytest.mark.timeout(1800)]

GORQLITE: Final = "github.com/rqlite/gorqlite"
LIBSQL: Final = "github.com/tursodatabase/libsql-client-go"
NO_WEBSOCKET: Final = "does not support WebSocket"
WEBSOCKET_TESTS: Final = (
    "TestCancelContext",
    "TestCancelTransactionWithContext",
    "TestDataTypes",
    "TestExecResult",
    "TestParameterSyntaxSupport",
    "TestPing",
    "TestPreparedStatements",
    "TestPreparedStatementsWithTransactions",
    "TestPreparedStatementsWithTransactionsRollback",
    "TestQueryExec",
    "TestTransactions",
    "TestTransactionsRollback",
)


@dataclass(frozen=True)
class Suite:
    """The tests of one Go package."""

    package: str
    url_variable: str
    scheme: str
    test_count: int  # without subtests
    failures: dict[str, str] = field(default_factory=dict)  # the reason of each, as the test prints it


SUITES: Final = {
    "gorqlite": Suite(GORQLITE, "GORQLITE_TEST_URL", "http", 50),
    "gorqlite-stdlib": Suite(f"{GORQLITE}/stdlib", "GORQLITE_TEST_URL", "http", 2),
    "libsql-http": Suite(f"{LIBSQL}/tests/http", "LIBSQL_TEST_HTTP_DB_URL", "http", 14),
    "libsql-ws": Suite(
        f"{LIBSQL}/tests/ws", "LIBSQL_TEST_WS_DB_URL", "ws", 12, dict.fromkeys(WEBSOCKET_TESTS, NO_WEBSOCKET)
    ),
}


@pytest.fixture(scope="module")
def follower(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with Cluster(size=3, directory=tmp_path_factory.mktemp("upstream")) as cluster:
        cluster.start().wait_voters()
        leader = cluster.wait_leader()
        yield next(member for member in cluster.members if member is not leader).address.client


def run_suite(suite: Suite, endpoint: str) -> tuple[dict[str, str], dict[str, str]]:
    """Return the outcome (pass, fail or skip) and the output of each test and subtest."""
    done = subprocess.run(
        [require_program("go", "golang"), "test", "-json", "-count=1", "-vet=off", suite.package],
        cwd=INTEROP / "upstream_go",
        env={**os.environ, "GOFLAGS": "-mod=readonly", suite.url_variable: f"{suite.scheme}://{endpoint}"},
        capture_output=True,
        text=True,
        timeout=BUILD_TIMEOUT_S,
        check=False,
    )
    outcomes: dict[str, str] = {}
    outputs: dict[str, str] = defaultdict(str)
    for event in map(json.loads, done.stdout.splitlines()):
        outputs[event.get("Test", "")] += event.get("Output", "")
        if "Test" in event and event["Action"] in {"pass", "fail", "skip"}:
            outcomes[event["Test"]] = event["Action"]
    print(done.stderr, *outputs.values())
    assert done.returncode == int("fail" in outcomes.values())
    return outcomes, outputs


@pytest.mark.parametrize("suite", SUITES.values(), ids=SUITES)
def test_only_the_listed_tests_of_a_client_fail(follower: str, suite: Suite) -> None:
    outcomes, outputs = run_suite(suite, follower)
    not_passed = {name: outcome for name, outcome in outcomes.items() if outcome != "pass"}
    assert not_passed == dict.fromkeys(suite.failures, "fail")
    assert [name for name, reason in suite.failures.items() if reason not in outputs[name]] == []
    assert sum("/" not in name for name in outcomes) == suite.test_count
