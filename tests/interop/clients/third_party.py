"""The third-party etcd libraries under test, and their expected results.

Every program runs the same scenarios with its library, under its own key prefix.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness import REPOSITORY
from harness.processes import run
from harness.toolchains import go_program, npm_packages, python_packages
from tests.interop.clients import INTEROP

TIMEOUT_S = 240.0

Seen = dict[str, dict[str, Any]]

USER, PASSWORD = "worker", "password"
ALLOWED_PREFIX = b"mine/"  # the prefix within which the user may do everything


# Receives whether slow builds are allowed, and returns a command line and its environment.
Command = Callable[[bool], tuple[list[str], dict[str, str]]]


@dataclass(frozen=True)
class Library:
    """A library under test: its program's command, its key prefix, and its own expectations."""

    name: str
    prefix: str
    command: Command
    own: Seen

    def expected(self) -> Seen:
        return expected(self.prefix) | self.own


def _python(package: str, module: str) -> Command:
    def command(_build: bool) -> tuple[list[str], dict[str, str]]:
        packages = python_packages(f"pip/{package}", beside=INTEROP)
        path = os.pathsep.join([str(packages), str(REPOSITORY)])
        # -S hides this interpreter's site-packages, so the library runs with its own packages.
        program = [sys.executable, "-S", "-m", f"tests.interop.clients.libraries.{module}"]
        # requests would prefer a CA from these variables to the one that the program names.
        others = {k: v for k, v in os.environ.items() if not k.endswith("_CA_BUNDLE")}
        return program, {**others, "PYTHONPATH": path}

    return command


def _node(package: str) -> Command:
    def command(_build: bool) -> tuple[list[str], dict[str, str]]:
        return ["node", str(npm_packages(f"npm/{package}", beside=INTEROP) / "program.js")], dict(os.environ)

    return command


def _go(sources: str) -> Command:
    return lambda build: ([str(go_program(sources, ".", build=build, beside=INTEROP))], dict(os.environ))


def expected(prefix: str) -> Seen:
    """Return what each scenario must print."""
    return {
        "kv": {
            "value": "one",
            "bytes": "00ff",
            "version": 1,
            "keys": [f"{prefix}/a", f"{prefix}/b"],
            "deleted": True,
            "missing": [],
        },
        "txn": {"created": True, "again": False, "moved": True, "late": False, "value": "three"},
        "watch": {"events": ["PUT one", "PUT two", "DELETE"]},
        "lease": {"keys": [f"{prefix}/l"], "refreshed": 60, "left": True, "before": 1, "after": 0},
        "lock": {"first": True, "meanwhile": False, "released": True, "later": True},
        "auth": {
            "anonymous": False,  # etcd's error depends on how the call is made
            "wrong": "authentication failed",
            "value": "allowed",
            "outside": "permission denied",
        },
    }


ELECTION = {"before": "one", "after": "two"}

LIBRARIES = {
    library.name: library
    for library in (
        Library("etcd3gw", "gw", _python("etcd3gw", "etcd3gw_program"), {}),
        Library("etcd3aio", "aio", _python("etcd3aio", "etcd3aio_program"), {}),
        Library(
            "etcd3-py",
            "py",
            _python("etcd3-py", "etcd3py_program"),
            {"lock_service": {"first": True, "meanwhile": False, "later": True}},
        ),
        Library("npm-etcd3", "npm", _node("etcd3"), {"election": ELECTION}),
        # etcd's own client, with its concurrency package for locks. RangeStream needs etcd 3.7.
        Library("go-clientv3", "go", _go("golock"), {"election": ELECTION, "stream": {"same": True, "several": True}}),
    )
}


def run_library(
    library: Library, endpoints: Sequence[str], files: Sequence[Path], scenarios: Sequence[str], *, build: bool
) -> Seen:
    """Run a library's program to completion, and return the result of each scenario.

    ``files`` are the CA, the client's certificate and its key. Raises NotBuilt if the library is
    unavailable.
    """
    program, env = library.command(build)
    login = ["--user", USER, "--password", PASSWORD] if "auth" in scenarios else []
    orders = [",".join(endpoints), *map(str, files), ",".join(scenarios), *login]
    done = run([*program, *orders], TIMEOUT_S, env=env)
    seen: Seen = {}
    for line in done.stdout.splitlines():
        result = json.loads(line)
        seen[result.pop("scenario")] = result
    print(done.stderr)
    missing = set(scenarios) - set(seen)
    assert done.returncode == 0, f"{library.name}: exit {done.returncode}\n{done.stderr}"
    assert not missing, f"{library.name}: nothing about {missing}\n{done.stderr}"
    return seen
