"""The restore of a key prefix from the history, in one process."""

from __future__ import annotations

import random
import re

import pytest

from dqlite_py import errors
from dqlite_py.backup.past.paged_history import Keyspace
from dqlite_py.etcd.kv import restore
from dqlite_py.pb.restore_pb2 import RestoreKeysRequest
from tests.admin.undo.memory_cluster import LEASE


def test_the_default_is_the_latest_group_of_deletions(cluster):
    for key in (b"a/retired", b"a/1", b"a/2", b"a/busy", b"b"):
        cluster.put(key, b"old")
    cluster.delete(b"a/retired")
    revision = cluster.put(b"a/1", b"edited")
    cluster.delete(b"a/1")
    cluster.put(b"a/busy", b"new")
    cluster.delete(b"a/2", b"b")
    cluster.put(b"a/lock", b"", LEASE)
    cluster.delete(b"a/lock")
    report = cluster.restore("--prefix=a/")
    assert cluster.state() == {b"a/1": b"edited", b"a/2": b"old", b"a/busy": b"new"}
    assert (report.code, report.listed("restored"), report.listed("kept")) == (0, ["a/1", "a/2"], ["a/busy"])
    assert f"(--since {revision + 1} " in report.output
    assert report.listed("missing") == ["a/retired"]
    assert cluster.restore("--prefix=a/", "--replace").listed("replaced") == ["a/busy"]
    assert cluster.follow(report.commands[-1]).listed("restored") == ["a/retired"]


def test_a_dry_run_lists_keys_as_text_and_changes_nothing(cluster):
    key = b"\xff\x1b[2J\nrestore  forged"
    cluster.put(key, b"swordfish")
    cluster.put(b"\xffleased", b"", LEASE)
    cluster.delete(key, b"\xffleased")
    report = cluster.restore("--prefix=\udcff", "--dry-run")
    assert report.listed("restore") == [r"\xff\x1b[2J\nrestore  forged"]
    assert report.listed("skip") == [r"\xffleased"]
    assert "swordfish" not in report.output + report.errors
    assert cluster.state() == {}


def test_a_concurrent_write_is_never_overwritten(cluster):
    revision = cluster.put(b"k", b"old")
    cluster.put(b"k", b"newer")
    cluster.before_commit = lambda _: cluster.put(b"k", b"concurrent")
    assert cluster.restore("--prefix=", "--replace", f"--revision={revision}").listed("kept") == ["k"]
    assert cluster.state() == {b"k": b"concurrent"}


def test_an_interrupted_restore_names_the_arguments_that_finish_it_after_further_deletions(cluster):
    def interrupt(_request):
        if cluster.commits:
            raise KeyboardInterrupt

    for key in (b"a", b"b"):
        cluster.put(key, bytes(600))
    cluster.delete(b"a", b"b")
    cluster.max_request_bytes, cluster.before_commit = 1024, interrupt
    advised = re.findall(r"--since \d+ --before \d+", cluster.restore("--prefix=").errors)
    cluster.delete(b"a")
    cluster.before_commit = lambda _: None
    assert cluster.restore("--prefix=", *"".join(advised).split()).code == 0
    assert b"b" in cluster.state()


def test_a_key_above_the_request_limit_does_not_stop_the_others(cluster):
    cluster.put(b"large", bytes(2000))
    cluster.put(b"small", b"")
    cluster.delete(b"large", b"small")
    cluster.max_request_bytes = 1024
    report = cluster.restore("--prefix=")
    assert (report.code, report.listed("refused"), cluster.state()) == (1, ["large"], {b"small": b""})


@pytest.mark.parametrize(
    ("words", "code", "named"),
    [
        ("--prefix=k", 1, "--until"),
        ("--prefix=k --revision=99", 1, "99"),
        ("--prefix=typo --revision=3", 1, "typo"),
        ("--namespace=typo", 1, "typo"),
        ("--namespace=a/b", 2, "--namespace"),
        ("--namespace=", 2, "--namespace"),
        ("--object=deployment/web", 1, "--namespace"),
        ("--object=web", 2, "KIND/NAME"),
        ("--prefix=k --namespace=a", 2, "--namespace"),
        ("--prefix=k --since=recently", 2, "--since"),
        ("--prefix=k --since=1h --before=2h", 2, "--before"),
        ("--prefix=k --since=1h --until=14:02", 2, "--until"),
        ("--prefix=k --before=3", 2, "--since"),
        ("file", 2, "service restore"),
        ("--prefix=k --database=a", 2, "--database"),
        ("file --database=a --dry-run", 2, "--dry-run"),
        ("--database=a", 2, "SOURCE"),
    ],
)
def test_an_impossible_request_gets_one_error(cluster, words, code, named):
    cluster.put(b"k", b"")
    cluster.delete(b"k")
    cluster.compact_revision = cluster.writer.revision
    report = cluster.restore(*words.split())
    assert (report.code, report.output, cluster.commits) == (code, "", [])
    assert named in report.errors


@pytest.mark.parametrize("seed", range(5))
def test_pages_of_any_size_give_the_whole_history(cluster, monkeypatch, seed):
    rng, states, changes = random.Random(seed), {}, []
    monkeypatch.setattr(restore, "_PAGE_SCANNED_ROWS", rng.randint(1, 20))
    monkeypatch.setattr(restore, "_PAGE_BYTES", rng.randint(1, 1000))
    for _ in range(150):
        key = bytes(rng.choices(b"\0a\xff", k=rng.randint(1, 3)))
        cluster.delete(key) if key in cluster.state() and rng.random() < 0.4 else cluster.put(key, rng.randbytes(2))
        states[cluster.writer.revision] = cluster.state()
        changes.append((key, cluster.writer.revision))
    for revision in rng.sample(sorted(states), 30):
        prefix, part = (bytes(rng.choices(b"\0a\xff", k=rng.randint(0, 2))) for _ in range(2))
        keyspace = Keyspace(cluster.call, "", revision)
        wanted = {key for key, _ in changes if key.startswith(prefix) and part in key}
        found = [(one.key, one.value) for one in keyspace.scan(prefix, part)]
        assert found == [pair for pair in states[revision].items() if pair[0] in wanted]
        found = [(one.key, one.mod_revision) for one in keyspace.scan(prefix, part, all_versions=True)]
        assert found == sorted(pair for pair in changes if pair[0] in wanted and pair[1] <= revision)
        assert keyspace.newest(prefix) == max(keyspace.scan(prefix), key=lambda one: one.mod_revision, default=None)


@pytest.mark.parametrize(
    ("keys", "error"),
    [
        ([{"key": b"k"}, {}], errors.EmptyKey),
        ([{"key": b"k"}] * (restore.MAX_RESTORED_KEYS + 1), errors.TooManyOps),
        ([{"key": b"k", "value": bytes(1 << 20)}], errors.RequestTooLarge),
    ],
)
def test_a_malformed_request_writes_nothing(cluster, keys, error):
    with pytest.raises(error):
        cluster.commit(RestoreKeysRequest(keys=keys))
    assert cluster.state() == {}


def test_a_substring_that_would_take_seconds_to_search_for_is_refused(cluster):
    with pytest.raises(errors.RequestTooLarge):
        list(Keyspace(cluster.call, "").scan(b"", bytes(restore.MAX_SUBSTRING_BYTES + 1)))
