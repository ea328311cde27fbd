"""The checkers of the real k3s test reject bad histories."""

from __future__ import annotations

import pytest

from tests.admin.installer.k3s_objects import Ledger, watch_differences


@pytest.mark.parametrize(
    ("listed", "wrong"),
    [
        ({"a": "1"}, []),
        ({"a": "1", "b": "2"}, []),
        ({"b": "2"}, ["a"]),
        ({"a": "0"}, ["a"]),
        ({"a": "1", "b": "0"}, ["b"]),
        ({"a": "1", "c": "3"}, ["c"]),
    ],
)
def test_a_ledger_finds_lost_changed_and_unexpected_objects(listed: dict[str, str], wrong: list[str]) -> None:
    differences = Ledger(acknowledged={"a": "1"}, unknown={"b": "2"}).differences(listed)
    assert [text.split()[0] for text in differences] == wrong


@pytest.mark.parametrize(("names", "is_valid"), [("ba", True), ("ab", False), ("b", False), ("bba", False)])
def test_a_watch_must_not_skip_repeat_or_reorder(names: str, is_valid: bool) -> None:
    items = {
        name: {"metadata": {"name": name, "resourceVersion": version}} for name, version in (("a", "10"), ("b", "9"))
    }
    events = [{"type": "ADDED", "object": items[name]} for name in names]
    assert (watch_differences(events, [*items.values()]) == []) == is_valid
