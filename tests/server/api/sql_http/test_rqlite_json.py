"""Statements and results as rqlite's clients write and read them."""

from __future__ import annotations

import json
import subprocess
import sys
import tracemalloc
from typing import Any

import pytest

from dqlite_py.lib.http.grpc.service import GrpcError
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.server.api.sql_http.json_codec import JsonWriter, RowsWriter, parse_statements
from dqlite_py.server.api.sql_http.long_values import SLICE_CHARS
from dqlite_py.server.api.sql_http.options import UrlOptions

LARGE_BYTES = 1 << 20
COLUMNS = [pb.Column(name="id", declared_type="INTEGER"), pb.Column(name="x")]


def written(rows: list[Any], columns: list[pb.Column], *, pretty: bool = False, **how: bool) -> tuple[Any, str]:
    writer = JsonWriter(pretty=pretty, blob_array=how.get("blob_array", False))
    result = RowsWriter(writer, columns, associative=how.get("associative", False))
    text = b"".join(
        [*(part for row in rows for part in result.encode_rows([row], 0)), *result.encode_end({"time": 0.5})]
    )
    return json.loads(text), text.decode()


def values(*given: Any) -> list[Any]:
    (statement,) = parse_statements(json.dumps([["SELECT 1", *given]]).encode())
    (run,) = statement.parameters
    kinds = [(one, one.WhichOneof("kind")) for one in run.positional]
    return [None if kind is None else getattr(one, kind) for one, kind in kinds]


def test_parameter_values_keep_their_types() -> None:
    smallest, largest = -(1 << 63), (1 << 63) - 1
    given = [None, 1, smallest, largest, 1.0, "é", [0, 255]]
    assert values(*given) == [None, 1, smallest, largest, 1.0, "é", b"\0\xff"]
    assert values(True, largest + 1) == [1, float(largest + 1)]
    (statement,) = parse_statements(b' [["SELECT ?, ?", 1e999, -9223372036854775809]]\n')
    assert [one.real for one in statement.parameters[0].positional] == [1e999, float(smallest)]
    assert isinstance(values(1.0)[0], float)


def test_a_statement_may_have_named_parameters() -> None:
    (one,) = parse_statements(b'[["SELECT :a, $b", {"a": 1, "$b": null}]]')
    named = one.parameters[0].named
    assert {name: value.WhichOneof("kind") for name, value in named.items()} == {"a": "integer", "b": None}


@pytest.mark.parametrize(
    ("text", "value"),
    [
        *(("x'00ff'", b"\0\xff"), ("X'DEADbeef'", b"\xde\xad\xbe\xef"), ("x''", b"")),
        (" x'01'\n", b"\1"),
        *((text, text) for text in ("x'1'", "x'zz'", "x'00 ff'", 'x"00"', "x'00", "ax'00'", "x'")),
    ],
)
def test_a_blob_literal_among_the_values_is_a_blob(text: str, value: str | bytes) -> None:
    assert values(text) == [value]
    (named,) = parse_statements(json.dumps([["SELECT :v", {"v": text}]]).encode())
    assert named.parameters[0].named["v"].WhichOneof("kind") == ("blob" if isinstance(value, bytes) else "text")


def test_a_body_of_sql_is_a_script() -> None:
    body = b"CREATE TABLE t(a); -- one\nINSERT INTO t VALUES(';');"
    found = [one.sql for one in parse_statements(body)]
    assert found == ["CREATE TABLE t(a);", "-- one\nINSERT INTO t VALUES(';');"]


@pytest.mark.parametrize(
    "body",
    [
        *(b"", b"[]", b"{}", b"[1]", b"[[]]", b"[[1]]", b'"SELECT 1"', b"[", b"[NaN]"),
        *(b'[["SELECT ?", NaN]]', b'[["SELECT ?", {"a": {}}]]', b'[["SELECT ?", [256]]]'),
        *(b'[["SELECT ?", ["a"]]]', b'[["SELECT ?", {"a": 1}, 2, 3]]', b'["\\ud800"]', b"\xff"),
        *(b"[" * 100_000, b'[["SELECT ?", 1' + b"0" * 400 + b"]]", b"-- a comment"),
    ],
)
def test_an_invalid_body_is_refused_in_one_line(body: bytes) -> None:
    with pytest.raises(GrpcError) as refused:
        parse_statements(body)
    assert "\n" not in refused.value.text


def test_values_in_a_nested_list_are_refused_with_a_hint() -> None:
    with pytest.raises(GrpcError, match="from 0 to 255"):
        parse_statements(b'[["INSERT INTO t VALUES (?, ?)", ["lamp", 3]]]')


def test_results_have_rqlites_form() -> None:
    rows = [[1, b"\0\xff"], [2, "a\n"]]
    assert written(rows, COLUMNS)[0] == {
        "columns": ["id", "x"],
        "types": ["integer", "blob"],
        "values": [[1, "AP8="], [2, "a\n"]],
        "time": 0.5,
    }
    assert written(rows, COLUMNS, associative=True, blob_array=True)[0] == {
        "types": {"id": "integer", "x": "blob"},
        "rows": [{"id": 1, "x": [0, 255]}, {"id": 2, "x": "a\n"}],
        "time": 0.5,
    }
    nothing = {"columns": ["id", "x"], "types": ["integer", ""], "time": 0.5}
    assert written([], COLUMNS)[0] == nothing
    empty = {"types": {"id": "integer", "x": ""}, "rows": [], "time": 0.5}
    assert written([], COLUMNS, associative=True)[0] == empty


@pytest.mark.parametrize("associative", [False, True])
@pytest.mark.parametrize("rows", [[], [[1, "a\n"], [2, None]]])
def test_pretty_is_the_same_in_more_lines(rows: list[Any], associative: bool) -> None:
    plain, line = written(rows, COLUMNS, associative=associative)
    same, lines = written(rows, COLUMNS, associative=associative, pretty=True)
    assert same == plain
    assert "\n" not in line
    # The result is nested two levels deep in a response.
    wanted = json.dumps(plain, indent=4).replace("\n", "\n" + "    " * RowsWriter.RESULT_DEPTH)
    assert lines == wanted


@pytest.mark.parametrize("pretty", [False, True])
def test_long_byte_arrays_are_written_in_chunks(pretty: bool) -> None:
    blobs = [bytes(range(256)) * times for times in (1, 64, 65, 500)]
    result = RowsWriter(JsonWriter(pretty=pretty, blob_array=True), COLUMNS, associative=False)
    chunks = [*result.encode_rows([[1, blob] for blob in blobs], LARGE_BYTES), *result.encode_end({})]
    assert max(map(len, chunks)) <= 4 * SLICE_CHARS
    text = b"".join(chunks)
    found = json.loads(text)["values"]
    assert [bytes(numbers) for _, numbers in found] == blobs
    assert text.count(b"\n") < 100  # a line per byte would block the event loop


@pytest.mark.parametrize("associative", [False, True])
@pytest.mark.parametrize("blob_array", [False, True])
@pytest.mark.parametrize("pretty", [False, True])
def test_encoding_in_parts_does_not_change_the_output(pretty: bool, blob_array: bool, associative: bool) -> None:
    text = "".join(map(chr, range(256))) + "Infinity null \u2028\U0001f600"
    rows = [[text * 200, bytes(range(256)) * 200, text, 1], [1e999, b"a" * 64, b"b" * 65, None], ["", b"", "", 0]]
    columns = [*(pb.Column(name=name) for name in (text, "b", text)), pb.Column(name="c", declared_type="BOOLEAN")]
    writer = JsonWriter(pretty=pretty, blob_array=blob_array)
    whole, in_parts = (RowsWriter(writer, columns, associative=associative) for _ in range(2))
    for _ in range(2):
        assert b"".join(in_parts.encode_rows(rows, LARGE_BYTES)) == b"".join(whole.encode_rows(rows, 0))


@pytest.mark.parametrize("pretty", [False, True])
def test_an_associative_row_has_a_pair_for_each_column_of_one_name(pretty: bool) -> None:
    _, text = written([[7001, "a", 1e999]], [pb.Column(name="id")] * 3, pretty=pretty, associative=True)
    result = dict(json.loads(text, object_pairs_hook=list))
    assert result["types"] == [("id", "integer"), ("id", "text"), ("id", "real")]
    assert result["rows"] == [[("id", 7001), ("id", "a"), ("id", 1e999)]]


def test_no_number_is_lost() -> None:
    largest = (1 << 63) - 1
    _, text = written([[largest, 1e999], [-largest, "Infinity"], [0, -1e999]], COLUMNS)
    assert text.count(str(largest)) == 2
    assert '9e999],[-9223372036854775807,"Infinity"],[0,-9e999]' in text


def test_values_are_the_same_in_every_output_format() -> None:
    given = [
        *(None, (1 << 53) + 1, -(1 << 63), 0.1, -0.0, 5e-324, 1e16, 1e300, 1 / 3, 1e999, -1e999),
        *("", "\0\x01\x7f\x80\u2028\U0001f600", '"\\/\n', "null", "9e999", b"", b"\0\xff"),
    ]
    columns = [pb.Column(name=f"c{number}") for number in range(len(given))]
    shown = [*given[:-2], "", "AP8="]
    for pretty in (False, True):
        found, _ = written([given], columns, pretty=pretty)
        assert list(map(repr, found["values"][0])) == list(map(repr, shown))
        found, _ = written([given], columns, pretty=pretty, associative=True)
        assert list(map(repr, found["rows"][0].values())) == list(map(repr, shown))


def test_a_long_text_takes_no_memory_for_each_character() -> None:
    text = "Infinity" * 50_000 + '\\"\n' * 10_000
    tracemalloc.start()
    try:
        (found, _), (_, most_bytes) = written([[1, text]], COLUMNS), tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert found["values"] == [[1, text]]
    assert most_bytes < 20 * len(text)


@pytest.mark.parametrize(
    ("declared", "stored", "shown"),
    [
        ("BOOLEAN", 1, True),
        ("boolean", 0, False),
        ("BOOLEAN", None, None),
        ("BOOLEAN", "yes", "yes"),
        ("DATE", "2026-02-28", "2026-02-28T00:00:00Z"),
        ("DATETIME", "2026-02-28 01:02", "2026-02-28T01:02:00Z"),
        ("TIMESTAMP", "2026-02-28 01:02:03.1200", "2026-02-28T01:02:03.12Z"),
        ("TIMESTAMP", "2026-02-28T01:02:03.000+02:00", "2026-02-28T01:02:03+02:00"),
        ("DATETIME", "2026-02-28 01:02:03+00:00", "2026-02-28T01:02:03Z"),
        ("DATETIME", 1772240523, "2026-02-28T01:02:03Z"),
        ("DATETIME", 1772240523500, "2026-02-28T01:02:03.5Z"),
        ("DATE", "2026-02-30", "2026-02-30"),
        ("DATE", "soon", "soon"),
        ("DATE", 1 << 62, 1 << 62),
        ("TEXT", "2026-02-28", "2026-02-28"),
        ("INTEGER", 1, 1),
    ],
)
def test_booleans_and_dates_are_converted_by_declared_type(declared: str, stored: Any, shown: Any) -> None:
    found, _ = written([[stored]], [pb.Column(name="c", declared_type=declared)])
    assert found["values"] == [[shown]]
    assert type(found["values"][0][0]) is type(shown)


def test_a_statement_takes_little_more_memory_than_its_text() -> None:
    # Measure in a separate process, because tracemalloc does not see protobuf's memory.
    measured = """if True:
        from resource import RUSAGE_SELF, getrusage
        from dqlite_py.server.api.sql_http.json_codec import parse_sql_body, parse_statements
        parse_sql_body(b"a"), parse_statements(b'["a"]')
        before_kib = getrusage(RUSAGE_SELF).ru_maxrss
        assert len(parse_sql_body(b"a;" * 200_000)) == 200_000
        assert len(parse_statements(b'["a"' + b',"a"' * 199_999 + b"]")) == 200_000
        print(getrusage(RUSAGE_SELF).ru_maxrss - before_kib)
    """
    done = subprocess.run([sys.executable, "-c", measured], capture_output=True, check=True)
    assert int(done.stdout) < 200_000 * 300 >> 10


def test_durations_use_the_syntax_of_go() -> None:
    options = UrlOptions.parse("timeout=1m30.5s&db_timeout=500ms&level=none&freshness=1ns")
    assert (options.timeout_s, options.db_timeout_ms) == (90.5, 500)
    assert (options.consistency, options.max_staleness_ms) == (pb.BOUNDED, 1)
    for bad in ("1", "s", "1d", "-", "--1s", "-1", ""):
        with pytest.raises(GrpcError, match="a duration"):
            UrlOptions.parse(f"timeout={bad}")
    assert UrlOptions.parse(f"db_timeout={'9' * 400}s").db_timeout_ms == (1 << 32) - 1


def test_a_negative_timeout_means_no_limit() -> None:
    options = UrlOptions.parse("timeout=-1s&db_timeout=-1s&linearizable_timeout=-1s&freshness_strict=false")
    assert (options.timeout_s, options.db_timeout_ms, options.linearizable_timeout_ms) == (None, 0, 0)
    assert options.connection == UrlOptions.parse("").connection
    with pytest.raises(GrpcError, match="freshness"):  # without a limit, the read could be arbitrarily stale
        UrlOptions.parse("level=none&freshness=-1s")


@pytest.mark.parametrize("level", ["", "weak", "strong", "linearizable", "auto", "other"])
def test_every_level_but_none_sees_what_was_acknowledged(level: str) -> None:
    assert UrlOptions.parse(f"level={level}&freshness=1s").consistency == pb.LINEARIZABLE
    assert UrlOptions.parse("level=none").consistency == pb.LOCAL
