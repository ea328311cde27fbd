"""A pytest plugin that names the tests that leave files or sockets open.

Otherwise a later test would be blamed, when Python collects the garbage or descriptors run out.
"""

from __future__ import annotations

import gc
import os
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from harness import starter

with suppress(ImportError):  # its first loop opens a signal pipe that stays open
    import uvloop

    uvloop.new_event_loop().close()

OPEN_FILES = Path("/proc/self/fd")
CLOSING_S = 30.0  # a server notices a little later that its client has gone
EXEMPT_PATHS = ("tests/client/test_",)
SHARED: set[tuple[str, str]] = set()


def open_files() -> set[tuple[str, str]]:
    """Return the descriptor number and the target of each open file and socket.

    Anonymous inodes are omitted: grpcio keeps some forever, and a leaked event loop also has
    sockets. So are files of libraries, such as fonts.
    """
    found = set()
    if OPEN_FILES.exists():
        for number in os.listdir(OPEN_FILES):
            with suppress(FileNotFoundError):  # the descriptor of the listing itself
                found.add((number, os.readlink(OPEN_FILES / number)))
    held = {str(one) for one in starter.HELD_DESCRIPTORS}
    return {
        (number, path)
        for number, path in found
        if not (path.startswith("anon_inode:") or "/site-packages/" in path or number in held)
    }


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef: pytest.FixtureDef[Any]) -> Iterator[None]:
    """Allow session and package fixtures to keep their files open across modules."""
    if fixturedef.scope not in ("session", "package"):
        return (yield)
    before = open_files()
    try:
        return (yield)
    finally:
        SHARED.update(open_files() - before)


@pytest.fixture(scope="module", autouse=True)
def _left_open_by(request: pytest.FixtureRequest) -> Iterator[dict[tuple[str, str], str]]:
    """Fail a module that ends with more open files than it began with, and name the tests."""
    before, failed = open_files(), request.session.testsfailed
    left_by: dict[tuple[str, str], str] = {}
    yield left_by
    if request.session.testsfailed > failed:
        return  # the traceback holds what the test had open
    if request.session.exitstatus == pytest.ExitCode.INTERRUPTED:
        return
    gc.collect()  # also charges this module with the warnings of its garbage
    if request.node.nodeid.startswith(EXEMPT_PATHS):
        return
    gc.freeze()  # the survivors are imported libraries and caches: later collections skip them
    deadline_s = time.monotonic() + CLOSING_S
    while (left := open_files() - before - SHARED) and time.monotonic() < deadline_s:
        time.sleep(0.01)
    assert not left, "\n".join(
        f"{left_by.get(one, 'a fixture of the module')} left open {one[1]}" for one in sorted(left)
    )


@pytest.fixture(autouse=True)
def _closes_what_it_opens(request: pytest.FixtureRequest, _left_open_by: dict[tuple[str, str], str]) -> Iterator[None]:
    """Attribute files that a test leaks to that test, instead of a later one."""
    before = open_files()
    yield
    if open_files() - before:
        gc.collect()
        left = open_files() - before
        _left_open_by.update(dict.fromkeys(left - _left_open_by.keys(), request.node.nodeid))
