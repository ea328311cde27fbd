"""The proxy's decisions on virtual time, compared with the true state of three members."""

from __future__ import annotations

from random import Random

import pytest

from dqlite_py.lib.system.handoff import REPORT_INTERVAL_S, URGENT_REPORT_INTERVAL_S
from dqlite_py.server.proxy import routing
from dqlite_py.server.proxy.routing import Health, Route, State, choose_route, is_drained, replacement_for

LOCAL, *OTHERS = URLS = ("local", "second", "third")
FROZEN = None
FAULTS = (FROZEN, State.UNREADY, State.UNREACHABLE)
STEP_S = 0.025
SEEDS = [1, 2, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(3, 50))]


class Model:
    """Members that report their true state with some jitter, and a client that always has a connection."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.truth: dict[str, State | None] = dict.fromkeys(URLS, State.READY)
        self.members = dict.fromkeys(URLS, Health())
        self.route = Route(LOCAL)
        self.moves = 0
        self.working: set[str] = set()  # the members that are seen to work, even if they are frozen
        self.now_s = 1000.0
        self._next_report_s = dict.fromkeys(URLS, 0.0)
        self.run(2)

    def run(self, duration_s: float) -> None:
        for _ in range(round(duration_s / STEP_S)):
            self.now_s += STEP_S
            for url, state in self.truth.items():
                if state is not FROZEN and self.now_s >= self._next_report_s[url]:
                    self._report(url, state)
                if url in self.working:
                    self.members[url] = self.members[url].after_work(self.now_s)
            route = choose_route(self.route, self.members, self.now_s, has_relays=self.route.url != LOCAL)
            self.moves += route.url != self.route.url
            self.route = route

    def _report(self, url: str, state: State) -> None:
        self.members[url] = self.members[url].after(state, self.now_s)
        is_calm = self.members[LOCAL if url == LOCAL else self.route.url].can_serve(self.now_s)
        interval_s = REPORT_INTERVAL_S if is_calm else URGENT_REPORT_INTERVAL_S
        self._next_report_s[url] = self.now_s + interval_s + self.random.uniform(0, STEP_S)


@pytest.mark.parametrize("seed", SEEDS)
def test_connections_reach_a_ready_member_soon_after_any_faults(seed: int) -> None:
    model = Model(seed)
    for _ in range(100):
        before = model.route.url
        had_served = model.truth[before] is State.READY
        model.truth = {url: model.random.choice([*FAULTS, State.STRANGER, *[State.READY] * 3]) for url in URLS}
        model.run(2.5)
        if State.READY not in model.truth.values():
            continue
        assert model.truth[model.route.url] is State.READY
        if model.truth[before] is not State.READY:
            assert replacement_for(before, model.members, model.now_s)
        elif had_served:
            assert model.route.url in (before, LOCAL)
            assert not replacement_for(before, model.members, model.now_s)


@pytest.mark.parametrize("seed", SEEDS)
def test_an_election_moves_no_connection(seed: int) -> None:
    model = Model(seed)
    for _ in range(100):
        # A probe can also hang, because it waits for the old leader.
        electing = {LOCAL: State.UNREADY, **{url: model.random.choice([State.UNREADY, FROZEN]) for url in OTHERS}}
        for states in (electing, dict.fromkeys(URLS, State.READY)):
            for url in model.random.sample(URLS, 3):
                model.truth[url] = states[url]
                model.run(model.random.uniform(0, 0.05))
            model.run(model.random.uniform(0.3, 3))
    assert model.moves == 0


@pytest.mark.parametrize("fault", FAULTS)
def test_connections_leave_within_about_a_second_and_return_after_the_delay(fault: State | None) -> None:
    model = Model(1)
    model.truth[LOCAL] = fault
    model.run(1.4)
    assert model.route.url != LOCAL
    model.truth[LOCAL] = State.READY
    model.run(routing.MIN_RETURN_DELAY_S - 1)
    assert model.route.url != LOCAL
    model.run(2)
    assert model.route.url == LOCAL


@pytest.mark.parametrize("fault", [FROZEN, State.UNREADY])
@pytest.mark.parametrize("other_fault", [*FAULTS, State.STRANGER])
def test_nothing_moves_if_no_other_member_can_serve(fault: State | None, other_fault: State | None) -> None:
    model = Model(1)
    model.truth = {LOCAL: fault, **dict.fromkeys(OTHERS, other_fault)}
    model.run(20)
    assert model.moves == 0


def test_a_busy_member_keeps_its_connections_unless_it_stays_silent() -> None:
    model = Model(1)
    model.working = {LOCAL}
    # The first report after a long iteration can precede the leader's messages, which wait in a socket.
    for state, duration_s in [(FROZEN, routing.MAX_BUSY_S - 0.5), (State.UNREADY, 0.1), (State.READY, 0.5)] * 5:
        model.truth[LOCAL] = state
        model.run(duration_s)
    assert model.moves == 0
    model.truth[LOCAL] = FROZEN
    model.run(routing.MAX_BUSY_S + 0.8)
    assert model.route.url != LOCAL


@pytest.mark.parametrize("fault", FAULTS)
def test_work_does_not_delay_the_departure_from_a_member_that_has_failed(fault: State | None) -> None:
    idle, busy = Model(1), Model(1)
    busy.working = {LOCAL}
    for model in (idle, busy):
        model.run(1)
        model.truth[LOCAL] = fault
        if fault is FROZEN:
            model.working = set()
        while model.route.url == LOCAL:
            model.run(STEP_S)
    assert busy.now_s == idle.now_s


@pytest.mark.parametrize(("relays", "silence_s"), [(0, 0.6), (600, 0.6), (1900, 1.9), (9000, 3.0)])
def test_only_a_member_with_very_many_relays_may_be_silent_for_longer(relays: int, silence_s: float) -> None:
    assert Health().after(State.READY, 100).after_work(0, relays).sick_since_s == pytest.approx(100 + silence_s)


def test_a_member_that_keeps_failing_is_avoided_until_it_has_recovered() -> None:
    model = Model(1)
    for state, duration_s in [(FROZEN, 2), (State.READY, 15)] * 6:
        model.truth[LOCAL] = state
        model.run(duration_s)
    assert model.moves == 3
    model.run(routing.RECOVERED_AFTER_S + 10)
    assert model.route == Route(LOCAL)


def test_a_member_that_was_not_probed_yet_keeps_its_connections() -> None:
    model = Model(1)
    assert replacement_for("fourth", model.members, model.now_s) is None


@pytest.mark.parametrize(
    ("active_at_s", "now_s", "expected"), [(0, 101, False), (0, 104, True), (109, 110, False), (119, 120, True)]
)
def test_a_draining_connection_ends_when_it_is_quiet_or_overdue(active_at_s: int, now_s: int, expected: bool) -> None:
    assert is_drained(100, active_at_s, now_s) == expected
