"""``dqlite-py run`` and ``dqlite_py.redirect`` redirect the named files, and no others."""

from __future__ import annotations

import signal
import sqlite3
import sys
from contextlib import closing
from pathlib import Path

import pytest

import dqlite_py
from dqlite_py.cli.main import main
from dqlite_py.client.redirection.files import PLACEHOLDER, create_placeholder
from tests.client.redirection.conftest import Programs
from tests.kit.requirements import MOUNTS, require_module

pytestmark = pytest.mark.process

PRELUDE = """
import os, pathlib, shutil, sqlite3, subprocess, sys

def fails(kind, action):
    try:
        action()
    except kind as error:
        return str(error)
    raise AssertionError(f"line {action.__code__.co_firstlineno} did not fail")
"""
NAMES = """
from sqlite3 import connect, dbapi2
import sitecustomize
assert sitecustomize.IS_USERS_OWN and not {"dqlite_py.client.emulation", "grpc"} & set(sys.modules)
os.mkdir("other")
os.symlink("app.db", "link")
os.symlink(".", "here")
with connect("app.db") as first:
    first.execute("CREATE TABLE t(a)")
    first.execute("INSERT INTO t VALUES (1)")
full = pathlib.Path("app.db").absolute()
for name in (full, b"./app.db", "other/../app.db", "link", "here/app.db", "file:%61pp.db?cache=shared", full.as_uri()):
    assert dbapi2.connect(database=name, uri=True).execute("SELECT * FROM t").fetchall() == [(1,)], name
for name in ("other/app.db", "app.db2", ":memory:", "", "file:app.db?mode=memory"):
    local = connect(name, uri=True)
    local.execute("CREATE TABLE t(a)")
    assert isinstance(local, sqlite3.Connection) and type(local).__module__ == "sqlite3"
    assert sqlite3.Cursor.execute(local.cursor(), "SELECT 2").fetchone() == (2,)
for option in ("mode=ro", "immutable=1"):
    reader = connect(f"file:app.db?{option}", uri=True)
    assert "readonly" in fails(sqlite3.OperationalError, lambda: reader.execute("DELETE FROM t"))
os.chdir("other")
assert connect("app.db").execute("SELECT * FROM t").fetchall() == []
child = "import sqlite3; sqlite3.connect('../app.db', isolation_level=None).execute('INSERT INTO t VALUES (2)')"
subprocess.run([sys.executable, "-c", child], check=True)
assert b"unable to open" in subprocess.run([sys.executable, "-I", "-c", child], capture_output=True).stderr
without_driver = subprocess.run([sys.executable, "-S", "-c", f"import sitecustomize; {child}"], capture_output=True)
assert b"Install dqlite_py" in without_driver.stderr, without_driver.stderr
"""
COPIES = """
sqlite3.connect("app.db").execute("CREATE TABLE t(a)")
for command in ("cp app.db copy", "cp -a app.db copy", "tar cf archive app.db"):
    assert subprocess.run(command.split()).returncode, command
assert os.access("app.db", os.R_OK | os.W_OK) and not os.access("app.db", os.R_OK | os.X_OK)
assert not os.access("missing", os.R_OK) and os.access in os.supports_effective_ids
sqlite3.connect("app.db").execute("SELECT * FROM t")
"""
DIRECT_ACCESS = """
import tarfile
from sqlite3 import connect as imported_earlier

class Earlier(sqlite3.Connection):
    def __init__(self, *arguments, **keywords):
        super().__init__(*arguments, **keywords)
        self.row_factory = sqlite3.Row

import dqlite_py
os.mkdir("data")
dqlite_py.redirect("data/app.db", sys.argv[1])
pathlib.Path("backup").write_text("data")
fails(PermissionError, lambda: shutil.copy("backup", "data/app.db"))
fails(PermissionError, lambda: os.rename("backup", "data/app.db"))
fails(sqlite3.OperationalError, lambda: imported_earlier("data/app.db"))
fails(sqlite3.OperationalError, lambda: dqlite_py.redirect("data/app.db", sys.argv[1] + "&timeout=9"))
assert not os.path.exists("data/app.db")
connection = sqlite3.connect("data/app.db", factory=Earlier, isolation_level="IMMEDIATE")
row = connection.execute("SELECT 1 AS a").fetchone()
assert (type(row), row["a"], connection.in_transaction) == (sqlite3.Row, 1, False)
assert os.path.isfile("data/app.db")
os.symlink("data/app.db", "link")
for refused in (
    lambda: open("link", "rb"),
    lambda: os.open("data/app.db", os.O_RDWR),
    lambda: shutil.copy2("data/app.db", "copy"),
    lambda: shutil.move("data/app.db", "copy"),
    lambda: os.link("data/app.db", "copy"),
    lambda: os.truncate("data/app.db", 0),
    lambda: pathlib.Path("data/app.db").unlink(),
    lambda: shutil.rmtree("data"),
    lambda: tarfile.open("archive", "w").add("data"),
):
    fails(PermissionError, refused)
assert "app.db" in fails(shutil.Error, lambda: shutil.copytree("data", "copies"))
assert not os.path.exists("copy")
os.remove("link")
local = sqlite3.connect(":memory:", factory=sqlite3.Connection)
assert "unable to open" in fails(sqlite3.DatabaseError, lambda: local.execute("ATTACH 'data/app.db' AS a"))
local.executescript("CREATE TABLE t(a); INSERT INTO t VALUES (1), (2)")
local.backup(connection)
plain = sqlite3.connect(":memory:")
connection.backup(plain)
assert plain.execute("SELECT sum(a) FROM t").fetchone() == (3,)
fails(sqlite3.ProgrammingError, lambda: plain.backup(connection))
"""
LIBRARIES = """
import asyncio, aiosqlite, django.conf, django.db.transaction, multiprocessing, sqlalchemy

def insert(number):
    with sqlalchemy.create_engine("sqlite:///app.db").begin() as connection:
        connection.execute(sqlalchemy.text("INSERT INTO t VALUES (:a)"), {"a": number})

async def insert_with_asyncio():
    async with aiosqlite.connect("app.db") as connection:
        await connection.execute("INSERT INTO t VALUES (2)")
        await connection.commit()

if __name__ == "__main__":
    django.conf.settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "app.db"}})
    with django.db.transaction.atomic(), django.db.connection.cursor() as cursor:
        cursor.execute("CREATE TABLE t(a)")
        cursor.execute("INSERT INTO t VALUES (%s)", [1])
    asyncio.run(insert_with_asyncio())
    for number, method in ((3, "fork"), (4, "spawn")):
        with multiprocessing.get_context(method).Pool(1) as pool:
            pool.apply(insert, [number])
"""


@pytest.fixture
def url(shared_url: str, programs: Programs) -> str:
    programs.databases["app.db"] = shared_url
    return programs.databases["app.db"]


def rows(url: str) -> list[tuple[int]]:
    with closing(dqlite_py.connect(url)) as connection:
        return connection.execute("SELECT * FROM t").fetchall()


def assert_placeholder(path: Path) -> None:
    assert not path.stat().st_mode & 0o444
    path.chmod(0o600)
    assert path.read_bytes() == PLACEHOLDER


@pytest.mark.core
def test_every_name_of_the_file_is_redirected_and_no_other_file(programs: Programs, url: str, tmp_path: Path) -> None:
    (tmp_path / "site").mkdir()
    (tmp_path / "site" / "sitecustomize.py").write_text("IS_USERS_OWN = True")
    programs.environment["PYTHONPATH"] = str(tmp_path / "site")
    programs.python("-c", PRELUDE + NAMES)
    assert rows(url) == [(1,), (2,)]
    assert_placeholder(tmp_path / "app.db")


def test_direct_access_to_the_file_fails(programs: Programs, url: str, tmp_path: Path) -> None:
    programs.python("-c", PRELUDE + DIRECT_ACCESS, url, redirected=False)
    assert rows(url) == [(1,), (2,)]
    assert_placeholder(tmp_path / "data" / "app.db")


def test_other_tools_cannot_copy_the_file(programs: Programs, url: str, tmp_path: Path) -> None:
    programs.python("-c", PRELUDE + COPIES)
    for command in ("cp app.db copy", "tar cf archive app.db"):
        done = programs.run(*command.split(), redirected=False)
        assert (done.returncode != 0, "app.db" in done.stderr) == (True, True)
    assert not (tmp_path / "copy").exists()
    assert rows(url) == []
    assert_placeholder(tmp_path / "app.db")
    with closing(sqlite3.connect(tmp_path / "app.db")) as copy, pytest.raises(sqlite3.Error, match="not a database"):
        copy.execute("SELECT * FROM sqlite_schema")  # as a copy that root has made


@pytest.mark.long
def test_libraries_and_worker_processes_are_redirected(programs: Programs, url: str, tmp_path: Path) -> None:
    for library in ("aiosqlite", "django", "sqlalchemy"):
        require_module(library)
    (tmp_path / "program.py").write_text(LIBRARIES)
    programs.python("program.py")
    assert rows(url) == [(1,), (2,), (3,), (4,)]


def test_the_file_exists_if_the_database_has_tables(programs: Programs, url: str) -> None:
    with closing(dqlite_py.connect(url)) as connection:
        connection.execute("CREATE TABLE t(a)")
    assert programs.run("sh", "-c", "test -f app.db && exit 42").returncode == 42


@pytest.mark.long
def test_the_program_replaces_the_command(programs: Programs, url: str, tmp_path: Path) -> None:
    assert programs.run("sh", "-c", "kill -PIPE $$").returncode == -signal.SIGPIPE
    assert programs.run("./missing").returncode == 127
    assert programs.run(str(tmp_path)).returncode == 126
    assert programs.run("echo", "--database", "--help").stdout == "--database --help\n"
    assert not (tmp_path / "app.db").exists()


@pytest.mark.parametrize("name", ["app.db", "app.db-wal", "app.db-journal"])
def test_a_file_with_data_is_refused_and_unchanged(
    url: str, tmp_path: Path, name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / name).write_bytes(b"SQLite format 3\0")
    assert main(["run", "--database", f"{tmp_path}/app.db={url}", "--", "./missing"]) == 1
    assert ".restore" in capsys.readouterr().err
    with pytest.raises(sqlite3.OperationalError):  # as each connection does
        create_placeholder(f"{tmp_path}/app.db")
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {name: b"SQLite format 3\0"}


def test_wrong_arguments_start_nothing(url: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for database, exit_code, named in (
        (url.replace("//", "//ann:secret@"), 2, "PATH=URL"),
        (f":memory:={url}", 1, ":memory:"),
        (f"{tmp_path}={url}", 1, str(tmp_path)),
        (f"{tmp_path}/app.db={url.removesuffix('?create=true')}", 1, "create=true"),
    ):
        assert main(["run", "--database", database, "./missing"]) == exit_code
        error = capsys.readouterr().err
        assert named in error
        assert "secret" not in error
    assert not list(tmp_path.iterdir())


@pytest.mark.long
@pytest.mark.requires(MOUNTS)
def test_a_full_disk_fails_the_connection_until_there_is_space(programs: Programs, url: str, tmp_path: Path) -> None:
    (tmp_path / "disk").mkdir()
    programs.databases = {"disk/app.db": url}
    program = PRELUDE + (
        "assert 'No space' in fails(sqlite3.OperationalError, lambda: sqlite3.connect('disk/app.db'))\n"
        "os.remove('disk/filler')\n"
        "sqlite3.connect('disk/app.db').execute('CREATE TABLE t(a)')\n"
    )
    fill = 'mount -t tmpfs -o size=4k none disk && head -c 4096 /dev/zero > disk/filler && exec "$@"'
    done = programs.run("unshare", "--mount", "sh", "-c", fill, "sh", sys.executable, "-c", program)
    assert done.returncode == 0, done.stderr
    assert rows(url) == []
