"""The entries that a witness retains, and the witness flag in the catalog."""

from __future__ import annotations

import msgpack
import pytest

from dqlite_py.errors import NewerFormat
from dqlite_py.replica.contract import Member
from dqlite_py.replica.core import catalog as catalogs
from dqlite_py.replica.core.catalog import Catalog, pack_member, unpack_member
from dqlite_py.replica.witness import WitnessLogLimits, WitnessRetention

LIMITS = WitnessLogLimits(max_bytes=3200, max_entries=50)  # a step is 100 bytes
SERVER = Member(1, "n1", ("http://a:1",), ("http://a:2",), False)
WITNESS = Member(2, "w", ("http://b:1",), (), False, is_witness=True)


def test_nothing_is_trimmed_until_the_match_indexes_are_known() -> None:
    tail = WitnessRetention(LIMITS)
    assert tail.min_match_index() is None
    assert tail.trim_index(40) == 0


def test_entries_that_every_server_has_are_trimmed() -> None:
    tail = WitnessRetention(LIMITS)
    tail.update_match_indexes({1: 30, 2: 20})
    assert tail.trim_index(40) == 20


def test_an_unknown_match_index_from_a_new_leader_is_ignored() -> None:
    tail = WitnessRetention(LIMITS)
    tail.update_match_indexes({1: 30, 2: 20})
    tail.update_match_indexes({1: 0, 2: 35})
    assert tail.min_match_index() == 30
    tail.update_match_indexes({2: 35})  # the first server has been removed
    assert tail.min_match_index() == 35


def test_coverage_is_unknown_until_every_server_is_reported() -> None:
    tail = WitnessRetention(LIMITS)
    assert tail.covers_servers(10) is None
    tail.update_match_indexes({1: 30, 2: 0})  # from a new leader, after this witness started
    assert tail.covers_servers(10) is None
    assert tail.covers_servers(0)  # nothing has been trimmed
    tail.update_match_indexes({1: 30, 2: 9})
    assert tail.covers_servers(10) is False
    assert tail.min_known_match_index() == 9
    tail.update_match_indexes({1: 30, 2: 30})
    assert tail.covers_servers(10)


def test_a_restored_older_disk_lowers_the_match_index() -> None:
    tail = WitnessRetention(LIMITS)
    tail.update_match_indexes({1: 30, 2: 30})
    tail.update_match_indexes({1: 20, 2: 20})  # the leader does not know yet that more is committed
    assert tail.covers_servers(25)
    tail.update_match_indexes({1: 31, 2: 20})
    assert tail.covers_servers(25) is False


def test_entries_beyond_the_count_limit_are_trimmed_although_needed() -> None:
    tail = WitnessRetention(LIMITS)
    tail.update_match_indexes({1: 100, 2: 5})
    assert tail.trim_index(100) == 50


def test_entries_beyond_the_size_limit_are_trimmed_although_needed() -> None:
    tail = WitnessRetention(LIMITS)
    tail.update_match_indexes({1: 40, 2: 5})
    assert tail.record_size_and_check_trim_due(0, 0)
    assert not tail.record_size_and_check_trim_due(1, 99)
    for index in range(1, 41):
        assert tail.record_size_and_check_trim_due(index, index * 100)
    assert tail.trim_index(40) == 8  # 3,200 bytes follow this index


def test_only_a_catalog_with_a_witness_uses_the_newer_format() -> None:
    assert unpack_member(pack_member(WITNESS)) == WITNESS
    assert len(pack_member(SERVER)) == 5
    for members, version in (((SERVER,), 1), ((SERVER, WITNESS), 2)):
        catalog = Catalog(7, members)
        data = catalogs.encode(catalog)
        assert msgpack.unpackb(data)[0] == version
        assert catalogs.decode(data) == catalog
    with pytest.raises(NewerFormat):
        catalogs.decode(msgpack.packb([3, "more"]))
