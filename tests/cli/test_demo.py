"""The demo, run as a user runs it."""

from __future__ import annotations

import os
import re
import signal
import sys

import pytest

from dqlite_py.cli.demo import cluster
from harness.processes import eventually, run

pytestmark = [pytest.mark.process, pytest.mark.dqlite_only]

DEMO = (sys.executable, "-m", "dqlite_py", "demo")


@pytest.mark.core
def test_the_demo_passes_and_leaves_nothing_behind(tmp_path) -> None:
    done = run(["env", f"TMPDIR={tmp_path}", *DEMO], timeout_s=300.0)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "All checks passed" in done.stdout
    assert list(tmp_path.iterdir()) == []


def test_a_slow_server_is_reported_with_its_log(tmp_path, monkeypatch) -> None:
    (place,) = cluster.allocate_layouts(tmp_path, ["n1"])
    late = cluster.DemoServer(place, ["sh", "-c", "echo waiting for a disk; exec sleep 60"])
    late.start()
    try:
        eventually(lambda: place.log_path.stat().st_size > 0, "it says something")
        monkeypatch.setattr(cluster, "READY_TIMEOUT_S", 0.0)
        with pytest.raises(cluster.DemoFailed, match=r"not ready .*\nwaiting for a disk"):
            late.wait_ready()
    finally:
        late.stop()


@pytest.mark.long
def test_the_demo_can_leave_its_servers_running(tmp_path) -> None:
    done = run(["env", f"TMPDIR={tmp_path}", *DEMO, "--keep"], timeout_s=80.0)
    assert done.returncode == 0, done.stdout + done.stderr
    stop = re.search(r"stop: +kill (\d+) (\d+) (\d+)", done.stdout)
    status = re.search(r"dqlite-py (status --endpoints \S+)", done.stdout)
    assert stop is not None
    assert status is not None
    pids = [int(pid) for pid in stop.groups()]
    try:
        looked = run([sys.executable, "-m", "dqlite_py", *status[1].split()])
        assert looked.returncode == 0, looked.stderr
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGTERM)
    eventually(lambda: not any(map(_is_alive, pids)), "the servers stopped")


def _is_alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True
