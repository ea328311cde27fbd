"""Reading k3s's configuration. test_real_k3s_settings.py compares the same rules with k3s itself."""

from __future__ import annotations

from pathlib import Path

import pytest

from dqlite_py.cli.installer.k3s import K3s, read_configuration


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
    ],
)
def test_scalars_have_the_meaning_that_k3s_gives_them(text: str, value: str, tmp_path: Path) -> None:
    assert read(tmp_path, {"config.yaml": f"token: {text}"}).value("token") == value


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_file_reads_the_same_from_any_editor(encoding: str, tmp_path: Path) -> None:
    files = {"config.yaml": "---\r\nnode-ip:\r\n  - 10.0.0.1 # LAN\r\n---\r\n", "empty.yaml": "---\r\n# nothing\r\n"}
    assert read(tmp_path, files, encoding=encoding).items("node-ip") == ["10.0.0.1"]


def test_only_a_token_in_the_operators_own_files_or_flags_counts_as_configured(tmp_path: Path) -> None:
    k3s = read(tmp_path, {"dqlite-py.yaml": "token: of-0.4.0"}, K3S_TOKEN="saved")
    assert (k3s.configured_secret(), k3s.saved_secrets()) == ("", ["of-0.4.0", "saved"])
    assert read(tmp_path, {"config.yaml": "token: own"}).configured_secret() == "own"
    (tmp_path / "token").write_text("from-file\n")
    assert read(tmp_path, {}, K3S_TOKEN_FILE=f"{tmp_path}/token").configured_secret() == "from-file"
