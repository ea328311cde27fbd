"""A mistake in a backup or security setting stops the server if a protection is lost. Lists can be YAML lists."""

from __future__ import annotations

import json
import random
import string
from pathlib import Path

import pytest
import yaml

from dqlite_py.cli.main import main
from dqlite_py.errors import InvalidSetting
from dqlite_py.lib.config import SETTINGS, ServerConfig, Topic, env_variable_name, flag_names, load
from dqlite_py.lib.config.settings_file import read_config_file

KEY = "age1ycrfayvyuae6k3p45jvhjt5ugud6yp0725966r0q9t688yqyxd2stkegc5"
BASE = "name: n1\ndata-dir: data\nsnapshot-changes: 1m\n"
Capture = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def read(content: str, name: str = "server.yml") -> ServerConfig:
    Path(name).write_text(content)
    return load({}, {}, read_config_file(name))


def refusal(content: str, name: str = "server.yml") -> str:
    with pytest.raises(InvalidSetting) as refused:
        read(content, name)
    return refused.value.reason


MEANT = {
    "snapshot-recipient": "snapshot-recipients",
    "Snapshot_Recipient": "snapshot-recipients",
    "snapshotRecepients": "snapshot-recipients",
    "recipient": "snapshot-recipients",
    "recipients": "snapshot-recipients",
    "backup-recipients": "snapshot-recipients",
    "etcd-snapshot-recipients": "snapshot-recipients",
    "etcd-snapshot-schedule-cron": "snapshot-schedule",
    "etcd-snapshot-retention": "snapshot-retention",
    "etcd-snapshot-dir": "snapshot-dir",
    "backup_dir": "snapshot-dir",
    "snapshot-directory": "snapshot-dir",
    "tls-minimum-version": "tls-min-version",
    "peer-trusted-ca": "peer-trusted-ca-file",
    "cipher-suite": "cipher-suites",
    "restore-untill": "restore-until",
    **dict.fromkeys(("snapshot-encryption", "snapshot-cron", "snapshots", "encrypt", "encrpytion", "bakcup"), ""),
    **dict.fromkeys(("etcd-s3", "etcd-s3-bucket", "tokne", "ageRecipients"), ""),
    **dict.fromkeys(("tls", "ssl-cert", "enable-auth", "ENCRYPT_BACKUPS", "snapshot.recipients"), ""),
}


@pytest.mark.parametrize(("key", "meant"), MEANT.items())
def test_a_key_that_resembles_a_backup_or_security_setting_is_refused(key: str, meant: str) -> None:
    reason = refusal(f"{BASE}{key}: x\n")
    assert all(part in reason for part in ("line 4", key, meant)), reason


@pytest.mark.parametrize(
    ("content", "key"),
    [
        (f"snapshot:\n  recipients: {KEY}\n", "snapshot.recipients"),
        (f"etcd:\n  options:\n    snapshot-recipients: {KEY}\n", "etcd.options.snapshot-recipients"),
        *((f"{key}: x\n", key) for key in ("schedule", "retention", "mirror", "max_age")),
        ("backup:\n  every: 1h\n", "backup"),
        (f"socket-options:\n  snapshot-recipients: {KEY}\n", "snapshot-recipients"),
        ("client-transport-security:\n  crl-file: a.pem\n", "crl-file"),
        ("peer-transport-security:\n  alowed-cn: member\n", "alowed-cn"),
        (f"x-key: &key {KEY}\nsnapshot-recipient: *key\n", "snapshot-recipient"),
        (f"shared: &shared\n  snapshot-recipient: {KEY}\n<<: *shared\n", "snapshot-recipient"),
    ],
)
def test_a_nested_or_indirect_key_is_refused(content: str, key: str) -> None:
    assert repr(key) in refusal(BASE + content)


def test_json_and_toml_are_checked_too() -> None:
    assert "snapshot-recipients" in refusal(json.dumps({"snapshot-changes": "1m", "snapshot_recipient": KEY}), "a.json")
    assert "snapshot-recipients" in refusal(f'snapshot-changes = "1m"\n[snapshot]\nrecipients = "{KEY}"\n', "a.toml")


@pytest.mark.parametrize(
    "content",
    [
        *(f"{key}: x\n" for key in ("author", "rack", "node-label", "write-kubeconfig-mode", "catalog", "storage")),
        *(f"{key}: x\n" for key in ("snapshot-cout", "max-snapshot", "snapshot-catchup-entry", "log-levle")),
        *(f"{key}: x\n" for key in ("ca-file", "peer-ca-file", "grpc-additional-server-options", "x-backup-owner")),
        "client-transport-security: {allowed-cn: [], skip-client-san-verification: false}\n",
        *(f"{key}: x\n" for key in ("secrets-encryption", "agent-token", "backup-owner", "security-contact")),
        *(f"{key}: x\n" for key in ("tls-san", "cores", "store", "backup-user", "snapshot-change", "tls-max-verison")),
        *("tls: false\n", "etcd-s3: no\n", "snapshot-recipient:\n", "etcd-snapshot-retention: 5\n"),
        *("auto-tls: true\ntls: true\n", "token: a\ntoken-flie: b\n", "backup: {enabled: false, dir: x}\n"),
        f"snapshot-recipients: {KEY}\nsnapshot-recipient: {KEY}\n",
        "peer-transport-security: {auto-tls: true, autotsl: true}\n",
        "labels: {rack: a, backup: daily, token: x}\n",
        "tls: &tls {auto-tls: true}\npeer-transport-security: *tls\n",
        f"backup-key: &key {KEY}\nsnapshot-recipients: *key\n",
    ],
)
def test_other_unknown_keys_only_get_a_warning(content: str) -> None:
    assert read(BASE + content).notices


def misspell(name: str, choose: random.Random) -> str:
    """Omit, insert, replace or transpose one letter."""
    at = choose.choice([at for at in range(len(name) - 1) if name[at : at + 2].isalpha()])
    letter = choose.choice(string.ascii_lowercase)
    changed = choose.choice([name[at + 1], letter + name[at : at + 2], letter + name[at + 1], name[at + 1] + name[at]])
    return name[:at] + changed + name[at + 2 :]


@pytest.mark.parametrize("seed", range(3))
def test_no_typo_in_a_backup_or_security_setting_is_ignored(seed: int) -> None:
    choose = random.Random(seed)
    for setting in SETTINGS:
        typo = misspell(setting.name, choose)
        if setting.name in {"tls-max-version", "self-signed-cert-validity"}:
            continue
        backups = {"snapshot-schedule": "@daily"} if setting.name == "snapshot-changes" else {"snapshot-changes": "1m"}
        if setting.topic in {Topic.BACKUPS, Topic.TLS, Topic.AUTH} and typo not in flag_names():
            assert typo in refusal(yaml.safe_dump(backups | {typo: "x"}))
            with pytest.raises(InvalidSetting) as refused:
                load(backups, {env_variable_name(typo): "x"}, {})
            assert refused.value.setting == env_variable_name(typo)


@pytest.mark.parametrize(
    "variable",
    [
        "DQLITE_PY_SNAPSHOT_RECIPIENT",
        "DQLITE_PY_RECIPIENTS",
        "DQLITE_PY_snapshot_recipients",
        "dqlite_py_snapshot_recipients",
    ],
)
@pytest.mark.parametrize(
    "command",
    [
        ("server", "--check-config", "--snapshot-changes=1m"),
        ("snapshot", "save", "new.zip", "--data-dir=data"),
        ("snapshot", "rewind", "new.zip"),
    ],
)
def test_commands_refuse_a_misspelled_variable(
    variable: str, command: tuple[str, ...], monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    monkeypatch.setenv(variable, KEY)
    assert main(list(command)) == 2
    message = capsys.readouterr().err
    assert f" {variable}: " in message
    assert "_SNAPSHOT_RECIPIENTS?" in message
    assert list(Path().iterdir()) == []


@pytest.mark.parametrize("variable", ["ETCD_SNAPSHOT_RECIPIENT", "ETCD_SNAPSHOT_SHEDULE", "ETCD_CERTFILE"])
def test_only_the_server_checks_the_variables_of_etcd(
    variable: str, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    monkeypatch.setenv(variable, KEY)
    assert main(["server", "--check-config", "--snapshot-changes=1m"]) == 2
    assert f" {variable}: " in capsys.readouterr().err
    assert main(["snapshot", "list", "--dir=."]) == 0


@pytest.mark.parametrize(
    ("variable", "flags", "file"),
    [
        ("ETCD_CERTFILE", {"cert-file": "a.crt", "key-file": "a.key"}, {}),
        ("ETCD_CLIENT_KEYFILE", {"auto-tls": "true"}, {}),
        ("ETCD_CERTFILE", {}, {"name": "n1"}),
        ("ETCD_SNAPSHOTS_DIR", {}, {}),
        ("DQLITE_PY_SNAPSHOT_RECIPIENT", {}, {}),
        ("DQLITE_PY_BACKUP_OWNER", {}, {}),
        ("DQLITE_PY_CA_CERT", {}, {}),
    ],
)
def test_a_variable_gets_one_warning_if_no_protection_is_lost(
    variable: str, flags: dict[str, str], file: dict[str, str]
) -> None:
    assert [notice.setting for notice in load(flags, {variable: "x"}, file).notices] == [variable]


def test_a_command_that_writes_no_snapshot_only_warns(monkeypatch: pytest.MonkeyPatch, capsys: Capture) -> None:
    monkeypatch.setenv("DQLITE_PY_SNAPSHOT_RECIPIENT", KEY)
    assert main(["snapshot", "list", "--dir=."]) == 0
    assert "DQLITE_PY_SNAPSHOT_RECIPIENT " in capsys.readouterr().err


def test_variables_of_clients_and_other_programs_are_accepted() -> None:
    ours = "CACERT CERT KEY USER ENDPOINTS SNAPSHOT_IDENTITY BACKUP_SERVICE_HOST BACKUP_PORT BACKUP_PORT_80_TCP_ADDR"
    etcds = "CA_FILE PEER_CA_FILE CA_CERT_FILE CERT ROOT_PASSWORD START_FROM_SNAPSHOT SNAPSHOT_HISTORY_LIMIT BACKUP_DIR"
    etcds += " SNAPSHOT SNAPSHOT_FILE SNAPSHOT_PATH"
    environ = {f"DQLITE_PY_{name}": "x" for name in ours.split()} | {f"ETCD_{name}": "x" for name in etcds.split()}
    assert load({}, environ | {"DQLITE_PY_SNAPSHOT_RECIPIENT": ""}, {}).snapshots == ServerConfig().snapshots


def test_check_config_refuses_a_misspelled_key(capsys: Capture) -> None:
    Path("server.yml").write_text(f"{BASE}snapshot-recipient: {KEY}\n")
    assert main(["server", "--config-file=server.yml", "--check-config"]) == 2
    assert "snapshot-recipients" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("flags", "environ"), [({"snapshot-recipients": KEY}, {}), ({}, {"DQLITE_PY_SNAPSHOT_RECIPIENTS": KEY})]
)
def test_a_file_cannot_silently_replace_the_recipients(flags: dict[str, str], environ: dict[str, str]) -> None:
    with pytest.raises(InvalidSetting, match="snapshot-recipients"):
        load(flags, environ, {"snapshot-changes": "1m"})
    assert load(flags, environ, {"snapshot-changes": "1m", "snapshot-recipients": "a"}).snapshots.recipients == "a"
    assert load(flags, environ, {"name": "makes-no-backups"}).notices


URLS = ["http://127.0.0.1:1001", "http://[::1]:1002"]
ITEMS = {
    "initial-cluster": [f"a={URLS[0]}", f"b={URLS[1]}"],
    "feature-gates": ["InitialCorruptCheck=true", "AllBeta=false"],
    "cipher-suites": ["TLS_RSA_WITH_AES_128_GCM_SHA256", "TLS_RSA_WITH_AES_256_GCM_SHA384"],
    "auth-token": ["jwt", "sign-method=HS256", "priv-key=secret"],
    "cluster-reset-replace": ["a1", "b2"],
    "snapshot-recipients": [KEY, "ssh-ed25519 AAAA operator@example.org", "/etc/recipients.txt"],
}
PLURALS = ("URLS", "NAMES", "HOSTS", "FILES", "KEYS", "ORIGINS", "OUTPUTS", "MEMBERS", "...")
LISTS = [
    setting
    for setting in SETTINGS
    if isinstance(setting.parse(setting.name, setting.default), tuple)
    or setting.placeholder.endswith(PLURALS)
    or setting.name in ITEMS
]


@pytest.mark.parametrize("is_flow_style", [False, True])
@pytest.mark.parametrize("name", [setting.name for setting in LISTS])
def test_every_list_setting_accepts_a_yaml_list(name: str, is_flow_style: bool) -> None:
    (setting,) = (one for one in LISTS if one.name == name)
    items = ITEMS.get(name, URLS if setting.placeholder == "URLS" else ["10.0.0.1", "10.0.0.2"])
    Path("server.yml").write_text(yaml.safe_dump({name: items}, default_flow_style=is_flow_style))
    assert setting.parse(name, read_config_file("server.yml")[name]) == setting.parse(name, ",".join(items))


def test_a_list_of_recipients_is_validated(capsys: Capture) -> None:
    Path("recipients.txt").write_text(KEY)
    for items, code in ((f"[{KEY}, recipients.txt]", 0), (f"[{KEY}, {KEY[:-1]}]", 2), ("['']", 2), ("\n  -", 2)):
        Path("server.yml").write_text(f"{BASE}snapshot-recipients: {items}\n")
        assert main(["server", "--config-file=server.yml", "--check-config"]) == code
        assert ("snapshot-recipients" in capsys.readouterr().err) == bool(code)
