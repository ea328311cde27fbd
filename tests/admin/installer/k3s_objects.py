"""Writes Kubernetes objects through k3s servers, and checks that exactly the acknowledged ones exist."""

from __future__ import annotations

import base64
import itertools
import threading
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from harness.processes import eventually
from harness.systemd.machine import SystemdMachine
from tests.admin.installer.k3s_servers import call
from tests.interop.kubernetes.api_client import ApiError

NAMESPACE = "/api/v1/namespaces/default"
KINDS = ("configmaps", "secrets")
LABEL = "ledger"
WRITE_INTERVAL_S = 0.5
PROGRESS_TIMEOUT_S = 180.0

_numbers = itertools.count()  # names and values are never reused, not even after a rollback


@dataclass
class Ledger:
    """The expected value of each object, by keys such as ``secrets/o1``.

    ``unknown`` holds the objects whose creation failed or timed out, which may exist or not.
    """

    acknowledged: dict[str, str] = field(default_factory=dict)
    unknown: dict[str, str] = field(default_factory=dict)

    def create(self, machine: SystemdMachine, kind: str) -> str:
        """Create an object and return its key. Raises ApiError."""
        name, value = f"o{next(_numbers)}", _new_value()
        key = f"{kind}/{name}"
        self.unknown[key] = value
        metadata = {"name": name, "labels": {LABEL: "true"}}
        call(machine, "POST", f"{NAMESPACE}/{kind}", {"metadata": metadata, "data": {"value": value}})
        self.acknowledged[key] = self.unknown.pop(key)
        return key

    def update(self, machine: SystemdMachine, key: str) -> None:
        value = _new_value()
        call(machine, "PATCH", f"{NAMESPACE}/{key}", {"data": {"value": value}})
        self.acknowledged[key] = value

    def delete(self, machine: SystemdMachine, key: str) -> None:
        call(machine, "DELETE", f"{NAMESPACE}/{key}")
        del self.acknowledged[key]

    def differences(self, listed: Mapping[str, str]) -> list[str]:
        """Describe each object in which a list contradicts the ledger."""
        allowed = self.unknown | self.acknowledged
        return [
            *(f"{key} is missing" for key in self.acknowledged if key not in listed),
            *(f"{key} must not exist" for key in listed if key not in allowed),
            *(f"{key} has a wrong value" for key, value in listed.items() if allowed.get(key, value) != value),
        ]

    def verify(self, machines: Sequence[SystemdMachine]) -> None:
        """Assert that every server has exactly the expected objects, also in its cache.

        An object of unknown outcome must stay once a list has shown it.
        """
        for machine in machines:
            listed = list_objects(machine)
            assert self.differences(listed) == [], machine.name
            self.acknowledged |= listed
            # A consistent list has returned, so the cache is at least as new.
            assert self.differences(list_objects(machine, "&resourceVersion=0")) == [], machine.name


def _new_value() -> str:
    return base64.b64encode(f"value {next(_numbers)}".encode()).decode()  # as secrets require


def list_objects(machine: SystemdMachine, query: str = "") -> dict[str, str]:
    """Return the values of all objects that a ledger created."""
    return {
        f"{kind}/{item['metadata']['name']}": item["data"]["value"]
        for kind in KINDS
        for item in call(machine, "GET", f"{NAMESPACE}/{kind}?labelSelector={LABEL}{query}")["items"]
    }


def watch_differences(events: Sequence[Any], listed: Sequence[Any]) -> list[str]:
    """Compare a watch with the objects created since it began: one ADDED for each, in order."""
    created = sorted((item["metadata"] for item in listed), key=lambda metadata: int(metadata["resourceVersion"]))
    expected = [("ADDED", metadata["name"]) for metadata in created]
    received = [(event["type"], event["object"]["metadata"].get("name")) for event in events]
    return [f"expected {want}, got {got}" for want, got in itertools.zip_longest(expected, received) if want != got]


@dataclass
class Writer:
    """Creates objects through one server, and records each outcome."""

    machine: SystemdMachine
    successes: int = 0
    errors: list[ApiError] = field(default_factory=list)

    def run(self, ledger: Ledger, kinds: Sequence[str], stop: threading.Event) -> None:
        for kind in itertools.cycle(kinds):
            try:
                ledger.create(self.machine, kind)
                self.successes += 1
            except ApiError as error:
                self.errors.append(error)
            if stop.wait(WRITE_INTERVAL_S):
                return


def wait_for_writes(writers: Sequence[Writer]) -> None:
    """Wait until each server has acknowledged a write that began after this call."""
    goals = [(writer, writer.successes + 2) for writer in writers]
    eventually(lambda: all(writer.successes >= goal for writer, goal in goals), "writes succeed", PROGRESS_TIMEOUT_S)


@contextmanager
def writing(ledger: Ledger, machines: Sequence[SystemdMachine], kinds: Sequence[str] = KINDS) -> Iterator[list[Writer]]:
    """Create objects through each of the servers, from before the block until after it."""
    writers, stop = [Writer(machine) for machine in machines], threading.Event()
    with ThreadPoolExecutor(len(writers)) as threads:
        running = [threads.submit(writer.run, ledger, kinds, stop) for writer in writers]
        try:
            wait_for_writes(writers)
            yield writers
            wait_for_writes(writers)
        finally:
            stop.set()
            for writer, future in zip(writers, running, strict=True):
                future.result()
                print(f"  {writer.machine.name}: {writer.successes} writes, {len(writer.errors)} errors")
                if writer.errors:
                    print(f"    first error: {writer.errors[0]}")
