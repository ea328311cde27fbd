"""A restore names each change that it does not undo, with a command that undoes it, and asks before a risky write."""

from __future__ import annotations

import io
import json
import os
import random
import re
import subprocess
import sys

import pytest

from dqlite_py.admin.undo import difference
from dqlite_py.cli.main import main
from dqlite_py.etcd.kubernetes import DEFINITIONS, encode_object, key_of, parse_object, plural
from dqlite_py.pb import kubernetes_pb2 as pb
from tests.admin.undo.stored_objects import (
    TERMINATING,
    TILL,
    add,
    add_till,
    edit,
    pause,
    read,
    text_of,
)

CLAIM = key_of("persistentvolumeclaims", "data", "shop").encode()


@pytest.fixture(autouse=True)
def _namespaces(cluster):
    for name in ("kube-system", "shop", "other"):
        add(cluster, "Namespace", name)


def uninstall(cluster):
    """Delete a custom resource whose slow finalizer deletes an application in another namespace."""
    add_till(cluster)
    application = [edit(cluster, "other/password", "swordfish", "Secret"), add(cluster, "StatefulSet", "other/db")]
    pause(cluster)
    document = json.loads(cluster.state()[TILL])
    document["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z"
    mark = cluster.put(TILL, json.dumps(document).encode())
    pause(cluster)
    cluster.delete(*application, TILL)
    return application, mark


def answer_on_terminal(monkeypatch, text):
    monkeypatch.setattr(sys, "stdin", io.StringIO(text))
    for stream in (sys.stdin, sys.stdout):
        monkeypatch.setattr(stream, "isatty", lambda: True, raising=False)


def bind(cluster, volume, **metadata):
    add(cluster, "PersistentVolume", volume, spec={"reclaim_policy": "Retain", "claim": {"uid": volume}})
    return add(cluster, "PersistentVolumeClaim", "shop/data", uid=volume, spec={"volume_name": volume}, **metadata)


@pytest.mark.parametrize("options", ["", "--since={0} --before={1}", "--revision={2}"])
def test_what_a_finalizer_deleted_elsewhere_is_named_first_and_can_return_first(cluster, options):
    application, mark = uninstall(cluster)
    words = ["-n", "shop", "--object=till/one", *options.format(mark, mark + 1, mark - 1).split()]
    report = cluster.restore(*words, "--dry-run")
    assert report.listed("missing") == ["secrets/other/password", "statefulsets/other/db"]
    assert report.output.index("missing ") < report.output.index("restore  tills")
    assert ("recreate what is missing" in report.errors, "swordfish" in repr(report)) == (True, False)
    later = [cluster.follow(*report.commands), cluster.restore(*words)]
    assert (cluster.commits, [one for one in later if "Warning" in one.errors]) == ([application, [TILL]], [])
    assert not later[1].commands


@pytest.mark.parametrize(("answer", "is_restored"), [("y\n", True), ("\n", False), ("", False), (None, False)])
def test_a_controller_that_could_recreate_something_returns_only_after_a_yes(cluster, monkeypatch, answer, is_restored):
    uninstall(cluster)
    if answer is not None:
        answer_on_terminal(monkeypatch, answer)
    assert cluster.restore("-n", "shop", "--dry-run").code == 0
    report = cluster.restore("-n", "shop")
    assert (report.code, cluster.commits) == ((0, [[TILL]]) if is_restored else (1, []))
    assert answer is not None or "--yes" in report.errors
    assert (cluster.restore("-n", "shop", "--yes").code, cluster.commits) == (0, [[TILL]])


def test_deletions_at_other_times_cause_no_question(cluster):
    add_till(cluster)
    for keys in ([add(cluster, "Secret", "other/a")], [TILL], [add(cluster, "Secret", "other/b")]):
        pause(cluster)
        cluster.delete(*keys)
    assert (cluster.restore("-n", "shop").code, cluster.commits) == (0, [[TILL]])


def test_deletions_before_a_selected_state_cause_no_question(cluster):
    cluster.delete(bind(cluster, "earlier"), add(cluster, "Secret", "shop/a"))
    keys, state = [bind(cluster, "wanted"), add(cluster, "Deployment", "shop/web")], cluster.writer.revision
    cluster.delete(*keys)
    assert (cluster.restore("-n", "shop", f"--revision={state}").code, cluster.commits) == (0, [keys])


def test_a_workload_does_not_return_without_a_secret_that_is_refused(cluster):
    cluster.put(secret := b"/registry/secrets/shop/a", b"damaged")
    cluster.delete(secret, add(cluster, "Deployment", "shop/web"))
    report = cluster.restore("-n", "shop")
    assert (report.code, report.listed("refused"), cluster.commits) == (1, ["secrets/shop/a"], [])


def test_a_printed_command_that_would_ask_is_a_dry_run(cluster):
    application, _ = uninstall(cluster)
    (listed,) = cluster.history("-n", "shop").commands
    rows = {one["key"].encode(): one["command"] for one in cluster.history("-o", "json").changes}
    (reported,) = cluster.restore("-n", "other", "--dry-run").commands
    for command in (listed, reported, rows[TILL], rows[application[1]]):
        assert (cluster.follow(command).code, cluster.commits) == (0, [])
    cluster.follow(*cluster.restore("-n", "other").commands)
    assert cluster.commits == [application, [TILL]]


def test_the_command_for_an_owned_secret_is_a_dry_run_if_its_owner_would_return_too_early(cluster):
    add_till(cluster)
    cluster.delete(TILL, owned := add(cluster, "Secret", "shop/values", owner=TILL), add(cluster, "Secret", "other/a"))
    (row,) = cluster.history("-n", "shop", "--object=secret/values", "-o", "json").changes
    assert (cluster.follow(row["command"]).code, owned in cluster.state()) == (0, False)


def test_a_built_in_kind_is_printed_with_a_group_only_beside_a_custom_one_of_its_name(cluster):
    cluster.put(key_of(DEFINITIONS, "services.example.test").encode(), b"")
    cluster.delete(add(cluster, "Deployment", "other/web"), add(cluster, "Service", "other/web"))
    cluster.delete(add(cluster, "ConfigMap", "shop/a"))
    assert "--object deployments/web --object services.core/web " in cluster.restore("-n", "shop").commands[0]


@pytest.mark.parametrize(("namespace", "code"), [("shop", 1), ("other", 0)])
def test_a_workload_causes_a_question_only_for_objects_of_its_namespace(cluster, monkeypatch, namespace, code):
    cluster.delete(add(cluster, "Deployment", "shop/web"), add(cluster, "ConfigMap", f"{namespace}/settings"))
    answer_on_terminal(monkeypatch, "n\n")
    report = cluster.restore("-n", "shop", "--object=deployment/web")
    assert (report.code, report.listed("missing")) == (code, [f"configmaps/{namespace}/settings"])


def test_a_command_that_finds_its_object_recreated_prints_the_one_that_replaces_it(cluster):
    (secret, _), _ = uninstall(cluster)
    (command,) = cluster.restore("-n", "shop", "--yes").commands
    edit(cluster, "other/password", "generated", "Secret", uid="new")
    report = cluster.follow(command)
    assert report.listed("differs") == ["secrets/other/password"]
    assert (cluster.follow(*report.commands).code, text_of(cluster, secret)) == (0, "swordfish")


def test_an_overwrite_during_a_cascade_has_no_command_that_would_bring_the_owner_back_early(cluster):
    owner = add(cluster, "StatefulSet", "shop/db")
    edit(cluster, "shop/values", "installing", owner=owner)
    add(cluster, "StatefulSet", "shop/db", **TERMINATING)
    cluster.delete(edit(cluster, "shop/values", "uninstalling", owner=owner), owner)
    report = cluster.restore("-n", "shop", "--object=sts/db")
    assert (len(report.listed("restored")), report.commands) == (2, [])


@pytest.mark.parametrize("options", [[], ["--dry-run"]])
def test_an_overwrite_during_a_cascade_is_named_with_a_command_for_afterwards(cluster, options):
    key = edit(cluster, "shop/values", "installed")
    pause(cluster)
    namespace = add(cluster, "Namespace", "shop", **TERMINATING)
    cluster.delete(edit(cluster, "shop/values", "uninstalling"), namespace)
    report = cluster.restore("-n", "shop", *options)
    (command,) = re.findall(r"configmaps/shop/values was overwritten .* after this restore, run `(.*)`", report.errors)
    assert (cluster.restore("-n", "shop").code, text_of(cluster, key)) == (0, "uninstalling")
    assert (cluster.follow(command).code, text_of(cluster, key)) == (0, "installed")


def test_an_earlier_deletion_is_named_only_if_it_had_other_data(cluster):
    for volume in ("with-data", "empty"):
        cluster.delete(bind(cluster, volume), edit(cluster, "shop/settings", "same", uid=volume))
        pause(cluster)
    assert (cluster.follow(*cluster.history("-n", "shop").commands).code, cluster.commits) == (0, [])
    report = cluster.restore("-n", "shop")
    assert (report.code, report.listed("differs"), cluster.commits) == (1, ["persistentvolumeclaims/shop/data"], [])
    assert ("volume with-data" in report.output, "also deleted" in report.errors) == (True, True)
    assert not cluster.follow(*report.commands).listed("differs")
    assert read(cluster, CLAIM).read(pb.Claim).spec.volume_name == "with-data"


def test_an_earlier_claim_whose_volume_was_erased_causes_no_question(cluster):
    cluster.delete(bind(cluster, "erased"))
    released = {"spec": {"reclaim_policy": "Delete"}, "fields": {"status": {"phase": "Released"}}}
    cluster.delete(add(cluster, "PersistentVolume", "erased", **released))
    pause(cluster)
    cluster.delete(bind(cluster, "current"))
    assert (cluster.restore("-n", "shop").code, cluster.commits) == (0, [[CLAIM]])


def test_a_refused_claim_still_names_its_earlier_deletion(cluster):
    cluster.delete(bind(cluster, "with-data"))
    pause(cluster)
    bind(cluster, "empty")
    bind(cluster, "empty", **TERMINATING)
    report = cluster.restore("-n", "shop", "--object=pvc/data")
    assert report.listed("refused") == report.listed("differs") == ["persistentvolumeclaims/shop/data"]
    cluster.delete(CLAIM)
    cluster.follow(*report.commands)
    assert read(cluster, CLAIM).read(pb.Claim).spec.volume_name == "with-data"


@pytest.mark.parametrize(("kind", "suspend"), [("CronJob", b"\x20\x00"), ("Job", b"\x50\x00")])
def test_an_object_that_a_restore_has_adapted_does_not_differ_afterwards(cluster, kind, suspend):
    spec = b"\x0a\x01x" + suspend  # the API server writes a field that we do not describe first
    body = pb.RawObject(metadata=pb.Metadata(name="a").SerializeToString(), second=[spec])
    cluster.put(key := key_of(plural(kind), "a", "shop").encode(), encode_object("batch/v1", kind, body))
    cluster.delete(key)
    assert [cluster.restore("-n", "shop").commands for _ in range(2)] == [[], []]
    assert spec not in cluster.state()[key]


def test_an_undecryptable_secret_offers_the_version_before_its_possible_mark(cluster):
    key, values = b"/registry/secrets/shop/a", [b"k8s:enc:kms:v2:k:" + one for one in (b"other", b"good", b"marked")]
    for each, value in zip((key + b"b", key, key), values, strict=True):
        cluster.put(each, value)
    cluster.delete(key)
    report = cluster.restore("-n", "shop", "--dry-run")
    assert (cluster.follow(*report.commands).code, cluster.state()[key]) == (0, values[1])


@pytest.mark.parametrize("knows_mark", [False, True])
def test_a_deletion_is_listed_in_every_period_until_its_tombstone(cluster, knows_mark):
    if knows_mark:
        bind(cluster, "disk")
    bind(cluster, "disk", **TERMINATING)
    since = f"--since={pause(cluster)}"
    if knows_mark:
        assert [one["key"].encode() for one in cluster.history(since, "-o", "json").changes] == [CLAIM]
        assert "pods" in cluster.restore("-n", "shop").note("persistentvolumeclaims/shop/data")
    cluster.delete(CLAIM)
    named = cluster.restore("-n", "shop", since)
    assert (named.code, named.listed("missing")) == (1, ["persistentvolumeclaims/shop/data"])
    assert cluster.follow(*cluster.history("-n", "shop", since).commands).code == 0
    assert not read(cluster, CLAIM).is_terminating


@pytest.mark.parametrize(("cidr", "kept"), [("10.42.1.0/24", ""), ("10.42.2.0/24", "10.42.1.0/24")])
def test_a_node_returns_without_a_pod_cidr_that_another_one_has(cluster, cidr, kept):
    cluster.delete(old := add(cluster, "Node", "old", spec={"pod_cidr": "10.42.1.0/24", "pod_cidrs": ["10.42.1.0/24"]}))
    add(cluster, "Node", "new", spec={"pod_cidr": cidr, "pod_cidrs": [cidr]})
    report = cluster.restore("--object=node/old")
    spec = read(cluster, old).read(pb.Node).spec
    assert (report.code, spec.pod_cidr, "".join(spec.pod_cidrs)) == (0, kept, kept)
    assert ("10.42.1.0/24" in report.output) == (not kept)


def test_only_one_of_two_restored_nodes_keeps_the_pod_cidr_that_both_had(cluster):
    keys = []
    for name in ("first", "second"):
        keys.append(add(cluster, "Node", name, spec={"pod_cidr": "10.42.1.0/24", "pod_cidrs": ["10.42.1.0/24"]}))
        cluster.delete(keys[-1])
    report = cluster.restore("--object=node/first", "--object=node/second")
    cidrs = sorted(read(cluster, key).read(pb.Node).spec.pod_cidr for key in keys)
    assert (report.code, cidrs) == (0, ["", "10.42.1.0/24"])


def test_a_busy_cluster_gets_a_summary_that_keeps_the_accident_and_counts_the_rest(cluster):
    lost = [add(cluster, "Secret", f"other/{number}") for number in range(100)]
    for number in range(40):
        edit(cluster, f"team-{number}/status", "start")
    pause(cluster)
    cluster.delete(add(cluster, "ConfigMap", "shop/a"), *lost)
    for turn in range(8):
        pause(cluster)
        for number in range(40):
            edit(cluster, f"team-{number}/status", str(turn))
    report = cluster.restore("-n", "shop")
    omitted = [int(line.split()[-2]) for line in report.output.splitlines() if line.startswith("omitted")]
    assert len(report.output.splitlines()) < 60
    assert sum(omitted) + len(report.listed("differs")) == 40 * 8
    assert cluster.follow(report.commands[-2]).code == 0
    assert set(lost) <= cluster.state().keys()
    assert len(cluster.history(*report.commands[-1].split()[3:], "-o", "json").changes) >= 40 * 8 + 100


def test_only_the_nearest_differences_are_held_and_the_others_are_counted(cluster, monkeypatch):
    monkeypatch.setattr(difference, "_MAX_HELD", 2, raising=False)
    for key in (b"queue/%d" % number for number in range(10)):
        pause(cluster)
        cluster.put(key, b"task")
        cluster.delete(key)
    report = cluster.restore("--prefix=queue/")
    assert (report.listed("restored"), report.listed("missing")[:2]) == (["queue/9"], ["queue/8", "queue/7"])
    assert len(report.listed("missing")) <= 4
    assert f"omitted  other keys: {9 - len(report.listed('missing'))} changes" in report.output
    assert "Still missing: 9." in report.output
    assert "queue/0" in cluster.history(*report.commands[-1].split()[3:]).output


@pytest.mark.parametrize("name", ["$(false) 'a' `b` !c", "\x1b[2J\nmissing  x'\\", "--replace"])
def test_a_reported_name_stays_text_in_the_report_and_in_a_shell(cluster, name):
    cluster.delete(add(cluster, "ConfigMap", "shop/a"), key := add(cluster, "Role", f"other/{name}"))
    report = cluster.restore("-n", "shop")
    assert all(line.isprintable() for line in report.output.split("\n"))
    words = subprocess.check_output(["bash", "-c", rf"printf '%s\0' {report.commands[0]}"]).split(b"\0")
    assert (main(list(map(os.fsdecode, words[1:-1]))), cluster.commits[1:]) == (0, [[key]])


@pytest.mark.parametrize("seed", [*range(3), *(pytest.param(one, marks=pytest.mark.extended) for one in range(3, 40))])
@pytest.mark.parametrize("are_objects", [True, False])
def test_the_printed_commands_lead_back_to_the_state_before_the_period(cluster, seed, are_objects):
    def write(path, text):
        if are_objects:
            return edit(cluster, path, text)
        cluster.put(path.encode(), text.encode())
        return path.encode()

    def state():
        values = {path: cluster.state().get(key) for path, key in keys.items()}
        return {path: one and (parse_object(one).declaration() if are_objects else one) for path, one in values.items()}

    rng, places = random.Random(seed), ("shop", "other") if are_objects else ("shop",)
    keys = {path: write(path, "start") for path in (f"{place}/{name}" for place in places for name in "abcd")}
    before, since = state(), pause(cluster)
    cluster.delete(keys["shop/a"])
    for path in rng.sample([*keys] * 4, rng.randrange(1, 4 * len(keys))):
        cluster.now_s += rng.choice((0, 0, 60))
        cluster.delete(keys[path]) if rng.random() < 0.4 else write(path, rng.choice(("start", "x", "y")))
    selection = "--namespace=shop" if are_objects else "--prefix=shop/"
    report = cluster.restore(selection, "--since", since, *["--replace"] * rng.randrange(2))
    named = {one.removeprefix("configmaps/") for one in report.listed("missing") + report.listed("differs")}
    assert {path for path, value in state().items() if value != before[path]} <= named
    assert [cluster.follow(one).code for one in report.commands] == [0] * len(report.commands)
    assert state() == before, report.output


def test_an_object_that_was_deleted_in_the_period_and_again_after_it_is_named(cluster):
    cluster.delete(add(cluster, "ConfigMap", "shop/a"), add(cluster, "Role", "other/b"))
    before = pause(cluster)
    cluster.delete(add(cluster, "Role", "other/b"))
    assert cluster.restore("-n", "shop", "--since=1", "--before", before).listed("missing") == ["roles/other/b"]
