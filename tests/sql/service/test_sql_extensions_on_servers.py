"""``--sql-extension`` on real servers: the driver, copies of a database, and the reports of a mismatch."""

from __future__ import annotations

import os
import sqlite3
import sys
from contextlib import closing

import apsw
import pytest

import dqlite_py
from harness.mixed_versions import released_server, runs_as
from harness.processes import Cluster, eventually, run
from tests.kit.clients.scraping import page
from tests.kit.requirements import require_module
from tests.kit.sql_extensions import VEC_VERSION, vec_path

pytestmark = pytest.mark.process

PROGRAM = [sys.executable, "-m", "dqlite_py"]
CREATE = "CREATE VIRTUAL TABLE v USING vec0(e float[2], +note TEXT)"
NEAREST = "SELECT rowid, note FROM v WHERE e MATCH '[0,0]' AND k = 2"
EXPECTED = [(7, "near"), (3, "far")]
INSERT = "INSERT INTO v(rowid, e, note) VALUES(3, '[5,5]', 'far'), (7, '[1,1]', 'near')"


def embedded_node(directory, **flags):
    with Cluster(size=1) as unused:  # only for its free ports
        address = unused.members[0].address
    urls = {
        "listen_client_urls": f"http://{address.client}",
        "listen_peer_urls": f"http://127.0.0.1:{address.peer_port}",
    }
    return dqlite_py.Node(directory, flags=flags, **urls)


def local_database(path=":memory:"):
    connection = apsw.Connection(str(path))
    connection.enable_load_extension(True)
    connection.load_extension(vec_path())
    return closing(connection)


def file_with_another_vec_length(path):
    with closing(sqlite3.connect(path)) as source:
        source.create_function("vec_length", 2, max, deterministic=True)
        source.executescript("CREATE TABLE t(a, b); CREATE INDEX i ON t(vec_length(a, b)); INSERT INTO t VALUES(1, 2)")
    return str(path)


@pytest.mark.core
def test_a_vector_table_survives_backup_restore_and_dump_and_stays_out_of_the_feed(tmp_path):
    with (
        embedded_node(tmp_path / "data", sql_extension=[vec_path()]) as node,
        closing(node.connect("a", create=True, autocommit=True)) as connection,
        closing(node.connect("b", create=True)) as copy,
    ):
        connection.enable_load_extension(True)
        require_module("sqlite_vec").load(connection)
        with pytest.raises(dqlite_py.NotSupportedError, match="spellfix"):
            connection.load_extension("/usr/lib/spellfix.so")
        connection.execute("PRAGMA change_log = ON")
        with closing(connection.changes()) as feed:
            connection.executescript(f"{CREATE}; {INSERT}; CREATE TABLE t(a); INSERT INTO t VALUES(1)")
            assert "v_" not in repr(next(iter(feed)).changes)
        assert connection.execute(NEAREST).fetchall() == EXPECTED
        connection.execute("CREATE TEMP TABLE wanted AS SELECT 7 AS id")  # this needs another writer connection
        assert connection.execute("SELECT note FROM wanted JOIN v ON v.rowid = id").fetchall() == [("near",)]
        connection.executescript("CREATE TEMP TABLE v_chunks(a); INSERT INTO v_chunks VALUES(1); DROP TABLE v_chunks")
        connection.set_authorizer(lambda _, table, *__: sqlite3.SQLITE_IGNORE * (table == "v_rowids"))
        with pytest.raises(sqlite3.DatabaseError):
            connection.execute("DELETE FROM v WHERE rowid = 7")
        connection.set_authorizer(None)
        with pytest.raises(dqlite_py.DatabaseError, match="vec0"):
            connection.execute("CREATE VIRTUAL TABLE temp.w USING vec0(e float[2])")
        with pytest.raises(dqlite_py.DatabaseError, match="may not be modified"):
            connection.execute("CREATE TEMP TRIGGER x BEFORE UPDATE ON v_vector_chunks00 BEGIN SELECT 1; END")
        connection.backup(copy)
        assert copy.execute(NEAREST).fetchall() == EXPECTED
        dumps = ["\n".join(connection.iterdump())]
        copy.execute("DELETE FROM t")  # the second dump reads through a transaction
        dumps.append("\n".join(copy.iterdump()))
        copy.rollback()
        for dump in dumps:
            with local_database() as loaded:
                loaded.execute(dump)
                assert loaded.execute(NEAREST).fetchall() == EXPECTED
        with pytest.raises(dqlite_py.DatabaseError, match="vec_length"):
            copy.restore(file_with_another_vec_length(tmp_path / "other.db"))


def test_a_schema_that_conflicts_with_a_new_extension_does_not_stop_the_member(tmp_path):
    with embedded_node(tmp_path / "data") as node, closing(node.connect("a", create=True)) as connection:
        with pytest.raises(dqlite_py.NotSupportedError, match="--sql-extension"):
            require_module("sqlite_vec").load(connection)
        connection.restore(file_with_another_vec_length(tmp_path / "other.db"))
    with embedded_node(tmp_path / "data", sql_extension=vec_path()) as node, closing(node.connect("a")) as connection:
        assert connection.execute("SELECT * FROM t").fetchall() == [(1, 2)]
        with pytest.raises(dqlite_py.NotSupportedError):
            connection.load_extension(vec_path())


@pytest.mark.long
@pytest.mark.parametrize("source", ["flag", "environment", "file"])
def test_a_bad_path_fails_the_start_with_one_line(tmp_path, source):
    (tmp_path / "config.yaml").write_text("sql-extension:\n- /absent/vec0\n")
    flags = {"flag": ["--sql-extension=/absent/vec0"], "file": [f"--config-file={tmp_path}/config.yaml"]}
    variables = {"DQLITE_PY_SQL_EXTENSION": "/absent/vec0"} if source == "environment" else {}
    ended = run([*PROGRAM, "server", f"--data-dir={tmp_path}/data", *flags.get(source, [])], env=os.environ | variables)
    assert ended.returncode != 0
    assert ended.stderr.count("/absent/vec0") == 1
    assert "Traceback" not in ended.stderr
    assert not (tmp_path / "data" / "raft").exists()


@pytest.mark.long
def test_a_released_member_is_reported_until_the_installation_is_complete():
    with Cluster() as cluster:
        first, _, old = cluster.members
        for member in cluster.members:
            member.command.append(f"--sql-extension={vec_path()}")
        current_command = old.command
        runs_as(cluster, old, released_server())
        cluster.start()
        cluster.move_leader_to(first)
        url = f"dqlite://{','.join(cluster.endpoints)}/a?create=true"
        with closing(dqlite_py.connect(url, autocommit=True)) as connection:
            with pytest.raises(dqlite_py.OperationalError, match=f"missing on {old.name}"):
                connection.execute(CREATE)
            first.wait_log(b"members have different SQL extensions")
            assert "dqlite_sql_extension_mismatches 1" in page(first, "/metrics")[1]
            status = [*PROGRAM, "status", "--endpoints", cluster.endpoints[0]]
            assert f"missing on {old.name}" in run(status).stderr
            assert VEC_VERSION in run([*status, "-o", "json"]).stdout
            assert old.terminate() == 0
            old.start(command=current_command)
            eventually(lambda: "dqlite_sql_extension_mismatches 0" in page(first, "/metrics")[1], "the same extensions")
            connection.executescript(f"{CREATE}; {INSERT}")
            cluster.wait_leader().kill()
            require_module("sqlite_vec").load(connection)
            assert connection.execute(NEAREST).fetchall() == EXPECTED
