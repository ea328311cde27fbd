"""Unmodified third-party programs under ``dqlite-py run``, on a cluster whose leader is killed."""

from __future__ import annotations

import json
import sys
import urllib.error
import urllib.request
import wave
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from subprocess import DEVNULL, STDOUT, Popen
from typing import Any

import pytest

import dqlite_py
from harness.processes import Cluster, addresses, eventually
from harness.toolchains import python_packages
from tests.client.redirection.conftest import Programs
from tests.interop.clients import INTEROP
from tests.kit.requirements import not_applicable

pytestmark = [pytest.mark.process, pytest.mark.long]

DISKCACHE = """
import os, diskcache
cache, count = diskcache.Cache("cache"), 0
while not os.path.exists("stop"):
    count += 1
    with cache.transact():
        cache.set(count, {"square": count * count})
        assert cache.incr("count") == count
    assert cache[count] == {"square": count * count}
    open("started", "w").close()
assert (len(cache), cache["count"]) == (count + 1, count)
"""
TRAC_TICKET = """
import trac.env, trac.ticket.model
ticket = trac.ticket.model.Ticket(trac.env.Environment("env"))
ticket.populate({"summary": "lamp", "reporter": "ann", "status": "new"})
ticket.insert()
"""
TRAC_ADMIN = ("-c", "import sys, trac.admin.console; sys.exit(trac.admin.console.run())", "env")
# Pauses the upgrade while the rows of a table exist only in their temporary copy.
TRAC_PAUSED_ADMIN = """
import os, sys, time, trac.admin.console, trac.db.api
create_tables = trac.db.api.DatabaseManager.create_tables

def pause_and_create_tables(*arguments):
    open("paused", "w").close()
    while not os.path.exists("resume"):
        time.sleep(0.05)
    create_tables(*arguments)

trac.db.api.DatabaseManager.create_tables = pause_and_create_tables
sys.exit(trac.admin.console.run())
"""
LLM_ECHO = """
import sys, llm, llm.cli, llm.plugins

class Echo(llm.Model):
    model_id = "echo"
    def execute(self, prompt, stream, response, conversation):
        yield prompt.prompt.upper()

class Length(llm.EmbeddingModel):
    model_id = "length"
    def embed_batch(self, items):
        return ([len(item), 1.0] for item in items)

class Plugin:
    @llm.hookimpl
    def register_models(self, register):
        register(Echo())
    @llm.hookimpl
    def register_embedding_models(self, register):
        register(Length())

llm.plugins.pm.register(Plugin(), name="local")
llm.cli.cli(sys.argv[1:])
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster() as started:
        yield started.start()


@pytest.fixture(autouse=True)
def _installed(programs: Programs, tmp_path: Path) -> None:
    packages = python_packages("pip/sqlite3-programs", beside=INTEROP)
    programs.environment.update(
        PYTHONPATH=str(packages), HOME=str(tmp_path), BEETSDIR=str(tmp_path), LLM_USER_PATH=str(tmp_path)
    )


def url(cluster: Cluster, name: str) -> str:
    return f"dqlite://{','.join(cluster.endpoints)}/{name}?create=true"


def query(cluster: Cluster, name: str, sql: str) -> list[Any]:
    with closing(dqlite_py.connect(url(cluster, name), autocommit=True)) as connection:
        return connection.execute(sql).fetchall()


def kill_leader(cluster: Cluster) -> None:
    leader = cluster.wait_leader()
    leader.kill()
    cluster.wait_leader()
    leader.start()


def test_diskcache(programs: Programs, cluster: Cluster, tmp_path: Path) -> None:
    programs.databases["cache/cache.db"] = url(cluster, "diskcache")
    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(programs.python, "-c", DISKCACHE)
        try:
            eventually(lambda: (tmp_path / "started").exists() or running.done(), "the first write", 120)
            kill_leader(cluster)
        finally:
            (tmp_path / "stop").touch()
        running.result()
    assert query(cluster, "diskcache", "SELECT count(*) > 1 FROM Cache") == [(1,)]


def test_trac(programs: Programs, cluster: Cluster, tmp_path: Path) -> None:
    if sys.version_info >= (3, 14):
        not_applicable("Trac 1.6 needs sqlite3.version_info, which Python 3.14 lacks")
    programs.databases["env/db/trac.db"] = url(cluster, "trac")
    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(programs.python, *TRAC_ADMIN, "initenv", "Shop", "sqlite:db/trac.db")
        eventually(lambda: (tmp_path / "env/db/trac.db").exists() or running.done(), "the first connection", 120)
        kill_leader(cluster)
        running.result()
    programs.python("-c", TRAC_TICKET)
    assert query(cluster, "trac", "SELECT summary FROM ticket") == [("lamp",)]

    query(cluster, "trac", "UPDATE system SET value = '44' WHERE name = 'database_version'")
    for copies_the_file in (("upgrade",), ("hotcopy", "copy")):
        done = programs.run(sys.executable, *TRAC_ADMIN, *copies_the_file)
        assert done.returncode != 0
        assert "dqlite_py cluster" in done.stdout + done.stderr
        programs.python(*TRAC_ADMIN, "upgrade", "--no-backup")  # hotcopy needs the current schema
    assert not (tmp_path / "copy/db/trac.db").exists()
    assert query(cluster, "trac", "SELECT value FROM system WHERE name = 'database_version'") == [("45",)]

    enums = "SELECT type, name, value FROM enum ORDER BY 1, 2"
    before = query(cluster, "trac", enums)
    query(cluster, "trac", "ALTER TABLE enum DROP description")
    query(cluster, "trac", "UPDATE system SET value = '43' WHERE name = 'database_version'")
    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(programs.python, "-c", TRAC_PAUSED_ADMIN, "env", "upgrade", "--no-backup")
        try:
            eventually(lambda: (tmp_path / "paused").exists() or running.done(), "the temporary table", 120)
            kill_leader(cluster)
        finally:
            (tmp_path / "resume").touch()
        running.result()
    assert (tmp_path / "paused").exists()
    assert query(cluster, "trac", enums) == before != []
    assert query(cluster, "trac", "SELECT DISTINCT description FROM enum") == [(None,)]
    assert query(cluster, "trac", "SELECT value FROM system WHERE name = 'database_version'") == [("45",)]


def test_beets(programs: Programs, cluster: Cluster, tmp_path: Path) -> None:
    if sys.version_info >= (3, 12):
        not_applicable("on Python 3.12 or newer, beets calls setconfig(), which the manual lists as unsupported")
    programs.databases["library.db"] = url(cluster, "beets")
    (tmp_path / "config.yaml").write_text("plugins: []\nimport: {copy: no, write: no, autotag: no}\n")
    (tmp_path / "album").mkdir()
    with wave.open(str(tmp_path / "album" / "song.wav"), "wb") as song:
        song.setparams((1, 2, 8000, 0, "NONE", ""))
        song.writeframes(bytes(16_000))
    programs.python("-m", "beets", "import", "album")
    kill_leader(cluster)
    programs.python("-m", "beets", "modify", "--yes", "--nomove", "--nowrite", "title=Lamp")
    assert programs.python("-m", "beets", "list", "--format=$title", "title:lam") == "Lamp\n"
    kill_leader(cluster)
    for pattern, listed in (("^L(?=amp)", "Lamp\n"), ("^amp", "")):  # only Python's re has lookahead
        assert programs.python("-m", "beets", "list", "--format=$title", f"title::{pattern}") == listed
    programs.python("-m", "beets", "modify", "--yes", "--nomove", "--nowrite", "title::p$", "title=Chair")
    assert query(cluster, "beets", "SELECT title FROM items") == [("Chair",)]


def test_datasette(programs: Programs, cluster: Cluster, tmp_path: Path) -> None:
    programs.databases["shop.db"] = url(cluster, "shop")
    query(cluster, "shop", "CREATE TABLE item AS SELECT 'lamp' AS name")
    port = addresses(1, tmp_path, proxied=False)[0].client_port
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def get(path: str) -> Any:
        with suppress(ConnectionError), opener.open(f"http://127.0.0.1:{port}/{path}", timeout=60) as response:
            return json.load(response)

    def is_serving() -> bool:
        assert server.poll() is None, (tmp_path / "log").read_text()
        with suppress(urllib.error.URLError):
            return bool(get("-/versions.json"))
        return False

    command = programs.command(sys.executable, "-m", "datasette", "shop.db", f"--port={port}")
    with (tmp_path / "log").open("w") as log:
        server = Popen(command, cwd=tmp_path, env=programs.environment, stdin=DEVNULL, stdout=log, stderr=STDOUT)
    try:
        eventually(is_serving, "Datasette", 120)
        assert get("shop/item.json")["rows"] == [[1, "lamp"]]
        kill_leader(cluster)
        query(cluster, "shop", "INSERT INTO item VALUES ('chair')")
        assert get("shop/item.json?name=chair")["rows"] == [[2, "chair"]]
        endless = "WITH+n(i)+AS+(SELECT+1+UNION+ALL+SELECT+i%2B1+FROM+n)+SELECT+max(i)+FROM+n"
        with pytest.raises(urllib.error.HTTPError) as refused:
            get(f"shop.json?sql={endless}")
        with refused.value as response:
            assert b"took too long" in response.read()
    finally:
        server.kill()
        server.wait()


def test_llm(programs: Programs, cluster: Cluster) -> None:
    programs.databases.update({"logs.db": url(cluster, "logs"), "embeddings.db": url(cluster, "embeddings")})
    assert programs.python("-c", LLM_ECHO, "-m", "echo", "lamp") == "LAMP\n"
    kill_leader(cluster)
    assert programs.python("-c", LLM_ECHO, "--continue", "chair") == "CHAIR\n"
    logged = json.loads(programs.python("-c", LLM_ECHO, "logs", "--json"))
    assert [entry["response"] for entry in logged] == ["LAMP", "CHAIR"]
    for word in ("a", "lamp", "chandelier"):
        programs.python("-c", LLM_ECHO, "embed", "words", word, "-m", "length", "-c", word)
    kill_leader(cluster)
    similar = programs.python("-c", LLM_ECHO, "similar", "words", "-c", "chair").splitlines()
    assert [json.loads(line)["id"] for line in similar] == ["lamp", "chandelier", "a"]
    assert query(cluster, "embeddings", "SELECT count(*) FROM embeddings") == [(3,)]
