"""Celery with its tasks and their results in the database."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.kit.requirements import require_module

# ruff: noqa: E402
require_module("celery")

from kombu.transport.sqlalchemy import Channel

from harness.processes import spawn

pytestmark = [
    pytest.mark.process,
    pytest.mark.long,
    pytest.mark.timeout(300),  # the worker polls once a second
    pytest.mark.filterwarnings("ignore:The ``noload``"),  # kombu uses it
]


def test_each_task_has_its_result(
    url: str, steps: Callable[[], Iterator[int]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TASKS_URL", url)
    tasks = importlib.import_module("tests.interop.libraries.celery_tasks")
    command = [sys.executable, "-m", "celery", "--app", "tests.interop.libraries.celery_tasks", "worker"]
    log = tmp_path / "worker.log"
    with log.open("wb") as output:
        worker = spawn([*command, "--pool=threads", "--concurrency=2", "--loglevel=info"], output)
        try:
            squares = [tasks.square.delay(number).get(timeout=60, interval=0.05) for number in steps()]
        finally:
            worker.terminate()
            worker.wait(20)
            tasks.app.close()
            for engine, _ in Channel._engines.values():
                engine.dispose()
    assert squares == [number * number for number in range(len(squares))]
    assert log.read_text().count("succeeded") == len(squares)
