"""The cost of the most frequent requests rises only by a decision.

If a rise is intended, run ``python -m bench calls --record`` on an idle machine, and give the reason in the commit.
"""

from __future__ import annotations

import subprocess
import sys

import pytest

from harness import REPOSITORY

pytestmark = pytest.mark.process

# Runs the check with 36 more calls in each SQL write request. The calls count if their file is the product's.
WITH_MORE_CALLS = """
from bench.__main__ import main
from dqlite_py.sql.service import machine

source = '''
def execute(self, session, command):
    for _ in range(35):
        version_at(1)
    return original(self, session, command)
'''
scope = {"original": machine.SqlMachine.execute, "version_at": machine.version_at}
exec(compile(source, machine.__file__, "exec"), scope)
machine.SqlMachine.execute = scope["execute"]
main()
"""


def check(*options: str, program: tuple[str, ...] = ("-m", "bench")) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, *program, "calls", "--check", *options]
    return subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, timeout=540)


@pytest.mark.core
@pytest.mark.timeout(600)
def test_no_single_request_exceeds_its_committed_counts() -> None:
    done = check("--no-batches")
    assert done.returncode == 0, done.stdout + done.stderr
    assert "15 kinds of request are within" in done.stdout


@pytest.mark.long
@pytest.mark.timeout(600)
def test_no_request_exceeds_its_committed_counts_on_idle_cores() -> None:
    done = check()
    assert done.returncode == 0, done.stdout + done.stderr
    assert "19 kinds of request are within" in done.stdout


@pytest.mark.timeout(600)
def test_a_few_dozen_more_calls_fail_the_check() -> None:
    done = check("--way=insert", program=("-c", WITH_MORE_CALLS))
    assert (done.returncode, done.stdout.partition(" rose")[0]) == (1, "insert, leader: service"), done.stderr
