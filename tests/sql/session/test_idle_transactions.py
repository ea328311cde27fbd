"""A live client keeps its write lock, and a transaction that has lost it is not replayed silently."""

from __future__ import annotations

import asyncio
import os
import signal
import sqlite3
import subprocess
import sys
import time
import weakref
from contextlib import closing, contextmanager

import django.db
import pytest
import sqlalchemy

import dqlite_py
from dqlite_py.admin.remote.endpoints import ClientTlsOptions, driver_settings, parse_endpoints
from dqlite_py.cli.shell.formats import OUTPUT_MODES
from dqlite_py.cli.shell.state import SqlShell
from dqlite_py.sql.service import limits
from dqlite_py.sql.session import heartbeats, transaction
from harness.embedded import url as free_url
from harness.processes import eventually
from tests.kit import dialects, django_settings

pytestmark = pytest.mark.ci

SILENCE_S = 1.0
WORKER = """
import os, signal, sys, dqlite_py
connection = dqlite_py.connect(sys.argv[1])
connection.execute("BEGIN IMMEDIATE")
os.kill(os.getpid(), signal.SIGSTOP)
try:
    connection.execute("INSERT INTO job VALUES ('stopped')")
except dqlite_py.TransactionLost as error:
    print(error)
"""


@pytest.fixture(autouse=True)
def _short_limits(monkeypatch):
    monkeypatch.setattr(limits, "SILENCE_LIMIT_S", SILENCE_S)
    monkeypatch.setattr(heartbeats, "INTERVAL_S", SILENCE_S / 20)


@contextmanager
def started(directory, **flags):
    """Yield a member, the URL of its database, and a connection that waits longer than a silent client may."""
    address = free_url()
    with dqlite_py.Node(directory, listen_client_urls=address, flags=flags) as node:
        assert node.ready(60)
        url = f"{address.replace('http', 'dqlite')}/app?create=true"
        with closing(dqlite_py.connect(url, autocommit=True, busy_timeout_s=3 * SILENCE_S)) as other:
            other.execute("CREATE TABLE job (worker)")
            yield node, url, other


def assert_locked(connection):
    with pytest.raises(dqlite_py.OperationalError, match=r"^database is locked$"):
        connection.execute("BEGIN IMMEDIATE")


@pytest.mark.parametrize("is_embedded", [False, True])
@pytest.mark.parametrize("is_async", [False, True])
def test_a_live_client_keeps_its_lock(tmp_path, is_embedded, is_async):
    async def block_the_loop():
        async with node.aconnect("app") if is_embedded else dqlite_py.aconnect(url) as worker:
            await worker.execute("INSERT INTO job VALUES ('worker')")
            assert_locked(other)

    with started(tmp_path) as (node, url, other):
        if is_async:
            asyncio.run(block_the_loop())
        else:
            with closing(node.connect("app") if is_embedded else dqlite_py.connect(url)) as worker, worker:
                worker.execute("INSERT INTO job VALUES ('worker')")
                assert_locked(other)
        assert other.execute("SELECT * FROM job").fetchall() == [("worker",)]


def test_the_shell_keeps_its_lock(tmp_path):
    with started(tmp_path) as (_, url, other):
        targets = parse_endpoints(f"http://{url.split('/')[2]}", ClientTlsOptions())
        settings = driver_settings(map(str, targets), database="app")
        with closing(SqlShell(settings, targets, OUTPUT_MODES["csv"], interactive=False)) as shell:
            shell.run_statement("BEGIN IMMEDIATE")
            assert_locked(other)


def test_heartbeats_do_not_retain_a_dropped_connection(tmp_path):
    with started(tmp_path) as (_, url, _):
        with dqlite_py.connect(url) as worker:
            worker.execute("INSERT INTO job VALUES ('worker')")
        servers = weakref.ref(worker.session.servers)  # it owns the sockets
        del worker
        assert servers() is None


def test_heartbeats_continue_after_the_hooks_of_a_fork(tmp_path):
    with started(tmp_path) as (_, url, other), closing(dqlite_py.connect(url)) as worker:
        worker.execute("BEGIN IMMEDIATE")
        subprocess.run(["true"], preexec_fn=int, check=True)  # this argument makes Python run the hooks
        assert_locked(other)


@pytest.mark.process
def test_a_stopped_client_loses_its_lock_and_learns_of_it(tmp_path):
    with (
        started(tmp_path) as (_, url, other),
        subprocess.Popen([sys.executable, "-c", WORKER, url], stdout=subprocess.PIPE, text=True) as worker,
    ):
        try:
            assert os.WIFSTOPPED(os.waitpid(worker.pid, os.WUNTRACED)[1])
            other.execute("PRAGMA busy_timeout = 60000")
            other.execute("BEGIN IMMEDIATE")
            other.rollback()  # so the data gives no sign of the other writer
        finally:
            worker.send_signal(signal.SIGCONT)
        assert "idle for 1 s" in worker.communicate()[0]
        assert other.execute("SELECT * FROM job").fetchall() == []


@pytest.mark.parametrize("next_call", ["SELECT 1", "COMMIT"])
@pytest.mark.parametrize("other_write", ["INSERT INTO job VALUES ('other')", "BEGIN IMMEDIATE"])
def test_an_explicit_timeout_ends_a_live_transaction_which_is_not_replayed(tmp_path, next_call, other_write):
    with (
        started(tmp_path, **{"sql-idle-timeout": "300ms"}) as (_, url, other),
        closing(dqlite_py.connect(url)) as worker,
    ):
        worker.execute("INSERT INTO job VALUES ('worker')")
        other.execute("PRAGMA busy_timeout = 60000")
        other.execute(other_write)
        other.commit()
        with pytest.raises(dqlite_py.TransactionLost, match=r"idle for 0\.3 s"):
            worker.execute(next_call)
        worker.rollback()
        assert ("worker",) not in worker.execute("SELECT * FROM job").fetchall()


@pytest.mark.parametrize("has_other_commit", [False, True])
def test_after_a_long_pause_a_broken_transaction_is_replayed_only_without_other_commits(
    tmp_path, monkeypatch, has_other_commit
):
    monkeypatch.setattr(transaction, "LONG_PAUSE_S", 0.1)
    with started(tmp_path) as (_, url, other), closing(dqlite_py.connect(url)) as worker:
        worker.execute("BEGIN IMMEDIATE")
        worker.session._transaction._stream.socket.shutdown()  # as a proxy closes an idle connection
        time.sleep(transaction.LONG_PAUSE_S)
        if has_other_commit:
            other.execute("INSERT INTO job VALUES ('other')")
            with pytest.raises(dqlite_py.TransactionLost, match="paused"):
                worker.execute("INSERT INTO job VALUES ('worker')")
        else:
            assert worker.execute("INSERT INTO job VALUES ('worker')").rowcount == 1


def test_the_threads_of_heartbeats_end(tmp_path):
    with started(tmp_path) as (_, url, _), closing(dqlite_py.connect(url)) as worker:
        with worker:
            worker.execute("INSERT INTO job VALUES ('worker')")
        eventually(lambda: all("heartbeats" not in one.name for one in heartbeats.running_threads()), "no thread", 60)


def test_an_unknown_outcome_is_no_operational_error_in_any_interface(tmp_path, monkeypatch):
    async def commit(*_):
        raise dqlite_py.OutcomeUnknown("no response")

    assert not issubclass(dqlite_py.OutcomeUnknown, sqlite3.OperationalError)
    dialects.register()
    django_settings.configure()
    with started(tmp_path) as (_, url, _):
        monkeypatch.setattr(transaction.ClientTransaction, "commit", commit)
        engine = sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool)
        with pytest.raises(sqlalchemy.exc.DatabaseError) as wrapped, engine.begin() as connection:
            connection.exec_driver_sql("INSERT INTO job VALUES (1)")
        assert (type(wrapped.value), type(wrapped.value.orig)) == (
            sqlalchemy.exc.DatabaseError,
            dqlite_py.OutcomeUnknown,
        )
        settings = {"ENGINE": "dqlite_py.django", "HOST": url.split("/")[2], "NAME": "app", "AUTOCOMMIT": False}
        with closing(django.db.ConnectionHandler({"default": settings})["default"]) as wrapper:
            wrapper.cursor().execute("INSERT INTO job VALUES (1)")
            with pytest.raises(django.db.DatabaseError) as wrapped:
                wrapper.commit()
        assert (type(wrapped.value), type(wrapped.value.__cause__)) == (
            django.db.DatabaseError,
            dqlite_py.OutcomeUnknown,
        )
