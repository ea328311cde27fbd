"""Range, Put and DeleteRange behave as in etcd."""

from __future__ import annotations

import asyncio
import random
import tracemalloc
from typing import Any

import pytest

from dqlite_py import errors
from dqlite_py.etcd.kv import count_cache, range_encoding, ranges, store
from dqlite_py.etcd.kv.commands import KvCommand, KvCommandKind
from dqlite_py.etcd.kv.range_encoding import EncodedRangeResponse, LazyRangeResponse
from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.fakes.single_etcd import ALL, SingleEtcd, kv

Range = rpc.RangeRequest


@pytest.fixture(autouse=True)
def _all_are_large(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shrink the limits, so that every range is encoded in chunks of a few keys."""
    monkeypatch.setattr(range_encoding, "ENCODED_CHUNK_BYTES", 200)
    monkeypatch.setattr(range_encoding, "LARGE_VALUE_BYTES", 4)
    monkeypatch.setattr(count_cache, "MIN_KEYS_TO_CACHE", 1)


@pytest.fixture
def etcd() -> SingleEtcd:
    """Return a store with c at revision 2, b at 4 (its second version) and a at 5."""
    etcd = SingleEtcd()
    etcd.put(b"c", b"1")
    etcd.put(b"b", b"9")
    etcd.put(b"b", b"3")
    etcd.put(b"a", b"2")
    return etcd


def test_the_first_put_makes_revision_two() -> None:
    etcd = SingleEtcd()
    assert etcd.range(**ALL).header.revision == 1
    assert etcd.put(b"k").header.revision == 2


def test_a_range_needs_a_key(etcd: SingleEtcd) -> None:
    with pytest.raises(errors.EmptyKey):
        etcd.range(b"")


def test_the_maximum_int64_is_a_valid_limit(etcd: SingleEtcd) -> None:
    found = etcd.range(**ALL, limit=(1 << 63) - 1)
    assert (len(found.kvs), found.count, found.more) == (3, 3, False)


@pytest.mark.parametrize("field", ["sort_order", "sort_target"])
def test_unknown_sort_options_are_refused(etcd: SingleEtcd, field: str) -> None:
    with pytest.raises(errors.InvalidSortOption):
        etcd.range(b"a", **{field: 77})


@pytest.mark.parametrize(
    ("key", "end", "found"),
    [
        (b"b", b"", [b"b"]),
        (b"b", b"\0", [b"b", b"c"]),
        (b"\0", b"\0", [b"a", b"b", b"c"]),
        (b"a", b"c", [b"a", b"b"]),
        (b"c", b"a", []),
        (b"b", b"b", []),
        (b"nothing", b"", []),
    ],
)
def test_key_ranges(etcd: SingleEtcd, key: bytes, end: bytes, found: list[bytes]) -> None:
    response = etcd.range(key, end)
    assert [one.key for one in response.kvs] == found
    assert response.count == len(found)


def test_the_header_has_the_current_revision_for_any_requested_revision(etcd: SingleEtcd) -> None:
    response = etcd.range(b"b", revision=3)
    assert response.header.revision == 5
    assert list(response.kvs) == [kv(b"b", b"9", 3, 3, 1)]


@pytest.mark.parametrize("revision", [0, -1])
def test_revision_zero_or_less_means_the_latest(etcd: SingleEtcd, revision: int) -> None:
    assert list(etcd.range(b"b", revision=revision).kvs) == [kv(b"b", b"3", 3, 4, 2)]


def test_future_and_compacted_revisions_are_refused(etcd: SingleEtcd) -> None:
    with pytest.raises(errors.FutureRevision):
        etcd.range(b"a", revision=6)
    etcd.compact(4)
    with pytest.raises(errors.Compacted):
        etcd.range(b"a", revision=3)
    assert etcd.keys(**ALL, revision=4) == [b"b", b"c"]


def test_count_ignores_limit_and_filters(etcd: SingleEtcd) -> None:
    assert etcd.range(**ALL, limit=1).count == 3
    filtered = etcd.range(**ALL, min_mod_revision=4)
    assert ([one.key for one in filtered.kvs], filtered.count) == ([b"a", b"b"], 3)
    assert not filtered.more


def test_more_is_set_if_the_limit_truncated_the_result(etcd: SingleEtcd) -> None:
    assert etcd.range(**ALL, limit=2).more
    assert not etcd.range(**ALL, limit=3).more
    assert not etcd.range(**ALL, limit=2, min_mod_revision=4).more
    assert etcd.range(**ALL, limit=1, min_mod_revision=4).more


def test_count_only_returns_no_keys_and_ignores_the_limit(etcd: SingleEtcd) -> None:
    response = etcd.range(**ALL, count_only=True, limit=1)
    assert (len(response.kvs), response.count, response.more) == (0, 3, False)


@pytest.mark.parametrize(
    ("filters", "found"),
    [
        ({"min_mod_revision": 4}, [b"a", b"b"]),
        ({"max_mod_revision": 4}, [b"b", b"c"]),
        ({"min_create_revision": 3}, [b"a", b"b"]),
        ({"max_create_revision": 3}, [b"b", b"c"]),
        ({"min_mod_revision": 3, "max_mod_revision": 4}, [b"b"]),
    ],
)
def test_filters(etcd: SingleEtcd, filters: dict[str, int], found: list[bytes]) -> None:
    assert etcd.keys(**ALL, **filters) == found


@pytest.mark.parametrize(
    ("target", "ascending"),
    [
        (Range.KEY, [b"a", b"b", b"c"]),
        (Range.CREATE, [b"c", b"b", b"a"]),
        (Range.MOD, [b"c", b"b", b"a"]),
        (Range.VALUE, [b"c", b"a", b"b"]),
    ],
)
def test_sorting(etcd: SingleEtcd, target: int, ascending: list[bytes]) -> None:
    assert etcd.keys(**ALL, sort_target=target, sort_order=Range.ASCEND) == ascending
    descending = etcd.keys(**ALL, sort_target=target, sort_order=Range.DESCEND)
    assert descending == ascending[::-1]
    assert etcd.keys(**ALL, sort_target=target) == ascending


def test_the_limit_applies_before_sorting_unless_an_order_is_given(etcd: SingleEtcd) -> None:
    assert etcd.keys(**ALL, limit=1, sort_target=Range.MOD) == [b"b"]
    ordered = etcd.keys(**ALL, limit=1, sort_target=Range.MOD, sort_order=Range.ASCEND)
    assert ordered == [b"c"]


def test_keys_only_leaves_values_out_even_when_sorting_by_them(etcd: SingleEtcd) -> None:
    for fields in ({}, {"sort_target": Range.VALUE}):
        response = etcd.range(**ALL, keys_only=True, **fields)
        assert {one.value for one in response.kvs} == {b""}
        assert [one.version for one in response.kvs if one.key == b"b"] == [2]


def test_serializable_reads_need_no_barrier(etcd: SingleEtcd) -> None:
    before = etcd.replica.barriers
    etcd.range(b"a", serializable=True)
    assert etcd.replica.barriers == before
    etcd.range(b"a")
    assert etcd.replica.barriers == before + 1


def test_a_linearizable_read_fails_without_a_leader(etcd: SingleEtcd) -> None:
    etcd.replica.fail_barriers = errors.NoLeader()
    with pytest.raises(errors.NoLeader):
        etcd.range(b"a")
    assert etcd.keys(b"a", serializable=True) == [b"a"]


# --- put ---------------------------------------------------------------------------------------
def test_put_refuses_contradictory_options(etcd: SingleEtcd) -> None:
    with pytest.raises(errors.EmptyKey):
        etcd.put(b"")
    with pytest.raises(errors.ValueProvided):
        etcd.put(b"a", b"x", ignore_value=True)
    with pytest.raises(errors.LeaseProvided):
        etcd.put(b"a", lease=1, ignore_lease=True)
    with pytest.raises(errors.KeyNotFound):
        etcd.put(b"new", ignore_value=True)
    with pytest.raises(errors.KeyNotFound):
        etcd.put(b"new", ignore_lease=True)
    with pytest.raises(errors.LeaseNotFound):
        etcd.put(b"a", lease=5)
    assert etcd.machine.revision == 5


def test_a_recreated_key_restarts_its_version(etcd: SingleEtcd) -> None:
    etcd.delete(b"b")
    etcd.put(b"b", b"x")
    assert list(etcd.range(b"b").kvs) == [kv(b"b", b"x", 7, 7, 1)]


def test_the_same_value_again_is_a_new_revision(etcd: SingleEtcd) -> None:
    etcd.put(b"a", b"2")
    assert list(etcd.range(b"a").kvs) == [kv(b"a", b"2", 5, 6, 2)]


def test_prev_kv_is_returned_only_if_requested_and_present(etcd: SingleEtcd) -> None:
    assert not etcd.put(b"new", prev_kv=True).HasField("prev_kv")
    assert not etcd.put(b"b").HasField("prev_kv")
    assert etcd.put(b"a", prev_kv=True).prev_kv == kv(b"a", b"2", 5, 5, 1)


def test_ignore_value_and_ignore_lease_keep_the_current_ones(etcd: SingleEtcd) -> None:
    etcd.grant(7)
    etcd.put(b"a", lease=7, ignore_value=True)
    assert list(etcd.range(b"a").kvs) == [kv(b"a", b"2", 5, 6, 2, lease=7)]
    etcd.put(b"a", b"z", ignore_lease=True)
    assert list(etcd.range(b"a").kvs) == [kv(b"a", b"z", 5, 7, 3, lease=7)]


def test_a_put_without_a_lease_detaches_the_key(etcd: SingleEtcd) -> None:
    etcd.grant(7)
    etcd.put(b"a", lease=7)
    etcd.put(b"a")
    etcd.revoke(7)
    assert etcd.keys(b"a") == [b"a"]


def test_a_put_larger_than_the_limit_is_refused() -> None:
    etcd = SingleEtcd(max_request_bytes=100)
    # Key and value with their tags take 5 bytes more; etcd's log puts 15 around them.
    etcd.put(b"k", b"v" * 80)
    with pytest.raises(errors.RequestTooLarge):
        etcd.put(b"k", b"v" * 81)


# --- delete ------------------------------------------------------------------------------------
def test_deleting_nothing_changes_nothing(etcd: SingleEtcd) -> None:
    response = etcd.delete(b"x", b"z")
    assert (response.deleted, response.header.revision) == (0, 5)


def test_one_delete_is_one_revision_in_key_order(etcd: SingleEtcd) -> None:
    response = etcd.delete(b"a", b"c", prev_kv=True)
    assert (response.deleted, response.header.revision) == (2, 6)
    assert [one.key for one in response.prev_kvs] == [b"a", b"b"]
    assert etcd.stored_revisions()[-2:] == [(6, b"a", True), (6, b"b", True)]
    assert etcd.keys(**ALL) == [b"c"]
    assert etcd.keys(**ALL, revision=5) == [b"a", b"b", b"c"]


def test_a_deleted_key_is_detached_from_its_lease(etcd: SingleEtcd) -> None:
    etcd.grant(7)
    etcd.put(b"a", lease=7)
    etcd.delete(b"a")
    etcd.put(b"a")
    assert etcd.revoke(7).header.revision == etcd.machine.revision == 8
    assert etcd.keys(b"a") == [b"a"]


def test_more_changes_than_fit_in_a_revision_are_refused_atomically(
    etcd: SingleEtcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dqlite_py.etcd.kv.store.SUB_REVISION_LIMIT", 2)
    with pytest.raises(errors.RequestTooLarge):
        etcd.delete(**ALL)
    assert etcd.keys(**ALL) == [b"a", b"b", b"c"]
    assert etcd.delete(b"a", b"c").deleted == 2


# --- RangeStream ----------------------------------------------------------------------------------
def stream_chunks(etcd: SingleEtcd, request: rpc.RangeRequest, between: Any = None) -> list[Any]:
    """Return the chunks of a RangeStream, calling ``between`` after each."""
    parts: list[Any] = []

    async def send_part(piece: EncodedRangeResponse) -> None:
        parts.append(rpc.RangeStreamResponse.FromString(piece.serialize_for_stream()).range_response)
        if between is not None:
            await between()

    asyncio.run(etcd.kv.range_stream(request, None, send_part))
    return parts


def merge_chunks(pieces: list[Any]) -> rpc.RangeResponse:
    whole = rpc.RangeResponse()
    for piece in pieces:
        whole.MergeFrom(piece)
    for piece in pieces[:-1]:
        assert not piece.HasField("header")
        assert piece.kvs
        assert (piece.count, piece.more) == (0, False)
    return whole


def filled(monkeypatch: pytest.MonkeyPatch, rows: int, size_bytes: int = 1 << 20) -> SingleEtcd:
    monkeypatch.setattr(ranges, "RANGE_CHUNK_ROWS", rows)
    monkeypatch.setattr(ranges, "RANGE_CHUNK_BYTES", size_bytes)
    etcd = SingleEtcd()
    for number in range(10):
        etcd.put(b"k/%d" % number, b"v" * number)
    etcd.delete(b"k/4")
    etcd.put(b"k/2", b"newer")
    etcd.put(b"other", b"x")
    return etcd


REQUESTS = [
    {"key": b"k/", "range_end": b"k0"},
    {"key": b"k/", "range_end": b"k0", "limit": 3},
    {"key": b"k/", "range_end": b"k0", "limit": 4},
    {"key": b"k/", "range_end": b"k0", "limit": 9},
    {"key": b"k/", "range_end": b"k0", "limit": 10},
    {"key": b"k/", "range_end": b"k0", "revision": 9},
    {"key": b"k/", "range_end": b"k0", "revision": -1},
    {"key": b"k/", "range_end": b"k0", "keys_only": True},
    {"key": b"k/", "range_end": b"k0", "count_only": True},
    {"key": b"k/", "range_end": b"k0", "serializable": True},
    {"key": b"\0", "range_end": b"\0"},
    {"key": b"k/5", "range_end": b"\0", "limit": 2},
    {"key": b"k/5"},
    {"key": b"k/4"},
    {"key": b"none", "range_end": b"nonf"},
    {"key": b"z", "range_end": b"a"},
    {"key": b"k/", "range_end": b"k0", "sort_order": Range.ASCEND, "limit": 5},
    {"key": b"k/", "range_end": b"k0", "sort_target": Range.VALUE},
    {"key": b"k/", "range_end": b"k0", "sort_target": Range.MOD, "limit": 5, "keys_only": True},
]


@pytest.mark.parametrize("fields", REQUESTS)
@pytest.mark.parametrize("rows", [1, 2, 3, 100])
def test_merged_chunks_equal_the_range_response(
    monkeypatch: pytest.MonkeyPatch, fields: dict[str, Any], rows: int
) -> None:
    etcd = filled(monkeypatch, rows)
    request = rpc.RangeRequest(**fields)
    assert merge_chunks(stream_chunks(etcd, request)) == etcd.range(**fields)


def test_random_stores_and_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    for seed in range(40):
        rng = random.Random(seed)
        monkeypatch.setattr(ranges, "RANGE_CHUNK_ROWS", rng.randrange(1, 8))
        monkeypatch.setattr(ranges, "RANGE_CHUNK_BYTES", rng.choice([1, 300, 1 << 20]))
        etcd = SingleEtcd()
        for _ in range(40):
            key = b"%d" % rng.randrange(30)
            if rng.random() < 0.3:
                etcd.delete(key)
            else:
                etcd.put(key, rng.randbytes(rng.randrange(100)))
        fields = {
            "key": b"%d" % rng.randrange(30),
            "range_end": rng.choice([b"\0", b"9", b"%d" % rng.randrange(30)]),
            "limit": rng.choice([0, 0, rng.randrange(30)]),
            "revision": rng.randrange(etcd.kv.revision + 1),
            "keys_only": rng.random() < 0.2,
        }
        pieces = stream_chunks(etcd, rpc.RangeRequest(**fields))
        assert merge_chunks(pieces) == etcd.range(**fields), f"seed {seed}"


def test_a_chunk_ends_with_the_row_that_fills_it(monkeypatch: pytest.MonkeyPatch) -> None:
    etcd = filled(monkeypatch, 100, size_bytes=200)
    pieces = stream_chunks(etcd, rpc.RangeRequest(key=b"k/", range_end=b"k0"))
    # After the first chunk, the rest is read in smaller parts, two at a time.
    assert [len(piece.kvs) for piece in pieces] == [3, 1, 1, 2, 2]


def test_writes_between_chunks_are_not_visible(monkeypatch: pytest.MonkeyPatch) -> None:
    etcd = filled(monkeypatch, 2)
    before = etcd.range(b"k/", b"k0")

    async def write() -> None:
        await etcd.kv.put(rpc.PutRequest(key=b"k/9", value=b"later"))
        await etcd.kv.put(rpc.PutRequest(key=b"k/99", value=b"later"))
        await etcd.kv.delete_range(rpc.DeleteRangeRequest(key=b"k/8"))

    pieces = stream_chunks(etcd, rpc.RangeRequest(key=b"k/", range_end=b"k0"), write)
    assert len(pieces) > 2
    assert merge_chunks(pieces) == before


def test_compaction_of_its_revision_ends_a_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    etcd = filled(monkeypatch, 2)
    parts: list[Any] = []

    async def send_part(piece: EncodedRangeResponse) -> None:
        parts.append(piece)
        await etcd.kv.put(rpc.PutRequest(key=b"k/9"))
        compaction = rpc.CompactionRequest(revision=etcd.kv.revision)
        await etcd.kv.compact(compaction)
        await etcd.replica.write(KvCommand(KvCommandKind.COMPACT_STEP, compaction))

    request = rpc.RangeRequest(key=b"k/", range_end=b"k0")
    with pytest.raises(errors.Compacted):
        asyncio.run(etcd.kv.range_stream(request, None, send_part))
    assert len(parts) == 1


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"key": b""}, errors.EmptyKey),
        ({"key": b"a", "sort_order": 7}, errors.InvalidSortOption),
        ({"key": b"a", "sort_order": 2}, errors.StreamedOrder),
        ({"key": b"a", "sort_order": 1, "sort_target": 3}, errors.StreamedOrder),
        ({"key": b"a", "min_mod_revision": 2}, errors.StreamedFilter),
        ({"key": b"a", "max_mod_revision": 2}, errors.StreamedFilter),
        ({"key": b"a", "min_create_revision": 2}, errors.StreamedFilter),
        ({"key": b"a", "max_create_revision": 2}, errors.StreamedFilter),
        ({"key": b"a", "revision": 999}, errors.FutureRevision),
    ],
)
def test_unsupported_stream_options_are_refused(fields: dict[str, Any], error: type[Exception]) -> None:
    etcd = SingleEtcd()
    with pytest.raises(error):
        stream_chunks(etcd, rpc.RangeRequest(**fields))


# --- large responses that are read on demand ------------------------------------------------------
def consume_response(etcd: SingleEtcd, request: rpc.RangeRequest, between: Any = None) -> rpc.RangeResponse:
    """Consume and return a range response, calling ``between`` after each lazy chunk."""

    async def take() -> bytes:
        found = await etcd.kv.range_encoded(request, allow_lazy=True)
        if isinstance(found, rpc.RangeResponse):
            return found.SerializeToString()
        if not isinstance(found, LazyRangeResponse):
            return b"".join(found.serialize())
        message = found.serialize()
        pieces = []
        async for part in message.parts:
            pieces += part
            if between is not None:
                await between()
        assert sum(map(len, pieces)) == message.size_bytes
        return b"".join(pieces)

    return rpc.RangeResponse.FromString(asyncio.run(take()))


@pytest.mark.parametrize("fields", REQUESTS)
@pytest.mark.parametrize("held", [1, 200, 500])
def test_a_lazy_response_equals_the_buffered_one(
    monkeypatch: pytest.MonkeyPatch, fields: dict[str, Any], held: int
) -> None:
    etcd = filled(monkeypatch, 2)
    monkeypatch.setattr(ranges, "MAX_BUFFERED_RESPONSE_BYTES", held)
    monkeypatch.setattr(ranges, "ROWS_PER_MEASUREMENT", 2)
    assert consume_response(etcd, rpc.RangeRequest(**fields)) == etcd.range(**fields)


def test_the_length_of_a_lazy_response_is_known_in_advance(monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(5)
    monkeypatch.setattr(ranges, "MAX_BUFFERED_RESPONSE_BYTES", 1)
    monkeypatch.setattr(ranges, "ROWS_PER_MEASUREMENT", 7)
    etcd = SingleEtcd()
    sizes = [0, 1, 100, 127, 128, 129, 16_000, 16_383, 16_384, 70_000]
    for lease in (1, 1 << 40, (1 << 63) - 1):
        etcd.grant(lease)
    for number in range(100):
        lease = rng.choice([0, 0, 1, 1 << 40, (1 << 63) - 1])
        key = b"k" * rng.choice([1, 120, 130]) + b"%d" % (number % 60)
        etcd.put(key, rng.randbytes(rng.choice(sizes)), lease=lease)
    for more in ({}, {"keys_only": True}, {"limit": 20}, {"revision": 50}):
        assert consume_response(etcd, Range(**ALL, **more)) == etcd.range(**ALL, **more)


@pytest.mark.parametrize("seed", range(6))
def test_a_repeated_range_is_measured_from_its_changes(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """``consume_response`` checks the announced length against the bytes received."""
    monkeypatch.setattr(ranges, "MAX_BUFFERED_RESPONSE_BYTES", 1)
    monkeypatch.setattr(
        "dqlite_py.etcd.kv.count_cache.CHANGE_TO_KEY_COST_RATIO", 0.01
    )  # adjust the cached size however many changes there are
    rng, etcd = random.Random(seed), SingleEtcd()

    def change(times: int) -> None:
        for _ in range(times):
            key = b"%d" % rng.randrange(40)
            etcd.delete(key) if rng.random() < 0.3 else etcd.put(key, rng.randbytes(seed * 50))

    change(60)
    requests = [{"key": b"1", "range_end": end, "keys_only": seed == 1} for end in (b"3", b"\0")]
    for fields in requests:
        assert consume_response(etcd, Range(**fields)) == etcd.range(**fields)
    monkeypatch.delattr(ranges, "measure_next_rows")
    for _ in range(5):
        change(rng.randrange(12))
        for fields in requests:
            fields["revision"] = etcd.kv.revision - rng.randrange(20)
            assert consume_response(etcd, Range(**fields)) == etcd.range(**fields)


def test_a_lazy_response_is_at_one_revision(monkeypatch: pytest.MonkeyPatch) -> None:
    etcd = filled(monkeypatch, 2)
    monkeypatch.setattr(ranges, "MAX_BUFFERED_RESPONSE_BYTES", 1)
    before = etcd.range(**ALL)

    async def write() -> None:
        await etcd.kv.put(rpc.PutRequest(key=b"k/9", value=b"later"))
        await etcd.kv.delete_range(rpc.DeleteRangeRequest(key=b"k/8"))

    assert consume_response(etcd, Range(**ALL), write) == before


@pytest.mark.parametrize("rows_go", [False, True])
def test_a_lazy_response_continues_until_compaction_deletes_its_rows(
    monkeypatch: pytest.MonkeyPatch, rows_go: bool
) -> None:
    etcd = filled(monkeypatch, 2)
    monkeypatch.setattr(ranges, "MAX_BUFFERED_RESPONSE_BYTES", 1)
    before = etcd.range(**ALL)

    async def write() -> None:
        await etcd.kv.put(rpc.PutRequest(key=b"k/9"))
        request = rpc.CompactionRequest(revision=etcd.kv.revision)
        await etcd.kv.compact(request)
        if rows_go:
            await etcd.replica.write(KvCommand(KvCommandKind.COMPACT_STEP, request))

    if rows_go:
        with pytest.raises(errors.Compacted):
            consume_response(etcd, Range(**ALL), write)
    else:
        assert consume_response(etcd, Range(**ALL), write) == before


def test_a_range_compacted_before_it_is_sent_is_read_again(monkeypatch: pytest.MonkeyPatch) -> None:
    etcd = filled(monkeypatch, 2)
    monkeypatch.setattr(ranges, "MAX_BUFFERED_RESPONSE_BYTES", 1)

    def overtaken(*_: Any) -> Any:
        raise errors.Compacted

    monkeypatch.setattr(ranges, "measure_next_rows", overtaken)
    assert consume_response(etcd, Range(**ALL)) == etcd.range(**ALL)
    with pytest.raises(errors.Compacted):
        consume_response(etcd, Range(**ALL, revision=etcd.kv.revision))


# --- counting -------------------------------------------------------------------------------------
@pytest.mark.parametrize("seed", range(20))
def test_an_adjusted_cached_count_equals_a_fresh_count(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    rng = random.Random(seed)
    monkeypatch.setattr(count_cache, "CHANGE_TO_KEY_COST_RATIO", rng.choice([0.01, 0.5, 4]))
    etcd, compacted = SingleEtcd(), 0
    for _ in range(300):
        key = b"%02d" % rng.randrange(50)
        chance = rng.random()
        if chance < 0.3:
            etcd.delete(key, rng.choice([b"", b"%02d" % rng.randrange(50)]))
        elif chance < 0.7:
            etcd.put(key)
        elif chance < 0.72:
            compacted = rng.randrange(compacted + 1, etcd.kv.revision + 1)
            etcd.compact_fully(compacted)
        else:
            revision = rng.choice([0, rng.randrange(max(1, compacted), etcd.kv.revision + 1)])
            count_request = Range(key=b"1", range_end=rng.choice([b"3", b"\0"]), revision=revision)
            count_request.count_only = True
            session = etcd.replica.session
            bound = store.first_row_id_after_revision(revision or etcd.kv.revision)
            counted = store.count_keys(session, count_request.key, count_request.range_end, bound)
            assert consume_response(etcd, count_request).count == counted


def test_ranges_with_long_keys_are_not_cached(etcd: SingleEtcd) -> None:
    tracemalloc.start()
    try:
        for number in range(50):
            end = b"c%d" % number + bytes(1_000_000)
            assert consume_response(etcd, Range(key=b"a", range_end=end, count_only=True)).count == 3
        assert tracemalloc.get_traced_memory()[0] < 10_000_000
    finally:
        tracemalloc.stop()


# --- pagination -----------------------------------------------------------------------------------
def test_each_page_counts_the_remaining_keys_at_its_revision(etcd: SingleEtcd) -> None:
    names = [b"p/%03d" % number for number in range(20)]
    for name in names:
        etcd.put(name)
    page = {"range_end": b"p0", "limit": 3}
    found = etcd.range(key=b"p/", **page)
    revision, start = found.header.revision, 0
    while found.more:
        assert (found.count, len(found.kvs)) == (len(names) - start, 3)
        start += 3
        etcd.delete(names[start])  # after the list's revision
        etcd.put(b"p/%03d+" % start)
        # With another sort order the same limit omits other keys, which must not affect the cache.
        etcd.range(key=names[start], revision=revision, sort_target=Range.VERSION, **page)
        found = etcd.range(key=found.kvs[-1].key + b"\0", revision=revision, **page)
    assert (found.count, [pair.key for pair in found.kvs]) == (2, names[-2:])
    latest = etcd.range(key=names[17] + b"\0", **page)
    assert (latest.count, latest.kvs[0].key) == (2, b"p/018+")


@pytest.mark.parametrize("held", [1, 1 << 20])
def test_a_paginated_list_is_counted_once(monkeypatch: pytest.MonkeyPatch, held: int) -> None:
    monkeypatch.setattr(ranges, "MAX_BUFFERED_RESPONSE_BYTES", held)
    etcd = SingleEtcd()
    for number in range(20):
        etcd.put(b"p/%03d" % number)
    counted = []
    count = store.count_keys

    def noted(*arguments: Any) -> int:
        counted.append(arguments)
        return count(*arguments)

    monkeypatch.setattr(store, "count_keys", noted)
    start, left, more = b"p/", 20, True
    while more:
        page = consume_response(etcd, Range(key=start, range_end=b"p0", limit=6, revision=21))
        assert page.count == left
        start, left, more = page.kvs[-1].key + b"\0", left - len(page.kvs), page.more
    assert (left, len(counted)) == (0, 1)


def test_an_obviously_large_range_is_not_read_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    etcd = filled(monkeypatch, 100)
    monkeypatch.setattr(ranges, "SIZE_SAMPLE_ROWS", 2)
    monkeypatch.setattr(ranges, "MAX_BUFFERED_RESPONSE_BYTES", 100)
    read: list[int] = []
    read_on = ranges._scan

    def noted(*arguments: Any) -> Any:
        found = read_on(*arguments)
        read.append(found.keys_sent)
        return found

    monkeypatch.setattr(ranges, "_scan", noted)
    request = rpc.RangeRequest(key=b"k/", range_end=b"k0")
    assert len(consume_response(etcd, request).kvs) == 9
    assert read == [2, 9]  # the first two as a sample, then all while they are sent
