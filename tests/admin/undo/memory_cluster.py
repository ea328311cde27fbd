"""A keyspace in memory, which serves the calls of a restore with the server's own queries."""

from __future__ import annotations

import json
import os
import re
import shlex
import time
from contextlib import closing
from dataclasses import replace
from typing import NamedTuple

import apsw

from dqlite_py.backup.formats.snapshot_file import DatabaseSource, SnapshotOrigin, create_database, write_snapshot
from dqlite_py.cli.main import main
from dqlite_py.etcd.kv import leases, restore, store
from dqlite_py.pb import restore_pb2, rpc_pb2

LEASE = 7
_COMPACT = """DELETE FROM revisions WHERE id < :end
    AND id NOT IN (SELECT max(id) FROM revisions WHERE id < :end GROUP BY key HAVING max(id) & 1 = 0)"""


class Report(NamedTuple):
    """The exit code and the output of a restore."""

    code: int
    output: str
    errors: str

    def listed(self, action: str) -> list[str]:
        return re.findall(rf"^{action} +(.*?)(?:: .*)?$", self.output, re.MULTILINE)

    @property
    def commands(self) -> list[str]:
        return re.findall(r"^  (dqlite-py .*)", self.output + self.errors, re.MULTILINE)

    @property
    def changes(self) -> list[dict]:
        return json.loads(self.output)["changes"]

    def note(self, label: str) -> str:
        return re.search(rf"^(?!missing|differs)\w+ +{re.escape(label)}: (.*)", self.output, re.MULTILINE)[1]


def run_restore(capsys, *words, command="restore") -> Report:
    """Run ``snapshot restore`` in this process."""
    capsys.readouterr()
    return Report(main(["snapshot", command, *map(str, words)]), *capsys.readouterr())


def run_printed(capsys, line: str) -> Report:
    """Run a restore or a listing that another command has suggested."""
    command, *words = shlex.split(line.removeprefix("dqlite-py snapshot"))
    return run_restore(capsys, *words, command=command)


class MemoryCluster:
    def __init__(self, directory, capsys):
        self.directory, self._capsys = directory, capsys
        self._session, self.writer = apsw.Connection(":memory:"), store.KeyWriter()
        store.create_tables(self._session)
        leases.insert_lease(self._session, LEASE, 60)
        self.compact_revision, self.max_request_bytes = store.NEVER_COMPACTED, 1 << 20
        self.now_s = time.time() - 86400  # only the test advances it
        self.cluster_unix_s = 0.0  # the members' clocks do not agree
        self.commit_times: dict[int, float] = {}
        self.origin = SnapshotOrigin("1.2.3", 0xA1, 0, 1, 0.0)  # in its snapshots, the log index is the revision
        self.commits: list[list[bytes]] = []
        self.before_commit = lambda _request: None

    def close(self):
        self._session.close()

    def put(self, key, value, lease=0):
        self.writer.begin_request()
        self.commit_times[self.writer.revision + 1] = self.now_s
        return self.writer.write_key(self._session, key, value, lease, self.writer.latest_row(self._session, key))

    def delete(self, *keys):
        for key in keys:
            self.writer.begin_request()
            self.writer.delete_range(self._session, rpc_pb2.DeleteRangeRequest(key=key))
            self.commit_times.setdefault(self.writer.revision, self.now_s)

    def rows(self):
        return store.select_range(self._session, b"\0", b"\0", store.UNBOUNDED_ID, with_value=True)

    def state(self):
        return {row.key: row.value for row in self.rows()}

    def compact(self, revision=0, *, is_finished=True):
        """Discard the history before a revision, by default before a new one. An unfinished compaction leaves rows."""
        self.compact_revision = revision or self.put(b"clock", b"")
        if is_finished:
            self._session.execute(_COMPACT, {"end": store.first_row_id_after_revision(self.compact_revision)})

    def save(self, name=""):
        """Save a snapshot in the directory that a restore reads, and return its path."""
        self.now_s += 1
        origin = replace(self.origin, index=self.writer.revision, unix_time_s=self.now_s)
        path = self.directory / (name or f"saved-{origin.cluster_id:x}-{origin.index}-{int(self.now_s)}.zip")
        create_database(database := str(self.directory / ".keyspace"))
        with closing(apsw.Connection(database)) as saved, saved:
            store.create_tables(saved)
            saved.executemany(
                "INSERT INTO revisions VALUES (?,?,?,?,?,?)", self._session.execute("SELECT * FROM revisions")
            )
            store.set_meta(saved, store.META_COMPACT_REVISION, self.compact_revision)
        write_snapshot(str(path), origin, [DatabaseSource("etcd", database)])
        os.unlink(database)
        return path

    def fork(self, cluster_id):
        """Return a cluster that was restored from this one's present state. The caller closes it."""
        child = MemoryCluster(self.directory, self._capsys)
        with child._session.backup("main", self._session, "main") as backup:
            backup.step()
        child.writer.reset(self.writer.revision)
        child.compact_revision, child.now_s = self.compact_revision, self.now_s
        branch = {"parent_cluster_id": self.origin.cluster_id, "branch_index": self.writer.revision}
        child.origin = replace(self.origin, cluster_id=cluster_id, **branch)
        return child

    def restore(self, *words, command="restore") -> Report:
        unused = f"--endpoints=unix://{self.directory.parent}/none"
        return run_restore(self._capsys, unused, f"--dir={self.directory}", *words, command=command)

    def history(self, *words) -> Report:
        return self.restore(*words, command="history")

    def follow(self, line: str) -> Report:
        return run_printed(self._capsys, line)

    def call(self, request):
        if isinstance(request, rpc_pb2.StatusRequest):
            return rpc_pb2.StatusResponse(header={"cluster_id": self.origin.cluster_id})
        if isinstance(request, restore_pb2.RestoreKeysRequest):
            self.before_commit(request)
            return self.commit(request)
        view = store.RevisionView(self._session, store.UNBOUNDED_ID, self.writer.revision, self.compact_revision)
        page = restore.read_history(request, view)
        page.max_request_bytes, page.cluster_unix_s = self.max_request_bytes, self.cluster_unix_s
        for revision, unix_s in sorted(self.commit_times.items()) if request.commits_from_log_index else ():
            page.commits.add(revision=revision, unix_s=unix_s)
        return page

    def commit(self, request):
        restore.validate_restore(request, self.max_request_bytes)
        response = restore.write_keys(self.writer, self._session, request)
        self.commit_times.setdefault(self.writer.revision, self.now_s)
        if not response.conflict:
            self.commits.append([one.key for one in request.keys])
        return response
