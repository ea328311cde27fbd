"""Settings files from any editor parse alike, or give one error with the file, line and key."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from dqlite_py.errors import InvalidSetting
from dqlite_py.lib.config import ServerConfig, load
from dqlite_py.lib.config.settings_file import read_config_file

PLAIN = """\
name: edge-1
snapshot-count: 5000
heartbeat-interval: 50
client-transport-security:
  client-cert-auth: false
  auto-tls: true
listen-client-urls: https://127.0.0.1:2379,https://localhost:2378
grpc-keepalive-interval: 60000000000
"""


def read(path: Path, content: str | bytes) -> ServerConfig:
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return load({}, {}, read_config_file(str(path)))


def refusal(path: Path, content: str | bytes) -> str:
    with pytest.raises(InvalidSetting) as refused:
        read(path, content)
    reason = refused.value.reason
    assert refused.value.setting == "config-file"
    assert reason.startswith(str(path)), reason
    assert "\n" not in reason
    return reason.removeprefix(str(path)).removeprefix(", ")


SAME = {
    "UTF-8 with its mark": b"\xef\xbb\xbf" + PLAIN.encode(),
    "UTF-16 of Windows": PLAIN.encode("utf-16"),
    "UTF-16 the other way": b"\xfe\xff" + PLAIN.encode("utf-16-be"),
    "lines of Windows": PLAIN.replace("\n", "\r\n"),
    "tabs behind the colons": PLAIN.replace(": ", ":\t"),
    "tabs and blanks at the ends": PLAIN.replace("\n", " \t\n"),
    "hard blanks": PLAIN.replace(": ", ":\u00a0"),
    "no last newline": PLAIN.rstrip(),
    "a document's marks": f"---\n{PLAIN}...\n",
    "underscores": PLAIN.replace("-count", "_count").replace("-cert-", "_cert_"),
    "capitals": PLAIN.replace("name", "Name").replace("heartbeat-interval", "HEARTBEAT-INTERVAL"),
    "camel case": PLAIN.replace("snapshot-count", "snapshotCount"),
    "numbers in quotes": PLAIN.replace("5000\n", '"5000"\n').replace(" 50\n", " '50'\n"),
    "switches in words": PLAIN.replace("false", "no").replace("true", "Yes"),
    "a list": PLAIN.replace("https://127.0.0.1:2379,https:", "[https://127.0.0.1:2379, https:").replace(
        ":2378", ":2378]"
    ),
    "a list of lines": PLAIN.replace(" https://127.0.0.1:2379,https:", "\n  - https://127.0.0.1:2379\n  - https:"),
    "a duration as text": PLAIN.replace("60000000000", "1m"),
    "settings without a value": f"{PLAIN}data-dir:\ncors: ~\nmax-wals: null\nsocket-options:\n",
    "a number of Helm's": PLAIN.replace("5000\n", "5.0e+03\n"),
    "settings shared by an anchor": PLAIN.replace("name: edge-1\n", "name: &name edge-1\n")
    + "initial-cluster-token: etcd-cluster\n<<: {name: other}\n",
    "JSON with tabs": """{
\t"name": "edge-1",\t"snapshot-count": 5000, "heartbeat-interval": 50,
\t"client-transport-security": {\n\t\t"client-cert-auth": false, "auto-tls": true\n\t},
\t"listen-client-urls": "https://127.0.0.1:2379,https://localhost:2378",
\t"grpc-keepalive-interval": 60000000000\n}""",
}


@pytest.mark.parametrize("content", SAME.values(), ids=SAME)
def test_a_file_means_the_same_however_it_was_saved(tmp_path: Path, content: str | bytes) -> None:
    assert read(tmp_path / "other.yml", content) == read(tmp_path / "plain.yml", PLAIN)


REFUSED = {
    "": "the file contains no settings",
    "\n# name: edge-1\n": "the file contains no settings",
    "debug: false\n": "the file contains no settings",
    "log-level: info\nnmae: b\n": "line 2: unknown setting 'nmae'; did you mean name?",
    "name: a\ndata-dri: b\n": "line 2: unknown setting 'data-dri'; did you mean data-dir?",
    "peer-transport-securty: {}\n": "line 1: unknown setting 'peer-transport-securty'",
    "name: a\ndiscovery-config:\n  discovery-token: t\n": "line 2: discovery-config: ",
    "name: a\n\nname: b\n": "line 3: duplicate key 'name', first set in line 1",
    "data-dir: a\ndata_dir: b\n": "line 2: duplicate key 'data_dir', first set in line 1",
    "name: a\nclient-transport-security:\n\tauto-tls: true\n": "line 3: the line is indented with a tab",
    "name: [a, b]\n": "line 1: name: expected a string, but got a list",
    "name: true\n": "line 1: name: expected a string, but got true; put it in quotes",
    "name: \u201cedge\u201d\n": "line 1: name: the value has typographic quotes",
    "name: a\nsnapshot-count: many\n": "line 2: snapshot-count: 'many' is not a whole number",
    "snapshot-count:\n  a: 1\n": "line 1: snapshot-count must be a value",
    "snapshot-count: !!python/name:os.system\n": "line 1: invalid YAML: could not determine",
    "corrupt-check-time: 30\n": "line 1: corrupt-check-time: 30 has no unit",
    "peer-transport-security:\n  client-cert-aut: true\n": "line 2: unknown setting 'client-c",
    "client-transport-security: {client-cert-aut: true}\n": "line 1: unknown setting 'client-c",
    "peer-transport-security:\n  auto-tls: maybe\n": "line 2: auto-tls: expected true or false, but got 'maybe'",
    "heartbeat-interval: 500\nelection-timeout: 600\n": "line 2: election-timeout: 600 ms must be",
    "name: 'a\n": "line 2: invalid YAML: ",
    "name\n": "line 1: the file must contain a mapping",
}


@pytest.mark.parametrize(("content", "said"), REFUSED.items())
def test_an_error_in_a_file_is_reported_with_its_line(tmp_path: Path, content: str, said: str) -> None:
    found = refusal(tmp_path / "etcd.conf.yml", content)
    assert found.removeprefix(": ").startswith(said), found


IGNORED = {
    "debug: false\n": "the current setting is log-level",
    "log-package-levels:\n": "the current setting is log-level",
    "log-output: default\n": "the current setting is log-outputs",
    "advertise-peer-urls: http://127.0.0.1:2380\n": "is initial-advertise-peer-urls",
    "peer-transport-security: {peer-client-cert-auth: false}\n": "is client-cert-auth",
    "peer-transport-security: {ca-file: }\n": "is trusted-ca-file",
    "socket-options: {linger: 1}\n": "unknown setting",
    "x-labels: {rack: [1, 2]}\n": "unknown setting",
    "listen-peer-url: x\n": "did you mean listen-peer-urls?",
    "nmae: b\n": "did you mean name?",
}


@pytest.mark.parametrize(("line", "reason"), IGNORED.items())
def test_a_key_that_etcd_ignores_gets_a_warning(tmp_path: Path, line: str, reason: str) -> None:
    config = read(tmp_path / "old.yml", line + PLAIN)
    (notice,) = config.notices
    assert notice.setting.endswith("old.yml, line 1)")
    assert notice.reason.endswith(reason)
    assert replace(config, notices=()) == read(tmp_path / "plain.yml", PLAIN)


def test_a_file_that_is_not_text_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "etcd.conf.yml"
    message = refusal(path, b"name: a\n# f\xfcr\n")
    assert "line 2" in message
    assert "UTF-8" in message
    assert "zero bytes" in refusal(path, bytes(4096))
    assert "UTF-8" in refusal(path, PLAIN.encode("utf-16-le"))
    assert "line 2: the file contains zero bytes" in refusal(path, b"name: a\n" + bytes(64))


def test_an_unreadable_file_is_refused(tmp_path: Path) -> None:
    for path, said in ((tmp_path, "Is a directory"), (tmp_path / "absent", "No such file")):
        with pytest.raises(InvalidSetting) as refused:
            read_config_file(str(path))
        assert refused.value.reason.startswith(f"{path}: {said}")


def test_toml_errors_have_lines_too(tmp_path: Path) -> None:
    path = tmp_path / "a.toml"
    content = 'name = "a"\n[peer-transport-security]\n"auto-tls" = "maybe"\n'
    assert refusal(path, content).startswith("line 3: auto-tls: expected true or false, but got 'maybe'")
    assert refusal(path, 'name = "a"\nname = "b"\n').startswith("line 2: ")
    assert refusal(path, 'name = "a"\nx = \n').startswith("line 2: ")
    assert "--config-file" in refusal(path, "# all of it went\n")
    odd = b"\xef\xbb\xbf" + 'name\u00a0= "a"\r# old\r\n'.encode()
    assert read(tmp_path / "B.TOML", odd).member.name == "a"


@pytest.mark.parametrize("content", ["", "# nothing yet\n"])
def test_an_empty_file_needs_a_data_directory_from_the_flags(tmp_path: Path, content: str) -> None:
    path = tmp_path / "etcd.conf.yml"
    path.write_text(content)
    file, data = read_config_file(str(path)), str(tmp_path / "data")
    assert load({"data-dir": data, "name": "flag"}, {}, file).member.name == "flag"
    assert load({}, {"ETCD_DATA_DIR": data}, file).member.data_dir == data
    with pytest.raises(InvalidSetting, match="--config-file"):
        load({"name": "flag"}, {}, file)
