"""A forked server behaves like one started as a new process."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from harness import starter

pytestmark = pytest.mark.process


@pytest.mark.core
def test_a_forked_server_has_output_signals_and_an_exit_code(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KIT_STARTS", "forked")
    for name in ("PYTHONPATH", "PYTHONHASHSEED", "COVERAGE_PROCESS_START"):
        monkeypatch.delenv(name, raising=False)
    with (tmp_path / "log").open("wb") as log:
        wrong = starter.start([*starter.PROGRAM, "--no-such-flag"], log)
        assert isinstance(wrong, starter.ForkedProcess)
        assert wrong.wait(60.0) == 2
        ports = [f"--listen-{one}-urls=http://127.0.0.1:0" for one in ("client", "peer")]
        killed = starter.start([*starter.PROGRAM, f"--data-dir={tmp_path}/data", *ports], log)
        killed.kill()
        assert killed.wait(60.0) == -signal.SIGKILL
    assert "--no-such-flag" in (tmp_path / "log").read_text()
