"""How a rollback and a rebuild judge the data of k3s in a backup. test_real_k3s_recovery.py has k3s read the result."""

from __future__ import annotations

import json
from base64 import b64encode
from contextlib import closing, nullcontext
from dataclasses import replace
from pathlib import Path

import apsw
import pytest

from dqlite_py.admin.installer import rebuild
from dqlite_py.admin.installer.cluster_facts import read_cluster
from dqlite_py.admin.installer.k3s.bootstrap import copy_with_secret, find_secret
from dqlite_py.admin.installer.k3s.configuration import derived_secret
from dqlite_py.admin.installer.k3s.state import RECORD_KEY, parse_record
from dqlite_py.admin.installer.layout import Layout
from dqlite_py.admin.recovery import site_settings
from dqlite_py.backup.formats.snapshot_file import (
    DatabaseSource,
    SnapshotFileReader,
    SnapshotOrigin,
    SnapshotRefused,
    create_database,
    write_snapshot,
)
from dqlite_py.backup.formats.snapshot_keys import read_keys
from dqlite_py.errors import StartRefused
from dqlite_py.etcd.kubernetes.k3s_cipher import decrypt_bootstrap, encrypt_bootstrap
from dqlite_py.etcd.kubernetes.keys import bootstrap_key
from dqlite_py.etcd.kv import store
from dqlite_py.pb import rpc_pb2
from tests.admin.installer.situations import TOKEN, Situation, k3s_with

OLD, NEW = derived_secret(TOKEN), "new,token"
OLD_KEY, NEW_KEY = bootstrap_key(OLD).encode(), bootstrap_key(NEW).encode()


def files(password: str) -> dict[str, object]:
    passwords = f"{password},server,server,k3s:server\nagent-token,node,node,k3s:agent\n"
    return {"PasswdFile": {"Content": b64encode(passwords.encode()).decode()}, "ServerCA": {"Content": "Y2E="}}


@pytest.fixture
def backup(tmp_path: Path) -> Path:
    value = encrypt_bootstrap(OLD, json.dumps(files(OLD)).encode())
    history = [(OLD_KEY, b""), (OLD_KEY, value), (NEW_KEY, b"x"), (NEW_KEY, None)]
    history.append((RECORD_KEY, b'{"secrets-encryption": "true"}'))
    sources = [DatabaseSource(name, str(tmp_path / name), quota) for name, quota in (("etcd", 0), ("shop", 1 << 20))]
    for source in sources:
        create_database(source.path)
    with closing(apsw.Connection(sources[0].path)) as session, session:
        store.create_tables(session)
        for revision, (key, value) in enumerate(history, 2):
            row = store.row_id(revision, 0, value is None), key, value
            session.execute("INSERT INTO revisions VALUES (?, ?, 2, 1, 0, ?)", row)
    write_snapshot(str(tmp_path / "backup.zip"), SnapshotOrigin("", 1, 10, 1, 1e9), sources)
    return tmp_path / "backup.zip"


def test_the_old_secret_is_found_in_every_form_of_a_token() -> None:
    for token in (OLD, TOKEN, f"K10{'0' * 64}::server:{OLD}\n", f"other::k3s:{OLD}"):
        assert find_secret([OLD_KEY], ["", token]) == OLD
    assert find_secret([OLD_KEY], [NEW]) == ""


def test_a_backup_gets_the_current_token_and_keeps_everything_else(backup: Path, tmp_path: Path) -> None:
    path = str(tmp_path / "copy.zip")
    with SnapshotFileReader(str(backup)) as original:
        before = read_keys(original, [b"/"], str(tmp_path))
        with pytest.raises(SnapshotRefused, match=OLD_KEY.decode()):
            copy_with_secret(original, path, {OLD_KEY: b""}, OLD, NEW)
        copy_with_secret(original, path, before, OLD, NEW)
    with SnapshotFileReader(path) as copy:
        after = read_keys(copy, [b"/"], str(tmp_path))
    assert json.loads(decrypt_bootstrap(NEW, after.pop(NEW_KEY))) == files(f'"{NEW}"')
    assert after == {RECORD_KEY: before[RECORD_KEY]}
    assert copy.manifest.databases[1:] == original.manifest.databases[1:]


@pytest.mark.parametrize("current", [{}, {"secrets-encryption": "true", "virtual-ip": "10.0.0.50"}])
def test_a_rollback_keeps_the_current_settings(backup: Path, tmp_path: Path, current: dict[str, str]) -> None:
    with SnapshotFileReader(str(backup)) as original:
        before = read_keys(original, [b"/"], str(tmp_path))
    record = before.pop(RECORD_KEY)
    assert site_settings.keep(parse_record(record), record, str(backup), str(tmp_path)) == str(backup)
    with SnapshotFileReader(site_settings.keep(current, record, str(backup), str(tmp_path))) as copy:
        after = read_keys(copy, [b"/"], str(tmp_path))
    assert parse_record(after.pop(RECORD_KEY)) == current
    assert after == before


def test_a_rebuild_is_judged_by_its_backup_before_any_change(backup: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def inspected(token: str) -> Situation:
        situation = Situation(f"--k3s --cluster-init --restore {backup} --token {token}")
        return replace(situation, cluster=read_cluster(situation.facts()))

    monkeypatch.setattr(Layout, "state", backup.parent / "state")
    fitting = inspected(TOKEN)
    decision = fitting.decide()
    assert (decision.k3s.secret, decision.k3s.inherited) == (OLD, {"secrets-encryption": "true"})
    with pytest.raises(StartRefused, match="K3S_TOKEN"):
        inspected(f"{TOKEN}-mistyped").decide()
    with pytest.raises(StartRefused, match="--server https://n3:2379"):
        replace(fitting, cluster=replace(fitting.cluster, running_old_servers=("https://n3:2379",))).decide()
    backup.write_bytes(backup.read_bytes()[:-30])
    with pytest.raises(SnapshotRefused):
        inspected(TOKEN)
    assert not Layout().state.exists()


@pytest.mark.parametrize(
    ("role", "is_alive", "keeps_password"),
    [("control-plane", False, False), ("control-plane", True, True), ("worker", False, True)],
)
def test_only_a_lost_server_gives_up_its_node_password(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, role: str, is_alive: bool, keeps_password: bool
) -> None:
    password, lease = b"/registry/secrets/kube-system/n2.node-password.k3s", b"/registry/leases/kube-node-lease/n2"
    values = {b"/registry/minions/n2": f"node-role.kubernetes.io/{role}".encode(), password: b"hash", lease: b"1"}

    class Datastore:
        def txn(self, request: rpc_pb2.TxnRequest) -> rpc_pb2.TxnResponse:
            (operation,), response = request.success, rpc_pb2.TxnResponse()
            values[lease] += b"1" * is_alive
            values.pop(operation.request_delete_range.key, None)
            response.responses.add().response_range.kvs.add(value=values.get(operation.request_range.key))
            return response

    monkeypatch.setattr(rebuild, "_HEARTBEAT_WAIT_S", 0)
    monkeypatch.setattr(rebuild, "_NODE_PASSWORD_FILE", tmp_path / "password")
    with pytest.raises(StartRefused, match="node-name") if is_alive else nullcontext():
        rebuild.take_over_node(Datastore(), k3s_with({"node-name": "N2"}))
    assert (password in values) == keeps_password
