"""Reading k3s's configuration. test_k3s_parser.py and test_real_k3s_settings.py compare it with k3s itself."""

from __future__ import annotations

import subprocess
from pathlib import Path
from random import Random

import pytest

from dqlite_py.admin.installer.k3s.command import server_command
from dqlite_py.admin.installer.k3s.configuration import K3s, read_configuration, read_k3s


def read(folder: Path, files: dict[str, str], flags: str = "", encoding: str = "utf-8", **variables: str) -> K3s:
    (folder / "config.yaml.d").mkdir(exist_ok=True)
    for name, text in files.items():
        (folder / (name if name == "config.yaml" else f"config.yaml.d/{name}")).write_bytes(text.encode(encoding))
    return read_configuration(
        ["k3s", "server", "-c", f"{folder}/config.yaml", f"-d={folder}", *flags.split()], variables
    )


def test_flags_outrank_drop_ins_which_outrank_the_main_file_and_variables(tmp_path: Path) -> None:
    assert read(tmp_path, {}, K3S_TOKEN="variable").value("token") == "variable"
    for name in ("config.yaml", "10.yaml", "dqlite-py.yaml", "z.YML"):
        assert (
            read(tmp_path, {name: f"token: {name}", "zz.txt": "token: x"}, K3S_TOKEN="variable").value("token") == name
        )
    assert read(tmp_path, {}, "-t flag").value("token") == "flag"
    assert read(tmp_path, {}, K3S_CONFIG_FILE=f"{tmp_path}/other.yaml").value("token") == ""


def test_lists_are_extended_by_flags_and_by_keys_with_a_plus(tmp_path: Path) -> None:
    files = {"config.yaml": "disable: [a]", "1.yaml": "disable:\n- b\n- c, d", "2.yaml": "disable+: e\ndisable+: [f]"}
    assert read(tmp_path, files, "--disable g --disable=h").items("disable") == [*"bcdefgh"]


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("yes", "true"),
        ("Off", "false"),
        ("'yes'", "yes"),
        ("0123", "83"),
        ("'0123'", "0123"),
        ("12:30", "12:30"),
        ("~", ""),
        ("n", "false"),
        ("0987654321", "9.87654321e+08"),
        ("250e12", "2.5e+14"),
        ("1e999", "1e999"),
    ],
)
def test_scalars_have_the_meaning_that_k3s_gives_them(text: str, value: str, tmp_path: Path) -> None:
    assert read(tmp_path, {"config.yaml": f"token: {text}"}).value("token") == value


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_file_reads_the_same_from_any_editor(encoding: str, tmp_path: Path) -> None:
    files = {"config.yaml": "---\r\nnode-ip:\r\n  - 10.0.0.1 # LAN\r\n---\r\n", "empty.yaml": "---\r\n# nothing\r\n"}
    assert read(tmp_path, files, encoding=encoding).items("node-ip") == ["10.0.0.1"]


def test_only_a_token_in_the_operators_own_files_or_flags_counts_as_configured(tmp_path: Path) -> None:
    k3s = read(tmp_path, {"dqlite-py.yaml": "token: of-drop-in"}, K3S_TOKEN="saved")
    assert (k3s.configured_secret(), k3s.saved_secrets()) == ("", ["of-drop-in", "saved"])
    assert read(tmp_path, {"config.yaml": "token: own"}).configured_secret() == "own"
    (tmp_path / "token").write_text("from-file\n")
    assert read(tmp_path, {}, K3S_TOKEN_FILE=f"{tmp_path}/token").configured_secret() == "from-file"


@pytest.mark.parametrize("without_libyaml", [False, True])
def test_tabs_may_separate_tokens(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, without_libyaml: bool) -> None:
    if without_libyaml:
        monkeypatch.setattr("yaml.__with_libyaml__", False)
    assert read(tmp_path, {"config.yaml": "disable:\ta\t# why\ndisable+: b\t\n"}).items("disable") == ["a", "b"]


@pytest.mark.parametrize("seed", [1, 2])
def test_a_command_in_a_shell_is_read_as_the_shell_runs_it(tmp_path: Path, seed: int) -> None:
    random, program = Random(seed), tmp_path / "k3s"
    program.write_text('#!/bin/sh\nprintf "%s\\0" "$K3S_TOKEN" "$0" "$@"\n')
    program.chmod(0o755)
    variables = {"PATH": "/usr/bin:/bin", "A": " --one 'two' ", "B": "b"}
    parts = ["--a=", "5%", "$A", "${B}", "$NONE", '"$A;"', "'$B |'", '""', r"\ ", r'"\"\a\$"', "-#"]
    before = ["", "set -e; ", "B=$A\n", "K3S_TOKEN=local; ", 'export K3S_TOKEN="$B c" && ', "# k3s server\n"]
    for _ in range(40):
        start = random.choice(before) + random.choice(["", "exec ", "K3S_TOKEN=$A ", "exec env K3S_TOKEN=t nice "])
        flags = " ".join("".join(random.choices(parts, k=random.randint(1, 3))) for _ in range(4))
        script = f"{start}{program} \\\n server {flags}{random.choice(['', ' 2>&1', ' | cat -u', '; true --no'])}"
        command = [*random.choice([["/bin/sh", "-c"], ["env", "B=other", "sh", "-ec"]]), script]
        words, environment = server_command(command, variables)
        printed = subprocess.check_output(command, env=variables, text=True, timeout=60)
        assert [environment.get("K3S_TOKEN", ""), *words] == printed.split("\0")[:-1], command


def test_a_flag_that_a_shell_computes_is_named_and_not_guessed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    script = f"""/bin/k3s server -c {tmp_path}/c -d {tmp_path} --node-ip "$(hostname -I | cut -d" " -f1)" --disable=a"""
    monkeypatch.setattr("dqlite_py.admin.installer.k3s.configuration.find_unit_file", lambda name: tmp_path / name)
    monkeypatch.setattr(
        "dqlite_py.admin.installer.k3s.configuration.read_command", lambda _: (["/bin/sh", "-c", script], {})
    )
    k3s = read_k3s()
    assert (k3s.program, k3s.values("node-ip"), k3s.values("disable")) == ("/bin/k3s", [], ["a"])
    assert "--node-ip" in capsys.readouterr().err
