"""Django's atomic blocks, savepoints and settings, and their effect on the servers."""

from __future__ import annotations

import sqlite3
from collections import deque
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial
from typing import Any

import pytest

from tests.kit.requirements import require_module

require_module("django")

from django.core.exceptions import ImproperlyConfigured  # noqa: E402
from django.core.management.color import no_style  # noqa: E402
from django.db import IntegrityError, OperationalError, connections, transaction  # noqa: E402
from django.db.utils import ConnectionHandler  # noqa: E402
from django.test.utils import CaptureQueriesContext  # noqa: E402

from dqlite_py.django.client import DatabaseClient, connection_url  # noqa: E402
from dqlite_py.sql.service.read_transactions import ReadTransaction  # noqa: E402
from dqlite_py.sql.session import deferred  # noqa: E402
from dqlite_py.sql.session.transaction import ClientTransaction  # noqa: E402
from harness.processes import free_ports  # noqa: E402
from tests.client.cancellation.injection import EXPECTED_WARNINGS, SignalAnywhere  # noqa: E402
from tests.client.cancellation.targets import SoftTimeLimitError  # noqa: E402
from tests.kit.django_settings import SHOP, configure  # noqa: E402
from tests.kit.single_member import SingleMember  # noqa: E402


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SingleMember]:
    with SingleMember(tmp_path_factory.mktemp("member")) as member:
        yield member


@pytest.fixture
def shop(servers: SingleMember) -> Iterator[Any]:
    configure()
    for name in ("default", "other"):
        connections[name].settings_dict["HOST"] = servers.http_url.removeprefix("http://")
    with connections["default"].cursor() as cursor:
        cursor.execute("DROP TABLE IF EXISTS item")
        cursor.execute("CREATE TABLE item (name UNIQUE, stock)")
    yield connections["default"]
    connections.close_all()


def put(shop: Any, name: str) -> None:
    with shop.cursor() as cursor:
        cursor.execute("INSERT INTO item VALUES (%s, 1)", [name])


def names(shop: Any) -> list[str]:
    with shop.cursor() as cursor:
        cursor.execute("SELECT name FROM item ORDER BY name")
        return [name for (name,) in cursor.fetchall()]


def test_a_block_is_undone_with_the_savepoint_that_it_began_with(shop: Any) -> None:
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        with transaction.atomic():
            put(shop, "lamp")
        put(shop, "chair")
        raise ZeroDivisionError
    assert names(shop) == []


@EXPECTED_WARNINGS
@pytest.mark.parametrize("container", [list, deque])
def test_a_block_never_commits_a_part_of_an_interrupted_executemany(shop: Any, container: Any) -> None:
    insert, sets = "INSERT INTO item VALUES (%s, 1)", container([("chair",), ("lamp",)])
    with transaction.atomic(), shop.cursor() as cursor:  # it fills the caches, which would otherwise shift the points
        cursor.executemany(insert, sets)
        transaction.set_rollback(True)
    for point in range(500):
        injector = SignalAnywhere(point, SoftTimeLimitError)
        with (
            suppress(OperationalError),
            transaction.atomic(),
            shop.cursor() as cursor,
            pytest.raises(SoftTimeLimitError),
        ):
            injector.armed(partial(cursor.executemany, insert, sets))
        assert names(shop) == [], injector.passed[-1]
        if "Batch.finish" in injector.passed[-1]:
            return
    pytest.fail("no interruption came after the last set")


def test_a_block_is_undone_with_a_savepoint_that_it_set_in_sql(shop: Any) -> None:
    with pytest.raises(ZeroDivisionError), transaction.atomic(), shop.cursor() as cursor:
        cursor.execute("SAVEPOINT own")
        put(shop, "lamp")
        cursor.execute("RELEASE own")
        raise ZeroDivisionError
    assert names(shop) == []


def test_a_block_fails_if_its_transaction_was_lost_in_an_inner_block(
    shop: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def interrupted(_self: ClientTransaction) -> None:
        raise TimeoutError

    with pytest.raises(OperationalError), transaction.atomic():
        put(shop, "lamp")
        with pytest.raises(TimeoutError), transaction.atomic(), monkeypatch.context() as patch:
            patch.setattr(ClientTransaction, "result", interrupted)
            put(shop, "chair")
    assert names(shop) == []


def test_an_interrupted_commit_leaves_the_connection_in_autocommit(shop: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def interrupted(*_arguments: object) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt), transaction.atomic():
        put(shop, "lamp")
        patch.setattr(ClientTransaction, "commit", interrupted)
    put(shop, "chair")
    assert names(connections["other"]) == ["chair"]


def test_an_inner_block_is_undone_alone(shop: Any) -> None:
    with transaction.atomic():
        put(shop, "lamp")
        with pytest.raises(IntegrityError), transaction.atomic():
            put(shop, "chair")
            put(shop, "lamp")
    assert names(shop) == ["lamp"]


@pytest.mark.parametrize("mode", ["DEFERRED", "IMMEDIATE"])
def test_a_schema_is_undone_with_its_block(shop: Any, monkeypatch: pytest.MonkeyPatch, mode: str) -> None:
    shop.close()
    monkeypatch.setitem(shop.settings_dict, "OPTIONS", {"transaction_mode": mode})
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        with shop.cursor() as cursor:
            cursor.execute("CREATE TABLE visit (day)")
        raise ZeroDivisionError
    assert shop.introspection.table_names() == ["item"]


@pytest.mark.parametrize("mode", ["DEFERRED", "IMMEDIATE"])
def test_a_rollback_without_autocommit_undoes_a_first_schema_change(shop, monkeypatch, mode):
    shop.close()
    monkeypatch.setitem(shop.settings_dict, "OPTIONS", {"transaction_mode": mode})
    shop.set_autocommit(False)
    with shop.cursor() as cursor:
        cursor.execute("DROP TABLE item")
    shop.rollback()
    assert shop.introspection.table_names() == ["item"]


def test_an_immediate_block_takes_the_write_lock_at_its_first_statement(shop, monkeypatch):
    other = connections["other"]
    other.cursor().execute("PRAGMA busy_timeout=0")
    shop.close()
    monkeypatch.setitem(shop.settings_dict, "OPTIONS", {"transaction_mode": "IMMEDIATE"})
    with CaptureQueriesContext(shop) as queries, transaction.atomic():
        assert not shop.disable_constraint_checking()
        put(other, "lamp")
        assert names(shop) == ["lamp"]
        with pytest.raises(OperationalError, match="database is locked"):
            put(other, "chair")
        put(shop, "desk")
    assert (queries[0]["sql"], names(other)) == ("BEGIN IMMEDIATE", ["desk", "lamp"])


def test_a_cascading_flush_finds_all_referring_tables_with_one_query(shop):
    with transaction.atomic(), shop.cursor() as cursor:
        for table in ("part (a REFERENCES ITEM, b REFERENCES screw)", "screw (a REFERENCES part)", "unrelated (a)"):
            cursor.execute(f"CREATE TABLE {table}")
        with CaptureQueriesContext(shop) as queries:
            statements = shop.ops.sql_flush(no_style(), ["item"], allow_cascade=True)
        transaction.set_rollback(True)
    assert (statements, len(queries)) == ([f'DELETE FROM "{name}";' for name in ("item", "part", "screw")], 1)


def test_read_only_blocks_keep_their_snapshot_and_do_not_block_writers(shop: Any) -> None:
    with transaction.atomic():
        assert names(shop) == []
        put(connections["other"], "lamp")
        assert names(shop) == []
        with transaction.atomic():
            assert names(shop) == []
    assert names(shop) == ["lamp"]


def test_a_nested_block_that_reads_and_then_writes_makes_other_writers_wait(shop: Any) -> None:
    connections["other"].cursor().execute("PRAGMA busy_timeout = 0")
    with transaction.atomic():
        assert shop.introspection.table_names() == ["item"]
        put(connections["other"], "desk")
        with transaction.atomic():
            assert names(shop) == ["desk"]
            with pytest.raises(OperationalError, match="database is locked"):
                put(connections["other"], "lamp")
            put(shop, "chair")
    assert names(shop) == ["chair", "desk"]


def test_begin_immediate_in_a_block_makes_other_writers_wait(shop: Any) -> None:
    connections["other"].cursor().execute("PRAGMA busy_timeout = 0")
    with transaction.atomic(), shop.cursor() as cursor:
        cursor.execute("BEGIN IMMEDIATE")
        with pytest.raises(OperationalError, match="database is locked"):
            put(connections["other"], "lamp")
        put(shop, "chair")
        with pytest.raises(OperationalError, match="within a transaction"):
            cursor.execute("BEGIN IMMEDIATE")
    assert names(shop) == ["chair"]


@pytest.mark.parametrize("earlier", ["SELECT random() FROM sqlite_schema", "SELECT * FROM item WHERE name = 'desk'"])
def test_a_block_sees_a_commit_that_leaves_its_earlier_reads_unchanged(shop, earlier):
    with transaction.atomic(), shop.cursor() as cursor:
        cursor.execute(earlier)
        put(connections["other"], "lamp")
        assert names(shop) == ["lamp"]
        put(shop, "chair")
    assert names(shop) == ["chair", "lamp"]


def test_each_query_takes_one_request_while_no_table_that_was_read_is_written(shop, monkeypatch):
    served, query = [], ReadTransaction.query
    monkeypatch.setattr(ReadTransaction, "query", lambda self, *rest: served.append(self) or query(self, *rest))
    with transaction.atomic():
        assert shop.introspection.table_names() == shop.introspection.table_names()
        put(connections["other"], "lamp")
        assert names(shop) == names(shop) == ["lamp"]
    assert served == served[:1] * 4


def run(connection, sql):
    with connection.cursor() as cursor:
        return cursor.execute(sql).fetchall()


@pytest.fixture
def sales(shop):
    run(shop, "CREATE TABLE sale AS SELECT 5 AS amount")
    yield
    run(shop, "DROP TABLE IF EXISTS sale")
    run(shop, "DROP TABLE IF EXISTS search")


@pytest.mark.parametrize("has_full_text_table", [False, True])
@pytest.mark.usefixtures("sales")
def test_a_query_runs_once_unless_its_own_table_is_written(shop, monkeypatch, has_full_text_table):
    if has_full_text_table:
        run(shop, "CREATE VIRTUAL TABLE search USING fts5(text)")
    requests, query = [], ReadTransaction.query
    monkeypatch.setattr(ReadTransaction, "query", lambda *arguments: requests.append(1) or query(*arguments))
    with transaction.atomic():
        assert run(shop, "SELECT stock FROM item WHERE name = 'desk'") == []
        for name in ("lamp", "chair", "bed"):
            put(connections["other"], name)
            assert run(shop, "SELECT amount FROM sale") == [(5,)]
        assert len(requests) == 4
        run(connections["other"], "UPDATE sale SET amount = 6")
        assert run(shop, "SELECT amount FROM sale") == [(5,)]  # the block has read the old amount


@pytest.mark.parametrize("writes_earlier_table", [False, True])
@pytest.mark.parametrize(
    "change",
    ["ALTER TABLE sale RENAME amount TO net", "DROP TABLE sale", f"INSERT INTO sale VALUES ({2**63 - 1})"],
)
@pytest.mark.usefixtures("sales")
def test_a_block_does_not_move_to_a_state_in_which_its_query_fails(shop, change, writes_earlier_table):
    with transaction.atomic():
        assert run(shop, "SELECT stock FROM item WHERE name = 'desk'") == []
        run(connections["other"], change)
        if writes_earlier_table:
            put(connections["other"], "lamp")
        for _ in range(2):
            assert run(shop, "SELECT sum(sale.amount) FROM sale") == [(5,)]
        assert run(shop, "SELECT count(*) FROM sale") == [(1,)]


@pytest.mark.parametrize("is_replayable", [False, True])
@pytest.mark.usefixtures("sales")
def test_a_query_that_fails_in_both_states_does_not_hold_a_block_back(shop, monkeypatch, is_replayable):
    if not is_replayable:
        monkeypatch.setattr("dqlite_py.sql.session.transaction.MAX_REPLAY_REQUESTS", 0)
    requests, query = [], ReadTransaction.query
    monkeypatch.setattr(ReadTransaction, "query", lambda *arguments: requests.append(1) or query(*arguments))
    with transaction.atomic():
        assert names(shop) == []
        run(connections["other"], "UPDATE sale SET amount = 6")
        with pytest.raises(OperationalError, match="no such table"):
            run(shop, "SELECT * FROM optional")
        assert run(shop, "SELECT amount FROM sale") == [(6,)]
        assert len(requests) == 4  # only the failed query has run twice
        put(shop, "lamp")
    assert names(shop) == ["lamp"]


@pytest.mark.usefixtures("sales")
def test_a_block_stays_in_the_newer_state_after_a_query_that_fails_in_both(shop):
    with transaction.atomic():
        assert names(shop) == []
        run(connections["other"], "UPDATE sale SET amount = 6")
        with pytest.raises(OperationalError, match="no such table"):
            run(shop, "SELECT * FROM optional")
        put(connections["other"], "lamp")
        run(connections["other"], "UPDATE sale SET amount = 7")
        assert run(shop, "SELECT amount FROM sale") == [(6,)]
        assert names(shop) == []
        with pytest.raises(OperationalError, match="database is locked"):
            put(shop, "desk")


@pytest.mark.usefixtures("sales")
def test_a_block_can_write_after_a_migration_has_changed_the_error_of_its_query(shop):
    with transaction.atomic():
        assert names(shop) == []
        run(connections["other"], "DROP TABLE sale")
        with pytest.raises(OperationalError, match="no such table"):
            run(shop, "SELECT optional FROM sale")
        put(shop, "lamp")
    assert names(shop) == ["lamp"]


@pytest.mark.usefixtures("sales")
def test_a_block_moves_to_a_state_in_which_its_query_has_become_valid(shop):
    with transaction.atomic():
        assert names(shop) == []
        run(connections["other"], "ALTER TABLE sale RENAME amount TO net")
        assert run(shop, "SELECT sale.net FROM sale") == [(5,)]


def test_a_block_continues_after_an_exception_has_interrupted_a_query(shop, monkeypatch):
    async def interrupted(_stream):
        raise KeyboardInterrupt

    with transaction.atomic():
        assert names(shop) == []
        with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
            patch.setattr(deferred, "_receive", interrupted)
            shop.cursor().execute("SELECT 'unread'")
        assert names(shop) == []
        put(shop, "lamp")
    assert names(shop) == ["lamp"]


@pytest.mark.parametrize("reads_first", [False, True])
def test_a_raw_begin_joins_its_block(shop, reads_first):
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        if reads_first:
            names(shop)
        shop.cursor().execute("BEGIN")
        put(shop, "lamp")
        raise ZeroDivisionError
    assert names(shop) == []


def test_a_block_can_be_serialized_until_it_writes(shop):
    put(shop, "lamp")
    with transaction.atomic(), closing(sqlite3.connect(":memory:")) as copy:
        assert names(shop) == ["lamp"]
        copy.deserialize(shop.connection.serialize())
        assert copy.execute("SELECT name FROM item").fetchall() == [("lamp",)]
        put(shop, "chair")
        with pytest.raises(sqlite3.OperationalError, match="serialize"):
            shop.connection.serialize()


def test_a_block_cannot_write_after_a_stale_read(shop: Any) -> None:
    with pytest.raises(OperationalError, match="changed"), transaction.atomic():
        assert names(shop) == []
        put(connections["other"], "lamp")
        put(shop, "chair")
    assert names(shop) == ["lamp"]


def test_foreign_keys_cannot_be_switched_off_within_a_block(shop: Any) -> None:
    with transaction.atomic():
        assert not shop.disable_constraint_checking()
    assert shop.disable_constraint_checking()
    with transaction.atomic():
        assert shop.disable_constraint_checking()
    shop.enable_constraint_checking()


def test_test_databases_are_created_cloned_and_dropped(shop: Any) -> None:
    creation, original = shop.creation, dict(shop.settings_dict)
    name = creation._create_test_db(verbosity=0, autoclobber=True)
    assert name == "test_shop"
    assert creation._create_test_db(verbosity=0, autoclobber=True) == name  # recreates it
    shop.close()
    shop.settings_dict["NAME"] = name
    try:
        with shop.cursor() as cursor:
            cursor.execute("CREATE TABLE item (name, stock)")
        put(shop, "lamp")
        creation._clone_test_db("1", verbosity=0)
        shop.close()
        shop.settings_dict["NAME"] = f"{name}_1"
        assert names(shop) == ["lamp"]
        shop.close()
        for made in (name, f"{name}_1"):
            assert creation._exists(made)
            creation._destroy_test_db(made, verbosity=0)
            assert not creation._exists(made)
    finally:
        shop.settings_dict.update(original)


def test_a_closed_connection_is_not_usable(shop: Any) -> None:
    assert shop.is_usable()
    shop.connection.close()
    assert not shop.is_usable()


def test_the_query_log_shows_where_a_block_begins(shop: Any) -> None:
    with CaptureQueriesContext(shop) as logged, transaction.atomic():
        put(shop, "lamp")
    assert [one["sql"] for one in logged] == ["BEGIN", "INSERT INTO item VALUES ('lamp', 1)", "COMMIT"]


def test_the_query_log_formats_values_without_a_server(shop: Any) -> None:
    values = (None, 1, True, 2.5, "it's", b"\x01")
    logged = shop.ops.last_executed_query(None, "VALUES (%s, %s, %s, %s, %s, %s)", values)
    assert logged == "VALUES (NULL, 1, 1, 2.5, 'it''s', X'01')"


def test_batches_fit_into_a_request(shop: Any) -> None:
    class Field:
        attname = "text"

    class Row:
        def __init__(self, size_bytes: int) -> None:
            self.text = "x" * size_bytes

    fields = [Field(), Field()]
    assert shop.ops.bulk_batch_size(fields, [Row(10)]) == shop.features.max_query_params // len(fields)
    assert shop.ops.bulk_batch_size(fields, [Row(10), Row(50_000)]) == 5
    assert shop.ops.bulk_batch_size(fields, [Row(5_000_000)]) == 1


def test_an_unknown_transaction_mode_is_refused(shop: Any) -> None:
    original, shop.settings_dict["OPTIONS"] = (shop.settings_dict["OPTIONS"], {"transaction_mode": "x"})
    try:
        with pytest.raises(ImproperlyConfigured, match="one of DEFERRED, EXCLUSIVE, IMMEDIATE"):
            shop.get_connection_params()
    finally:
        shop.settings_dict["OPTIONS"] = original


@pytest.mark.parametrize(
    ("host", "port", "expected"),
    [
        ("", "", "dqlite:///my%20shop"),
        ("a,b", "", "dqlite://a,b/my%20shop"),
        ("a, b:1,[::1]", 2379, "dqlite://a:2379,b:1,[::1]:2379/my%20shop"),
        ("", "4000", "dqlite://127.0.0.1:4000/my%20shop"),
    ],
)
def test_hosts_with_and_without_ports(host: str, port: Any, expected: str) -> None:
    assert connection_url({"HOST": host, "PORT": port, "NAME": "my shop"}) == expected


def test_dbshell_passes_all_settings_and_keeps_the_password_off_the_command_line() -> None:
    options = {"cafile": "ca.pem"}
    original = {"HOST": "a,b", "PORT": "", "NAME": "shop", "USER": "ann", "PASSWORD": "secret"}
    command, environment = DatabaseClient.settings_to_cmd_args_env(original | {"OPTIONS": options}, ["-c", "SELECT 1"])
    servers = ["--endpoints", "https://a:2379,https://b:2379", "--cacert", "ca.pem"]
    assert command == ["dqlite-py", "sql", *servers, "shop", "-c", "SELECT 1"]
    assert environment == {"DQLITE_PY_USER": "ann:secret"}


@pytest.mark.usefixtures("shop")
def test_dead_servers_are_named() -> None:
    ports = free_ports()
    first, second = (f"127.0.0.1:{next(ports)}" for _ in range(2))
    dead = {**SHOP, "HOST": f"{first},{second}", "OPTIONS": {"connect_timeout_s": 0}}
    with pytest.raises(OperationalError, match=f"{first}, {second}: connection refused"):
        ConnectionHandler({"default": dead})["default"].ensure_connection()
