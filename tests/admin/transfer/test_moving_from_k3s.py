"""A k3s database is imported into a real server, serves kube-apiserver's calls, and is exported."""

from __future__ import annotations

import asyncio
import sqlite3
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from dqlite_py.pb import kv_pb2
from harness.etcd_client import RpcFailed
from harness.processes import Cluster, ServerProcess, run
from harness.products import Dqlite, Options
from tests.admin.transfer.kine_writer import EVENT_TTL_S, KineWriter, list_at_revision
from tests.admin.transfer.reading import refusal
from tests.kit.clients.apiserver_store import COMPACTED as COMPACTED_TEXT
from tests.kit.clients.apiserver_store import FailoverConnection, ResourceStore

pytestmark = pytest.mark.process
ROWS, COMPACTED = 100_000, 60_000
PODS = b"/registry/pods/"
PODS_END = b"/registry/pods0"
PAGE = 500  # the page size that kube-apiserver's clients request
SEEN = 5000  # changes that a watcher has missed


def dqlite_py(*arguments: Any) -> None:
    done = run([sys.executable, "-m", "dqlite_py", *map(str, arguments)], 300.0)
    assert done.returncode == 0, done.stderr


@pytest.fixture(scope="module")
def k3s(tmp_path_factory: pytest.TempPathFactory) -> Iterator[KineWriter]:
    """The database of a k3s that is still running."""
    path = tmp_path_factory.mktemp("k3s") / "state.db"
    with closing(KineWriter(path, seed=1)) as writer:
        writer.write_random_rows(COMPACTED + 5000)
        writer.compact(COMPACTED)
        writer.write_random_rows(ROWS - 1)
        writer.apiserver_compacts(COMPACTED)
        yield writer


@pytest.fixture(scope="module")
def server(k3s, tmp_path_factory) -> Iterator[ServerProcess]:
    """The first server of a new cluster, restored from the imported database."""
    folder = tmp_path_factory.mktemp("moved")
    database = next(k3s.connection.execute("PRAGMA database_list"))[2]
    dqlite_py("import", "kine", database, folder / "k3s.zip")
    options = Options(extra=(f"--restore={folder / 'k3s.zip'}",))
    with Cluster(Dqlite(), 1, options=options) as cluster:
        yield cluster.start().members[0]


def test_lists_are_those_of_kine_at_each_revision(k3s, server) -> None:
    async def lists() -> list[list[Any]]:
        connection = FailoverConnection([server.address.client], 0)
        store = ResourceStore(connection)
        assert await store.current_revision(PODS) == ROWS
        found = [(await store.list(b"/registry/", PAGE, revision))[0] for revision in (COMPACTED, ROWS - SEEN, ROWS)]
        await connection.close()
        return found

    answers = asyncio.run(lists())
    for revision, pairs in zip((COMPACTED, ROWS - SEEN, ROWS), answers, strict=True):
        expected = [
            (name.encode(), changed, created, value)
            for name, changed, created, _, value in list_at_revision(k3s.connection, revision)
            if name.startswith("/registry/")
        ]
        found = [(one.key, one.mod_revision, one.create_revision, one.value) for one in pairs]
        assert found == expected, revision


def test_a_watch_resumes_at_its_revision_or_gets_a_compaction_error(k3s, server) -> None:
    query = f"""SELECT id, name, deleted, value, old_value FROM kine
        WHERE id > {ROWS - SEEN} AND name >= '/registry/pods/' AND name < '/registry/pods0'
        ORDER BY id"""
    expected = [
        (revision, name.encode(), bool(deleted), value or b"", old_value or b"")
        for revision, name, deleted, value, old_value in k3s.connection.execute(query)
    ]
    events: list[tuple[Any, ...]] = []
    with server.client.watch() as stream:
        fields = {"start_revision": ROWS - SEEN + 1, "prev_kv": True}
        assert stream.watch_key(PODS, PODS_END, **fields).created
        while len(events) < len(expected):
            events += [
                (one.kv.mod_revision, one.kv.key, one.type == kv_pb2.Event.DELETE, one.kv.value, one.prev_kv.value)
                for one in next(stream).events
            ]
    assert events == expected

    with server.client.watch() as stream:
        stream.watch_key(PODS, PODS_END, start_revision=COMPACTED - 1)
        answer = next(stream)
        assert (answer.canceled, answer.compact_revision) == (True, COMPACTED)
    with pytest.raises(RpcFailed, match=COMPACTED_TEXT):
        server.client.range(PODS, PODS_END, revision=COMPACTED - 1)


def test_events_expire_within_their_hour(k3s, server) -> None:
    (events,) = k3s.connection.execute(
        """SELECT COUNT(*) FROM (SELECT MAX(id), deleted FROM kine
        WHERE name LIKE '/registry/events/%' GROUP BY name) WHERE deleted = 0"""
    ).fetchone()
    keys = []
    for lease in server.client.leases():
        answer = server.client.time_to_live(lease, keys=True)
        assert 0 < answer.TTL <= EVENT_TTL_S
        assert answer.grantedTTL == EVENT_TTL_S
        keys += answer.keys
    assert len(set(keys)) == len(keys) == events


def test_import_etcd_refuses_one_of_our_own_servers(server, tmp_path, capsys) -> None:
    address = f"http://{server.address.client}"
    line = refusal(["import", "etcd", address, str(tmp_path / "out.zip")], capsys)
    assert address in line
    assert "SQLite" in line
    assert "dqlite-py snapshot save" in line


def test_writes_continue_from_the_imported_revision_and_are_exported(k3s, server, tmp_path: Path) -> None:
    pods = [row for row in list_at_revision(k3s.connection, ROWS) if row[0].startswith("/registry/pods/")]
    name, changed, created, _, _ = pods[0]

    async def write() -> None:
        connection = FailoverConnection([server.address.client], 0)
        store = ResourceStore(connection)
        stale = await store.update(name.encode(), changed - 1, b"lost")
        assert not stale.succeeded
        assert stale.responses[0].response_range.kvs[0].mod_revision == changed
        assert (await store.update(name.encode(), changed, b"new")).succeeded
        assert (await store.delete(pods[1][0].encode(), pods[1][1])).succeeded
        marker = (await store.range(b"compact_rev_key")).kvs[0]
        turn = await store.claim_compaction(marker.key, marker.version, ROWS)
        assert turn.succeeded
        assert turn.header.revision == ROWS + 3
        await connection.close()

    asyncio.run(write())
    saved, back = tmp_path / "saved.zip", tmp_path / "state.db"
    dqlite_py("snapshot", "save", saved, f"--endpoints={server.address.client}")
    dqlite_py("export", "kine", saved, back)

    k3s.update(name, b"new")
    k3s.delete(pods[1][0])
    k3s.apiserver_compacts(ROWS)
    assert k3s.revision == ROWS + 3
    with closing(sqlite3.connect(back)) as returned:
        for revision in (COMPACTED, ROWS, ROWS + 3):
            expected = list(list_at_revision(k3s.connection, revision))
            assert list(list_at_revision(returned, revision)) == expected, revision
    assert created < changed
