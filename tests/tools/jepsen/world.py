"""A simulated correct store with concurrent clients, which generates valid histories.

Each request takes effect at one moment between its invocation and its completion. Some responses
are lost; such a request takes effect immediately, much later, or never. The store is written
independently of ``jepsen.model``, so that a bug in one shows as a disagreement.
"""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Any

from jepsen.history import FAIL, INFO, INVOKE, OK, Event

SimResult = tuple[Any, dict[str, Any]]
"""The value of a completion event, and its ``extra`` fields."""


@dataclass(frozen=True)
class SimRequest:
    """A client's request, and the function that applies it to the store."""

    f: str
    value: Any
    effect: Callable[[], SimResult]
    key: str | None = None
    extra: dict[str, Any] | None = None


class ReferenceStore:
    """Keys with etcd's revisions, and every event that ever happened."""

    def __init__(self) -> None:
        self.revision = 1
        self.rows: dict[str, dict[str, Any]] = {}
        self.events: list[dict[str, Any]] = []
        self._wrote = False

    def txn(self, compare: list[Any], success: list[Any], failure: list[Any]) -> SimResult:
        held = all(self._compare(*comparison) for comparison in compare)
        self._wrote = False
        responses = [self._run(op) for op in (success if held else failure)]
        self.revision += self._wrote
        return {"succeeded": held, "responses": responses}, {"revision": self.revision}

    def _compare(self, key: str, target: str, relation: str, operand: Any) -> bool:
        row = self.rows.get(key)
        if target == "value" and row is None:
            return False
        name = {"value": "value", "mod": "mod_revision", "create": "create_revision"}.get(target)
        actual = (row or {}).get(name or target, 0)
        return {"=": actual == operand, "!=": actual != operand}.get(
            relation, actual < operand if relation == "<" else actual > operand
        )

    def _run(self, op: dict[str, Any]) -> dict[str, Any]:
        if op["op"] == "put":
            return {"prev_kv": self._put(op) if op.get("prev_kv") else (self._put(op), None)[1]}
        names = [op["key"]] if op["key"] in self.rows else []
        if op.get("range_end"):
            names = sorted(name for name in self.rows if op["key"] <= name < op["range_end"])
        if op["op"] == "delete":
            gone = [self.rows.pop(name) for name in names]
            for row in gone:
                self._wrote = True
                kv = {"key": row["key"], "mod_revision": self.revision + 1}
                self.events.append({"type": "delete", "kv": kv, "prev_kv": row})
            return {"deleted": len(gone), "prev_kvs": gone if op.get("prev_kv") else []}
        limit = op.get("limit") or len(names)
        rows = [dict(self.rows[name]) for name in names[:limit]]
        return {"kvs": rows, "count": len(names), "more": len(names) > limit}

    def _put(self, op: dict[str, Any]) -> dict[str, Any] | None:
        self._wrote = True
        before = self.rows.get(op["key"])
        row = {
            "key": op["key"],
            "value": op["value"],
            "create_revision": before["create_revision"] if before else self.revision + 1,
            "mod_revision": self.revision + 1,
            "version": before["version"] + 1 if before else 1,
            "lease": op.get("lease", 0),
        }
        self.rows[op["key"]] = row
        self.events.append({"type": "put", "kv": dict(row), "prev_kv": before})
        return before


@dataclass
class FaultRates:
    """The probabilities of lost responses and rejected requests, and the latencies."""

    unknown: float = 0.05
    refused: float = 0.02
    latency: float = 1.0
    pause: float = 0.5
    late: float = 20.0


class ClientSimulator:
    """Runs simulated clients on virtual time. Each sends one request at a time."""

    def __init__(self, rng: random.Random, requests: Iterator[SimRequest], clients: int, weather: FaultRates):
        self.events: list[Event] = []
        self._rng = rng
        self._requests = requests
        self._clients = clients
        self._weather = weather
        self._agenda: list[tuple[float, int, Callable[[float], None]]] = []
        self._counter = iter(range(1 << 60))

    def run(self) -> None:
        for client in range(self._clients):
            self._at(self._rng.random(), lambda now, process=client: self._start(now, process))
        while self._agenda:
            moment, _, action = heapq.heappop(self._agenda)
            action(moment)

    def _at(self, moment: float, action: Callable[[float], None]) -> None:
        heapq.heappush(self._agenda, (moment, next(self._counter), action))

    def _record(
        self, now: float, kind: str, process: int, request: SimRequest, response: SimResult | None = None
    ) -> None:
        value, extra = response or (request.value if kind == INVOKE else None, {})
        extra = {**(request.extra or {}), **extra}
        stamp, index = int(now * 1_000_000), len(self.events)
        self.events.append(Event(index, stamp, kind, process, request.f, request.key, value, "n1", None, extra))

    def _start(self, now: float, process: int) -> None:
        request = next(self._requests, None)
        if request is None:
            return
        weather, draw = self._weather, self._rng.expovariate
        self._record(now, INVOKE, process, request)
        acts = now + draw(1) * weather.latency
        ends = acts + draw(1) * weather.latency
        following = process
        fate = self._rng.random()
        if fate < weather.refused:
            self._at(ends, lambda then: self._record(then, FAIL, process, request))
        elif fate < weather.refused + weather.unknown:
            following = process + self._clients
            self._at(ends, lambda then: self._record(then, INFO, process, request))
            chance = self._rng.random()
            if chance < 0.6:
                delay = 0 if chance < 0.4 else draw(1) * weather.late
                self._at(acts + delay, lambda _: (request.effect(), None)[1])
        else:
            response: list[SimResult] = []
            self._at(acts, lambda _: response.append(request.effect()))
            self._at(ends, lambda then: self._record(then, OK, process, request, response[0]))
        self._at(ends + draw(1) * weather.pause, lambda then: self._start(then, following))


def simulate(
    rng: random.Random, requests: Iterator[SimRequest], *, clients: int = 8, weather: FaultRates | None = None
) -> list[Event]:
    """Run the requests from several clients, and return the recorded history."""
    world = ClientSimulator(rng, requests, clients, weather or FaultRates())
    world.run()
    return world.events


def renumber(events: list[Event]) -> list[Event]:
    """Renumber events by their positions, after a test has edited the list."""
    return [replace(event, index=place) for place, event in enumerate(events)]


def registers(
    rng: random.Random, count: int, *, keys: int = 5, values: int = 5, unique: bool = False
) -> Iterator[SimRequest]:
    """Reads, writes and swaps of several keys of one store."""
    store = ReferenceStore()
    fresh = iter(range(1 << 60))

    def value() -> int:
        return next(fresh) if unique else rng.randrange(values)

    for _ in range(count):
        key = f"k{rng.randrange(keys)}"
        kind = rng.random()
        if kind < 0.5:
            yield SimRequest("read", None, lambda key=key: read_register(store, key), key)
        elif kind < 0.8:
            new = value()
            yield SimRequest("write", new, lambda key=key, new=new: write_register(store, key, new), key)
        else:
            old, new = rng.randrange(values), value()
            yield SimRequest("cas", [old, new], lambda k=key, o=old, n=new: swap(store, k, o, n), key)


def read_register(store: ReferenceStore, key: str) -> SimResult:
    row = store.rows.get(key)
    found = {"revision": store.revision, "mod_revision": row["mod_revision"] if row else 0}
    return (row["value"] if row else None), found


def write_register(store: ReferenceStore, key: str, value: int) -> SimResult:
    put = {"op": "put", "key": key, "value": value, "prev_kv": True}
    response, extra = store.txn([], [put], [])
    return value, {**extra, "prev": response["responses"][0]["prev_kv"]}


def swap(store: ReferenceStore, key: str, old: int, new: int) -> SimResult:
    put = {"op": "put", "key": key, "value": new}
    response, extra = store.txn([[key, "value", "=", old]], [put], [])
    return [old, new], {**extra, "succeeded": response["succeeded"]}


def whole_store(rng: random.Random, count: int, *, keys: int = 8) -> Iterator[SimRequest]:
    """Puts, ranges, deletes and guarded transactions over one store."""
    store = ReferenceStore()
    fresh = iter(range(1 << 60))

    def name() -> str:
        return f"k{rng.randrange(keys)}"

    def put() -> dict[str, Any]:
        shows = rng.random() < 0.5
        return {"op": "put", "key": name(), "value": f"v{next(fresh)}", "prev_kv": shows}

    def get() -> dict[str, Any]:
        if rng.random() < 0.5:
            return {"op": "range", "key": name()}
        return {"op": "range", "key": "k", "range_end": "l", "limit": rng.choice([0, 3])}

    for _ in range(count):
        kind = rng.random()
        op = put() if kind < 0.3 else get()
        if 0.6 < kind < 0.7:
            op = {"op": "delete", "key": name(), "prev_kv": True}
        if kind < 0.7:
            effect = lambda op=op: store.txn([], [op], [])  # noqa: E731
            yield SimRequest(op["op"], op, effect)
            continue
        first, second = rng.sample([f"k{number}" for number in range(keys)], 2)
        ops = [{**put(), "key": first}, {**put(), "key": second}, get()]
        seen = store.rows.get(first, {}).get("mod_revision", 0)
        compare = [[first, "mod", rng.choice(["=", "<", ">"]), seen]]
        request = {"compare": compare, "success": ops, "failure": [get()]}
        yield SimRequest("txn", request, lambda txn=request: store.txn(*txn.values()))
