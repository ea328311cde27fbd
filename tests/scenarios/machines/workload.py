"""Writes of keys and rows. The client runs on the host, so no fault loses its record of acknowledgements."""

from __future__ import annotations

import json
import random
import subprocess
import threading
from base64 import b64decode, b64encode
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count
from typing import Any

from harness.emulation.machine import EmulatedMachine
from harness.processes import eventually

TIMEOUT_S = 1200.0
CERTIFICATES = {"--cacert": "ca.crt", "--cert": "client.crt", "--key": "client.key"}
VALUE_BYTES = (10, 1000, 5000, 20_000)  # below and above both page sizes
WRITES_PER_WAIT = 10


class RequestFailed(Exception):
    """A request has failed, and may have taken effect."""


def value_of(name: str) -> str:
    """Return the value of a key or row, in Base64."""
    generator = random.Random(name)
    return b64encode(generator.randbytes(generator.choice(VALUE_BYTES))).decode()


def _encoded(text: str) -> str:
    return b64encode(text.encode()).decode()


class Workload:
    """A client of the cluster of ``machine``, and the names that the cluster must and may have."""

    def __init__(self, machine: EmulatedMachine) -> None:
        self.acknowledged: set[str] = set()
        self._undecided: set[str] = set()
        self._numbers = count()
        self._curl = [*machine.network.launcher, "curl", "--silent", "--show-error", "--fail-with-body"]
        self._curl += [
            "--noproxy",
            "*",
            "--max-time",
            "120",
            "--connect-timeout",
            "30",
            "--keepalive-time",
            "1",
            "--json",
            "@-",
        ]
        for option, name in CERTIFICATES.items():
            (machine.folder / name).write_text(machine.check_output(f"cat /etc/dqlite-py/{name}"))
            self._curl += [option, str(machine.folder / name)]
        self._sql(machine, "execute", "CREATE TABLE items (name TEXT PRIMARY KEY, value TEXT)")

    def _post(self, machine: EmulatedMachine, path: str, body: object) -> Any:
        command = [*self._curl, f"https://{machine.address}:2379{path}"]
        done = subprocess.run(command, input=json.dumps(body), capture_output=True, text=True, check=False)
        if done.returncode:
            raise RequestFailed(f"{machine.name}: {done.stderr}{done.stdout}".strip())
        return json.loads(done.stdout or "{}")

    def _sql(self, machine: EmulatedMachine, endpoint: str, *statement: str) -> list[list[Any]]:
        response = self._post(machine, f"/db/{endpoint}", [statement])
        if error := response.get("error") or response["results"][0].get("error"):
            raise RequestFailed(f"{machine.name}: {error}")
        return response["results"][0].get("values", [])

    def make_leader(self, machine: EmulatedMachine) -> None:
        """Transfer leadership to a member. A transfer times out if the host is busy, and is then repeated."""

        def transfer() -> bool:
            try:
                status = self._post(machine, "/v3/maintenance/status", {})
                if status.get("leader") == status["header"]["member_id"]:
                    return True
                self._post(machine, "/leader", {"id": machine.name})
            except RequestFailed as error:
                print(error)
            return False

        eventually(transfer, f"{machine.name} is the leader", TIMEOUT_S, 5.0)

    def _write_until(self, stop: threading.Event, machine: EmulatedMachine, kind: str) -> None:
        while not stop.is_set():
            name = f"{kind}/{next(self._numbers)}"
            try:
                if kind == "key":
                    self._post(machine, "/v3/kv/put", {"key": _encoded(name), "value": value_of(name)})
                else:
                    self._sql(machine, "execute", "INSERT INTO items VALUES (?, ?)", name, value_of(name))
            except RequestFailed as error:
                print(f"{name}: {error}")
                self._undecided.add(name)
                stop.wait(5.0)
            else:
                self.acknowledged.add(name)

    @contextmanager
    def writing(self, machine: EmulatedMachine) -> Iterator[None]:
        """Keep writing through a machine. The block begins after the first acknowledgements."""
        stop = threading.Event()
        with ThreadPoolExecutor() as pool:
            writers = [pool.submit(self._write_until, stop, machine, kind) for kind in ("key", "row")]
            try:
                self.wait_for_writes()
                yield
            finally:
                stop.set()
                for writer in writers:
                    writer.result()

    def wait_for_writes(self) -> None:
        """Within ``writing``, wait until further keys and rows are acknowledged."""
        before = self.acknowledged.copy()

        def are_enough() -> bool:
            kinds = [name.partition("/")[0] for name in self.acknowledged - before]
            return min(kinds.count("key"), kinds.count("row")) >= WRITES_PER_WAIT

        eventually(are_enough, "writes are acknowledged", TIMEOUT_S)

    def write(self, machine: EmulatedMachine) -> None:
        """Write some keys and rows through a machine."""
        with self.writing(machine):
            pass

    def _read(self, machine: EmulatedMachine) -> dict[str, str] | None:
        """Return the values in a member's own databases once it has caught up, or None if it does not serve."""
        keys = {"key": _encoded("key/"), "range_end": _encoded("key0")}
        try:
            pairs = self._post(machine, "/v3/kv/range", keys).get("kvs", ())  # this read is linearizable
        except RequestFailed as error:
            print(error)
            return None
        assert self._sql(machine, "query?level=none", "PRAGMA integrity_check") == [["ok"]]
        rows = self._sql(machine, "query?level=none", "SELECT name, value FROM items")
        return {b64decode(pair["key"]).decode(): pair["value"] for pair in pairs} | dict(rows)

    def verify(self, *machines: EmulatedMachine) -> None:
        """Wait until the members serve, and assert that all have the same data, with every acknowledged write."""
        for machine in machines:
            found = eventually(lambda machine=machine: self._read(machine), f"{machine.name} serves", TIMEOUT_S, 5.0)
            assert found.keys() - self._undecided == self.acknowledged, found.keys() ^ self.acknowledged
            assert not (damaged := [name for name, value in found.items() if value != value_of(name)]), damaged
            self.acknowledged, self._undecided = set(found), set()
            print(f"{machine.name} has all {len(found)} keys and rows")
