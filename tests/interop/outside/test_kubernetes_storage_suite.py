"""Kubernetes' storage tests, on its own etcd store, against a follower of three members."""

from __future__ import annotations

import json
import os
import re
import subprocess
from pathlib import Path
from typing import Final

import pytest

from harness.processes import Cluster, run
from harness.products import Options
from harness.toolchains import BUILD_TIMEOUT_S, go_program
from tests.interop.outside.datastores import DATASTORES, datastore
from tests.kit.requirements import require_program

pytestmark = [pytest.mark.long, pytest.mark.process, pytest.mark.dqlite_only, pytest.mark.timeout(2 * BUILD_TIMEOUT_S)]

SOURCES: Final = Path(__file__).parent / "kubernetes_storage"
SUITE_TIMEOUT_S: Final = 1500
BENCHMARK: Final = "It is a benchmark."
OMITTED: Final = {
    "RunBenchmarkStoreList": BENCHMARK,
    "RunBenchmarkStoreStats": BENCHMARK,
    "RunBenchmarkWriteThroughput": BENCHMARK,
    "RunTestOptionalWatchBookmarksWithCorrectResourceVersion": (
        "It needs the bookmarks of the API server's watch cache. Kubernetes does not run it on the etcd store either."
    ),
}
"""The exported functions that do not run, with the reasons."""
FEATURE_GATES: Final = {"paged": "EtcdRangeStream=false", "streamed": "EtcdRangeStream=true"}
"""Kubernetes 1.37 lists with RangeStream by default, and earlier versions with pages of Range."""

_STARTED: Final = re.compile(r"^=== RUN +(\S+)", re.MULTILINE)
_PASSED: Final = re.compile(r"^ *--- PASS: (\S+)", re.MULTILINE)


@pytest.fixture(scope="module")
def program() -> str:
    return str(go_program(SOURCES.name, ".", build=True, beside=SOURCES.parent))


@pytest.fixture(scope="module")
def exported() -> set[str]:
    """The names of all functions of the pinned package that begin with Run."""
    done = run([require_program("go", "golang"), "-C", str(SOURCES), "mod", "download", "-json", "k8s.io/apiserver"])
    assert done.returncode == 0, done.stdout + done.stderr
    package = Path(json.loads(done.stdout)["Dir"], "pkg/storage/testing")
    texts = [file.read_text() for file in package.glob("*.go") if not file.name.endswith("_test.go")]
    return set(re.findall(r"^func (Run\w*)", "\n".join(texts), re.MULTILINE))


def functions_of(tests: list[str]) -> set[str]:
    """Return the functions that tests with names such as ``RunTestStats:size/subtest`` call."""
    return {re.split("[:/]", test)[0] for test in tests}


def run_suite(program: str, variables: dict[str, str], log: Path) -> int:
    command = [program, "-test.v", f"-test.timeout={SUITE_TIMEOUT_S}s"]
    with log.open("w") as output:
        return subprocess.run(command, env=os.environ | variables, stdout=output, stderr=output, check=False).returncode


def test_each_exported_function_runs_or_has_a_reason(program: str, exported: set[str]) -> None:
    included = functions_of(run([program, "-test.list=."]).stdout.split())
    assert exported - included == OMITTED.keys()
    assert included <= exported


@pytest.mark.parametrize("lists", FEATURE_GATES)
@pytest.mark.parametrize("name", DATASTORES)
def test_all_storage_tests_pass(program: str, exported: set[str], name: str, lists: str, tmp_path: Path) -> None:
    # The default interval is ten minutes, but the suite waits for 30 s.
    options = Options(extra=("--watch-progress-notify-interval=1s",))
    with Cluster(datastore(name), options=options, directory=tmp_path) as cluster:
        leader = cluster.start().wait_leader()
        follower = next(member for member in cluster.members if member is not leader)
        variables = {"STORAGE_ENDPOINT": follower.address.client, "STORAGE_FEATURE_GATES": FEATURE_GATES[lists]}
        log = tmp_path / "suite.log"
        print(f"{name}, {lists}: the output goes to {log}")
        exit_code = run_suite(program, variables, log)
        output = log.read_text(errors="replace")
        started, passed = _STARTED.findall(output), _PASSED.findall(output)
        print(f"{len(passed)} of {len(started)} tests and subtests passed")
        if exit_code:
            print(*(line for line in output.splitlines() if not _PASSED.match(line)), sep="\n")
        assert sorted(set(started) - set(passed)) == [], "these tests failed or were skipped"
        assert functions_of(passed) == exported - OMITTED.keys()
        assert exit_code == 0
