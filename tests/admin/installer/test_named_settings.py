"""A command changes only the settings that it names. These tests need neither root nor systemd."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dqlite_py.admin.installer.checks import check
from dqlite_py.admin.installer.facts import Command, Service
from dqlite_py.admin.installer.k3s.configuration import derived_secret
from dqlite_py.admin.installer.messages import announce
from dqlite_py.errors import StartRefused
from tests.admin.installer.situations import JOIN, TOKEN, Situation, k3s_with, member, running_cluster

SERVER = JOIN.split()[0]
BUCKET = "--snapshot-mirror=s3://backups/edge"
BACKUPS = f"--snapshot-schedule=@daily --snapshot-recipients=age1key --snapshot-retention=90 {BUCKET}"
SHELL = {"AWS_ACCESS_KEY_ID": "admin", "AWS_SECRET_ACCESS_KEY": "hidden", "HTTPS_PROXY": "http://proxy.test:3128"}
SECRET = derived_secret(TOKEN)


def saved_after(words: str, service: Service, command: Command = Command.INSTALL) -> set[str]:
    return {*Situation(words, command, service=service).decide().choices.settings.saved}


@pytest.mark.parametrize("command", [Command.INSTALL, Command.SET])
@pytest.mark.parametrize(
    ("words", "added", "removed"),
    [
        ("--cluster-init", "", ""),
        ("--max-txn-ops=9", "--max-txn-ops=9", ""),
        ("--cluster-init --snapshot-retention=7", "--snapshot-retention=7", "--snapshot-retention=90"),
        ("--unset=snapshot-mirror", "", BUCKET),
        ("--no-pre-vote", "--no-pre-vote", "--pre-vote"),
        ("--corrupt-check-time=2h", "--corrupt-check-time=2h", "--experimental-corrupt-check-time=1h"),
        (SERVER, SERVER, "--cluster-init"),
    ],
)
def test_install_and_set_keep_the_flags_that_they_do_not_name(
    command: Command, words: str, added: str, removed: str
) -> None:
    service = member(f"--cluster-init {BACKUPS} --pre-vote --experimental-corrupt-check-time=1h")
    assert saved_after(words, service, command) == {*service.saved, *added.split()} - {removed}


@pytest.mark.parametrize("earlier", ["--cluster-init --restore=/old.zip --bump-revision=5", f"{SERVER} --replica"])
@pytest.mark.parametrize("role", ["--cluster-init", SERVER])
def test_a_machine_without_data_takes_the_new_role_and_keeps_its_backup_settings(earlier: str, role: str) -> None:
    assert saved_after(role, member(f"{earlier} {BACKUPS}", cluster_id=0)) == {role, *BACKUPS.split()}


@pytest.mark.parametrize("command", [Command.INSTALL, Command.SET])
def test_a_rebuilt_member_that_names_a_server_gives_up_the_flags_of_its_restore(command: Command) -> None:
    service = member(f"--cluster-init --restore=/old.zip --restore-timeline=7 {BACKUPS}")
    assert saved_after(SERVER, service, command) == {SERVER, *BACKUPS.split()}


def test_an_installation_refuses_to_unset_a_flag_that_is_not_saved() -> None:
    with pytest.raises(StartRefused, match="snapshot-miror"):
        saved_after("--unset=snapshot-miror", member(f"--cluster-init {BACKUPS}"))


@pytest.mark.parametrize(
    ("command", "words", "is_taken"),
    [
        (Command.UPGRADE, "", False),
        (Command.INSTALL, "", False),
        (Command.INSTALL, "--cluster-init", False),
        (Command.SET, "--log-level=debug", False),
        (Command.SET, "--snapshot-dir=/mnt/share", False),
        (Command.SET, BUCKET, True),
        (Command.INSTALL, f"--cluster-init {BUCKET}", True),
    ],
)
def test_only_a_command_that_names_a_bucket_stores_the_variables_of_the_shell(
    command: Command, words: str, is_taken: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    facts = Situation(words, command, service=member(f"--cluster-init {BACKUPS}"), environment=SHELL).facts()
    announce(facts, choices := check(facts))
    assert {**choices.variables, **choices.proxy} == (SHELL if is_taken else {})
    warnings = capsys.readouterr().err
    assert (f"service set {BUCKET}" in warnings) == (not is_taken and command is not Command.UPGRADE)
    assert "hidden" not in warnings


def recording(record: dict[str, str], config: dict[str, str], drop_in: dict[str, str]) -> Situation:
    k3s = k3s_with(config, stored_token=SECRET).with_drop_in(drop_in)
    return Situation(
        "--k3s --record-k3s-settings", service=member(JOIN), k3s=k3s, cluster=running_cluster(SECRET, record)
    )


def test_a_server_that_only_inherits_a_setting_refuses_to_record_it_again_and_can_remove_it() -> None:
    permanent = {"cluster-cidr": "10.200.0.0/16"}
    record = permanent | {"disable": "traefik"}
    with pytest.raises(StartRefused, match=r"\('disable: \[\]'\)"):
        recording(record, {}, record).decide()
    assert recording(record, {"disable": ""}, record).decide().k3s.record == permanent
    origin = replace(recording(record, {}, record), service=member(JOIN, own_k3s_names=("disable",)))
    assert origin.decide().k3s.record == permanent
    assert recording(permanent, {}, permanent).decide().k3s.record == permanent


def test_a_server_that_has_missed_changes_does_not_revert_them_when_it_records_its_own() -> None:
    record, own = {"flannel-backend": "host-gw", "embedded-registry": "true"}, {"supervisor-metrics": "true"}
    outdated = {"flannel-backend": "none", "disable": "traefik"}
    assert recording(record, own, outdated).decide().k3s.record == record | own


def test_a_recording_of_another_change_names_the_inherited_settings_that_stay() -> None:
    record, own = {"cluster-cidr": "10.200.0.0/16", "disable": "traefik"}, {"supervisor-metrics": "true"}
    (warning,) = recording(record, own, record).decide().k3s.warnings
    assert ("'disable: []'" in warning, "cluster-cidr" in warning) == (True, False)
