"""The rewind checker accepts exact states and refusals, and names each kind of wrong state."""

from __future__ import annotations

from collections.abc import Iterable
from random import Random
from typing import Any

import pytest

from jepsen.checkers.result import Result
from jepsen.checkers.rewind import EPOCH, FILLED, RESTORED, STOPPED, check_rewinds, from_ranges, to_ranges
from jepsen.history import FAIL, INFO, INVOKE, NEMESIS, OK, Event, pair_events


class History:
    """A history in which element N is written at second N: even ones to keys, odd ones to SQL.

    The revision or log index of an element is the element itself.
    """

    def __init__(self) -> None:
        self.events: list[Event] = []
        self._now_s = 0.0
        self.action(EPOCH, 0.0)

    def _add(self, kind: str, process: int, f: str, **fields: Any) -> None:
        time_ns = round(self._now_s * 1e9)
        self.events.append(Event(len(self.events), time_ns, kind, process, f, **fields))

    def action(self, f: str, detail: Any) -> None:
        self._add(INFO, NEMESIS, f, value={"nemesis": "test", "detail": detail})

    def do(self, f: str, request: Any, response: Any, kind: str = OK, **extra: Any) -> None:
        key = ("keys", "sql")[request % 2] if f == "add" else None
        self._add(INVOKE, 0, f, key=key, value=request)
        self._add(kind, 0, f, key=key, value=response, extra=extra)

    def write(self, cluster: str, elements: Iterable[int], kind: str = OK) -> None:
        for element in elements:
            self._now_s = element
            self.do("add", element, element, kind, order=element, cluster=cluster)

    def branch(self, cluster: str, inherited: Iterable[int], *, keeps_id: bool = False, **had: int) -> None:
        self.action("cut", {"last": {}, "had": had, "keeps_id": keeps_id})
        self.do("read", None, {"elements": to_ranges(inherited)}, cluster=cluster)

    def rewind(self, request: dict[str, Any], elements: Iterable[int], **state: Any) -> None:
        ranges = to_ranges(elements)
        last = ranges[-1][1]
        defaults = {"cluster": "a", "index": last, "revision": last, "damage": []}
        self.do("rewind", request, defaults | state | {"elements": ranges}, is_final=True)

    def refuse(self, request: dict[str, Any], *, is_refusal: bool = True) -> None:
        self.do("rewind", request, request, FAIL, is_refusal=is_refusal, is_final=True)

    def list_windows(self, *windows: dict[str, Any]) -> None:
        self.do("windows", None, list(windows))

    def check(self) -> Result:
        return check_rewinds(pair_events(self.events), self.events)


def window(timeline: str, from_s: float, until_s: float, **more: Any) -> dict[str, Any]:
    return {"timeline": timeline, "parent": "", "from": from_s, "until": until_s} | more


def upto(last: int) -> set[int]:
    return set(range(1, last + 1))


def two_timelines(inherited: set[int] | None = None, **had: int) -> History:
    """Cluster a commits 1 to 20; cluster b inherits 1 to 15 and commits 30 to 40."""
    history = History()
    history.write("a", range(1, 21))
    history.branch("b", inherited or upto(15), keeps_id=False, **had)
    history.write("b", range(30, 41))
    return history


B_AT_35 = upto(15) | set(range(30, 36))
WINDOWS = (window("a", 1, 20), window("b", 30, 40, parent="a", branch_index=15))


def test_exact_rewinds_on_both_timelines_and_refusals_between_them_are_valid() -> None:
    history = two_timelines(sql=15)
    history.list_windows(*WINDOWS)
    history.rewind({"until_s": 18.5}, upto(18))  # with writes that the new cluster discarded
    history.rewind({"until_s": 10.5}, upto(8))  # the limits of the tolerance
    history.rewind({"until_s": 10.5}, upto(12))
    history.rewind({"until_s": 35.5}, B_AT_35, cluster="b")
    history.rewind({"until_s": 35.5, "timeline": "a"}, upto(20))
    history.rewind({"revision": 4, "timeline": "a"}, upto(4))
    history.refuse({"until_s": 25.0})
    history.refuse({"until_s": 39.5})
    history.list_windows(*WINDOWS)
    assert history.check().undecided == "the backups were not verified"
    history.do("verify", None, "")
    assert history.check().valid is True


@pytest.mark.parametrize(
    ("request_", "elements", "state", "kind"),
    [
        ({"until_s": 10.5}, upto(7), {}, "missing write"),
        ({"until_s": 10.5}, upto(13), {}, "write from the future"),
        ({"until_s": 10.5}, upto(10) - {9}, {"index": 8}, "not a prefix"),
        ({"until_s": 10.5}, upto(10), {"index": 11}, "wrong position"),
        ({"until_s": 10.5}, upto(10), {"revision": 9}, "wrong position"),
        ({"until_s": 10.5}, upto(10), {"damage": ["torn"]}, "damaged state"),
        ({"until_s": 10.5}, upto(10), {"cluster": "c"}, "wrong timeline"),
        ({"until_s": 35.5}, upto(20), {}, "wrong timeline"),
        ({"until_s": 35.5, "timeline": "b"}, upto(20), {}, "wrong timeline"),
        ({"until_s": 35.5}, B_AT_35 | {16}, {"cluster": "b"}, "foreign write"),
        ({"until_s": 35.5}, B_AT_35 - {15}, {"cluster": "b"}, "missing write"),
        ({"revision": 4, "timeline": "a"}, upto(6), {}, "wrong position"),
    ],
)
def test_a_wrong_state_is_named(request_: dict[str, Any], elements: set[int], state: dict[str, Any], kind: str) -> None:
    history = two_timelines()
    history.rewind(request_, elements, **state)
    assert history.check().kinds() == {kind}


@pytest.mark.parametrize(("outcome", "kinds"), [(INFO, set()), (FAIL, {"foreign write"})])
def test_only_a_write_with_an_unknown_outcome_may_be_present_or_absent(outcome: str, kinds: set[str]) -> None:
    for elements in (upto(9), upto(9) - {5}):
        history = History()
        history.write("a", range(1, 5))
        history.write("a", [5], outcome)
        history.write("a", range(6, 10))
        history.rewind({"until_s": 9.5}, elements)
        assert history.check().kinds() == (kinds if 5 in elements else set())


def test_a_write_with_an_unknown_outcome_cannot_vanish_from_a_later_state() -> None:
    history = History()
    history.write("a", [1], INFO)
    history.write("a", range(2, 10))
    history.rewind({"until_s": 4.5}, upto(4))
    history.rewind({"until_s": 9.5}, upto(9) - {1})
    assert history.check().kinds() == {"not a prefix"}


def test_a_new_cluster_must_inherit_a_prefix_with_everything_that_was_archived() -> None:
    assert two_timelines(upto(15) - {14}).check().kinds() == {"not a prefix"}
    assert two_timelines(sql=17).check().kinds() == {"wrong position"}


@pytest.mark.parametrize(
    ("fields", "kind"), [({"parent": ""}, "wrong parent"), ({"branch_index": 17}, "wrong position")]
)
def test_a_listing_must_show_the_true_branch_point(fields: dict[str, Any], kind: str) -> None:
    history = two_timelines()
    history.list_windows(WINDOWS[1] | fields)
    assert history.check().kinds() == {kind}


@pytest.mark.parametrize(("parent", "kinds"), [("origin", set()), ("", {"wrong parent"})])
def test_the_first_timeline_of_a_restored_cluster_has_a_parent(parent: str, kinds: set[str]) -> None:
    history = two_timelines()
    history.action(RESTORED, "origin")
    history.list_windows(WINDOWS[0] | {"parent": parent})
    assert history.check().kinds() == kinds


@pytest.mark.parametrize(
    ("later_windows", "kinds"),
    [
        (WINDOWS, {"listed moment refused"}),
        ([window("a", 1, 5)], set()),  # the window has shrunk
        ([WINDOWS[0], WINDOWS[1] | {"from": 9}], set()),  # the moment has become ambiguous
    ],
)
def test_a_moment_that_stays_listed_must_not_be_refused(later_windows: list[dict[str, Any]], kinds: set[str]) -> None:
    history = two_timelines()
    history.list_windows(*WINDOWS)
    history.refuse({"until_s": 10.0})
    history.list_windows(*later_windows)
    assert history.check().kinds() == kinds


def test_a_crash_is_no_refusal_and_verification_must_pass() -> None:
    history = two_timelines()
    history.refuse({"until_s": 25.0}, is_refusal=False)
    history.do("verify", None, None, FAIL, is_refusal=True)
    assert history.check().kinds() == {"rewind failed", "verify failed"}


@pytest.mark.parametrize(("refusals", "windows"), [(2, WINDOWS), (0, [window("a", 1, 12)])])
def test_a_product_that_recovers_too_little_does_not_pass(refusals: int, windows: list[dict[str, Any]]) -> None:
    history = two_timelines()
    history.rewind({"until_s": 10.5}, upto(10))
    for _ in range(refusals):
        history.refuse({"until_s": 25.0})
    history.list_windows(*windows)
    history.do("verify", None, "")
    assert history.check().valid == "unknown"


@pytest.mark.parametrize("seed", range(3))
def test_ranges_preserve_a_set(seed: int) -> None:
    elements = set(Random(seed).sample(range(100), 70))
    assert from_ranges(to_ranges(elements)) == elements


@pytest.mark.parametrize(
    ("request_", "elements", "is_valid"),
    [
        ({"until_s": 15.5}, upto(15), True),
        ({"until_s": 35.5}, upto(10) | set(range(30, 36)), True),
        ({"until_s": 20.5}, upto(10), True),  # within the tolerance of the replacement
        ({"revision": 32, "timeline": "a"}, upto(10) | {30, 31, 32}, True),
        ({"until_s": 15.5}, upto(10) | {30, 31}, False),
        ({"until_s": 35.5}, upto(20), False),
        ({"revision": 32, "timeline": "a"}, upto(20) | {30, 31, 32}, False),
    ],
)
def test_a_cluster_id_with_two_histories_must_rewind_to_exactly_one(
    request_: dict[str, Any], elements: set[int], is_valid: bool
) -> None:
    history = History()
    history.write("a", range(1, 21))
    history.branch("a", upto(10), keeps_id=True)
    history.write("a", range(30, 41))
    history.rewind(request_, elements)
    assert (not history.check().kinds()) is is_valid


@pytest.mark.parametrize(
    ("states", "kinds"),
    [
        ([(2, 10, upto(10))], set()),
        ([(2, 12, upto(12) | {21})], set()),  # with a write of unknown outcome
        ([(1, 30, upto(5)), (2, 10, upto(10))], set()),
        ([(2, 9, upto(9))], {"missing write"}),
        ([(2, 10, upto(10) | {99})], {"foreign write"}),
    ],
)
def test_the_most_recent_snapshot_of_stopped_members_must_have_what_they_applied(
    states: list[tuple[int, int, set[int]]], kinds: set[str]
) -> None:
    history = History()
    history.write("a", range(1, 21))
    history.write("a", [21], INFO)
    saved = [{"term": term, "index": index, "elements": to_ranges(has), "damage": []} for term, index, has in states]
    history.action(STOPPED, {"had": {"keys": 10, "sql": 10}, "states": saved})
    assert history.check().kinds() == kinds


@pytest.mark.parametrize(
    ("has_resumed", "is_reported", "kinds"),
    [(True, True, set()), (False, False, {"writes stay refused"}), (True, False, {"unreported deletion"})],
)
def test_writes_must_resume_after_the_archive_filled_the_disk(
    has_resumed: bool, is_reported: bool, kinds: set[str]
) -> None:
    history = History()
    history.action(FILLED, {"has_resumed": has_resumed, "is_reported": is_reported, "refused_s": 1, "archive_bytes": 1})
    assert history.check().kinds() == kinds
