"""Repeated lists use the row cache, and return what a list without it returns."""

from __future__ import annotations

import random

import pytest

from dqlite_py.etcd.kv import row_cache
from dqlite_py.etcd.kv.commands import KvCommand, KvCommandKind
from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.fakes.single_etcd import SingleEtcd

START, END = b"k", b"l"


def list_in_pages(etcd, limit=50, revision=0):
    page = etcd.range(START, END, limit=limit, revision=revision)
    found = list(page.kvs)
    while page.more:
        page = etcd.range(found[-1].key + b"\0", END, limit=limit, revision=revision)
        found += page.kvs
    return found


def store_of(keys):
    etcd = SingleEtcd()
    for number in range(keys):
        etcd.put(b"k%03d" % number, b"v" * 1000)
    return etcd


@pytest.mark.ci
@pytest.mark.parametrize("seed", range(4))
def test_lists_match_uncached_ones_under_writes_and_compactions(seed, monkeypatch):
    monkeypatch.setattr(row_cache, "MAX_CACHED_BYTES", 400_000)
    rng, etcd, oldest, cached_lists = random.Random(seed), store_of(120), 2, 0
    etcd.grant(7)
    etcd.grant(-7)
    for _ in range(60):
        for _ in range(rng.randrange(12)):
            key, size = b"k%03d" % rng.randrange(150), rng.choice([0, 1, 100, 110, 120, 3000] * 8 + [20_000])
            if rng.random() < 0.2:
                etcd.delete(key)
            else:
                etcd.put(key, rng.randbytes(size), lease=rng.choice([0, 0, 7] * 20 + [-7]))
        if rng.random() < 0.1 and oldest < etcd.machine.revision:
            oldest = etcd.machine.revision
            etcd.compact_fully(oldest)
        revision = rng.choice([0, rng.randint(oldest, etcd.machine.revision)])
        expected = list(etcd.range(START, END, revision=revision).kvs)
        assert list_in_pages(etcd, rng.choice([16, 50, 500]), revision) == expected
        assert etcd.kv.row_cache.size_bytes <= 400_000
        cached_lists += etcd.kv.row_cache.size_bytes > 0
    assert cached_lists > 30


def test_a_repeated_list_reads_no_row_that_is_cached():
    etcd = store_of(120)
    first = list_in_pages(etcd)
    assert etcd.kv.row_cache.size_bytes == 0
    assert list_in_pages(etcd) == first
    list(etcd.replica.session.execute("UPDATE revisions SET value = x'00'"))
    assert list_in_pages(etcd) == first


def test_a_list_that_does_not_fit_is_not_cached(monkeypatch):
    monkeypatch.setattr(row_cache, "MAX_CACHED_BYTES", 100_000)
    etcd = store_of(120)
    for _ in range(3):
        assert len(list_in_pages(etcd)) == 120
        assert etcd.kv.row_cache.size_bytes == 0


def test_rewritten_keys_do_not_grow_the_cache_beyond_its_limit(monkeypatch):
    monkeypatch.setattr(row_cache, "MAX_CACHED_BYTES", 60_000)
    etcd = store_of(20)
    for version in range(8):
        value = bytes([version]) * 1000
        for number in range(20):
            etcd.put(b"k%03d" % number, value)
        assert [one.value for one in list_in_pages(etcd)] == [value] * 20
        assert etcd.kv.row_cache.size_bytes <= 60_000
    assert etcd.kv.row_cache.size_bytes > 0


def test_a_compaction_empties_the_cache():
    etcd = store_of(20)
    for _ in range(2):
        list_in_pages(etcd)
    assert etcd.kv.row_cache.size_bytes > 0
    etcd.compact_fully(etcd.machine.revision)
    assert etcd.kv.row_cache.size_bytes == 0


def test_an_uncommitted_row_is_not_cached():
    etcd = store_of(20)
    for _ in range(2):
        committed = list_in_pages(etcd)
    size_bytes = etcd.kv.row_cache.size_bytes
    put = rpc.PutRequest(key=b"k000", value=b"uncommitted")
    etcd.machine.execute(etcd.replica.session, KvCommand(KvCommandKind.PUT, put))
    assert list_in_pages(etcd) == committed
    assert etcd.kv.row_cache.size_bytes == size_bytes > 0
