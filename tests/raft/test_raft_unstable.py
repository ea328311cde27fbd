"""Write reports for entries that may have been replaced since."""

from __future__ import annotations

from dqlite_py.raft import ConfState, Entry
from dqlite_py.raft.log import RaftLog
from tests.raft.cluster import storage_with


def test_a_report_counts_only_for_the_entry_it_names() -> None:
    log = RaftLog(storage_with(ConfState((1,)), start=4))
    log.append([Entry(2, 5), Entry(2, 6)])
    log.take_unstable_for_write()
    log.append([Entry(3, 5)])
    log.take_unstable_for_write()
    log.stable_to(6, 2)
    log.stable_to(5, 2)
    assert log.unstable == [Entry(3, 5)]
    log.stable_to(5, 3)
    assert log.unstable == []
    assert log.offset == 6
