"""The installer's plans for a service in a temporary directory. No step that changes the machine is applied."""

from __future__ import annotations

import errno
import json
import os
import pwd
import socket
from collections.abc import Iterable
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from dqlite_py.admin.installer import (
    credentials,
    inspection,
    installed,
    k3s_script,
    k3s_setup,
    leaving,
    messages,
    operations,
    removal,
    restore,
)
from dqlite_py.admin.installer.arguments import parse_install, parse_set
from dqlite_py.admin.installer.checks import check
from dqlite_py.admin.installer.facts import Command, Facts, Host, K3sFacts
from dqlite_py.admin.installer.flags import Flags
from dqlite_py.admin.installer.k3s import migration as k3s_migration
from dqlite_py.admin.installer.k3s.configuration import Datastore, K3s
from dqlite_py.admin.installer.k3s.migration import Migration, import_steps, running_etcd_urls, switch_steps, undo_steps
from dqlite_py.admin.installer.layout import Layout, Program
from dqlite_py.admin.installer.membership import former_cluster_file
from dqlite_py.admin.installer.plan import plan
from dqlite_py.admin.installer.report import reporting
from dqlite_py.admin.installer.settings import Settings, resolve
from dqlite_py.admin.installer.steps import Step
from dqlite_py.admin.installer.virtual_ip import VIRTUAL_IP_UNIT
from dqlite_py.admin.transfer import etcd_file
from dqlite_py.cluster.certificates import CertificateDirectory
from dqlite_py.errors import StartRefused
from dqlite_py.lib.go_flags import WrongFlag
from dqlite_py.replica.journal import token_file
from tests.admin.installer.situations import NETWORKS, TOKEN

FOUNDER = ("--cluster-init", "--address=127.0.0.1")
PROGRAM = Program(Path("/usr/lib/dqlite-py"))
K3S = K3s("/usr/local/bin/k3s", Path("/etc/rancher/k3s/config.yaml.d/dqlite-py.yaml"), ())


@pytest.fixture
def settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Settings:
    """A founder whose flags are saved, and which has neither a unit nor data."""
    monkeypatch.setattr(Layout, "settings_directory", tmp_path / "etc")
    monkeypatch.setattr(Layout, "state", tmp_path / "state")
    for module in (installed, removal):
        monkeypatch.setattr(module, "has_systemd", lambda: True)
    monkeypatch.setattr(removal, "is_systemd_running", lambda: True)
    monkeypatch.setattr(installed, "find_unit_file", lambda _: None)
    layout = Layout("", tmp_path, tmp_path)
    layout.settings_directory.mkdir()
    layout.data.mkdir(parents=True)
    layout.flags_file.write_text(Flags(FOUNDER).as_text())
    return resolve(layout, Flags(FOUNDER))


def apply_leading_checks(steps: Iterable[Step]) -> None:
    for step in steps:
        if not step.description.startswith("check "):
            return
        step.apply()


@pytest.mark.parametrize(
    ("source", "kept"),
    [
        (Datastore.SQLITE, "state.db"),
        (Datastore.ETCD, "etcd-before-migration/member/wal"),
        (Datastore.ETCD, "etcd/member/wal"),  # after an interruption
    ],
)
def test_an_undo_is_refused_if_the_old_data_is_gone(
    source: Datastore, kept: str, settings: Settings, tmp_path: Path
) -> None:
    steps = list(undo_steps(Migration(source, tmp_path / "db", imports=True), settings, K3S))
    with pytest.raises(StartRefused, match="is missing"):
        apply_leading_checks(steps)
    (tmp_path / "db" / kept).mkdir(parents=True)
    apply_leading_checks(steps)


@pytest.mark.parametrize("names", [["n1"], ["n1", "n2", "n3"]])
def test_an_undo_to_a_lone_etcd_is_refused_while_another_member_runs(
    names: list[str], settings: Settings, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    migration = Migration(Datastore.ETCD, tmp_path / "db", imports=True)
    (migration.retired_etcd / "member/wal").mkdir(parents=True)
    (migration.retired_etcd / "name").write_text("n1")
    members = [(name, json.dumps({"name": name, "peerURLs": [f"https://{name}:2380"]})) for name in names]
    bolt = SimpleNamespace(bucket=lambda _: members)
    monkeypatch.setattr(etcd_file, "open_snapshot", lambda *_, **__: nullcontext(bolt))
    with socket.create_server(("127.0.0.1", 0)) as other:
        url = f"https://127.0.0.1:{other.getsockname()[1]}"
        former_cluster_file(settings).write_text(json.dumps({"other_members": [["2", url]]}))
        with pytest.raises(StartRefused, match=url) if len(names) == 1 else nullcontext():
            apply_leading_checks(undo_steps(migration, settings, K3S))


def test_the_directory_that_k3s_recreates_blocks_neither_a_repeated_migration_nor_an_undo(
    settings: Settings, tmp_path: Path
) -> None:
    def move(steps: Iterable[Step]) -> None:
        (step,) = (step for step in steps if step.description.startswith(f"move {tmp_path}"))
        step.apply()

    migration = Migration(Datastore.ETCD, tmp_path / "db", imports=True)
    (migration.retired_etcd / "member").mkdir(parents=True)
    (migration.retired_etcd / "name").write_text("original")
    migration.etcd.mkdir()
    (migration.etcd / "name").write_text("recreated")
    assert running_etcd_urls(migration) == ()
    move(switch_steps(migration, Step("write the drop-in", str)))
    for _ in range(2):
        move(undo_steps(migration, settings, K3S))
        assert (migration.etcd / "name").read_text() == "original"
        assert (migration.etcd / "member").exists()


@pytest.mark.parametrize("has_unit", [False, True])
def test_a_reinstalled_package_starts_only_services_that_had_a_unit(
    has_unit: bool, settings: Settings, capsys: pytest.CaptureFixture[str]
) -> None:
    """``undo-migration`` removes the unit, but keeps the settings and the uninstaller."""
    layout = settings.layout
    if has_unit:
        layout.unit_file.touch()
    leaving.uninstall(layout, PROGRAM, with_data=False, may_return=True, is_dry_run=True)
    assert (f"+ write {layout.reinstall_marker}" in capsys.readouterr().out) == has_unit


def test_a_service_with_auto_restore_keeps_its_key_and_revision_bump(settings: Settings, tmp_path: Path) -> None:
    layout, key = settings.layout, tmp_path / "key"
    key.touch()
    words = {f"--restore-identity={key}", "--bump-revision=1000", "--mark-compacted=true"}
    flags = Flags((*FOUNDER, "--auto-restore", f"--snapshot-dir={tmp_path}", "--snapshot-schedule=@daily", *words))
    layout.flags_file.write_text(flags.as_text())
    planned, _ = restore.use_copies(resolve(layout, flags), ())  # a copy is deleted after the first start
    assert words <= {*planned.command_line}
    (layout.data / "identity.json").write_text("{}")
    assert words <= {*installed.installed_settings(layout).command_line}


def read_facts(layout: Layout, command: Command, *words: str, network: str = "plain") -> Facts:
    facts = inspection.read_machine(command, parse_install(words, {}), PROGRAM, layout)
    return replace(facts, host=Host(NETWORKS[network]))


def make_member(layout: Layout, *words: str) -> None:
    layout.flags_file.write_text(Flags(words).as_text())
    layout.record_file.write_text("{}")
    layout.token_file.write_text(TOKEN)
    (layout.data / "token").write_bytes(token_file.encode(TOKEN))
    (layout.data / "identity.json").write_text('{"cluster_id": "7"}')


@pytest.mark.parametrize("content", [b"\xff\0", b"\n", b"{}", b'{"cluster_id": 7, "other_members": 7}'])
@pytest.mark.parametrize("name", ["data/identity.json", "data/token", ".data.cluster.json", "../etc/token"])
def test_a_member_with_a_damaged_file_passes_the_checks_as_a_member(
    name: str, content: bytes, settings: Settings
) -> None:
    make_member(settings.layout, *FOUNDER)
    (settings.layout.state / name).write_bytes(content)
    facts = read_facts(settings.layout, Command.INSTALL, f"--token={TOKEN}")
    assert facts.service.has_data
    assert check(facts).settings.saved == settings.saved


@pytest.mark.parametrize("network", ["uplink", "ambiguous"])
def test_an_older_service_without_a_unit_keeps_its_address(network: str, settings: Settings) -> None:
    """The package was removed, or the machine has no systemd."""
    make_member(settings.layout, "--cluster-init")
    (settings.layout.data / "peer-urls.json").write_text('{"peer_urls": ["https://10.0.0.2:2380"]}')
    assert check(read_facts(settings.layout, Command.UPGRADE, network=network)).settings.address == "10.0.0.2"


def test_a_member_without_a_unit_keeps_following_beside_a_stale_list(settings: Settings) -> None:
    layout = settings.layout
    make_member(layout, "--cluster-init", "--name=n2")
    facts = read_facts(layout, Command.UPGRADE)
    (step,) = (one for one in plan(facts, check(facts)).activation if one.description == f"write {layout.record_file}")
    step.apply()
    layout.flags_file.write_text("--name=n2\n--initial-cluster=n2=https://10.0.9.2:2380\n")
    assert check(read_facts(layout, Command.UPGRADE)).settings.flags.is_on("follow-address")


def test_an_upgrade_lets_a_member_that_has_moved_return_to_its_tunnel(settings: Settings) -> None:
    layout = settings.layout
    make_member(layout, "--cluster-init")
    layout.record_file.write_text(layout.record(2379, "100.64.0.2", ["--follow-address"]))
    (layout.data / "address").write_text("10.0.0.2")
    assert check(read_facts(layout, Command.INSTALL)).settings.address == "10.0.0.2"
    assert check(read_facts(layout, Command.UPGRADE)).settings.address == "100.64.0.2"


def test_the_urls_in_a_configuration_file_settle_a_doubtful_address(settings: Settings, tmp_path: Path) -> None:
    layout, file = settings.layout, tmp_path / "server.yaml"
    own = {"cert-file": f"{layout.settings_directory}/server.crt", "token-file": str(layout.token_file)}
    file.write_text(json.dumps(own | {"advertise-client-urls": "https://10.0.0.2:2379"}))
    make_member(layout, f"--config-file={file}")
    assert check(read_facts(layout, Command.UPGRADE, network="ambiguous")).settings.address == "10.0.0.2"


@pytest.mark.parametrize("has_unit", [False, True])
def test_an_upgrade_starts_the_virtual_ip_only_if_its_unit_was_removed(has_unit: bool, settings: Settings) -> None:
    """The operator may have stopped it, to keep the address away from this machine."""
    make_member(settings.layout, *FOUNDER)
    (settings.layout.unit_directory / VIRTUAL_IP_UNIT if has_unit else settings.layout.reinstall_marker).touch()
    k3s, host = K3S.with_drop_in({"tls-san": "10.0.0.100"}), Host(NETWORKS["plain"], keepalived="keepalived")
    facts = replace(read_facts(settings.layout, Command.UPGRADE), host=host, k3s=K3sFacts(k3s))
    steps = [step.description for step in k3s_setup.update(facts, k3s, settings, may_run=True)]
    for verb in ("start", "enable --quiet"):
        assert (f"run systemctl {verb} {VIRTUAL_IP_UNIT}" in steps) != has_unit


@pytest.mark.parametrize(("state", "must_install"), [("activating", True), ("active", False)])
def test_a_k3s_that_started_after_an_interruption_is_not_installed_again_without_its_flags(
    state: str, must_install: bool, settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    k3s_script.untried_flags_file(settings.layout).write_text("--data-dir=/srv/k3s")
    monkeypatch.setattr(inspection, "require_root", lambda: None)
    monkeypatch.setattr(inspection, "find_unit_file", Path)
    monkeypatch.setattr(inspection, "read_k3s", lambda **_: K3S)
    monkeypatch.setattr(inspection, "systemctl", lambda *_: f"{state}\n")
    assert read_facts(settings.layout, Command.INSTALL, "--k3s", *FOUNDER).k3s.must_install == must_install


def test_an_instance_does_not_take_over_a_directory_with_other_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Layout, "settings_directory", tmp_path / "etc")
    monkeypatch.setattr(Layout, "state", tmp_path / "state")
    request = parse_install([*FOUNDER, "--instance=backups"], {})
    (tmp_path / "state/data").mkdir(parents=True)  # such as the mount point of another disk
    operations.check_install(request, PROGRAM)
    (tmp_path / "state/monday.zip").touch()
    with pytest.raises(StartRefused, match=r"monday\.zip exists"):
        operations.check_install(request, PROGRAM)


def test_a_flag_of_k3s_is_refused_with_the_place_where_it_belongs() -> None:
    with pytest.raises(WrongFlag, match=r"--node-ip.*/etc/rancher/k3s/config\.yaml"):
        parse_install(["--k3s", "--cluster-init", "--node-ip=10.0.0.1"], {})


@pytest.mark.parametrize("flag", ["--token", "--token-file", "--source", "--address", "--tls-san"])
def test_an_option_without_its_value_is_refused(flag: str) -> None:
    with pytest.raises(StartRefused, match=f"{flag} needs a value"):
        parse_install([flag, "--cluster-init"], {})


@pytest.mark.parametrize("parse", [parse_install, parse_set])
def test_a_flag_with_which_the_server_would_only_exit_is_refused(parse) -> None:
    with pytest.raises(StartRefused, match="--dry-run"):
        parse(["--check-config", "--log-level=debug"], {})
    assert parse(["--check-config=false"], {}).flags


@pytest.mark.parametrize(
    ("saved", "given", "is_reported"),
    [
        ("--cluster-init", "--tls-san=a.test", False),
        ("--cluster-init --listen-client-urls=http://0.0.0.0:2379", "--tls-san=a.test", True),
        ("--cluster-init --cert-file=/own.crt", "--tls-san=a.test", True),
        ("--server=https://10.0.0.1:2379", "--replica", True),
        ("--server=https://10.0.0.1:2379 --replica", "--replica", False),
    ],
)
def test_a_flag_that_cannot_take_effect_is_reported(
    saved: str, given: str, is_reported: bool, settings: Settings, capsys: pytest.CaptureFixture[str]
) -> None:
    make_member(settings.layout, *saved.split())
    facts = read_facts(settings.layout, Command.SET, given)
    with reporting(as_json=False, is_dry_run=True):
        messages.announce(facts, check(facts))
    assert (f"{given.partition('=')[0]} has no effect" in capsys.readouterr().err) == is_reported


@pytest.mark.parametrize(
    ("other", "stays"),
    [
        ("--log-level=info", False),
        ("--initial-advertise-peer-urls=https://n1.test:2380", True),
        ("--advertise-client-urls=https://n1.test:2379", True),
        ("--initial-cluster=n1=https://n1.test:2380", True),
    ],
)
def test_a_removed_name_stays_in_the_certificates_while_the_member_advertises_it(
    other: str, stays: bool, settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    layout = settings.layout
    monkeypatch.setattr(Layout, "name", pwd.getpwuid(os.geteuid()).pw_name)
    layout.token_file.write_text(TOKEN)
    for given, earlier in (["--tls-san=n1.test"], []), ([], ["n1.test"]):
        changed = resolve(layout, Flags((*FOUNDER, "--name=n1", other, *given)))
        next(credentials.credential_steps(changed, "", earlier, has_token=True)).apply()
        make_member(layout, *changed.saved)
    assert ("n1.test" in CertificateDirectory(str(layout.settings_directory)).certificate_hosts("peer")) == stays


@pytest.mark.parametrize("error", [OSError(errno.ENOSPC, "No space left on device"), MemoryError()])
def test_any_failure_of_the_import_is_a_refusal(
    error: Exception, settings: Settings, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object, **__: object) -> None:
        raise error

    monkeypatch.setattr(k3s_migration, "import_data", fail)
    *_, step = import_steps(Migration(Datastore.SQLITE, tmp_path, imports=True), settings, K3S)
    with pytest.raises(StartRefused, match=type(error).__name__):
        step.apply()
