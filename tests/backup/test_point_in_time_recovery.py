"""Point-in-time recovery reproduces any moment between two snapshots, byte for byte."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

import dqlite_py
from dqlite_py.backup.formats.snapshot_file import SnapshotRefused
from harness.processes import Cluster
from harness.products import Dqlite, Options
from harness.recovery import run_snapshot, snapshot
from tests.backup.archives import manifest_of, moment_between_writes, rewind_to, segments_in, wait_recoverable
from tests.kit.clients.workload import Writers

pytestmark = pytest.mark.process

FILL = """WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 30)
INSERT INTO t SELECT randomblob(1000000) FROM n"""


@pytest.mark.core
def test_a_past_moment_is_recovered(tmp_path: Path) -> None:
    place = tmp_path / "kept"
    flags = ("--snapshot-changes=500ms", f"--snapshot-dir={place}", "--snapshot-count=50")
    with Cluster(Dqlite(), 1, options=Options(extra=flags)) as cluster:
        cluster.start()
        (member,) = cluster.members
        endpoint = f"--endpoints={cluster.endpoints[0]}"
        url = f"dqlite://{cluster.endpoints[0]}"
        with closing(dqlite_py.connect(f"{url}/app?create=true")) as app:
            app.executescript("CREATE TABLE t(n); INSERT INTO t VALUES(1)")
        dqlite_py.connect(f"{url}/gone?create=true").close()
        wait_recoverable(cluster.members[0], place)
        for number in range(200):  # the log is trimmed meanwhile
            member.client.put(b"k%d" % (number % 3), b"%d" % number)
        revision = member.client.revision()
        with closing(dqlite_py.connect(f"{url}/later?create=true")) as later:
            later.executescript("CREATE TABLE big(data); INSERT INTO big VALUES(randomblob(9000000))")
            later.executescript("DELETE FROM big; VACUUM")
        wait_recoverable(cluster.members[0], place)
        member.restart()  # archiving resumes where it stopped
        with closing(dqlite_py.connect(f"{url}/app")) as app:
            app.executescript("INSERT INTO t VALUES(2)")
            until = moment_between_writes()
            app.executescript("DROP TABLE t")
            member.client.put(b"k0", b"last")
            wait_recoverable(cluster.members[0], place)
            # Replaying the archive gives exactly the server's files.
            snapshot("save", str(tmp_path / "now.zip"), endpoint)
            snapshot("rewind", str(tmp_path / "last.zip"), f"--dir={place}")
            now, last = manifest_of(tmp_path / "now.zip"), manifest_of(tmp_path / "last.zip")
            assert last.databases == now.databases
            assert (last.revision, last.origin.index) == (now.revision, now.origin.index)
            snapshot("rewind", str(tmp_path / "then.zip"), f"--dir={place}", f"--until={until}")
            snapshot("restore", str(tmp_path / "then.zip"), "--database=app", endpoint)
            assert app.execute("SELECT * FROM t").fetchall() == [(1,), (2,)]
        snapshot("rewind", str(tmp_path / "k.zip"), f"--dir={place}", f"--revision={revision - 9}")
        assert manifest_of(tmp_path / "k.zip").revision == revision - 9
    require_refusals(place, tmp_path)


def require_refusals(place: Path, tmp_path: Path) -> None:
    """Assert that each unrecoverable target is refused with a one-line error."""
    out = tmp_path / "out.zip"
    refused = run_snapshot("rewind", str(out), f"--dir={place}", "--until=2001-01-01")
    assert refused.returncode == 1
    assert "no snapshot" in refused.stderr
    assert run_snapshot("rewind", str(out), "--until=recently").returncode == 2
    index = max(manifest_of(path).origin.index for path in place.glob("*.zip"))
    needed = [place / s.name for s in segments_in(place) if s.last_index >= s.first_index and s.last_index > index]
    data = needed[0].read_bytes()
    needed[0].write_bytes(data[:-1])
    with pytest.raises(SnapshotRefused, match="is damaged"):
        rewind_to(place, out)
    needed[0].unlink()
    with pytest.raises(SnapshotRefused, match=r"gap.*recoverable"):
        rewind_to(place, out)
    assert not out.exists()


def test_other_clients_write_while_a_large_transaction_is_archived(tmp_path: Path) -> None:
    place = tmp_path / "kept"
    flags = ("--snapshot-changes=500ms", f"--snapshot-dir={place}")
    with Cluster(Dqlite(), 1, options=Options(extra=flags)) as cluster:
        cluster.start()
        endpoint = f"--endpoints={cluster.endpoints[0]}"
        with closing(dqlite_py.connect(f"dqlite://{cluster.endpoints[0]}/app?create=true")) as app:
            app.executescript("CREATE TABLE t(data)")
            wait_recoverable(cluster.members[0], place)
            with Writers(cluster, b"k/", count=1) as writers:
                writers.wait_for(1)
                app.execute(FILL)
                app.commit()
        wait_recoverable(cluster.members[0], place)
        snapshot("save", str(tmp_path / "now.zip"), endpoint)
        snapshot("rewind", str(tmp_path / "last.zip"), f"--dir={place}")
        now, last = manifest_of(tmp_path / "now.zip"), manifest_of(tmp_path / "last.zip")
        assert last.databases == now.databases
