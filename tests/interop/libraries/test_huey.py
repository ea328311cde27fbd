"""huey, with its task queue in the database and a consumer process."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.kit.requirements import require_module

# ruff: noqa: E402
require_module("huey")
require_module("peewee")

from harness.processes import spawn

pytestmark = pytest.mark.process


def test_each_task_runs_once(
    url: str, steps: Callable[[], Iterator[int]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ERRANDS_URL", url)
    errands = importlib.import_module("tests.interop.libraries.errands")
    database = errands.huey.storage.database
    with database:
        database.create_tables([errands.Ran])
    log = tmp_path / "consumer.log"
    command = [sys.executable, "-m", "huey.bin.huey_consumer", "tests.interop.libraries.errands.huey"]
    with log.open("wb") as output:
        consumer = spawn([*command, "--workers", "2", "--delay", "0.02"], output)
        try:
            squares, task_ids = [], []
            for number in steps():
                results = [errands.run(one) for one in (2 * number, 2 * number + 1)]
                # Removing a result takes a transaction, whose replay fails if the result has arrived meanwhile.
                squares += [result(blocking=True, timeout=60, preserve=True) for result in results]
                task_ids += [result.id for result in results]
            assert [errands.huey.result(task_id) for task_id in task_ids] == squares
        finally:
            consumer.terminate()
            consumer.wait(60)
    # A worker logs an error and retries if another worker has taken the task first.
    log_text = log.read_text()
    assert log_text.count(" ERROR:") == log_text.count(":Error reading from queue"), log_text
    assert squares == [number * number for number in range(len(squares))]
    with database:
        assert sorted(ran.number for ran in errands.Ran.select()) == [*range(len(squares))]
