"""CPython's own tests of ``sqlite3`` pass over the network, except for those in cpython_failures.toml.

Debian's libpython3.11-testsuite omits these tests. If the interpreter lacks them, set
``CPYTHON_SQLITE3_TESTS`` to ``Lib/test/test_sqlite3`` in the source of CPython 3.11.2, which
``apt-get source python3.11`` downloads on Debian 12.
"""

from __future__ import annotations

import json
import os
import sys
import sysconfig
import tomllib
from pathlib import Path

import pytest

from tests.kit.processes import Cluster, run
from tests.kit.requirements import Requirement

SUITE = Path(os.environ.get("CPYTHON_SQLITE3_TESTS") or Path(sysconfig.get_path("stdlib"), "test", "test_sqlite3"))
FAILURES = tomllib.loads(Path(__file__).with_name("cpython_failures.toml").read_text())["failures"]
MIN_TESTS = 430


def why_no_suite() -> str:
    if sys.version_info[:2] == (3, 11) and SUITE.is_dir():
        return ""
    return "use Python 3.11 with its package `test`, and set CPYTHON_SQLITE3_TESTS to Lib/test/test_sqlite3"


pytestmark = [pytest.mark.process, pytest.mark.long, pytest.mark.requires(Requirement("cpython-tests", why_no_suite))]


@pytest.mark.parametrize("mode", ["driver", "redirected"])
def test_exactly_the_listed_tests_fail(mode: str) -> None:
    with Cluster(size=1) as cluster:
        address = cluster.start().endpoints[0]
        done = run([sys.executable, "-m", "tests.redirection.cpython_suite", mode, str(SUITE), address], 600)
    assert done.returncode == 0, done.stderr
    outcomes = {name.partition(".")[2]: outcome for name, outcome in json.loads(done.stdout).items()}
    print(f"{mode}: {[*outcomes.values()].count('passed')} of {len(outcomes)} tests passed")
    listed = {
        name: group.get("may_pass", False)
        for group in FAILURES
        for name in (*group.get("both", ()), *group.get(mode, ()))
    }
    failed = {name: outcome for name, outcome in outcomes.items() if outcome not in {"passed", "skipped"}}
    assert len(outcomes) >= MIN_TESTS
    assert {name: outcome for name, outcome in failed.items() if name not in listed} == {}
    assert [name for name, may_pass in listed.items() if not may_pass and name not in failed] == []
