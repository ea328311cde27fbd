"""All commands agree with the server about an installed service, wherever the operator has configured it."""

from __future__ import annotations

import json
import os
import pwd
from pathlib import Path
from random import Random

import pytest

from dqlite_py.admin.installer import installed
from dqlite_py.admin.installer.flags import Flags
from dqlite_py.admin.installer.layout import Layout
from dqlite_py.admin.installer.membership import former_cluster_file
from dqlite_py.admin.installer.service_unit import SystemdUnit
from dqlite_py.admin.installer.units import with_flags
from harness.processes import eventually
from harness.systemd.machine import UNITS, SystemdMachine, booted
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.admin.installer.sandbox_paths import BACKUPS, LONE, SETTINGS
from tests.admin.installer.services import TOKEN, assert_cluster_recovered, insert, rows
from tests.kit.requirements import requires

CHOSEN = "/var/lib/dqlite-py/chosen one"


@pytest.fixture
def layout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Layout:
    monkeypatch.setattr(Layout, "settings_directory", tmp_path)
    monkeypatch.setattr(Layout, "state", tmp_path)
    monkeypatch.chdir(tmp_path)
    return Layout("", tmp_path, tmp_path)


def unit_with(layout: Layout, *flags: str, **variables: str) -> SystemdUnit:
    user = pwd.getpwuid(os.getuid())
    return SystemdUnit(layout.unit, layout.unit_file, (), flags, variables, str(layout.state), user, ())


@pytest.mark.parametrize("seed", [1])
def test_the_reader_ranks_the_sources_of_a_setting_as_the_server_does(layout: Layout, seed: int) -> None:
    random = Random(seed)

    def some(source: str) -> dict[str, str]:
        names = random.sample(["data-dir", "snapshot-dir", "snapshot-mirror"], random.randrange(3))
        return {name: random.choice([f"{source}-{name}", f"{layout.state}/{source} {name}"]) for name in names}

    for _ in range(40):
        Path("server.yaml").write_text(json.dumps({"snapshot-schedule": "@daily", **some("file")}))
        layout.flags_file.write_text("".join(f"--{name}={value}\n" for name, value in some("saved").items()))
        sources = {source: some(source) for source in ("first", "last", "ETCD", "DQLITE_PY")}
        if random.random() < 0.3:
            random.choice([*sources.values()])["config-file"] = "server.yaml"
        flags = [f"--{name}={value}" for source in ("first", "last") for name, value in sources[source].items()]
        variables = {
            f"{prefix}_{name.upper().replace('-', '_')}": value
            for prefix in random.sample(["ETCD", "DQLITE_PY"], 2)
            for name, value in sources[prefix].items()
        }
        unit = unit_with(layout, "--snapshot-schedule=@daily", *flags, **variables)
        settings, config = installed.unit_settings(layout, unit), installed.server_config(unit, unit.flags)
        places = (config.snapshots.directory or f"{config.member.data_dir}-snapshots", config.snapshots.mirror)
        assert installed.backup_destinations(settings) == tuple(map(os.path.abspath, filter(None, places))), unit
        assert str(settings.data_directory) == config.member.data_dir


def test_the_advertised_url_follows_a_move(layout: Layout) -> None:
    layout.data.mkdir()
    (layout.data / "address").write_text("10.0.0.9\n")
    urls = "--advertise-client-urls=https://10.0.0.1:2379", "--initial-advertise-peer-urls=https://10.0.0.1:2380"
    for follows, host in (("true", "10.0.0.9"), ("false", "10.0.0.1")):
        unit = unit_with(layout, *urls, "--data-dir=data", f"--follow-address={follows}")
        assert installed.unit_settings(layout, unit).client_url == f"https://{host}:2379"


def test_members_are_known_from_every_readable_record(layout: Layout) -> None:
    settings = installed.unit_settings(layout, unit_with(layout, "--server=https://b:2379"))
    (layout.state / "proxy.json").write_text('["https://a:2379", "https://b:2379"]')
    former_cluster_file(settings).write_text('{"other_members": [[1, "https://c:2380"]]}')
    assert installed.member_urls(settings) == [f"https://{host}:2379" for host in ("localhost", *"abc")]
    former_cluster_file(settings).write_text("{")
    assert installed.member_urls(settings) == [f"https://{host}:2379" for host in ("localhost", *"ab")]


def test_changing_flags_keeps_the_rest_of_an_edited_unit() -> None:
    def unit(*lines: str) -> str:
        return " \\\n    ".join(["[Service]\nExecStart=/bin/dqlite-py server", *lines]) + "\nNice=1\n"

    own = "--snapshot-dir '/mnt/a b/%H'"
    edited = unit(f"-server old {own}", "--name=old", "--cluster-init $MORE", '"--restore=a b"')
    expected = unit("--server=new", own, "--name=new", "$MORE")
    for text in (edited, expected):
        assert with_flags(text, "server|cluster-init|restore", Flags(("--server=new", "--name=new"))) == expected


def add_drop_in(machine: SystemdMachine, text: str) -> None:
    (machine.path / UNITS / "dqlite-py.service.d").mkdir(exist_ok=True)
    (machine.path / UNITS / "dqlite-py.service.d/own.conf").write_text(f"[Service]\n{text}\n")
    machine.check_output("systemctl daemon-reload")


@pytest.mark.process
@pytest.mark.long
@pytest.mark.parametrize("source", ["flag", "environment", "configuration", "drop-in-variable", "drop-in-command"])
def test_every_command_finds_the_backups_where_the_server_saves_them(machine: SystemdMachine, source: str) -> None:
    words = f"{LONE} {BACKUPS}" + (f" --snapshot-dir '{CHOSEN}'" if source == "flag" else "")
    if source == "drop-in-variable":
        add_drop_in(machine, 'Environment="DQLITE_PY_SNAPSHOT_DIR=chosen one"')
    else:
        place = CHOSEN if source == "environment" else "outranked"
        machine.check_output(f"mkdir /etc/dqlite-py; echo DQLITE_PY_SNAPSHOT_DIR={place} >/etc/dqlite-py/environment")
    if source == "configuration":
        kept = [line for line in SETTINGS.splitlines() if not line.startswith("snapshot-")]
        lines = [*kept, f"snapshot-dir: {CHOSEN}", "snapshot-schedule: 0 0 * * *", "snapshot-changes: 1s"]
        (machine.path / "etc/edge.yaml").write_text("\n".join(lines))
        words = "--config-file /etc/edge.yaml --address 127.0.0.1"
    machine.install_successfully(words)
    if source == "drop-in-command":
        command = machine.check_output(f"sed -n '/^ExecStart=/,/[^\\\\]$/p' /{UNITS}/dqlite-py.service").strip()
        add_drop_in(machine, f"ExecStart=\n{command} --snapshot-dir '/var/lib/%N/chosen one'")
        machine.check_output("systemctl restart dqlite-py")
    eventually(lambda: any((machine.path / CHOSEN[1:]).glob("*.zip")), "the server has saved a snapshot")
    name = next((machine.path / CHOSEN[1:]).glob("*.zip")).name
    for command in ("snapshot list", "snapshot verify", f"service restore --dry-run {name}"):
        assert CHOSEN in machine.check_output(f"cd /root; dqlite-py {command} 2>&1"), command


@pytest.mark.process
@pytest.mark.long
def test_a_rejoin_keeps_the_operators_changes_and_survives_an_upgrade(tmp_path: Path) -> None:
    requires(*SYSTEMD_MACHINES)
    with booted(2, tmp_path) as (first, second):
        first.install_successfully(f"--cluster-init {TOKEN} --address 10.0.0.1 --log-level warn")
        second.install_successfully(f"--server https://10.0.0.1:2379 {TOKEN} --address 10.0.0.2")
        insert(second, 1)
        second.check_output("dqlite-py snapshot save /tmp/old.zip")
        unit = first.path / UNITS / "dqlite-py.service"
        expected = unit.read_text().replace("--cluster-init", "--server=https://10.0.0.2:2379")
        unit.write_text(f"{unit.read_text()}[Service]\nNice=1\n")
        add_drop_in(first, "Environment=DQLITE_PY_SNAPSHOT_DIR=own")
        first.check_output("systemctl stop dqlite-py")
        second.check_output("dqlite-py service restore /tmp/old.zip")
        first.check_output("dqlite-py service rejoin --server https://10.0.0.2:2379")
        assert unit.read_text() == f"{expected}[Service]\nNice=1\n"
        first.check_output("dqlite-py service upgrade")
        assert unit.read_text() == expected
        assert_cluster_recovered([first, second])
        assert rows(first) == [1]
