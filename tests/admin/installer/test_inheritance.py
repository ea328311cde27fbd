"""The settings and the release of k3s that a joining machine takes from its cluster."""

from __future__ import annotations

import json
import re
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest

from dqlite_py.admin.installer import cluster_facts, k3s_script
from dqlite_py.admin.installer.facts import Cluster, Facts
from dqlite_py.admin.installer.flags import name_of
from dqlite_py.admin.installer.inheritance import inherit, inherit_less, omission_warnings
from dqlite_py.admin.installer.k3s.configuration import derived_secret
from dqlite_py.admin.installer.k3s.release import release_of_servers
from dqlite_py.admin.installer.operations import find_fault
from dqlite_py.admin.installer.steps import carry_out
from dqlite_py.cluster.presence import Presence
from dqlite_py.cluster.survey import Outcome, Reply
from dqlite_py.errors import StartRefused
from dqlite_py.lib.config import load
from dqlite_py.lib.config.inheritance import Offer
from dqlite_py.server.offer import read_offer
from harness import released
from harness.processes import eventually
from harness.systemd.machine import INSTALL, SystemdMachine, booted
from tests.admin.installer import services, small_bucket
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.admin.installer.situations import JOIN, TOKEN, Situation, member, running_cluster
from tests.scenarios.operators.k3s import node
from tests.scenarios.sites.k3s import provide_k3s

OLD, NEW = "v1.9.5+k3s1", "v1.35.1+k3s1"
VALUES = {
    "heartbeat-interval": ["50", "150", "500"],
    "election-timeout": ["500", "1000", "5000"],
    "quota-backend-bytes": ["100000000", "8000000000"],
    "snapshot-schedule": ["@daily", "@hourly"],
    "snapshot-retention": ["3", "9"],
    "max-txn-ops": ["64", "256"],
    "watch-progress-notify-interval": ["5s", "2s"],
}
BUCKET = {"snapshot-schedule": "@daily", "snapshot-dir": "s3://backups/edge"}
KEYS = {"AWS_ACCESS_KEY_ID": "hidden-id", "AWS_SECRET_ACCESS_KEY": "hidden-key"}


def joining(offer: Offer, words: str = "", **environment: str) -> Facts:
    cluster = replace(running_cluster(derived_secret(TOKEN), {}), offer=offer, k3s_release=OLD)
    return Situation(f"{JOIN} {words}", cluster=cluster, environment=environment).facts()


@pytest.mark.parametrize("seed", range(2))
def test_each_offered_flag_is_overridden_inherited_or_named_and_fails_no_join(seed: int) -> None:
    random, outcomes = Random(seed), set()
    for _ in range(60):
        offered, given = ({name: random.choice(VALUES[name]) for name in random.sample([*VALUES], n)} for n in (5, 2))
        before = joining(Offer(offered), " ".join(["--k3s", *(f"--{name}={value}" for name, value in given.items())]))
        if find_fault(before):
            continue
        after = inherit(before, find_fault)
        assert find_fault(after) == "", (offered, given)
        named = " ".join(omission_warnings(after))
        for name, value in (offered | given).items():
            is_used = after.settings.flags.value(name) == value
            assert is_used != (f"service set --{name}={value}`" in named), (offered, given)
            assert is_used or (name in ("heartbeat-interval", "election-timeout") and name not in given)
            outcomes.add(is_used)
    assert outcomes == {True, False}


def test_a_bucket_is_inherited_only_with_the_secrets_that_the_offer_names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.environ", KEYS | {"AWS_REGION": "edge-1"})
    offer = read_offer(load(BUCKET | {"token": "hidden" * 8, "name": "hidden"}, {}, {}, checks_data_dir=False))
    assert "hidden" not in repr(offer)
    lacking = inherit(joining(offer), find_fault)
    assert lacking.inheritance.flags == ("--snapshot-schedule=@daily",)
    (warning,) = omission_warnings(lacking)
    assert "AWS_SECRET_ACCESS_KEY=... AWS_REGION=edge-1 dqlite-py service set --snapshot-dir=s3://" in warning
    complete = inherit(joining(offer, **KEYS), find_fault)
    assert (bool(complete.settings.values.buckets), complete.inheritance.variables) == (True, {"AWS_REGION": "edge-1"})


@pytest.mark.parametrize(
    ("words", "names"),
    [
        ("--witness", ["election-timeout"]),
        ("--snapshot-schedule=", ["election-timeout", "auto-compaction-mode", "auto-compaction-retention"]),
        ("--snapshot-changes=1m --auto-compaction-retention=1", ["election-timeout", "snapshot-schedule"]),
    ],
)
def test_no_inherited_flag_changes_the_meaning_of_a_given_one(words: str, names: list[str]) -> None:
    flags = {"election-timeout": "3000", "snapshot-schedule": "@daily", "snapshot-history": "48h", "name": "n1"}
    offer = Offer(flags | {"auto-compaction-mode": "revision", "auto-compaction-retention": "9000"})
    assert [*map(name_of, inherit(joining(offer, words), find_fault).inheritance.flags)] == names


def test_a_failed_preparation_gives_up_the_destinations_before_the_encryption() -> None:
    facts = inherit(joining(Offer(BUCKET | {"snapshot-recipients": "age1key"})), lambda _: "")
    while reduced := inherit_less(facts, "pip failed"):
        facts = reduced
    assert [*map(name_of, facts.inheritance.omitted)] == ["snapshot-dir", "snapshot-recipients", "snapshot-schedule"]


@pytest.mark.parametrize(
    ("words", "environment", "names"),
    [
        ("", KEYS, {"dir", "mirror", "retention", "max-age", "changes"}),
        ("--snapshot-retention=90", KEYS, {"dir", "mirror", "max-age", "changes"}),
        ("--snapshot-dir=s3://backups/edge", KEYS, {"mirror", "retention", "max-age", "changes"}),
        ("", {}, set()),
        ("--snapshot-retention=2", KEYS, set()),
        ("--snapshot-dir=s3://backups/edge/", KEYS, {"mirror", "retention", "max-age", "changes"}),
        ("--snapshot-dir=/mnt/link-to-the-same-share", KEYS, {"mirror", "retention", "max-age"}),
    ],
)
def test_a_destination_is_inherited_only_together_with_its_policy(
    words: str, environment: dict[str, str], names: set[str]
) -> None:
    policy = {"mirror": "/mnt/a", "retention": "90", "max-age": "900h", "changes": "1s"}
    offer = Offer(BUCKET | {f"snapshot-{name}": value for name, value in policy.items()}, secret_names=[*KEYS])
    facts = inherit(joining(offer, words, **environment), find_fault)
    assert {name_of(word).removeprefix("snapshot-") for word in facts.inheritance.flags} == {"schedule", *names}
    assert ["--snapshot-retention=90" in text for text in omission_warnings(facts)] == [True] * (not names)


@pytest.mark.parametrize(
    ("words", "release", "variables", "warnings"),
    [(JOIN, "", {}, 1), (JOIN, OLD, {}, 0), (JOIN, "", {"INSTALL_K3S_VERSION": NEW}, 0), ("--cluster-init", "", {}, 0)],
)
def test_a_join_warns_if_it_must_leave_the_release_to_the_script(words, release, variables, warnings) -> None:
    situation = Situation(f"--k3s {words}", cluster=Cluster(k3s_release=release), environment=variables)
    facts = replace(situation, k3s=replace(situation.k3s, program="")).facts()
    assert len([*k3s_script.release_warnings(replace(facts, is_cluster_read=True))]) == warnings


def test_another_member_tells_the_release_while_the_local_one_is_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    def client(_layout, url):
        if url != "https://10.0.0.1:2379":
            raise StartRefused(reason="the connection was refused")
        return SimpleNamespace(read_release=lambda: OLD)

    monkeypatch.setattr(cluster_facts, "own_client", client)
    facts = Situation("--k3s", service=member(JOIN), installed_address="10.0.0.2").facts()
    assert cluster_facts.with_local_state(facts, Cluster()).k3s_release == OLD


def test_the_release_is_that_of_most_servers() -> None:
    others = [node(NEW, "agent"), node(NEW, "agent"), node("v0.0.0-master"), b"k8s:enc:aescbc:v1:key:x", node(NEW)[:-9]]
    assert release_of_servers(others) == ""
    assert release_of_servers([*others, node(NEW), node(OLD), node(OLD)]) == OLD
    assert release_of_servers([node(OLD), node(NEW)]) == NEW


@pytest.mark.parametrize(
    ("variables", "fails", "installed"),
    [
        ({}, False, OLD),
        ({}, True, OLD),
        ({"INSTALL_K3S_VERSION": NEW}, False, NEW),
        ({"INSTALL_K3S_CHANNEL": "x"}, False, ""),
    ],
)
def test_the_script_installs_only_the_clusters_release_unless_that_is_overridden(
    variables: dict[str, str], fails: bool, installed: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    facts, calls = joining(Offer(), "--k3s", **variables), tmp_path / "calls"
    monkeypatch.setattr(type(facts.settings.layout), "settings_directory", tmp_path)
    k3s_script.script_copy(facts.settings.layout).write_text(f'echo "$INSTALL_K3S_VERSION" >>{calls}; exit {fails:d}')
    with pytest.raises(StartRefused, match="INSTALL_K3S_VERSION") if fails else nullcontext():
        carry_out(k3s_script.run_installer(facts), is_dry_run=False)
    assert calls.read_text().splitlines() == [installed]


def test_each_variable_of_an_installed_k3s_is_in_effect_or_named_without_its_value() -> None:
    used = {"INSTALL_K3S_VERSION": OLD, "INSTALL_K3S_EXEC": "--disable traefik", "K3S_NODE_NAME": "a", "K3S_TOKEN": "b"}
    ignored = dict.fromkeys(("INSTALL_K3S_CHANNEL", "K3S_AGENT_TOKEN", "K3S_DATASTORE_ENDPOINT"), "hidden")
    facts = joining(Offer(), "--k3s", **used, **ignored)
    local = replace(
        facts.k3s, release=OLD, command=("k3s", "server", "--disable", "traefik"), variables={"K3S_NODE_NAME": "a"}
    )
    text = "\n".join(k3s_script.variable_warnings(replace(facts, k3s=local)))
    assert (re.findall("ignores (.*?), because", text), "hidden" in text) == ([*ignored], False)
    (text,) = k3s_script.variable_warnings(joining(Offer(), **used))
    assert all(name in text for name in used)


def test_a_join_waits_for_a_server_that_is_installed_an_hour_later(monkeypatch: pytest.MonkeyPatch) -> None:
    slept_s = []

    def survey(urls, _token):
        presence = Presence(7, 1, "process")
        return [Reply.of(urls[0], presence, {"cas": ""}) if sum(slept_s) > 3600 else Reply(urls[0], Outcome.NO_ANSWER)]

    monkeypatch.setattr(cluster_facts, "survey_with_token", survey)
    monkeypatch.setattr(cluster_facts, "time", SimpleNamespace(sleep=slept_s.append, monotonic=lambda: sum(slept_s)))
    assert cluster_facts.read_cluster(Situation(f"--k3s {JOIN}").facts()).id == 7


def saved(machine: SystemdMachine) -> set[str]:
    return {word for word in machine.check_output("cat /etc/dqlite-py/flags").split() if "--server" not in word}


@pytest.mark.process
@pytest.mark.long
@pytest.mark.requires(*SYSTEMD_MACHINES)
def test_a_join_takes_the_current_settings_that_work_on_its_machine_and_keeps_them(tmp_path: Path) -> None:
    join, mount = f"--server https://10.0.0.1:2379 {services.TOKEN}", "mount --mkdir -t tmpfs share /mnt/share"
    tuning, retention = {"--election-timeout=4000", "--snapshot-schedule=@daily"}, "--snapshot-retention=7"
    share, mirror = "--snapshot-dir=/mnt/share/k3s", "--snapshot-mirror=/var/backups/k3s"
    with booted(3, tmp_path) as (first, second, third):
        for machine in (first, second):
            machine.check_output(mount)
        first.install_successfully(f"--cluster-init {services.TOKEN} --max-txn-ops 99 {retention}")
        first.check_output(f"dqlite-py service set {' '.join(tuning)} {share} {mirror} --unset max-txn-ops")
        eventually((first.path / services.DATA[1:] / "snapshot-dir.mount").exists, "the server sees the share", 60.0)

        second.install_successfully(f"{join} --max-txn-ops 99")
        assert saved(second) == {*tuning, share, mirror, retention, "--max-txn-ops=99"}
        assert json.loads(second.check_output(f"{INSTALL} --max-txn-ops 99 {join} -o json"))["changes"] == []
        second.check_output(f"dqlite-py service set --unset snapshot-mirror && {INSTALL} {join}")
        assert saved(second) == {*tuning, share, retention, "--max-txn-ops=99"}

        assert "/mnt/share is not mounted" in third.install_successfully(join)
        third.check_output("dqlite-py service uninstall --data")
        third.install_successfully(f"{join} {share}/")
        assert retention in saved(third)
        third.check_output(f"dqlite-py service uninstall --data && {mount} && mkdir /mnt/share/k3s")  # it is root's
        commands = re.findall("cannot write.*run `(.*)`", third.install_successfully(join))
        assert saved(third) == tuning
        third.check_output(" && ".join(["rmdir /mnt/share/k3s", *commands]))
        assert saved(third) == saved(first) - {"--cluster-init"}


@pytest.mark.process
@pytest.mark.long
@pytest.mark.requires(*SYSTEMD_MACHINES)
def test_a_k3s_server_of_the_previous_release_keeps_its_backups_and_passes_them_on(tmp_path: Path) -> None:
    with booted(2, tmp_path) as (old, new):
        for machine in (old, new):
            machine.link_program()
            provide_k3s(machine, None)
        services.use_released_program(old, released.PREVIOUS)
        words = f"{services.WITH_K3S} {services.TOKEN}"
        variables = f"{small_bucket.CREDENTIALS} AWS_ENDPOINT_URL={small_bucket.URL}"
        script = INSTALL.replace("/srv/dqlite_py", "/opt/released")
        backups = "--snapshot-schedule='* * * * *' --snapshot-dir=s3://backups/edge"
        old.check_output(f"{small_bucket.START} && {variables} {script} {words} --cluster-init {backups}")
        before = saved(old)
        new.check_output(f"{small_bucket.START} && {variables} {INSTALL} {words} --server https://10.0.0.1:2379")
        assert saved(new) == {*before, "--snapshot-history=48h"} - {"--cluster-init"}

        services.use_current_program(old)
        old.check_output("dqlite-py service upgrade --all")
        assert saved(old) == before

        def snapshots() -> set[str]:
            return {*re.findall(r"scheduled-\S+?\.zip", old.check_output("dqlite-py snapshot list"))}

        earlier = snapshots()
        eventually(lambda: snapshots() - earlier, "a snapshot after the upgrade", 180.0, 5.0)
        old.check_output("dqlite-py status")
