"""The statements of the hot path use the indexes they were designed for."""

from __future__ import annotations

import pytest

from dqlite_py.etcd.kv import store
from dqlite_py.etcd.kv.machine import EtcdStateMachine
from tests.kit.fakes.single_replica import SingleReplica


def plan(statement: str) -> str:
    session = SingleReplica(EtcdStateMachine()).session
    bindings = (1,) * statement.count("?")
    rows = session.execute("EXPLAIN QUERY PLAN " + statement, bindings)
    return "; ".join(row[3] for row in rows)


@pytest.mark.parametrize("statement", [store._NEWEST, store._NEWEST_WITH_VALUE])
def test_a_point_read_is_one_seek(statement: str) -> None:
    assert plan(statement) == "SEARCH revisions USING INDEX revisions_key (key=? AND rowid<?)"


@pytest.mark.parametrize("statement", [*store._RANGES.values(), *store._COUNTS.values()])
def test_ranges_scan_the_covering_index_without_sorting(statement: str) -> None:
    shown = plan(statement)
    assert "SEARCH revisions USING COVERING INDEX revisions_key" in shown
    assert "TEMP B-TREE" not in shown


def test_ids_order_by_main_then_sub() -> None:
    ids = [
        store.row_id(main, sub, tombstone)
        for main in (1, 2)
        for sub in (0, 1, store.SUB_REVISION_LIMIT - 1)
        for tombstone in (0, 1)
    ]
    assert ids == sorted(set(ids))
    assert store.first_row_id_after_revision(1) > ids[5]
    assert store.first_row_id_after_revision(1) <= ids[6]


def test_a_fresh_store_is_at_revision_one_and_never_compacted() -> None:
    machine = EtcdStateMachine()
    SingleReplica(machine)
    assert (machine.revision, machine.compact_revision) == (1, -1)
    assert machine.has_schema
