"""No kind of HTTP request takes time or memory out of proportion to its size."""

from __future__ import annotations

import json
import tracemalloc

import pytest

from dqlite_py.lib.http.grpc.service import GrpcError
from dqlite_py.server.api.sql_http.connection import MAX_OFFLINE_SAVEPOINTS, check_control, new_offline_session
from dqlite_py.server.api.sql_http.json_codec import parse_statements
from tests.server.api.sql_http.http_client import send_request


def test_high_parameter_numbers_take_no_memory() -> None:
    body = json.dumps([["SELECT ?32766;" * 300, 1, {"a": 2}]]).encode()
    tracemalloc.start()
    try:
        with pytest.raises(GrpcError, match="9829800 placeholders"):
            parse_statements(body)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


def test_a_missing_savepoint_is_compared_with_a_bounded_number_of_open_ones() -> None:
    session = new_offline_session()
    for number in range(MAX_OFFLINE_SAVEPOINTS):
        assert check_control(session, f"SAVEPOINT s{number}") is None
    assert check_control(session, "SAVEPOINT another") is not None
    assert check_control(session, "RELEASE missing") is not None
    assert check_control(session, "RELEASE s0") is None
    assert check_control(session, "ROLLBACK TO s0") is not None


@pytest.mark.process
def test_a_large_dump_with_one_insert_per_row_loads_completely_or_not_at_all(follower: str, database: str) -> None:
    path = f"/db/load?database={database}"
    rows = "".join(f"insert into `t` values ({n}, '{';' * 200}');\n" for n in range(10_000))
    dump = f"CREATE TABLE t (a UNIQUE, b);\n{rows}"
    (failure,) = send_request(follower, path, f"{dump}insert into `t` values (7, 7);".encode()).results
    assert failure["error"] == "UNIQUE constraint failed: t.a"
    (loaded,) = send_request(follower, path, dump.encode()).results
    assert "error" not in loaded
    query = ["SELECT count(*), sum(a), sum(rowid = a + 1) FROM t"]
    (found,) = send_request(follower, f"/db/query?database={database}", query).results
    assert found["values"] == [[10_000, sum(range(10_000)), 10_000]]
