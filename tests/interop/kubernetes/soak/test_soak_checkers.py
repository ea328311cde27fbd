"""The online checkers of the soak test find bad histories, and accept good ones."""

from __future__ import annotations

from contextlib import suppress

import pytest

from harness.etcd_client import RpcFailed
from tests.interop.kubernetes.soak.checkers import ABSENT, Ledger, WatchOrder
from tests.interop.kubernetes.soak.probes import SlotProbe, Timings


class FakeSlots:
    """Three replicas, of which some can ignore writes or be unreachable."""

    name, count, endpoints = "key", 4, 3

    def __init__(self) -> None:
        self.replicas: list[dict[int, int]] = [{}, {}, {}]
        self.lagging: set[int] = set()
        self.down: set[int] = set()

    def write(self, endpoint: int, slot: int, value: int) -> None:
        for number in {0, 1, 2} - self.lagging:
            self.replicas[number][slot] = value

    def read(self, endpoint: int, slot: int) -> int:
        if endpoint in self.down:
            raise RpcFailed("UNAVAILABLE", "down")
        return self.replicas[endpoint].get(slot, ABSENT)


def probe_after_ten_writes() -> tuple[FakeSlots, SlotProbe, list[str]]:
    slots, violations = FakeSlots(), []
    probe = SlotProbe(slots, Timings(), lambda check, _detail: violations.append(check))
    for _ in range(10):
        probe.step()
    probe.verify_all()
    assert violations == []
    return slots, probe, violations


@pytest.mark.parametrize("lagging", range(3))
def test_a_stale_read_is_found_on_each_member(lagging: int) -> None:
    slots, probe, violations = probe_after_ten_writes()
    slots.lagging = {lagging}
    probe.step()
    assert violations == ["stale read"]


def test_a_member_that_is_down_does_not_hide_a_stale_one() -> None:
    slots, probe, violations = probe_after_ten_writes()
    slots.down, slots.lagging = {0}, {1}
    probe.step()
    assert violations == ["stale read"]


def test_a_lost_write_is_found_before_it_is_overwritten() -> None:
    slots, probe, violations = probe_after_ten_writes()
    for replica in slots.replicas:
        replica[1] -= slots.count
    for _ in range(slots.count):
        probe.step()
    assert violations == ["lost write"]


def test_a_slot_that_cannot_be_checked_is_not_overwritten() -> None:
    slots, probe, violations = probe_after_ten_writes()
    del slots.replicas[0][3]
    slots.down = {0, 1, 2}
    for _ in range(slots.count):
        with suppress(RpcFailed):
            probe.step()
    slots.down = set()
    probe.verify_all()
    assert violations == ["lost write"]


def test_a_failed_write_that_has_been_read_does_not_hide_a_later_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    slots, probe, violations = probe_after_ten_writes()

    def write_without_response(*arguments: int) -> None:
        FakeSlots.write(slots, *arguments)
        raise RpcFailed("UNAVAILABLE", "the leader was killed")

    with monkeypatch.context() as patch, suppress(RpcFailed):
        patch.setattr(slots, "write", write_without_response)
        probe.step()
    failed_value = slots.replicas[0][3]
    for _ in range(slots.count):
        probe.step()
    assert violations == []
    slots.replicas[0][3] = failed_value
    probe.verify_all()
    assert violations == ["lost write"]


def test_a_write_without_a_response_may_take_effect_or_not() -> None:
    ledger = Ledger()
    ledger.attempt(0, 1)
    ledger.acknowledge(0, 1)
    ledger.attempt(0, 2)
    assert [value for value in range(4) if not ledger.mismatch(0, value)] == [1, 2]


@pytest.mark.parametrize(
    ("responses", "problem"),
    [
        ([[(6, b"a"), (7, b"a"), (7, b"b")], [], [(8, b"a")]], ""),
        ([[(7, b"a")]], "skipped"),
        ([[(6, b"a"), (8, b"a")]], "skipped"),
        ([[(5, b"a")]], "repeated"),
        ([[(6, b"a"), (6, b"a")]], "repeated"),
        ([[(6, b"a")], [(6, b"b")]], "repeated"),
        ([[(6, b"a"), (7, b"a"), (6, b"b")]], "repeated"),
    ],
)
def test_a_watch_must_deliver_each_revision_once(responses: list, problem: str) -> None:
    order = WatchOrder(5)
    problems = [text for events in responses for text in order.mismatches(events)]
    assert [text.split()[0] for text in problems] == problem.split()
