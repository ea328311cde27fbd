"""The record from which a member knows its k3s, against a model of systemd's restarts."""

from __future__ import annotations

from random import Random

import pytest

from dqlite_py.admin.installer.k3s_record import updated
from dqlite_py.lib.system.k3s_runs import K3sRuns


class Unit:
    """k3s's unit, with the record that its directives keep. ``runs`` has the ready times since the last command."""

    def __init__(self) -> None:
        self.record, self.now_s, self.runs = K3sRuns(), 5.0, []
        self._invocation, self._restarts, self._ready_s = 0, 0, None
        self.observe("dead")

    def observe(self, state: str) -> None:
        properties = {"SubState": state, "NRestarts": str(self._restarts), "InvocationID": str(self._invocation or "")}
        properties["ActiveEnterTimestampMonotonic"] = str(int((self._ready_s or 0) * 1e6))
        self.record = updated(self.record, properties, "drop-in", self.now_s)

    def start(self, *, by_command: bool, resets_count: bool) -> None:
        """A command during the delay before an automatic restart leaves systemd's count as it is."""
        self._invocation += 1
        self._restarts = (0 if resets_count else self._restarts) if by_command else self._restarts + 1
        self.runs = [] if by_command else self.runs

    def become_ready(self) -> None:
        self._ready_s = self.now_s
        self.observe("start-post")

    def exit(self) -> None:
        if self._ready_s is not None:
            self.runs.append(self.now_s - self._ready_s)
        self._ready_s = None
        self.observe("stop-post")


@pytest.mark.parametrize("seed", range(5))
def test_k3s_is_healthy_after_ten_seconds_or_after_five_minutes_if_it_keeps_exiting(seed: int) -> None:
    random, unit = Random(seed), Unit()
    for number in range(300):
        assert unit.record.fault(unit.now_s)
        unit.start(by_command=not number or random.random() < 0.2, resets_count=random.random() < 0.5)
        unit.now_s += 30
        if random.random() < 0.8:
            unit.become_ready()
            ready_s, keeps_exiting = unit.now_s, len(unit.runs) >= 2 and max(unit.runs[-2:]) < 300
            for up_s in (3, 20, 60, 290, 310, 9000)[: random.randint(1, 6)]:
                unit.now_s = ready_s + up_s
                if random.random() < 0.2:  # the installer runs
                    unit.observe("running")
                assert bool(unit.record.fault(unit.now_s)) == (up_s < (300 if keeps_exiting else 10)), unit.runs
        unit.exit()


def test_an_upgrade_finds_a_k3s_that_has_long_been_running() -> None:
    properties = {"SubState": "running", "NRestarts": "7", "InvocationID": "a", "ActiveEnterTimestampMonotonic": "9000"}
    assert updated(K3sRuns(), properties, "drop-in", 1000.0).fault(1000.0) == ""
