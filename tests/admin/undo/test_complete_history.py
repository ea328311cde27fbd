"""An undo takes only this cluster's own past, and writes a key only if its history is complete."""

from __future__ import annotations

import re
from collections import Counter
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from random import Random

import pytest

from dqlite_py.admin import service_backups
from dqlite_py.admin.undo.connection import ClusterConnection
from dqlite_py.backup.formats.inventory import fork_marker_name
from harness.processes import Cluster
from harness.products import Dqlite, Options
from harness.recovery import snapshot
from tests.admin.undo.memory_cluster import MemoryCluster, run_printed, run_restore
from tests.admin.undo.plain_keys import KEYS, endpoints, forget_history, values
from tests.admin.undo.stored_objects import SHOP, TERMINATING, add, delete_shop, edit, pause, text_of
from tests.backup.archives import wait_recoverable


class Model:
    """The true history of one cluster's keys. ``store`` has ``put``, ``delete``, ``revision`` and ``state``."""

    def __init__(self, rng, store):
        self.rng, self.store, self.outcomes = rng, store, Counter()
        self.losses = []  # the revision, the key, the value that ended, the revision of its write, and whether deleted
        self.current = {}

    def work(self):
        for key in self.rng.choices(KEYS[:6], k=self.rng.randint(1, 6)):
            value = None if key in self.current and self.rng.random() < 0.5 else self.rng.randbytes(8)
            self.store.delete(key) if value is None else self.store.put(key, value)
            self._record(key, value, self.store.revision())

    def _record(self, key, value, revision):
        if key in self.current:
            self.losses.append((revision, key, *self.current.pop(key), value is None))
        if value is not None:
            self.current[key] = value, revision

    def _writes(self):
        """Record the keys that a command has written, and return their values."""
        state = self.store.state()
        written = {key: pair for key, pair in state.items() if self.current.get(key) != pair}
        for key, pair in written.items():
            self._record(key, *pair)
        return {key: value for key, (value, _) in written.items()}

    def _right_versions(self, first, *, replaces):
        """Return what an undo of all changes from a revision on has to write."""
        losses, present = [one for one in self.losses if one[0] >= first], self.current
        deleted = {key: value for _, key, value, _, is_deletion in losses if is_deletion}
        older = {key: value for _, key, value, written, _ in losses if written < first and key in present}
        wanted = older | deleted if replaces else {key: deleted[key] for key in deleted.keys() - present}
        return {key: value for key, value in wanted.items() if key not in present or present[key][0] != value}

    def undo(self, run, follow, complete_from):
        """Run a random undo, and the commands of a refusal. The machine has all changes after ``complete_from``."""
        since = self.rng.choice([0, *(one[0] for one in self.rng.choices(self.losses, k=2 * bool(self.losses)))])
        replaces = bool(since) and self.rng.random() < 0.4
        report = run("--prefix=a/", *[f"--since={since}"] * bool(since), *["--replace"] * replaces)
        first = since or min(map(int, re.findall(r"^Period: .*--since (\d+)", report.output, re.MULTILINE)), default=0)
        right, written = self._right_versions(first, replaces=replaces), self._writes()
        assert written.items() <= right.items(), report
        assert not (report.code and written), report
        if first > complete_from:
            assert (report.code, written) == (0, right) or not right, report
        self.outcomes["written"] += bool(written)
        if refused := set(map(str.encode, report.listed("refused"))):
            assert (report.code, first <= complete_from) == (1, True), report
            own = {(key, value) for _, key, value, _, _ in self.losses}
            assert [follow(one).code for one in report.commands] == [0], report
            assert (self._writes().items() <= own, refused <= self.current.keys()) == (True, True), report
            self.outcomes["refused"] += 1


class MemoryStore:
    def __init__(self, cluster):
        self.put, self.delete, self.revision = cluster.put, cluster.delete, lambda: cluster.writer.revision
        self.state = lambda: {one.key: (one.value, one.mod_revision) for one in cluster.rows() if one.key in KEYS}


@pytest.mark.parametrize(
    "seed",
    [pytest.param(0, marks=pytest.mark.ci), *(pytest.param(one, marks=pytest.mark.extended) for one in range(1, 10))],
)
def test_with_only_snapshots_an_undo_writes_the_right_version_or_nothing(cluster, capsys, seed):
    rng, spans = Random(seed), []
    model = Model(rng, MemoryStore(cluster))
    with closing(MemoryCluster(cluster.directory, capsys)) as neighbour:
        neighbour.origin = replace(neighbour.origin, cluster_id=0xB2)
        cluster.save()
        while min(model.outcomes["written"], model.outcomes["refused"]) < 3:
            assert cluster.writer.revision < 2000
            model.work()
            Model(rng, MemoryStore(neighbour)).work()
            neighbour.save()
            cluster.now_s += rng.choice((1, 60))
            if rng.random() < 0.3:
                spans.append((cluster.compact_revision, cluster.writer.revision))
                cluster.save()
            if rng.random() < 0.5:
                last = cluster.put(b"clock", b"")
                cluster.compact(rng.randint(max(1, cluster.compact_revision), last), is_finished=rng.random() < 0.8)
            complete_from = cluster.compact_revision
            for first, last in reversed(spans):
                complete_from = first if last >= complete_from else complete_from
            if rng.random() < 0.6:
                model.undo(cluster.restore, cluster.follow, complete_from)


class ServerStore:
    def __init__(self, client):
        self.put, self.delete, self.revision = client.put, client.delete, client.revision
        self.state = lambda: {one.key: (one.value, one.mod_revision) for one in client.prefix(b"a/").kvs}


@pytest.mark.process
@pytest.mark.parametrize("seed", [0, *(pytest.param(one, marks=pytest.mark.long) for one in range(1, 10))])
def test_beside_gaps_unreachable_members_and_another_cluster_an_undo_is_right_or_refused(tmp_path, capsys, seed):
    def archiving(place):
        return "--snapshot-changes=200ms", f"--snapshot-dir={place}", "--snapshot-count=10"

    rng, shared, apart = Random(seed), tmp_path / "shared", tmp_path / "apart"
    with Cluster(Dqlite(), 3) as servers, Cluster(Dqlite(), 1, options=Options(extra=archiving(shared))) as neighbour:
        plain, *archivers = servers.members
        places = dict(zip(archivers, (shared, apart), strict=True))
        for member, place in places.items():
            member.command = [*member.command, *archiving(place)]
        other = Model(rng, ServerStore(neighbour.start().wait_leader().client))
        servers.start().move_leader_to(plain)
        model, starts = Model(rng, ServerStore(plain.client)), {}
        for member, place in places.items():
            wait_recoverable(member, place)
        for stopped in rng.sample(archivers, 2):
            model.work()
            stopped.terminate()
            for _ in range(5):
                model.work()
                other.work()
                forget_history(plain.client)
                starts[stopped] = plain.client.revision()
                (running,) = {*archivers} - {stopped}
                wait_recoverable(running, places[running])
                for member in rng.sample(archivers, 2):
                    run = partial(run_restore, capsys, endpoints([plain]), f"--dir={places[member]}")
                    model.undo(run, partial(run_printed, capsys), starts.get(member, 1))
            stopped.start()
            servers.wait_voters()
            wait_recoverable(stopped, places[stopped])
            starts[stopped] = plain.client.revision()
        assert model.outcomes["written"], model.outcomes


# --- Kubernetes' objects --------------------------------------------------------------------------
@pytest.fixture
def shop(cluster):
    for name in ("kube-system", "shop"):
        add(cluster, "Namespace", name)
    return cluster


def test_one_key_with_an_incomplete_history_holds_back_the_whole_namespace(shop):
    secret, workload = edit(shop, "shop/password", "saved", "Secret"), add(shop, "Deployment", "shop/web")
    shop.save()
    shop.delete(edit(shop, "shop/password", "lost", "Secret"))
    shop.compact()
    settings = edit(shop, "shop/settings", "newest")
    delete_shop(shop)
    for words in (["--since=1", "--dry-run"], ["--since=1"]):
        refusal = shop.restore("-n", "shop", *words)
        assert (refusal.code, refusal.listed("refused"), shop.commits) == (1, ["secrets/shop/password"], [])
    assert (shop.restore("-n", "shop").code, shop.commits) == (1, [])  # the Secret may belong to the accident
    assert (shop.follow(*refusal.commands).code, shop.commits) == (0, [[SHOP, settings, secret, workload]])
    assert (text_of(shop, secret), text_of(shop, settings)) == ("saved", "newest")


def test_a_dependency_with_an_incomplete_history_is_refused_too(shop):
    volume = add(shop, "PersistentVolume", "disk", spec={"reclaim_policy": "Retain", "claim": {"uid": "claim"}})
    claim = add(shop, "PersistentVolumeClaim", "shop/data", uid="claim", spec={"volume_name": "disk"})
    shop.save()
    shop.delete(volume)
    shop.compact()
    pause(shop)
    shop.delete(claim)
    refusal = shop.restore("-n", "shop")
    assert (refusal.code, refusal.listed("refused"), shop.commits) == (1, ["persistentvolumes/disk"], [])


def test_a_deletion_that_began_before_the_history_is_refused(shop):
    secret, settings = add(shop, "Secret", "shop/a"), add(shop, "ConfigMap", "shop/b")
    add(shop, "Namespace", "shop", **TERMINATING)
    shop.delete(secret)
    shop.compact()
    shop.delete(settings, SHOP)
    refusal = shop.restore("-n", "shop")
    assert (refusal.code, shop.commits) == (1, [])
    assert (shop.follow(*refusal.commands).code, shop.commits) == (0, [[SHOP, settings]])


def test_each_selection_of_a_refusal_keeps_its_own_period(shop):
    keys = [add(shop, "Secret", f"{place}/{name}") for place, name in (("shop", "a"), ("kube-system", "old"))]
    keys.append(add(shop, "Secret", "kube-system/b"))
    for key in keys:
        pause(shop)
        shop.delete(key)
    shop.save()
    shop.compact()
    refusal = shop.restore("-n", "shop", "-n", "kube-system")
    assert ([shop.follow(one).code for one in refusal.commands], shop.commits) == ([0, 0], [keys[:1], keys[2:]])


def test_the_commands_of_a_listing_and_of_a_report_name_the_versions_before_a_gap(shop):
    keys = [add(shop, "Secret", f"shop/{name}") for name in "abc"]
    for key in keys[:2]:
        pause(shop)
        shop.delete(key)
    shop.save()
    shop.compact()
    pause(shop)
    shop.delete(keys[2])
    commands = [shop.restore("-n", "shop").commands[0], *shop.history("-n", "shop", "--object=secret/a").commands]
    assert ([shop.follow(one).code for one in commands], shop.commits) == ([0, 0], [[one] for one in keys[::-1]])


def test_the_advice_for_a_recreated_claim_names_the_version_before_a_gap(shop):
    add(shop, "PersistentVolume", "disk", spec={"reclaim_policy": "Retain", "claim": {"uid": "old"}})
    claim = add(shop, "PersistentVolumeClaim", "shop/data", uid="old", spec={"volume_name": "disk"})
    shop.save()
    shop.delete(claim)
    add(shop, "PersistentVolumeClaim", "shop/data", uid="new")
    shop.compact()
    advice = shop.restore("-n", "shop").note("persistentvolumeclaims/shop/data")
    shop.delete(claim)
    report = shop.restore("-n", "shop", *advice[advice.index("--since") :].split())
    assert (report.code, "disk" in report.note("persistentvolumeclaims/shop/data")) == (0, True)


def test_a_revision_accepts_only_the_gaps_that_it_was_printed_for(cluster):
    cluster.put(b"k", b"old")
    cluster.save()
    cluster.delete(b"k")
    cluster.compact()
    (command,) = cluster.restore("--prefix=k").commands
    assert cluster.restore("--prefix=k", "--since=1", "--revision=1000").code == 1
    cluster.save()
    cluster.compact()
    assert (cluster.follow(command).code, cluster.commits) == (1, [])


# --- other clusters -------------------------------------------------------------------------------
@pytest.fixture
def fork(monkeypatch):
    """Return a function that restores a new cluster from another, and by default connects to it."""

    def restored(parent, cluster_id, *, connects=True):
        child = clusters.enter_context(closing(parent.fork(cluster_id)))
        if connects:
            monkeypatch.setattr(ClusterConnection, "call", child.call)
        return child

    with ExitStack() as clusters:
        yield restored


def leave_only_in_backup(cluster, key):
    revision = cluster.put(key, b"value")
    cluster.delete(key)
    cluster.put(b"clock", b"")
    return revision, cluster.save()


def test_the_own_past_includes_the_ancestors_up_to_the_branch_and_no_relative(cluster, fork):
    revision, _ = leave_only_in_backup(cluster, b"a/grandparent")
    cluster.compact(cluster.put(b"clock", b"") - 1)
    leave_only_in_backup(parent := fork(cluster, 0xB2), b"a/parent")
    parent.compact(parent.put(b"clock", b"") - 1)
    sibling, own = fork(parent, 0xC3), fork(parent, 0xD4)
    own.save()
    for relative in (cluster, parent, sibling, fork(own, 0xE5, connects=False)):
        abandoned, _ = leave_only_in_backup(relative, b"a/foreign")
    report = own.restore("--prefix=a/", "--since=1")
    assert report.listed("restored") == ["a/grandparent", "a/parent"], report
    assert own.restore("--prefix=a/", f"--revision={revision}").listed("kept") == ["a/grandparent"]
    own.compact()
    assert (own.restore("--prefix=a/foreign", f"--revision={abandoned}").code, len(own.commits)) == (1, 1)
    assert own.restore("--prefix=a/foreign", "--timeline=b2").listed("restored") == ["a/foreign"]


@pytest.mark.parametrize("command", ["restore", "history"])
@pytest.mark.parametrize("source", ["--dir", "directory", "name", "name in the destination", "path"])
def test_another_clusters_backups_need_its_id_or_the_path_of_a_file(
    cluster, fork, monkeypatch, capsys, source, command
):
    own = fork(cluster, 0xB2)
    own.origin = replace(own.origin, parent_cluster_id=0, branch_index=0)
    _, path = leave_only_in_backup(cluster, b"a/foreign")
    service = service_backups.ServiceBackups("dqlite-py.service", (str(path.parent),), {})
    monkeypatch.setattr(service_backups, "service_backups", lambda: service)
    words = {
        "--dir": [f"--dir={path.parent}"],
        "directory": [path.parent],
        "name": [f"--dir={path.parent}", path.name],
        "name in the destination": [path.name],
        "path": [path],
    }[source]
    run = partial(run_restore, capsys, "--prefix=a/", f"--endpoints=unix://{path}.none", *words, command=command)
    if source != "path":
        refusal = run()
        assert (refusal.code, refusal.output, "--timeline" in refusal.errors) == (1, "", True)
    assert (run("--timeline=c3").code, own.commits) == (1, [])
    report = run(*["--timeline=a1"] * (source != "path"))
    assert (report.code, "a/foreign" in report.output) == (0, True)


def test_another_timeline_whose_newest_backup_is_damaged_needs_a_revision(cluster, fork):
    own = fork(cluster, 0xB2)
    for value in (b"older", b"newest"):
        cluster.put(b"k", value)
        path = cluster.save()
    path.write_bytes(path.read_bytes()[:600])
    refusal = own.restore("--prefix=k", "--timeline=a1")
    assert (refusal.code, own.commits) == (1, [])
    assert (own.follow(*refusal.commands).code, own.state()) == (0, {b"k": b"older"})


@pytest.mark.parametrize("is_marked", [False, True])
def test_the_snapshots_of_a_copy_of_a_server_are_not_used(cluster, fork, is_marked):
    cluster.put(b"a/kept", b"")
    twin = fork(cluster, cluster.origin.cluster_id, connects=False)
    twin.put(b"a/other" if is_marked else b"a/kept", b"on the test bench")
    leave_only_in_backup(twin, b"a/foreign")
    if is_marked:
        (cluster.directory / fork_marker_name(cluster.origin.cluster_id)).touch()
    for _ in range(4):
        cluster.compact()
    report = cluster.restore("--prefix=a/")
    assert (report.code, report.commands, "--until" in report.errors, cluster.commits) == (1, [], True, [])
    cluster.delete(b"a/kept")
    assert cluster.restore("--prefix=a/").listed("restored") == ["a/kept"]


@pytest.mark.process
def test_a_restored_cluster_reads_the_archive_of_its_parent_only_up_to_the_branch(tmp_path, capsys):
    flags = ("--snapshot-changes=200ms", f"--snapshot-dir={tmp_path}")
    with Cluster(Dqlite(), 1, options=Options(extra=flags)) as parents:
        wait_recoverable(parent := parents.start().wait_leader(), tmp_path)
        for key in (b"a/inherited", b"a/abandoned"):
            parent.client.put(key, b"value")
            parent.client.delete(key)
            forget_history(parent.client)
            if key == b"a/inherited":
                snapshot("save", tmp_path / "branch.zip", endpoints([parent]))
        wait_recoverable(parent, tmp_path)
    with Cluster(Dqlite(), 1, options=Options(extra=(*flags, f"--restore={tmp_path}/branch.zip"))) as servers:
        wait_recoverable(own := servers.start().wait_leader(), tmp_path)
        for _ in range(5):
            forget_history(own.client)
        wait_recoverable(own, tmp_path)
        listing = run_restore(capsys, "--prefix=a/", f"--dir={tmp_path}", endpoints([own]), command="history")
        assert (run_printed(capsys, *listing.commands).code, values(own.client)) == (0, {b"a/inherited": b"value"})
