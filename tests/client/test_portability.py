"""The driver works without the features that Windows and macOS lack.

This is a simulation on Linux. It cannot show how the sockets and files of those systems behave.
"""

from __future__ import annotations

import subprocess
import sys
import time
from pathlib import Path

import pytest

from dqlite_py.sql.session import transport
from harness.pki import Authority
from harness.processes import Cluster
from harness.tls_servers import secure_cluster

SCRIPT = Path(__file__).with_name("without_unix.py")


def run_without_unix(directory: Path, *arguments: object) -> str:
    command = [sys.executable, "-P", str(SCRIPT), *map(str, arguments)]
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.process
@pytest.mark.long
def test_the_driver_needs_no_unix_features(tmp_path: Path) -> None:
    with Cluster(size=1) as cluster:
        run_without_unix(tmp_path, *cluster.start().endpoints)


@pytest.mark.process
def test_the_driver_needs_no_unix_features_for_tls_and_its_errors(tmp_path: Path) -> None:
    ca, other = Authority(tmp_path / "pki"), Authority(tmp_path / "other")
    pair = ca.issue("application")
    with secure_cluster(ca, tmp_path / "members", size=1) as cluster:
        files = (ca.path, pair.certificate, pair.key, other.path)
        assert "cafile=FILE" in run_without_unix(tmp_path, *cluster.start().endpoints, *files)


def test_a_coarse_clock_does_not_make_a_socket_timeout_look_like_a_signal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport, "CLOCK_TOLERANCE_S", 0.032)
    transport.raise_if_signal_handler_timeout(TimeoutError(), time.monotonic(), 0.01)
    with pytest.raises(transport.CallerTimeout):
        transport.raise_if_signal_handler_timeout(TimeoutError(), time.monotonic(), 10.0)
