"""A fatal error is reported in one readable line, and a failed background task is logged."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable
from typing import NoReturn

import apsw
import pytest

from dqlite_py.cli import process, witness
from dqlite_py.cli.main import main
from dqlite_py.errors import CorruptFile, DataDirInUse, DiskFailed, DiskFull, InvalidSetting, NewerFormat
from dqlite_py.lib.config import ServerConfig
from dqlite_py.lib.system import memory
from dqlite_py.replica.sqlite.connections import translate_error, translate_open_error

PATH = "/var/lib/n1/manifest"


@pytest.mark.parametrize(
    ("error", "exit_code", "named"),
    [
        (DiskFailed(path=PATH, detail="Input/output error"), 1, "Input/output error"),
        (DiskFailed(path="/var/lib/n1", detail=str(OSError(errno.EACCES, "Permission denied", PATH))), 1, "denied"),
        (DiskFull(path=PATH, detail="No space left on device"), 1, "No space left on device"),
        (CorruptFile(path=PATH, detail="wrong checksum"), 1, "dqlite-py member remove"),
        (translate_error(apsw.FullError("database or disk is full"), PATH), 1, f"{PATH}: database or disk is full"),
        (translate_open_error(apsw.SQLError("no such table: kv"), PATH), 1, "damaged: no such table"),
        (NewerFormat(path=PATH, found=17, supported=3), 1, "17"),
        (DataDirInUse(reason=f"{PATH} is locked"), 1, "locked"),
        (InvalidSetting(setting="data-dir", reason=f"{PATH} is a file"), 2, "--data-dir"),
        (PermissionError(errno.EACCES, "Permission denied", PATH), 1, "Permission denied"),
        (OSError(errno.ENOSPC, "No space left on device", PATH), 1, "No space left on device"),
    ],
)
def test_a_server_that_fails_prints_one_line_without_a_repr(
    error: Exception, exit_code: int, named: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def fail() -> NoReturn:
        raise error

    monkeypatch.setattr(process, "run_server", fail)
    assert main(["server"]) == exit_code
    (line,) = capsys.readouterr().err.splitlines()
    assert PATH in line
    assert named in line
    assert "Errno" not in line
    assert type(error).__name__ not in line


def test_a_witness_logs_a_failed_background_task_and_keeps_running(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    failure, has_failed = RuntimeError("injected"), asyncio.Event()

    async def fail() -> None:
        has_failed.set()
        raise failure

    async def run_witness(_config: ServerConfig, _stop: asyncio.Event, _ready: Callable[[], None]) -> int:
        await has_failed.wait()
        return 0

    monkeypatch.setattr(memory, "trim_heap_periodically", fail)
    monkeypatch.setattr(witness, "run_witness", run_witness)
    assert asyncio.run(witness._run(ServerConfig())) == 0
    logged = [record.exc_info[1] for record in caplog.records if record.exc_info and record.name != "asyncio"]
    assert logged == [failure]
