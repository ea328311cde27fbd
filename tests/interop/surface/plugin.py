"""A pytest plugin that signals when a test is running, and starts servers with the recorder.

Traffic that only fixtures send does not count as tested.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from harness.products import Dqlite, EarlierDqlite
from tests.interop.surface.recorder import DIRECTORY_VARIABLE, IN_PROCESS, Recorder, install, with_recorder

_RECORDER = Recorder(Path(os.environ[DIRECTORY_VARIABLE]), IN_PROCESS)


def pytest_configure(config: pytest.Config) -> None:
    install(_RECORDER)
    plain = Dqlite.command

    def recorded(self: Any, *arguments: Any) -> list[str]:
        command = plain(self, *arguments)
        return command if isinstance(self, EarlierDqlite) else with_recorder(command)

    Dqlite.command = recorded  # type: ignore[method-assign]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Iterator[None]:
    _RECORDER.set_test_running(True)
    _RECORDER.record("test", item.nodeid)  # shows in the log which test caused what
    try:
        return (yield)
    finally:
        _RECORDER.set_test_running(False)
