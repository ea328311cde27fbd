"""The installer reads every spelling and source of a setting as the server does."""

from __future__ import annotations

import json
from pathlib import Path
from random import Random

import pytest

from dqlite_py.admin.installer.arguments import parse_install
from dqlite_py.admin.installer.layout import Layout
from dqlite_py.admin.installer.settings import resolve
from dqlite_py.errors import InvalidSetting
from dqlite_py.lib.config import ENV_PREFIX, ETCD_ENV_PREFIX, SETTINGS, env_variable_name, load
from dqlite_py.lib.config.settings_file import read_config_file
from dqlite_py.lib.config.sources import SettingSources
from dqlite_py.lib.go_flags import as_options, commands_flags

SWITCHES = ("witness", "replica", "follow-address", "auto-restore", "cluster-init")
WORDS = ("true", "T", "1", "yes", "On", "false", "f", "0", "No", "off", " no ")
TEXTS = {"snapshot-dir": ("/mnt/a", "/mnt/b", ""), "name": ("n1", "n2"), "snapshot-schedule": ("@daily", "")}


def random_sources(random: Random) -> tuple[list[str], dict[str, str], dict[str, object]]:
    """Return flags, variables and the content of a file, any of which may set a name several times."""
    flags, variables, file = [], {}, {}
    for name in random.choices([*SWITCHES, *TEXTS], k=random.randrange(1, 7)):
        value = random.choice(TEXTS.get(name, WORDS))
        spellings = [f"--{name}={value}", f"-{name}={value}", *([f"--{name}", f"--no-{name}"] * (name in SWITCHES))]
        match random.randrange(5):
            case 0 | 1:
                flags.append(random.choice(spellings))
            case 2 | 3:
                variables[env_variable_name(name, random.choice((ENV_PREFIX, ETCD_ENV_PREFIX)))] = value
            case 4:
                file[name] = random.choice((value, True, False)) if name in SWITCHES else value
    return flags, variables, file


@pytest.mark.parametrize("seed", range(2))
def test_the_installer_and_the_server_agree(seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Layout, "settings_directory", tmp_path)
    monkeypatch.setattr(Layout, "state", tmp_path / "state")
    layout, random, path, loaded = Layout(), Random(seed), tmp_path / "settings.yaml", 0
    layout.state.mkdir()
    monkeypatch.chdir(layout.state)
    layout.token_file.write_text("a-token-of-sufficient-length-for-a-server\n")
    for _ in range(150):
        case = flags, variables, file = random_sources(random)
        if file:
            path.write_text(json.dumps(file))
            flags.append(f"--config-file={path}")
        layout.environment_file.write_text("".join(f'{name}="{value}"\n' for name, value in variables.items()))
        settings = resolve(layout, parse_install(flags, {}).flags, "10.0.0.2")

        options = as_options(settings.command_line, commands_flags())
        given = dict(option.removeprefix("--").partition("=")[::2] for option in options)
        in_file = read_config_file(given.pop("config-file")) if file else {}
        sources = SettingSources(given, variables, in_file)
        values = {one.name: sources.value(one) for one in SETTINGS if one.name in SWITCHES}
        assert {name: settings.configured.is_on(name) for name in SWITCHES} == values, case
        assert settings.is_witness == values["witness"], case
        try:
            config = load(given, variables, in_file, checks_data_dir=False)
        except InvalidSetting:
            continue
        loaded += 1
        assert str(settings.data_directory) == config.member.data_dir, case
        assert settings.backup_directory == (config.snapshots.directory or f"{config.member.data_dir}-snapshots"), case
        assert bool(settings.configured.value("snapshot-schedule")) == bool(config.snapshots.schedule), case
    assert loaded > 50
