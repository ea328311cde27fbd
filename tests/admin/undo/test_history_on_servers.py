"""The history that is merged from real servers, snapshots and archives, compared with a model."""

from __future__ import annotations

import json
import random
import resource
import subprocess
import time
from functools import partial
from typing import NamedTuple

import pytest

from dqlite_py.backup.restore.time_input import parse_time
from dqlite_py.cli.main import main
from dqlite_py.etcd.kubernetes import encode_object
from dqlite_py.pb.kubernetes_pb2 import Object
from harness.mixed_versions import CURRENT_SERVER, released_server, runs_as
from harness.processes import Cluster
from harness.products import Dqlite, Options
from harness.recovery import snapshot
from tests.admin.undo.memory_cluster import run_printed, run_restore
from tests.admin.undo.plain_keys import KEYS, endpoints, forget_history, values
from tests.backup.archives import moment_between_writes, wait_recoverable
from tests.kit.clients.users import UserClient, enable_auth_with_users

pytestmark = pytest.mark.process

SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 10))]
CLOCK_ERROR_S = 1.0


class Loss(NamedTuple):
    revision: int
    change: str
    key: bytes
    value: bytes
    written: int  # the revision of the value
    began_s: float
    ended_s: float


def write_randomly(client, rng, state, losses):
    for key in rng.choices(KEYS[:12], k=rng.randint(5, 20)):
        began_s, old = time.time(), state.pop(key, None)
        if old and rng.random() < 0.5:
            response = client.delete(key, prev_kv=True)
        else:
            response = client.put(key, state.setdefault(key, rng.randbytes(rng.randint(8, 3000))), prev_kv=True)
        if old:
            change, previous = ("overwritten", response.prev_kv) if key in state else ("deleted", response.prev_kvs[0])
            losses.append(Loss(response.header.revision, change, key, old, previous.mod_revision, began_s, time.time()))


@pytest.mark.parametrize("seed", SEEDS)
def test_an_archive_has_every_change_across_compactions_and_leader_changes(tmp_path, capsys, seed):
    rng, state, losses = random.Random(seed), {}, []
    flags = ("--snapshot-changes=200ms", f"--snapshot-dir={tmp_path}", "--snapshot-count=20")
    with Cluster(Dqlite(), 3, options=Options(extra=flags)) as servers:
        words = endpoints(servers.start().members), f"--dir={tmp_path}"
        wait_recoverable(servers.wait_leader(), tmp_path)
        for number, event in enumerate(rng.sample(["compact", "snapshot", "kill"], 7, counts=[4, 2, 1])):
            leader = servers.wait_leader()
            write_randomly(leader.client, rng, state, losses)
            if event == "compact":
                leader.client.compact(leader.client.revision() - rng.randrange(5))
            elif event == "snapshot":
                run_restore(capsys, f"--name=s{number}", *words, command="save")
            else:
                leader.kill()
                leader.restart()
        wait_recoverable(leader := servers.wait_leader(), tmp_path)
        run = partial(run_restore, capsys, "--prefix=a/", *words)
        for row, loss in zip(run("-o", "json", command="history").changes, losses, strict=True):
            assert (row["revision"], row["change"], row["key"].encode(), row["exists"]) == (
                *loss[:3],
                loss.key in state,
            )
            assert parse_time(row["earliest_time"]) - CLOCK_ERROR_S < loss.ended_s
            assert parse_time(row["time"]) + CLOCK_ERROR_S > loss.began_s
        for replace in (False, True, False, True):
            chosen = losses[rng.randrange(len(losses)) :][: rng.randint(1, 25)]
            deleted = {one.key: one.value for one in chosen if one.change == "deleted"}
            first = min((one.revision for one in chosen if one.key in state or one.change == "deleted"), default=0)
            overwritten = {one.key: one.value for one in chosen if one.key in state and one.written < first}
            state = state | overwritten | deleted if replace else deleted | state
            report = run(
                f"--since={chosen[0].revision}", f"--before={chosen[-1].revision + 1}", *["--replace"] * replace
            )
            assert values(leader.client) == state, report
            first_values = {one.key: one.value for one in reversed(chosen)}
            newer = {one.key for one in chosen if one.key in state} - {*overwritten, *deleted} if replace else ()
            assert {key.decode() for key in newer if state[key] != first_values[key]} <= {*report.listed("differs")}, (
                report
            )


@pytest.mark.parametrize("seed", SEEDS)
def test_with_only_snapshots_each_key_that_one_of_them_has_returns_by_the_listed_command(tmp_path, capsys, seed):
    rng, state, saved = random.Random(seed), {}, {}
    with Cluster(Dqlite(), 1) as servers:
        client, words = servers.start().members[0].client, (endpoints(servers.members), f"--dir={tmp_path}")
        (tmp_path / "notes.zip").write_bytes(rng.randbytes(1000))
        for number in range(4):
            state[KEYS[-1]] = b"%d" % number
            client.put(KEYS[-1], state[KEYS[-1]])
            write_randomly(client, rng, state, losses := [])
            name = rng.choice([(f"--name=s{number}", words[1]), (tmp_path / f"rescue{number}",)])
            assert run_restore(capsys, *name, words[0], command="save").code == 0
            saved |= {one.key: one.value for one in losses} | state
            write_randomly(client, rng, state, [])
            client.delete(KEYS[-1])
            del state[KEYS[-1]]
            client.compact(client.put(b"other", b"").header.revision, physical=True)
        report = run_restore(capsys, "--prefix=a/", *words)
        assert (report.code, values(client)) == (1, state)
        listing = run_restore(capsys, "--prefix=a/", *words, command="history")
        assert run_printed(capsys, listing.commands[0]).code == 0
        assert values(client) == saved | state


def test_a_snapshot_from_the_middle_of_a_deletion_restores_all_of_it(tmp_path, capsys):
    with Cluster(Dqlite(), 1) as servers:
        client, words = servers.start().members[0].client, (tmp_path / "saved", endpoints(servers.members))
        keys = [b"/registry/configmaps/shop/a", b"/registry/configmaps/shop/b", b"/registry/namespaces/shop"]
        for key, kind in zip(keys, ("ConfigMap", "ConfigMap", "Namespace"), strict=True):
            client.put(key, encode_object("v1", kind, Object()))
        client.put(keys[2], encode_object("v1", "Namespace", Object(metadata={"deletion_timestamp": {"seconds": 1}})))
        client.delete(keys[0])
        run_restore(capsys, *words, command="save")
        client.delete(b"/", b"0")
        assert len(run_restore(capsys, *words, "-n", "shop").listed("restored")) == 3


def test_a_time_is_looked_up_in_another_clusters_archive_only_with_its_id(tmp_path, capsys):
    options = Options(extra=("--snapshot-changes=200ms", f"--snapshot-dir={tmp_path}"))
    with Cluster(Dqlite(), 1, options=options) as production, Cluster(Dqlite(), 1) as staging:
        theirs, ours = production.start().wait_leader(), staging.start().wait_leader()
        wait_recoverable(theirs, tmp_path)
        theirs.client.put(b"a/1", b"theirs")
        ours.client.put(b"a/1", b"ours")
        then = moment_between_writes()
        theirs.client.put(b"a/1", b"later")
        ours.client.put(b"a/1", b"later")
        wait_recoverable(theirs, tmp_path)
        run = partial(run_restore, capsys, "--prefix=a/", "--replace", f"--until={then}", endpoints([ours]))
        assert (run(f"--dir={tmp_path}").code, values(ours.client)) == (1, {b"a/1": b"later"})
        timeline = f"--timeline={theirs.client.status().header.cluster_id:x}"
        assert (run(f"--dir={tmp_path}", timeline).code, values(ours.client)) == (0, {b"a/1": b"theirs"})
        (empty := tmp_path / "empty").mkdir()
        assert (run(f"--dir={empty}").code, values(ours.client)) == (0, {b"a/1": b"ours"})


def test_the_backups_of_a_predecessor_do_not_hide_the_history_since_its_end(tmp_path, capsys):
    with Cluster(Dqlite(), 1) as lost:
        lost.start().members[0].client.put(b"a/1", b"before the recovery")
        snapshot("save", f"--dir={tmp_path}", endpoints(lost.members))
    with Cluster(Dqlite(), 1, options=Options(extra=(f"--restore={tmp_path}",))) as servers:
        (client := servers.start().members[0].client).put(b"a/1", b"wanted")
        snapshot("save", f"--dir={tmp_path}", endpoints(servers.members))
        then = moment_between_writes()
        client.put(b"a/1", b"mistake")
        words = f"--until={then}", f"--dir={tmp_path}", endpoints(servers.members)
        report = run_restore(capsys, "--prefix=a/", "--replace", *words)
        assert (report.code, values(client)) == (0, {b"a/1": b"wanted"}), report


@pytest.mark.parametrize("is_released", [False, True])
def test_no_version_is_written_from_before_a_gap_that_another_member_can_fill(tmp_path, capsys, is_released):
    archive, here = tmp_path / "archive", tmp_path / "here"
    with Cluster(Dqlite(), 3) as servers:
        own, keeper, stopped = servers.members
        runs_as(servers, keeper, released_server() if is_released else CURRENT_SERVER)
        keeper.command = [*keeper.command, "--snapshot-changes=200ms", f"--snapshot-dir={archive}"]
        servers.start().wait_leader()
        wait_recoverable(keeper, archive)
        own.client.put(b"a/1", b"outdated")
        snapshot("save", f"--dir={here}", endpoints([own]))
        revision = own.client.put(b"a/1", b"current").header.revision
        own.client.delete(b"a/1")
        forget_history(own.client)
        wait_recoverable(keeper, archive)
        with UserClient(own.address.client) as users:
            enable_auth_with_users(users)
        stopped.terminate()
        run = partial(run_restore, capsys, "--prefix=a/", "--user=root:secret", endpoints([own]))
        refusal = run(f"--dir={here}")
        assert (refusal.code, refusal.listed("refused")) == (1, ["a/1"]), refusal
        assert f"{keeper.address.name} (backups in {archive})" in refusal.errors
        assert f"{stopped.address.name} is unreachable" in refusal.errors
        history = run(f"--dir={here}", command="history")
        assert (history.code, str(archive) in history.errors) == (0, True)
        state = run(f"--dir={here}", f"--revision={revision}")
        assert (state.code, str(archive) in state.errors) == (1, True)
        assert run(here).listed("refused") == ["a/1"]
        report = run(f"--dir={archive}")
        assert (report.listed("restored"), "unreachable" in report.errors) == (["a/1"], False)


def test_temporary_files_hold_neither_status_updates_nor_sql_databases(tmp_path):
    def application(spec, status):
        fields = {"apiVersion": "a.test/v1", "kind": "App", "metadata": {}, "spec": spec}
        return json.dumps(fields | {"status": [status, rng.randbytes(20_000).hex()]}).encode()

    def run(*words):
        command = [*Dqlite().program, "snapshot", *words, *common]
        return subprocess.run(command, capture_output=True, check=True, timeout=120, preexec_fn=limit).stdout

    limit = partial(resource.setrlimit, resource.RLIMIT_FSIZE, (2 << 20, 2 << 20))
    rng, key = random.Random(0), b"/registry/a.test/apps/shop/web"
    with Cluster(
        Dqlite(), 1, options=Options(extra=("--snapshot-changes=200ms", f"--snapshot-dir={tmp_path}"))
    ) as servers:
        client, common = (member := servers.start().wait_leader()).client, (endpoints([member]), f"--dir={tmp_path}")
        wait_recoverable(member, tmp_path)
        assert main(["sql", "large", "--create", "-c", "CREATE TABLE t AS SELECT zeroblob(4000000)", common[0]]) == 0
        for name in (b"kube-system", b"shop"):
            client.put(b"/registry/namespaces/" + name, encode_object("v1", "Namespace", Object()))
        revisions = []
        for number in range(120):  # a declaration changes, and changes back
            revisions.append(client.put(key, application(number == 60, number)).header.revision)
            client.compact(revisions[-1])
        revisions.append(client.delete(key).header.revision)
        forget_history(client)
        wait_recoverable(member, tmp_path)
        rows = json.loads(run("history", "-o", "json"))["changes"]
        expected = [(revisions[at], revisions[at - 1]) for at in (60, 61, 120)]
        assert [(row["revision"], row["previous_revision"]) for row in rows] == expected
        run("restore", "--prefix=/registry/namespaces/", f"--revision={revisions[30]}")
