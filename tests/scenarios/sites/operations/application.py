"""The application of one cluster: what it has written, and what it must therefore read."""

from __future__ import annotations

import base64
import json
import math
import shlex
import time
from collections.abc import Sequence
from typing import Any, NamedTuple

from harness.systemd.machine import SystemdMachine
from tests.scenarios.sites.checks import SETTLE_TIMEOUT_S
from tests.scenarios.sites.operations.rules import CLOCK_TOLERANCE_S
from tests.scenarios.sites.site import CLIENT_FILES, CURL, Finding, encode

DATABASE = "shop"
QUERY = f"/db/query?database={DATABASE}&q=SELECT+name+FROM+item"
_PREFIX = "/site/items/"
_UNAVAILABLE = (0, 429, 503, 504)


def request(client: SystemdMachine, server: SystemdMachine, path: str, body: object, login: str) -> tuple[int, Any]:
    """Return the status and the JSON of a response. The request is retried while the server is unavailable."""
    data = "" if body is None else f"--data-binary {shlex.quote(json.dumps(body))}"
    command = f"{CURL} {login} {data} --write-out '\\n%{{http_code}}' 'https://10.0.0.{server.name[1:]}:2379{path}'"
    deadline_s = time.monotonic() + SETTLE_TIMEOUT_S
    while True:
        done = client.run(command)
        text, _, status = done.stdout.rpartition("\n")
        if int(status or 0) not in _UNAVAILABLE:
            return int(status), json.loads(text)
        if time.monotonic() > deadline_s:
            raise Finding(f"{server.name} does not serve {path}: {text}{done.stderr}")
        time.sleep(1)


class State(NamedTuple):
    """The data after one change, which took effect between ``began_s`` and ``ended_s``."""

    timeline: int
    keys: frozenset[str]
    rows: frozenset[str]
    began_s: float = 0
    ended_s: float = 0


class Application:
    """Writes items, each as a key and as a row. An item's name begins with ``label``, which names the cluster."""

    def __init__(self, label: str) -> None:
        self.label = label
        self.states: list[State] = []  # all that the cluster has had, including those that a recovery has undone
        self._revision = 0  # the highest that a client has seen
        self._login = CLIENT_FILES

    @property
    def timeline(self) -> int:
        return self.states[-1].timeline

    def timelines(self) -> set[int]:
        return {one.timeline for one in self.states}

    def states_during(self, timeline: int, from_s: float, until_s: float = math.inf) -> list[State]:
        """Return the states that a timeline may have had in a period."""
        own = [one for one in self.states if one.timeline == timeline]
        ends_s = [*(one.ended_s for one in own[1:]), math.inf]
        return [
            one
            for one, end_s in zip(own, ends_s, strict=True)
            if (one is own[0] or one.began_s <= until_s + CLOCK_TOLERANCE_S) and end_s >= from_s - CLOCK_TOLERANCE_S
        ]

    def require(self, server: SystemdMachine, path: str, body: object) -> Any:
        """Return the JSON of a response to the application. Raises Finding unless the request succeeds."""
        status, response = request(server, server, path, body, self._login)
        if status != 200 or any("error" in one for one in response.get("results", ())):
            raise Finding(f"{server.name} of cluster {self.label} refuses {path} with status {status}: {response}")
        return response

    def start(self, server: SystemdMachine) -> None:
        """Create the table in a new cluster, and a token: as in etcd, a certificate is no login for the gateway."""
        server.check_output("dqlite-py auth grant application --root")
        token = server.check_output("dqlite-py bearer-token issue application").strip()
        self._login = f"{CLIENT_FILES} --header 'Authorization: Bearer {token}'"
        self.require(
            server, f"/db/execute?database={DATABASE}&create", ["CREATE TABLE IF NOT EXISTS item (name UNIQUE)"]
        )
        self.adopt(server, [State(0, frozenset(), frozenset())], time.time())

    def write(self, server: SystemdMachine) -> None:
        name, began_s, last = f"{self.label}{len(self.states)}", time.time(), self.states[-1]
        self.require(server, f"/db/execute?database={DATABASE}", [["INSERT OR IGNORE INTO item VALUES (?)", name]])
        header = self.require(server, "/v3/kv/put", {"key": encode(_PREFIX + name), "value": encode(name)})["header"]
        self._revision = max(self._revision, int(header["revision"]))
        self.states.append(State(last.timeline, last.keys | {name}, last.rows | {name}, began_s, time.time()))

    def adopt(self, server: SystemdMachine, candidates: Sequence[State], began_s: float) -> None:
        """Continue with the state that a recovery has produced. Raises Finding unless it is one of ``candidates``."""
        self.states.append(self._read(server, candidates)._replace(began_s=began_s, ended_s=time.time()))

    def check(self, server: SystemdMachine) -> None:
        """Raise Finding unless a server has the present state."""
        if (timeline := self._read(server, self.states[-1:]).timeline) != self.timeline:
            raise Finding(f"{server.name} of cluster {self.label} has changed its cluster id to {timeline:x}")

    def reused_revisions(self, server: SystemdMachine) -> list[str]:
        """Return problems unless a recovery has left all earlier revisions behind. Call this before the next write."""
        revision = int(self.require(server, "/v3/kv/range", {"key": encode(_PREFIX)})["header"]["revision"])
        earlier, self._revision = self._revision, revision
        if revision < earlier:
            return [f"cluster {self.label} reuses revisions: it is at {revision}, but clients have seen {earlier}"]
        body = {"key": encode(_PREFIX), "revision": earlier}
        _, response = request(server, server, "/v3/kv/range", body, self._login)
        if "compacted" not in response.get("error", ""):
            return [f"cluster {self.label} does not report revision {earlier} as compacted after its recovery"]
        return []

    def _read(self, server: SystemdMachine, candidates: Sequence[State]) -> State:
        """A backup may lie between the two writes of an item, so keys and rows can match different candidates."""
        listing = self.require(server, "/v3/kv/range", {"key": encode(_PREFIX), "range_end": encode(f"{_PREFIX}~")})
        keys = frozenset(base64.b64decode(one["value"]).decode() for one in listing.get("kvs", ()))
        rows = frozenset(name for (name,) in self.require(server, QUERY, None)["results"][0].get("values", ()))
        where = f"{server.name} of cluster {self.label}"
        if foreign := sorted(name for name in keys | rows if not name.startswith(self.label)):
            raise Finding(f"{where} has the data of the other cluster: {foreign}")
        for what, seen in (("keys", keys), ("rows", rows)):
            if seen not in (right := [getattr(one, what) for one in candidates]):
                raise Finding(f"{where} has the {what} {sorted(seen)}, and not one of {list(map(sorted, right))}")
        return State(int(listing["header"]["cluster_id"]), keys, rows)
