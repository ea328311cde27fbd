"""Exceptions from real signals, at random moments, never hang an embedded member."""

from __future__ import annotations

import subprocess
import sys

import pytest

from harness.ports import free_ports

pytestmark = pytest.mark.process

PROGRAM = """
import random, signal, sys, threading, time
import dqlite_py

directory, client_port, peer_port, seconds = sys.argv[1:]
node = dqlite_py.Node(
    directory, name="n", token="secret", flags={"listen-metrics-urls": ""},
    listen_client_urls=f"http://127.0.0.1:{client_port}",
    listen_peer_urls=f"http://127.0.0.1:{peer_port}",
)
node.start()
connection = node.connect("app", create=True, check_same_thread=False)
connection.execute("CREATE TABLE t(round)")
is_armed, interrupted, moments = False, 0, random.Random(1)

def interrupt(*_):
    if is_armed:
        raise KeyboardInterrupt

signal.signal(signal.SIGALRM, interrupt)
end_s, number = time.monotonic() + float(seconds), 0
while time.monotonic() < end_s or not interrupted:
    number, allowed = number + 1, {2}
    try:
        try:
            is_armed = True
            signal.setitimer(signal.ITIMER_REAL, moments.uniform(1e-5, 4e-3))
            for _ in range(2):
                connection.execute("INSERT INTO t VALUES (?)", (number,))
            connection.commit()
        finally:
            is_armed = False
    except KeyboardInterrupt:
        interrupted, allowed = interrupted + 1, {0, 2}
        connection.rollback()
    signal.setitimer(signal.ITIMER_REAL, 0)
    ((rows,),) = connection.execute("SELECT count(*) FROM t WHERE round = ?", (number,))
    assert rows in allowed, (number, rows)
closer = threading.Thread(target=connection.close)  # it waits if an interruption has kept a lock
closer.start()
closer.join()
node.stop()
"""


@pytest.mark.parametrize("seconds", [1, pytest.param(30, marks=pytest.mark.long)])
def test_transactions_stay_atomic_and_the_member_stays_alive(tmp_path, seconds):
    ports = free_ports()
    arguments = map(str, (tmp_path / "member", next(ports), next(ports), seconds))
    command = [sys.executable, "-c", PROGRAM, *arguments]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=seconds + 60, check=False)
    assert ran.returncode == 0, ran.stderr
