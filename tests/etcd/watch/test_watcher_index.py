"""The watcher index gives the same matches as a linear search."""

from __future__ import annotations

import random
from itertools import combinations
from typing import Any

import pytest

from dqlite_py.etcd.watch.watcher_index import WatcherIndex
from tests.kit.fakes.watching import inside


@pytest.mark.parametrize("seed", range(5))
def test_matching_equals_a_linear_search_while_watchers_come_and_go(seed: int) -> None:
    rng = random.Random(seed)
    index: WatcherIndex[int] = WatcherIndex()
    model: dict[int, tuple[bytes, bytes]] = {}
    for number in range(600):
        if model and rng.random() < 0.4:
            watcher = rng.choice(list(model))
            index.remove(*model.pop(watcher), watcher)
        else:
            first, last = sorted(rng.randbytes(rng.randrange(1, 3)) for _ in range(2))
            end = rng.choice((b"", b"\x00", last)) if first < last else b""
            model[number] = (first, end)
            index.add(first, end, number)
        assert index.watcher_count == len(model)
        assert sorted(index.watchers()) == sorted(model)
        key = rng.randbytes(rng.randrange(1, 3))
        found = [watcher for span in index.groups_for_key(key) for watcher in span.watchers]
        assert sorted(found) == sorted(w for w, span in model.items() if inside(key, *span))


def test_every_small_set_of_ranges_matches_like_a_linear_search() -> None:
    keys = (b"a", b"b", b"c", b"d")
    ranges = [*combinations(keys, 2), *((key, b"\x00") for key in keys)]
    for chosen in (spans for count in range(5) for spans in combinations(ranges, count)):
        index: WatcherIndex[tuple[bytes, bytes]] = WatcherIndex()
        for span in chosen:
            index.add(*span, span)
        for key in (b"0", *keys, b"b0", b"e"):
            matches = [(group.key, group.range_end) for group in index.groups_for_key(key)]
            assert sorted(matches) == sorted(span for span in chosen if inside(key, *span))


@pytest.mark.parametrize(("enclosing", "max_visited"), [([], 0), ([-1], 60)])
def test_disjoint_ranges_are_found_without_visiting_them_all(enclosing: list[int], max_visited: int) -> None:
    index: WatcherIndex[int] = WatcherIndex()
    visited = 0
    for number in range(10_000):
        index.add(b"%06d" % number, b"%06d/" % number, number)
    for number in enclosing:
        index.add(b"/", b"\x00", number)
    search = index._search

    def counting(low: int, high: int, key: bytes, found: list[Any]):  # type: ignore[no-untyped-def]
        nonlocal visited
        visited += 1
        return search(low, high, key, found)

    index._search = counting  # type: ignore[method-assign]
    assert [watcher for span in index.groups_for_key(b"004321") for watcher in span.watchers] == [*enclosing, 4321]
    assert visited <= max_visited
