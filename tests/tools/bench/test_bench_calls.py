from __future__ import annotations

import re
import subprocess
import sys

import pytest

from harness import REPOSITORY

ROW = re.compile(r"\| (?P<way>[\w-]+) \| (?P<who>[\w ]+) \| (?P<calls>\d+)( \| \d+){4} \|")


@pytest.mark.process
def test_the_calls_of_each_request_are_counted_and_printed() -> None:
    command = [sys.executable, "-m", "bench", "calls", "--repetitions", "5", "--way", "put"]
    done = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, timeout=540)
    assert done.returncode == 0, done.stderr
    found = {(row["way"], row["who"]): int(row["calls"]) for row in ROW.finditer(done.stdout)}
    assert len(found) == 37
    assert min(found.values()) > 0
    # The trace of the put is complete, from the socket into SQLite and back.
    for function in ("H2Protocol.data_received", "WritePipeline.submit", "VirtualWal.xWrite"):
        assert re.search(rf"^ +{function}  \[", done.stdout, re.MULTILINE)
