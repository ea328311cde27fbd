"""CPython's own tests of ``sqlite3`` pass over the network, except for those in cpython_failures.toml.

Debian's libpython3.11-testsuite omits these tests, so they are taken from Debian's source package.
On other systems, set ``CPYTHON_SQLITE3_TESTS`` to ``Lib/test/test_sqlite3`` in the source of CPython 3.11.2.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import tomllib
from importlib.util import find_spec
from pathlib import Path

import pytest

from harness.processes import Cluster, run
from harness.toolchains import cache
from tests.kit.requirements import Requirement, requires

SUITE = Path(os.environ.get("CPYTHON_SQLITE3_TESTS") or cache() / "cpython-3.11.2-test_sqlite3")
SUITE_IN_SOURCE = "Python-3.11.2/Lib/test/test_sqlite3"
FAILURES = tomllib.loads(Path(__file__).with_name("cpython_failures.toml").read_text())["failures"]
MIN_TESTS = 430


def download_suite(scratch: Path) -> None:
    """Download the source package from the system's own APT archive, without changing APT's state."""

    def apt_get(*arguments: str) -> str:
        command = ["apt-get", *arguments]
        return subprocess.run(command, cwd=scratch, capture_output=True, text=True, timeout=300, check=True).stdout

    archives = apt_get("indextargets", "--no-release-info", "--format=$(REPO_URI) $(RELEASE) main", "Release: bookworm")
    (scratch / "sources.list").write_text("".join(f"deb-src {line}\n" for line in {*archives.splitlines()}))
    (scratch / "lists" / "partial").mkdir(parents=True)
    directories = {"Etc::SourceList": "sources.list", "Etc::SourceParts": "none", "State::Lists": "lists", "Cache": "."}
    options = [f"-oDir::{name}={scratch / path}" for name, path in directories.items()]
    apt_get(*options, "update")
    apt_get(*options, "source", "--download-only", "python3.11")
    subprocess.run(["tar", "-xf", "python3.11_3.11.2.orig.tar.gz", SUITE_IN_SOURCE], cwd=scratch, check=True)
    (scratch / SUITE_IN_SOURCE).rename(SUITE)


def why_no_suite() -> str:
    if sys.version_info[:2] != (3, 11) or find_spec("test.support") is None:
        return "use Python 3.11 with its package `test`"
    if not SUITE.is_dir():
        SUITE.parent.mkdir(parents=True, exist_ok=True)
        try:
            with tempfile.TemporaryDirectory(dir=SUITE.parent) as scratch:
                download_suite(Path(scratch))
        except (OSError, subprocess.SubprocessError) as error:
            return f"set CPYTHON_SQLITE3_TESTS to Lib/test/test_sqlite3, which could not be downloaded: {error}"
    return ""


pytestmark = [pytest.mark.process, pytest.mark.long]


@pytest.mark.parametrize("mode", ["driver", "redirected"])
def test_exactly_the_listed_tests_fail(mode: str) -> None:
    requires(Requirement("cpython-tests", why_no_suite))
    with Cluster(size=1) as cluster:
        address = cluster.start().endpoints[0]
        done = run([sys.executable, "-m", "tests.client.redirection.cpython_suite", mode, str(SUITE), address], 600)
    assert done.returncode == 0, done.stderr
    outcomes = {name.partition(".")[2]: outcome for name, outcome in json.loads(done.stdout).items()}
    print(f"{mode}: {[*outcomes.values()].count('passed')} of {len(outcomes)} tests passed")
    listed = {name for group in FAILURES for name in (*group.get("both", ()), *group.get(mode, ()))}
    failed = {name: outcome for name, outcome in outcomes.items() if outcome not in {"passed", "skipped"}}
    assert len(outcomes) >= MIN_TESTS
    assert {name: outcome for name, outcome in failed.items() if name not in listed} == {}
    assert listed - failed.keys() == set()
