"""Settings for all tests: which of them run, their requirements, and the check for leaks."""

from __future__ import annotations

import gc
import logging
import math
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))
# Always cache bytecode, because the tests start hundreds of servers.
sys.dont_write_bytecode = False
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
os.environ.setdefault("KIT_STARTS", "forked")
# A shell's background job ignores SIGINT, and the programs that tests interrupt would inherit that.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
# Simulations build large heaps, and a full collection scans all of it. `left_open` runs one after
# each module anyway, so automatic ones may be rare. The young generations keep their thresholds.
gc.set_threshold(*gc.get_threshold()[:2], 500)

from dqlite_py.lib.system.log_fields import InlineFieldsHandler  # noqa: E402
from tests.kit import left_open, requirements  # noqa: E402

pytest_plugins = ("tests.run.levels", "tests.run.sampling", "tests.run.events", "tests.kit.shared_cluster")


def pytest_configure(config: pytest.Config) -> None:
    # Hooks in a conftest file are not called for session-scoped fixtures; those of plugins are.
    config.pluginmanager.register(left_open)
    config.pluginmanager.register(requirements)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--allowed-skips",
        type=Path,
        metavar="FILE",
        help="fail if a test is skipped for a requirement that FILE does not list",
    )


def pytest_collection_finish() -> None:
    # Freeze the imported objects, so that the collection after each module skips them.
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="session")
def may_build(request: pytest.FixtureRequest) -> bool:
    """Whether programs that are not in the cache are built."""
    return bool(request.config.getoption("--long"))


@pytest.fixture
def relaxed_query_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a busy machine from moving a short query to the code path for long ones.

    This affects the members in this process. An endless query on an embedded member is not stopped.
    """
    monkeypatch.setattr("dqlite_py.sql.service.unary_query.MAX_SHORT_CPU_S", 1.0)
    monkeypatch.setattr("dqlite_py.replica.sqlite.readers.MAX_SINGLE_STATEMENT_S", math.inf)


@pytest.fixture(autouse=True)
def _log_records_stay_as_they_are() -> Iterator[None]:
    """Remove the handler of an embedded member, which would alter later tests' log records."""
    yield
    logger = logging.getLogger("dqlite_py")
    for handler in logger.handlers[:]:
        if isinstance(handler, InlineFieldsHandler):
            logger.removeHandler(handler)


@pytest.fixture(autouse=True)
def _long_tests_leave_no_garbage(request: pytest.FixtureRequest) -> Iterator[None]:
    """Free a long test's reference cycles, which hold hundreds of megabytes after a simulation."""
    yield
    if request.node.get_closest_marker("long"):
        gc.collect()
