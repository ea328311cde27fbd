"""Exports of snapshots that are encrypted with age."""

from __future__ import annotations

from pathlib import Path

import pytest

from dqlite_py.cli.main import main
from tests.admin.transfer.kine_writer import KineWriter
from tests.admin.transfer.reading import refusal
from tests.kit.requirements import require_module

pyrage = require_module("pyrage")


@pytest.mark.parametrize("kind", ["etcd", "kine"])
def test_an_export_decrypts_with_an_identity(kind: str, tmp_path: Path, monkeypatch, capsys) -> None:
    monkeypatch.chdir(tmp_path)
    KineWriter(tmp_path / "state.db", seed=0).close()
    assert main(["import", "kine", "state.db", "plain.zip"]) == 0
    assert main(["export", kind, "plain.zip", "expected.db"]) == 0
    identity = pyrage.x25519.Identity.generate()
    Path("my key").write_text(str(identity))
    Path("other key").write_text(str(pyrage.x25519.Identity.generate()))
    encrypted = pyrage.encrypt(Path("plain.zip").read_bytes(), [identity.to_public()])
    Path("snapshot.zip.age").write_bytes(encrypted)
    command = ["export", kind, "snapshot.zip.age"]

    assert "--identity" in refusal([*command, "none.db"], capsys)
    refusal([*command, "none.db", "--identity", "other key"], capsys)
    assert not Path("none.db").exists()
    assert main([*command, "flag.db", "--identity", "other key", "--identity", "my key"]) == 0
    monkeypatch.setenv("DQLITE_PY_SNAPSHOT_IDENTITY", "my key")
    assert main([*command, "variable.db"]) == 0
    for name in ("flag.db", "variable.db"):
        assert Path(name).read_bytes() == Path("expected.db").read_bytes()
