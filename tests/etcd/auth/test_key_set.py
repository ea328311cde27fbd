"""``KeyRangeSet`` compared with a key-by-key model of ranges."""

from __future__ import annotations

from itertools import product
from random import Random

import pytest

from dqlite_py.etcd.auth.state import KeyRangeSet, is_valid_range

ALPHABET = (b"a", b"b", b"c", b"d")
KEYS = [b"".join(letters) for size in (1, 2) for letters in product(ALPHABET, repeat=size)]
KEYS += [key + b"\0" for key in KEYS]
NO_END = b"\0"


def held(key: bytes, start: bytes, end: bytes) -> bool:
    if not end:
        return key == start
    return key >= start and (end == NO_END or key < end)


@pytest.mark.parametrize(
    ("granted", "key", "end", "covered"),
    [
        ([(b"a", b"")], b"a", b"", True),
        ([(b"a", b"")], b"a", b"a\0", True),
        ([(b"a", b"")], b"a", b"b", False),
        ([(b"a", b"")], b"a", NO_END, False),  # one key does not permit the open range from it
        ([(b"a", b"b")], b"a", b"b", True),
        ([(b"a", b"b")], b"b", b"", False),
        ([(b"a", b"b"), (b"b", b"c")], b"a", b"c", True),  # adjacent
        ([(b"a", b"b"), (b"ab", b"c")], b"aa", b"bb", True),  # overlapping
        ([(b"a", b"b"), (b"c", b"d")], b"a", b"d", False),  # a gap
        ([(b"a", b""), (b"a\0", b"b")], b"a", b"b", True),  # a key, and what follows it
        ([(b"b", NO_END)], b"c", NO_END, True),
        ([(b"b", NO_END), (b"a", b"c")], b"a", NO_END, True),
        ([(b"b", NO_END)], b"a", NO_END, False),
        ([(b"a", b"z"), (b"b", b"c")], b"a", b"z", True),  # one inside another
        ([(NO_END, NO_END)], NO_END, NO_END, True),
        ([], b"a", b"", False),
        ([(b"a", b"c")], b"a", b"a", True),  # an empty range that starts at a readable key
        ([(b"a", b"c")], b"b", b"\0\0", True),
        ([(b"a", b"c")], b"c", b"b", False),
    ],
)
def test_an_interval_is_covered(granted: list[tuple[bytes, bytes]], key: bytes, end: bytes, covered: bool) -> None:
    assert KeyRangeSet(granted).covers(key, end) is covered
    assert KeyRangeSet(reversed(granted)).covers(key, end) is covered


@pytest.mark.parametrize("seed", range(20))
def test_coverage_matches_that_of_the_individual_keys(seed: int) -> None:
    random = Random(seed)
    for _ in range(50):
        granted = [(random.choice(KEYS), random.choice([*KEYS, b"", NO_END])) for _ in range(random.randint(0, 4))]
        granted = [pair for pair in granted if is_valid_range(*pair)]
        united = KeyRangeSet(granted)
        key, end = random.choice(KEYS), random.choice([*KEYS, b"", NO_END])
        if not is_valid_range(key, end):
            continue
        requested_keys = [one for one in KEYS if held(one, key, end)]
        all_held = all(any(held(one, *pair) for pair in granted) for one in requested_keys)
        if united.covers(key, end):
            assert all_held
        elif all_held:
            # Only keys that are not in the list can be missing.
            assert end, (granted, key, end)
        for one in KEYS:
            assert united.covers(one, b"") is any(held(one, *pair) for pair in granted)


@pytest.mark.parametrize(
    ("key", "end", "valid"),
    [
        (b"a", b"", True),
        (b"a", b"b", True),
        (b"a", NO_END, True),
        (b"a", b"a", False),
        (b"b", b"a", False),
        (b"", b"", False),
        (b"", NO_END, False),
    ],
)
def test_a_permission_must_be_able_to_hold_a_key(key: bytes, end: bytes, valid: bool) -> None:
    assert is_valid_range(key, end) is valid
