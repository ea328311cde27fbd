"""Client processes of the suite, controlled by JSON lines on their standard input and output.

The first input line is the configuration. The child prints a line when it is ready, responds to
each further line with one line, and ends at the end of its input, so it never outlives the suite.
"""

from __future__ import annotations

import json
import select
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Self

from harness import REPOSITORY
from harness.ledger import ResourceLedger

RESPONSE_TIMEOUT_S = 120.0


class ChildFailed(Exception):
    """A client process ended or did not respond; its traceback is on standard error."""


class Child:
    """The suite's end of a client process; a context manager that kills the process."""

    def __init__(self, module: str, ledger: ResourceLedger, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._module = module
        self._ledger = ledger
        self._process = subprocess.Popen(
            [sys.executable, "-m", f"jepsen.noisy.{module}"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
            cwd=REPOSITORY,
        )
        ledger.add_process(self._process.pid)

    @property
    def pid(self) -> int:
        """The id of the client process."""
        return self._process.pid

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.communicate()
        self._ledger.remove_process(self._process.pid)

    def call(self, message: Any) -> Any:
        """Send a message and return the response; raises ChildFailed."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        with suppress(BrokenPipeError):  # reported below, as the end of the output
            self._process.stdin.write(json.dumps(message).encode() + b"\n")
        response = b""
        while not response.endswith(b"\n"):
            if not select.select([self._process.stdout], [], [], self._timeout_s)[0]:
                raise ChildFailed(f"{self._module} did not respond in {self._timeout_s} s")
            chunk = self._process.stdout.read(1 << 16)
            if not chunk:
                raise ChildFailed(f"{self._module} ended unexpectedly")
            response += chunk
        return json.loads(response)


def messages() -> Iterator[Any]:
    """Yield the messages that the suite sends to this process."""
    return map(json.loads, sys.stdin)


def respond(message: Any = None) -> None:
    """Send the response to the last message."""
    print(json.dumps(message), flush=True)
