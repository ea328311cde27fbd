"""A connection with ``pipelined=true`` is interrupted while other transactions are in the pipeline."""

from __future__ import annotations

import sys
from contextlib import ExitStack, closing
from random import Random

import pytest

from dqlite_py.client import blob
from dqlite_py.sql.session import scripts, statements
from harness.processes import Cluster, spawn
from harness.products import Dqlite
from tests.client.cancellation import steps
from tests.client.cancellation.injection import EXPECTED_WARNINGS
from tests.client.cancellation.targets import ClusterTarget, InterruptionChecker

pytestmark = [pytest.mark.process, pytest.mark.long, EXPECTED_WARNINGS]
# Each of these transactions has a log entry, for its idempotency record, but changes no user's row.
OTHER_WRITERS = """
import sys, threading, dqlite_py

def write():
    connection = dqlite_py.connect(sys.argv[1], isolation_level=None)
    while True:
        connection.execute("BEGIN IMMEDIATE")
        connection.commit()

for _ in range(3):
    threading.Thread(target=write).start()
"""


class PipelinedTarget(ClusterTarget):
    """Real servers, to which all connections send pipelined transactions."""

    def url(self, database):
        self.latest_url = f"{super().url(database)}?pipelined=true"
        return self.latest_url


@pytest.fixture(scope="module")
def target():
    with Cluster(Dqlite(), 3) as cluster:
        yield PipelinedTarget(cluster.start())


@pytest.mark.parametrize("level", ["DEFERRED", None])
@pytest.mark.parametrize("kind", ["asyncio", "blocking", "anywhere"])
def test_interruptions_are_harmless_among_pipelined_transactions(target, kind, level, monkeypatch, tmp_path):
    for module in (statements, blob, scripts):
        monkeypatch.setattr(module, "MAX_REQUEST_BYTES", steps.REQUEST_BYTES)
    seed = f"{kind}/{level}"
    program = steps.program_for_paths([*Random(seed).sample(steps.PATHS, 3), "replay"], seed)
    with ExitStack() as stack:
        checker = stack.enter_context(closing(InterruptionChecker(target, kind)))
        log = stack.enter_context((tmp_path / "writers.log").open("wb"))
        writers = stack.enter_context(spawn([sys.executable, "-c", OTHER_WRITERS, target.latest_url], log))
        stack.callback(writers.kill)
        checker.run_some_points(program, level, seed, runs=6)
        assert not (tmp_path / "writers.log").read_text()
