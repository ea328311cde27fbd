"""Which deletions a restore undoes, what it names as missing, and what ``snapshot history`` lists."""

from __future__ import annotations

import json
import os
import subprocess
from functools import partial

import pytest

from dqlite_py.cli.main import main
from dqlite_py.etcd.kubernetes.keys import bootstrap_key
from tests.admin.undo.memory_cluster import LEASE
from tests.admin.undo.stored_objects import (
    SHOP,
    TERMINATING,
    TILL,
    TILLS,
    add,
    add_till,
    add_web,
    delete_shop,
    edit,
    pause,
    read,
    text_of,
)

OF_RELEASE = {"meta.helm.sh/release-name": b"web", "meta.helm.sh/release-namespace": b"shop"}


@pytest.fixture(autouse=True)
def _namespaces(cluster):
    for name in ("kube-system", "shop", "shop-2"):
        add(cluster, "Namespace", name)


def test_other_deletions_stay_undone_and_are_named_with_their_commands(cluster):
    keys, times = [add(cluster, "ConfigMap", f"shop/{name}") for name in "abc"], []
    for key in keys:
        times.append(pause(cluster))
        cluster.delete(key)
    assert cluster.restore("-n", "shop", "--dry-run").listed("restore") == ["configmaps/shop/c"]
    report = cluster.restore("-n", "shop", "--since", times[1], "--before", times[2])
    assert report.listed("missing") == ["configmaps/shop/c", "configmaps/shop/a"]
    assert [cluster.follow(one).code for one in report.commands] == [0, 0]
    assert cluster.commits == [[keys[1]], [keys[2]], [keys[0]]]


def test_a_repeated_restore_does_not_reach_further_back(cluster):
    revoked, settings = add(cluster, "RoleBinding", "shop/revoked"), add(cluster, "ConfigMap", "shop/a")
    for key in (revoked, settings):
        pause(cluster)
        cluster.delete(key)
    assert [cluster.restore("-n", "shop").code for _ in range(2)] == [0, 0]
    assert cluster.commits == [[settings]]


def test_a_slow_cascade_is_one_deletion_and_each_object_has_its_last_version(cluster):
    owner = add(cluster, "Deployment", "shop/web")
    edit(cluster, "shop/password", "expired", "Secret", owner=owner)
    add(cluster, "Namespace", "shop", **TERMINATING)
    secret = edit(cluster, "shop/password", "renewed", "Secret", owner=owner)
    for key in (secret, owner, SHOP):
        pause(cluster)
        cluster.delete(key)
    assert len({one["time"] for one in cluster.history("-o", "json").changes if one["change"] == "deleted"}) == 1
    assert len(cluster.restore("-n", "shop").listed("restored")) == 3
    assert text_of(cluster, secret) == "renewed"


def test_a_manifest_that_deletes_its_namespace_last_returns_and_names_its_cluster_wide_objects(cluster):
    unrelated, role = add(cluster, "ClusterRole", "old"), add(cluster, "ClusterRole", "system:shop")
    settings, job = add(cluster, "ConfigMap", "shop/a"), add(cluster, "Job", "shop/b")
    cluster.delete(unrelated)
    pause(cluster)
    cluster.delete(role, settings)
    add(cluster, "Job", "shop/b", fields={"status": {"conditions": [{"type": "Failed", "status": "True"}]}})
    delete_shop(cluster)
    report = cluster.restore("-n", "shop")
    assert report.listed("missing") == ["clusterroles/system:shop"]
    cluster.follow(*report.commands)
    assert cluster.commits == [[SHOP, settings, job], [role]]


def test_a_later_deletion_does_not_hide_the_cluster_wide_objects_of_an_accident(cluster):
    cluster.delete(add(cluster, "ClusterRole", "web"), add(cluster, "ConfigMap", "shop/web"))
    pause(cluster)
    cluster.delete(add(cluster, "Pod", "shop/debug"))
    assert cluster.restore("-n", "shop").listed("missing") == ["configmaps/shop/web", "clusterroles/web"]


def test_an_earlier_namespace_of_the_same_name_contributes_nothing(cluster):
    edit(cluster, "shop/a", "first")
    add(cluster, "ConfigMap", "shop/b")
    delete_shop(cluster)
    add(cluster, "Namespace", "shop", uid="second")
    cluster.delete(key := edit(cluster, "shop/a", "second"))
    assert cluster.restore("-n", "shop").listed("missing") == ["configmaps/shop/b"]
    assert text_of(cluster, key) == "second"


def test_a_namespace_that_was_deleted_after_the_period_returns_only_as_a_dependency(cluster):
    cluster.delete(first := add(cluster, "ConfigMap", "shop/a"))
    add(cluster, "ConfigMap", "shop/b")
    before = pause(cluster)
    delete_shop(cluster)
    assert cluster.restore("-n", "shop", "--since=1", "--before", before).listed("missing") == ["configmaps/shop/b"]
    assert cluster.commits == [[SHOP, first]]


def test_an_uninstallation_begins_with_helms_mark(cluster):
    record = partial(add_record, cluster)
    keys = [
        add(cluster, "ConfigMap", "shop/a", annotations=OF_RELEASE),
        record(2, "deployed"),
        record(1, "superseded"),
    ]
    before = cluster.state()
    record(2, "uninstalling")
    for key in keys:
        pause(cluster)
        cluster.delete(key)
    assert (cluster.restore("-n", "shop").code, cluster.state()) == (0, before)


def add_record(cluster, number, status):
    labels = {"owner": "helm", "name": "web", "status": status, "version": str(number)}
    return add(cluster, "Secret", f"shop/sh.helm.release.v1.web.v{number}", labels=labels)


def test_a_failed_uninstallation_and_pruned_records_do_not_hide_an_accident(cluster):
    revoked, lost = (add(cluster, "ConfigMap", f"shop/{name}", annotations=OF_RELEASE) for name in "ab")
    for number, status in ((1, "deployed"), (1, "uninstalling"), (2, "superseded"), (3, "deployed")):
        add_record(cluster, number, status)
    for key in (revoked, lost, add_record(cluster, 2, "superseded")):
        pause(cluster)
        cluster.delete(key)
    add_record(cluster, 4, "deployed")
    assert (cluster.restore("-n", "shop").listed("missing"), cluster.commits) == (["configmaps/shop/a"], [[lost]])


def test_a_volume_that_was_retained_during_its_deletion_returns_with_its_claim_and_workload(cluster):
    def set_volume(policy, **metadata):
        spec = {"reclaim_policy": policy, "claim": {"uid": "claim"}}
        return add(cluster, "PersistentVolume", "disk", spec=spec, **metadata)

    volume = set_volume("Delete")
    claim = add(cluster, "PersistentVolumeClaim", "shop/data-db-0", uid="claim", spec={"volume_name": "disk"})
    workload = add(cluster, "StatefulSet", "shop/db", spec={"volume_claim_templates": [{"metadata": {"name": "data"}}]})
    for policy in ("Delete", "Retain"):
        set_volume(policy, **TERMINATING)
        pause(cluster)
    cluster.delete(claim, workload, volume)
    cluster.restore("-n", "shop", "--object=sts/db")
    assert (cluster.commits, read(cluster, volume).is_terminating) == ([[volume, claim, workload]], False)


def test_a_clock_that_went_back_neither_hides_nor_misdates_a_deletion(cluster):
    moment = pause(cluster)
    cluster.delete(add(cluster, "ConfigMap", "shop/a"))
    cluster.now_s -= 3600
    cluster.put(b"other", b"")
    assert len(cluster.history("--since", moment, "-o", "json").changes) == 1
    assert (cluster.restore("-n", "shop", "--since=1", "--before", moment).code, cluster.commits) == (1, [])


def test_routine_changes_are_hidden_and_do_not_hide_an_accident(cluster):
    *_, pod = add_web(cluster)
    cluster.delete(secret := edit(cluster, "shop/password", "swordfish", "Secret"))
    pause(cluster)
    cluster.put(event := b"/registry/events/shop/e", b"", LEASE)
    leases = [edit(cluster, "shop/leader", holder, "Lease") for holder in "abc"]
    cluster.delete(pod, event, leases[0])
    assert [one["key"] for one in cluster.history("-o", "json").changes] == [secret.decode()]
    assert len(cluster.history("-o", "json", "--all").changes) == 6
    reports = [cluster.history("--all"), cluster.history("--all", "-o", "json"), cluster.restore("-n", "shop")]
    assert (cluster.commits, "swordfish" in repr(reports)) == ([[secret]], False)


def test_an_overwritten_object_returns_to_each_listed_version(cluster):
    for text in ("first", "second", "third"):
        key, other = edit(cluster, "shop/a", text), edit(cluster, "shop/ab", text)
    rows = cluster.history("-n", "shop", "--object=cm/a", "-o", "json").changes
    offer = cluster.restore("-n", "shop", "--object=cm/a", "--replace")
    assert (offer.code, offer.commands[::-1]) == (1, [one["command"] for one in rows])
    for row, text in zip(rows, ("first", "second"), strict=True):
        assert (cluster.follow(row["command"]).code, text_of(cluster, key)) == (0, text)
    assert text_of(cluster, other) == "third"


@pytest.mark.parametrize(
    ("words", "code"),
    [
        ("-n shop -n shop-2 -n shop", 0),
        ("-n shop -n shop-2 --object cm/a --object configmap/a --object cm/b", 0),
        ("--prefix /registry/configmaps/shop/ --prefix /registry/configmaps/shop-2/", 0),
        ("-n typo -n shop -n shop-2", 1),
    ],
)
@pytest.mark.parametrize("has_revision", [False, True])
def test_repeated_selections_add_up(cluster, words, code, has_revision):
    keys = [add(cluster, "ConfigMap", path) for path in ("shop/a", "shop-2/b")]
    before, state = cluster.state(), [f"--revision={cluster.writer.revision}"] * has_revision
    for key in keys:
        pause(cluster)
        cluster.delete(key)
    assert (cluster.restore(*words.split(), *state).code, cluster.state()) == (code, before)


def test_the_history_of_an_object_lists_the_dependents_that_return_with_it(cluster):
    add_till(cluster)
    owned, unrelated = add(cluster, "Secret", "shop/a", owner=TILL), add(cluster, "Secret", "shop/b")
    cluster.delete(TILLS, TILL, unrelated, owned)
    rows = cluster.history("--object=crd/tills.example.test", "-o", "json").changes
    assert [one["key"].encode() for one in rows] == [TILLS, TILL, owned]


def test_a_custom_resource_is_found_by_its_short_name(cluster):
    add_till(cluster)
    definition = json.loads(cluster.state()[TILLS])
    definition["spec"]["names"]["shortNames"] = ["tl"]
    cluster.put(TILLS, json.dumps(definition).encode())
    cluster.delete(TILL)
    assert (cluster.restore("-n", "shop", "--object=tl/one").code, cluster.commits) == (0, [[TILL]])


def test_damaged_bootstrap_data_stops_no_unencrypted_object(cluster, tmp_path):
    (tmp_path / "token").write_text("secret")
    cluster.put(bootstrap_key("secret").encode(), b"damaged")
    cluster.delete(key := add(cluster, "Secret", "shop/a"))
    assert (cluster.restore("-n", "shop", "--k3s-token-file", tmp_path / "token").code, cluster.commits) == (0, [[key]])


def test_a_time_within_the_history_needs_no_archive(cluster):
    cluster.put(b"k", b"then")
    until = pause(cluster)
    cluster.put(b"k", b"now")
    assert (cluster.restore("--prefix=k", "--replace", "--until", until).code, cluster.state()[b"k"]) == (0, b"then")


def test_a_deletion_of_unknown_age_does_not_count_as_recent(cluster):
    cluster.delete(key := add(cluster, "ConfigMap", "shop/a"))
    cluster.commit_times.clear()
    assert (cluster.restore("-n", "shop", "--since=1h").code, cluster.commits) == (1, [])
    cluster.follow(*cluster.history("--since=1h").commands)
    assert cluster.commits == [[key]]


@pytest.mark.parametrize("key", [b"$(false) 'a' `b`", b"\xff\x1b[2J\n'1\\", b"--replace"])
def test_a_key_stays_text_in_the_table_and_in_a_shell(cluster, key):
    cluster.put(key, b"")
    cluster.delete(key)
    report = cluster.history("--prefix", os.fsdecode(key))
    assert all(line.isprintable() for line in report.output.split("\n"))
    words = subprocess.check_output(["bash", "-c", rf"printf '%s\0' {report.commands[0]}"]).split(b"\0")
    assert (main(list(map(os.fsdecode, words[1:-1]))), cluster.commits) == (0, [[key]])


def test_the_help_groups_the_options_and_names_the_other_restore(cluster):
    text = " ".join(cluster.restore("--help").output.split())
    assert "service restore" in text
    assert "One SQL database: --database" in text


def test_the_understood_time_is_printed_beside_json_and_a_number_like_a_date_is_questioned(cluster):
    cluster.put(b"a/1", b"")
    cluster.delete(b"a/1")
    report = cluster.history("--since=2020-01-04 14:02 UTC", "-o", "json")
    assert (len(report.changes), "2020-01-04T14:02:00Z" in report.errors) == (1, True)
    for number, is_questioned in ((20270104, True), (1799071320, True), (1000000007, False)):
        assert (f"{number} is a revision" in cluster.history(f"--since={number}").errors) == is_questioned


@pytest.mark.parametrize(
    ("command", "words", "advice"),
    [
        ("history", "--since yesterday 14:02", "--since 'yesterday 14:02'"),
        ("restore", "--since=14:02 UTC --prefix=a", "--since '14:02 UTC'"),
        ("restore", "--prefix=a --before 2026-06-01 14:02 -08:00", "--before '2026-06-01 14:02 -08:00'"),
        ("restore", "backup --database=shop --until 2026-06-01 14:02:07", "--until '2026-06-01 14:02:07'"),
    ],
)
def test_an_unquoted_time_is_refused_with_its_quoted_form(cluster, command, words, advice):
    report = cluster.restore(*words.split(), command=command)
    assert (report.code, advice in report.errors, "means" in report.errors) == (2, True, False)


@pytest.mark.parametrize("directory", [".", "backups"])
def test_a_source_that_is_named_like_a_time_may_follow_a_day(cluster, tmp_path, monkeypatch, directory):
    monkeypatch.chdir(tmp_path)
    (tmp_path / directory).mkdir(exist_ok=True)
    cluster.save(f"{directory}/14:02")
    words = f"--dir={directory}", "--since", "yesterday"
    assert cluster.history(*words, "14:02").code == 0
    assert "--since 'yesterday 14:03'" in cluster.history(*words, "14:03").errors
