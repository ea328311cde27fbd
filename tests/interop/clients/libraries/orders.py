"""Argument parsing and result output for the programs that use third-party libraries.

It needs only the standard library, because those programs run without this project's packages.
"""

from __future__ import annotations

import argparse
import json
import sys
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

Seen = dict[str, Any]


@dataclass(frozen=True)
class Orders:
    """A program's arguments: the endpoints, the TLS files, the user, and the scenarios to run."""

    endpoints: list[tuple[str, int]]
    authority: str  # a file, as are the next two
    certificate: str
    key: str
    user: str
    password: str
    scenarios: list[str]


def orders() -> Orders:
    parser = argparse.ArgumentParser()
    parser.add_argument("endpoints")
    parser.add_argument("authority")
    parser.add_argument("certificate")
    parser.add_argument("key")
    parser.add_argument("scenarios")
    parser.add_argument("--user", default="")
    parser.add_argument("--password", default="")
    given = parser.parse_args()
    pairs = [endpoint.split(":") for endpoint in given.endpoints.split(",")]
    return Orders(
        [(host, int(port)) for host, port in pairs],
        given.authority,
        given.certificate,
        given.key,
        given.user,
        given.password,
        given.scenarios.split(","),
    )


def run_scenario(name: str, scenario: Callable[[], Seen]) -> None:
    """Run a scenario and print its result. An exception is printed as the result."""
    try:
        seen = scenario()
    except Exception as error:
        traceback.print_exc(file=sys.stderr)
        seen = {"error": repr(error)}
    print(json.dumps({"scenario": name, **seen}), flush=True)
