"""A damaged page on one member of a real cluster, as described in docs/disaster-recovery.md."""

from __future__ import annotations

import shutil
from contextlib import closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

import dqlite_py
from dqlite_py.cli.main import main
from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.replica.journal import base_index
from dqlite_py.replica.journal.checksum_file import ChecksumFile
from harness.mixed_versions import CURRENT_SERVER, released_server, restart_all_as
from harness.processes import Cluster, ServerProcess, eventually
from harness.products import Dqlite, Options
from harness.released import FIRST
from tests.kit.check import check
from tests.kit.clients.scraping import scrape

pytestmark = pytest.mark.process

PUTS = 150
PAGE_BYTES = 4096
SHOP = """
    CREATE TABLE item (name); INSERT INTO item VALUES ('7 7 7 7 7 7');
    CREATE TABLE visit (day); INSERT INTO visit VALUES (1);
"""


def value(number: int) -> bytes:
    return b"%d " % number * 100


def file_of(server: ServerProcess, ending: str, database: str = "etcd") -> Path:
    (path,) = (server.address.data_dir / "db").glob(f"*/{database}.{ending}")
    return path


def damage(server: ServerProcess, database: str = "etcd") -> int:
    """Stop a server, flip a bit of a value in its database file, and return the page number.

    A checkpoint comes first, because pages that are replayed from the log are not read from the
    file.
    """
    check(server.client, checkpoint=True)
    assert server.terminate() == 0
    path = file_of(server, "sqlite", database)
    content = bytearray(path.read_bytes())
    offset = content.index(b"7 7 7 7 7 ")
    content[offset] ^= 1
    path.write_bytes(content)
    return offset // PAGE_BYTES + 1


def kept(server: ServerProcess) -> list[Path]:
    return list((server.address.data_dir / "damaged").glob("*"))


@pytest.mark.ci
@pytest.mark.parametrize("leads", [pytest.param(False, marks=pytest.mark.long), True], ids=["follower", "leader"])
def test_a_server_replaces_its_damaged_file_with_a_peers_copy(tmp_path: Path, leads: bool) -> None:
    options = Options(snapshot_count=40)
    with Cluster(Dqlite(), size=3, options=options, directory=tmp_path) as cluster:
        cluster.start()
        for number in range(PUTS):
            cluster.wait_leader().client.put(b"key %d" % number, value(number))
        cluster.wait_same_revision()
        leader = cluster.wait_leader()
        victim = leader if leads else next(one for one in cluster.members if one is not leader)
        page = damage(victim)
        victim.start()
        found = {pair.key: pair.value for pair in victim.client.prefix(b"key ").kvs}
        assert found == {b"key %d" % number: value(number) for number in range(PUTS)}
        eventually(lambda: kept(victim), "the damaged file is kept")
        log = victim.log()
        (log_line,) = [line for line in log.splitlines() if b"database file damaged" in line]
        assert b"etcd.sqlite" in log_line
        assert b"%d" % page in log_line
        victim.wait_log(b"database file replaced")
        cluster.wait_leader().client.put(b"after", b"1")
        cluster.wait_same_revision()
        assert victim.client.get(b"after") == b"1"
        checked = "dqlite_pages_checked_timestamp_seconds"
        eventually(lambda: scrape(victim).of(checked), "a look at all pages", timeout_s=60.0)
        seen = scrape(victim)
        assert seen.of("dqlite_damaged_pages_total") == 1
        assert seen.of("dqlite_database_files_replaced_total") == 1
        assert seen.of("dqlite_pages_checked_total") >= 10


def test_a_single_server_with_a_damaged_page_exits_with_the_remedy(tmp_path: Path) -> None:
    options = Options(snapshot_count=40)
    with Cluster(Dqlite(), size=1, options=options, directory=tmp_path) as cluster:
        (server,) = cluster.start().members
        for number in range(PUTS):
            server.client.put(b"key %d" % number, value(number))
        damage(server)
        server.start(wait=False)
        with pytest.raises(Exception):  # noqa: B017  whatever the client makes of the end
            server.wait_ready()
            server.client.prefix(b"key ")
        assert server.wait_exit() == 1
        line = server.log().splitlines()[-1]
        assert b"etcd.sqlite is damaged" in line
        assert b"restore the cluster from a snapshot" in line


@pytest.mark.parametrize(
    ("damaged", "done"),
    [(["sums"], b"restored from"), (["sums", "sums-copy"], b"recomputed")],
)
def test_a_single_server_logs_damaged_checksums_and_continues(damaged: list[str], done: bytes, tmp_path: Path) -> None:
    with Cluster(Dqlite(), size=1, directory=tmp_path) as cluster:
        (server,) = cluster.start().members
        server.client.put(b"key", b"1")
        check(server.client, checkpoint=True)
        assert server.terminate() == 0
        for ending in damaged:
            path = file_of(server, ending)
            content = bytearray(path.read_bytes())
            content[30] ^= 1
            path.write_bytes(content)
        server.start()
        assert server.client.get(b"key") == b"1"
        server.client.put(b"key", b"2")
        log = server.log().splitlines()
        (log_line,) = [line for line in log if b"checksums of a database file damaged" in line]
        assert done in log_line
        assert b"etcd.sqlite" in log_line


@pytest.mark.parametrize("operation", ["read", "transaction", "dump", "dump of the table", "snapshot"])
def test_a_request_that_needs_a_damaged_page_gets_the_reason(
    operation: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    options = Options(extra=("--page-check-rate=0",))
    with Cluster(Dqlite(), size=1, options=options, directory=tmp_path) as cluster:
        (server,) = cluster.start().members
        endpoint = ["--endpoints", server.address.client]
        assert main(["sql", "shop", "--create", "-c", SHOP, *endpoint]) == 0
        damage(server, "shop-*")
        server.start()
        assert main(["sql", "shop", "-m", "csv", "-c", "SELECT * FROM visit", *endpoint]) == 0
        assert main(["sql", "shop", "-c", ".dump visit", *endpoint]) == 0
        made = 'BEGIN TRANSACTION;\nCREATE TABLE visit (day);\nINSERT INTO "visit"("day") VALUES(1);\nCOMMIT;\n'
        assert capsys.readouterr().out == f"day\n1\n{made}"
        commands = {
            "read": ["sql", "shop", "-c", "SELECT * FROM item"],
            "transaction": ["sql", "shop", "-c", "BEGIN; SELECT * FROM visit; SELECT * FROM item"],
            "dump": ["sql", "shop", "-c", ".dump"],
            "dump of the table": ["sql", "shop", "-c", ".dump item"],
            "snapshot": ["snapshot", "save", str(tmp_path / "saved.zip")],
        }
        assert main([*commands[operation], *endpoint]) == 1
        (reason,) = capsys.readouterr().err.splitlines()
        assert "damaged" in reason
        assert "docs/disaster-recovery.md" in reason
        assert server.wait_exit() == 1
        assert b"Traceback" not in server.log()
        assert b"internal error while handling" not in server.log()


def test_a_snapshot_succeeds_once_the_damaged_file_is_replaced(tmp_path: Path) -> None:
    options = Options(extra=("--page-check-rate=0",))
    with Cluster(Dqlite(), size=3, options=options, directory=tmp_path) as cluster:
        victim = cluster.start().members[0]
        endpoint = ["--endpoints", victim.address.client]
        assert main(["sql", "shop", "--create", "-c", SHOP, *endpoint]) == 0
        cluster.wait_same_revision()
        damage(victim, "shop-*")
        victim.start()
        assert main(["snapshot", "save", str(tmp_path / "saved.zip"), *endpoint]) == 0
        assert b"database file damaged" in victim.log()
        assert b"internal error while handling" not in victim.log()


def all_summed(server: ServerProcess) -> bool:
    """Return whether every page of the etcd database has a checksum on disk."""
    path, disk = file_of(server, "sqlite"), OsDisk()
    base = base_index.load(disk, str(path.with_suffix(".base")))
    assert base is not None
    with TemporaryDirectory() as folder:  # loading repairs the files, so work on copies
        for name in ("etcd.sums", "etcd.sums-copy"):
            with suppress(FileNotFoundError):
                shutil.copy(path.with_name(name), folder)
        sums = ChecksumFile(disk, f"{folder}/etcd.sums").load(base)
    pages = path.stat().st_size // PAGE_BYTES
    return sums is not None and len(sums) >= pages and 0 not in sums


def test_the_files_of_the_first_release_get_checksums(tmp_path: Path) -> None:
    with Cluster(released_server(FIRST), options=Options(snapshot_count=40), directory=tmp_path) as cluster:
        cluster.start()
        member, numbers = cluster.members[0], iter(range(10_000))

        def put_some() -> None:
            for _ in range(PUTS):
                cluster.wait_leader().client.put(b"key %d" % next(numbers), b"x" * 500)
            cluster.wait_same_revision()

        put_some()
        restart_all_as(cluster, CURRENT_SERVER)
        # Pages that were replayed from the log get checksums when a checkpoint writes them.
        check(member.client, checkpoint=True)
        eventually(lambda: all_summed(member), "checksums of all pages", timeout_s=60.0)
        put_some()
        found = {pair.key for pair in member.client.prefix(b"key ").kvs}
        assert len(found) == next(numbers) == 2 * PUTS
        assert b"damaged" not in member.log()
        assert not kept(member)


@pytest.mark.parametrize(
    "ending",
    ["ROLLBACK", *(pytest.param(one, marks=pytest.mark.long) for one in ("conflict", "close", "leader change"))],
)
def test_a_rollback_that_finds_the_first_page_damaged_starts_a_repair(ending: str) -> None:
    with Cluster() as cluster:
        leader = cluster.start().wait_leader()
        url = f"dqlite://{leader.address.client}/shop?create=true"
        with closing(dqlite_py.connect(url, autocommit=True)) as connection:
            connection.executescript(f"{SHOP} INSERT INTO item VALUES (zeroblob(50000))")
            check(leader.client, checkpoint=True)
            connection.execute("BEGIN IMMEDIATE")
            connection.execute("DELETE FROM item")  # freeing pages changes the first one
            with file_of(leader, "sqlite", "shop*").open("r+b") as file:
                file.seek(PAGE_BYTES // 2)
                file.write(b"\xff")
            if ending == "ROLLBACK":
                connection.execute(ending)
            elif ending == "conflict":
                with pytest.raises(dqlite_py.DatabaseError):
                    connection.execute("INSERT OR ROLLBACK INTO visit (rowid) VALUES (1)")
            elif ending == "leader change":
                cluster.move_leader_to(next(one for one in cluster.members if one is not leader))
        eventually(lambda: scrape(leader).of("dqlite_database_files_replaced_total"), "a repair")
        with closing(dqlite_py.connect(url, autocommit=True, timeout=60)) as connection:
            connection.execute("INSERT INTO item VALUES ('later')")
            assert connection.execute("SELECT count(*) FROM item").fetchall() == [(3,)]
