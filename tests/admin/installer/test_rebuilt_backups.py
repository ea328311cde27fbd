"""A rebuild continues the lost cluster's backups, or is refused until the operator has chosen their destination."""

from __future__ import annotations

import json
import re
import shlex
from dataclasses import replace
from pathlib import Path

import pytest

from dqlite_py.admin.installer.backup_continuation import BackupSource, continue_backups
from dqlite_py.admin.installer.choices import choose
from dqlite_py.admin.installer.flags import Flags, family
from dqlite_py.errors import StartRefused
from harness import released
from harness.processes import eventually
from harness.systemd.machine import INSTALL, SystemdMachine, booted
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.admin.installer.sandbox_paths import LONE
from tests.admin.installer.services import (
    TOKEN,
    WITH_K3S,
    insert,
    refusal,
    rows,
    use_current_program,
    use_released_program,
)
from tests.admin.installer.situations import Situation
from tests.kit.requirements import require_module
from tests.scenarios.sites.k3s import provide_k3s

POLICY = ("--snapshot-schedule=0 3 * * *", "--snapshot-retention=14", "--snapshot-recipients=age1old")
MIRRORED = BackupSource(Flags(("--snapshot-mirror=s3://b/a site", *POLICY)), "/mnt/copy", ("age1given",))
BOTH_PLACES = ("--snapshot-dir=/mnt/a", "--snapshot-mirror=s3://b/site")
UNRECORDED = BackupSource(None, "/mnt/copy", ("age1given",))
FILES = "cat /etc/passwd; find /etc /var/lib /usr/local/bin | sort"


def backup_flags(words: str, source: BackupSource) -> set[str]:
    facts = Situation(f"--cluster-init --restore=/mnt/copy {words}").facts()
    return {*choose(continue_backups(facts, source)).settings.saved.only(*family("snapshot-*"))}


def advised(message: str) -> str:
    (words,) = re.findall("To continue them, add (.*) and repeat", message)
    return words


@pytest.mark.parametrize(
    ("words", "source", "expected"),
    [
        ("", MIRRORED, ["--snapshot-mirror=s3://b/a site"]),
        ("--snapshot-dir=/mnt/a", BackupSource(Flags(BOTH_PLACES)), list(BOTH_PLACES)),
        ("--k3s", UNRECORDED, ["--snapshot-mirror=/mnt/copy"]),
        ("", UNRECORDED, ["--snapshot-mirror=/mnt/copy", "--snapshot-schedule=0 */12 * * *"]),
    ],
)
def test_a_refusal_prints_the_flags_that_continue_and_decline(words, source, expected) -> None:
    with pytest.raises(StartRefused, match="--snapshot-mirror= ") as refused:
        backup_flags(words, source)
    assert shlex.split(advised(refused.value.reason)) == expected


@pytest.mark.parametrize(
    ("words", "source", "added"),
    [
        ("--snapshot-mirror=", MIRRORED, POLICY),
        ("--snapshot-dir=/mnt/a --snapshot-retention=3 --snapshot-recipients=none", MIRRORED, POLICY[:1]),
        ("--snapshot-mirror= --snapshot-schedule=", MIRRORED, ()),
        ("--snapshot-mirror=", UNRECORDED, ()),  # a server without backups would refuse recipients
        ("--snapshot-mirror= --snapshot-changes=1m", UNRECORDED, ("--snapshot-recipients=age1given",)),
        ("", replace(UNRECORDED, place=""), ()),
        ("", BackupSource(Flags(("--snapshot-mirror=", "--listen-client-urls=x", *POLICY)), "/mnt/copy"), POLICY),
        ("--snapshot-history=0", BackupSource(Flags(("--snapshot-changes=1m",))), ()),
        ("--k3s", BackupSource(Flags(POLICY)), (*POLICY, "--snapshot-history=48h")),
    ],
)
def test_the_recorded_settings_apply_where_the_operator_names_none(words, source, added) -> None:
    assert backup_flags(words, source) == {*words.split(), *added} - {"--k3s"}


@pytest.mark.parametrize("is_import", [False, True])
def test_k3s_raises_the_revision_of_an_import_and_leaves_any_other_to_the_server(is_import: bool) -> None:
    facts = continue_backups(Situation("--k3s --cluster-init --restore=/a").facts(), BackupSource(is_import=is_import))
    assert bool(choose(facts).settings.flags.only("bump-revision")) == is_import


def new_key(machine: SystemdMachine) -> str:
    """Write /mnt/key, and return its public key."""
    identity = require_module("pyrage").x25519.Identity.generate()
    (machine.path / "mnt/key").write_text(f"{identity}\n")
    return str(identity.to_public())


def saved(machine: SystemdMachine) -> set[str]:
    return {word for word in machine.check_output("cat /etc/dqlite-py/flags").splitlines() if "--snapshot-" in word}


@pytest.mark.process
@pytest.mark.long
@pytest.mark.requires(*SYSTEMD_MACHINES)
def test_a_rebuilt_k3s_cluster_continues_its_encrypted_mirror(tmp_path: Path) -> None:
    with booted(2, tmp_path) as (first, second):
        for machine in (first, second):
            provide_k3s(machine, None)
        policy = f"--snapshot-schedule '0 3 * * *' --snapshot-retention 14 --snapshot-recipients {new_key(first)}"
        first.install_successfully(f"{WITH_K3S} --cluster-init {TOKEN} {policy} --snapshot-mirror '/mnt/a site'")
        insert(first, 1)
        first.check_output("dqlite-py snapshot save --dir '/mnt/a site'")
        before, mirror = saved(first), first.path / "mnt/a site"
        first.check_output("systemctl stop k3s && dqlite-py service uninstall --data")
        first.check_output("rm -r /var/lib/rancher /var/lib/dqlite-py /etc/dqlite-py /etc/systemd/system/k3s.service*")
        first.link_program()
        old_files, files = {*mirror.iterdir()}, first.check_output(f"systemctl daemon-reload; {FILES}")
        rebuild = f"{INSTALL} {WITH_K3S} --cluster-init {TOKEN} --restore '/mnt/a site' --restore-identity /mnt/key"
        rebuild += f" {advised(refusal(first, rebuild))}"
        assert first.check_output(FILES) == files

        first.check_output(rebuild)
        assert not json.loads(first.check_output(f"{rebuild} -o json"))["restarts"]
        second.install_successfully(f"{WITH_K3S} --server https://10.0.0.1:2379 {TOKEN}")
        assert (saved(first), saved(second), rows(second)) == (before, before, [1])
        assert {*mirror.glob("*.zip.age")} - old_files
        assert old_files <= {*mirror.iterdir()}
        assert not [*mirror.glob("*.zip")]
        first.check_output("dqlite-py status --cluster")


@pytest.mark.process
@pytest.mark.long
def test_a_rehearsal_from_a_backup_without_a_record_stays_encrypted_and_local(machine: SystemdMachine) -> None:
    machine.link_program()
    use_released_program(machine, released.PREVIOUS)
    recipient = new_key(machine)
    backups = f"--snapshot-changes 1s --snapshot-dir /mnt/backup --snapshot-recipients {recipient}"
    machine.check_output(f"{INSTALL.replace('/srv/dqlite_py', '/opt/released')} {LONE} {backups}")
    insert(machine, 1)
    eventually(lambda: any((machine.path / "mnt/backup").glob("*.zip.age")), "a snapshot", 60.0)
    machine.check_output("systemctl stop dqlite-py")
    use_current_program(machine)
    machine.check_output("dqlite-py service uninstall --data")
    machine.link_program()
    old_files = {*(machine.path / "mnt/backup").iterdir()}
    rebuild = f"{INSTALL} {LONE} --restore /mnt/backup --restore-identity /mnt/key --snapshot-schedule @daily"
    assert advised(refusal(machine, rebuild)) == "--snapshot-mirror=/mnt/backup"
    machine.check_output(f"{rebuild} --snapshot-mirror=")
    assert rows(machine) == [1]
    assert f"--snapshot-recipients={recipient}" in saved(machine)
    eventually(lambda: any((machine.path / "var/lib/dqlite-py").glob("*/*.zip.age")), "an encrypted snapshot", 60.0)
    assert {*(machine.path / "mnt/backup").iterdir()} == old_files


@pytest.mark.process
@pytest.mark.long
def test_a_configuration_file_must_name_the_destination_too(machine: SystemdMachine) -> None:
    machine.install_successfully(f"{LONE} --snapshot-schedule @daily --snapshot-mirror /mnt/mirror")
    machine.check_output("dqlite-py snapshot save /mnt/a.zip && dqlite-py service uninstall --data")
    machine.link_program()
    file = machine.path / "etc/edge.yaml"
    file.write_text("cluster-init: true\nrestore: /mnt/a.zip\ntoken-file: /etc/dqlite-py/token\n")
    lines = re.findall("'(.*?)'", advised(refusal(machine, f"{INSTALL} --config-file /etc/edge.yaml")))
    assert lines == ['snapshot-mirror: "/mnt/mirror"', 'snapshot-schedule: "@daily"']
    file.write_text("\n".join([file.read_text(), *lines]))
    machine.check_output(f"chown dqlite-py /mnt/a.zip && {INSTALL} --config-file /etc/edge.yaml")
