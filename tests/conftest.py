"""Settings for all tests: which of them run, their requirements, and the check for leaks."""

from __future__ import annotations

import gc
import logging
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))
# Always cache bytecode, because the tests start hundreds of servers.
sys.dont_write_bytecode = False
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
os.environ.setdefault("KIT_STARTS", "forked")
# Simulations build large heaps, and a full collection scans all of it. `left_open` runs one after
# each module anyway, so automatic ones may be rare. The young generations keep their thresholds.
gc.set_threshold(*gc.get_threshold()[:2], 500)

from dqlite_py.system.log_fields import InlineFieldsHandler  # noqa: E402
from tests.kit import left_open, requirements  # noqa: E402

STARTED_S = time.monotonic()


def pytest_configure(config: pytest.Config) -> None:
    # Hooks in a conftest file are not called for session-scoped fixtures; those of plugins are.
    config.pluginmanager.register(left_open)
    config.pluginmanager.register(requirements)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--long", action="store_true", help="run the tests marked `long` too")
    parser.addoption("--seconds", type=float, help="skip the tests that would begin after so many")
    parser.addoption(
        "--allowed-skips",
        type=Path,
        metavar="FILE",
        help="fail if a test is skipped for a requirement that FILE does not list",
    )


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.getoption("--long"):
        return
    for item in items:
        if item.get_closest_marker("long") is not None:
            item.add_marker(pytest.mark.skip(reason="long: `make sim` runs it"))


def pytest_collection_finish() -> None:
    # Freeze the imported objects, so that the collection after each module skips them.
    gc.collect()
    gc.freeze()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    seconds = item.config.getoption("--seconds")
    if seconds is not None and time.monotonic() > STARTED_S + seconds:
        pytest.skip(f"{seconds:.0f} seconds are over")


@pytest.fixture(autouse=True)
def _log_records_stay_as_they_are() -> Iterator[None]:
    """Remove the handler of an embedded member, which would alter later tests' log records."""
    yield
    logger = logging.getLogger("dqlite_py")
    for handler in logger.handlers[:]:
        if isinstance(handler, InlineFieldsHandler):
            logger.removeHandler(handler)
