"""``dqlite-py status`` on a machine whose member cannot start."""

from __future__ import annotations

import errno
import socket
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from dqlite_py.admin.installer.k3s.configuration import Datastore
from dqlite_py.admin.installer.k3s.migration import Migration
from dqlite_py.admin.installer.layout import Layout
from dqlite_py.cli.main import main
from dqlite_py.cluster.dismissal import Dismissal, record_dismissal
from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.replica.journal.datadir import DataDir, MemberIdentity


def test_status_advises_a_rejoin_only_while_the_member_is_dismissed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def advice(address: str) -> str:
        assert main(["status", f"--endpoints={address}"]) == 1
        return capsys.readouterr().err

    monkeypatch.setattr("dqlite_py.admin.installer.layout._ETC", tmp_path)
    monkeypatch.setattr(Layout, "state", tmp_path)
    with socket.socket() as own, socket.socket() as other, closing(DataDir.open(OsDisk(), str(Layout().data))) as data:
        for unused in (own, other):
            unused.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{own.getsockname()[1]}"
        Layout().settings_directory.mkdir()
        Layout().flags_file.write_text(f"--cluster-init\n--listen-client-urls=http://{address}\n")
        data.store_identity(MemberIdentity(1, 2, "n1"))
        assert "service rejoin" not in advice(address)
        record_dismissal(data, Dismissal())
        assert "service rejoin" in advice(address)
        assert "service rejoin" not in advice(f"127.0.0.1:{other.getsockname()[1]}")
        data.store_identity(MemberIdentity(3, 2, "n1"))  # a reset of this member supersedes the record
        assert "service rejoin" not in advice(address)


@pytest.mark.parametrize("code", [errno.EROFS, errno.EACCES])
def test_status_tells_a_read_only_disk_from_a_lack_of_permission(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], code: int
) -> None:
    monkeypatch.setattr("dqlite_py.admin.installer.layout._ETC", tmp_path)
    monkeypatch.setattr(Layout, "state", tmp_path)
    monkeypatch.setattr("tempfile.TemporaryFile", Mock(side_effect=OSError(code, "")))
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{unused.getsockname()[1]}"
        Layout().settings_directory.mkdir()
        Layout().flags_file.write_text(f"--cluster-init\n--listen-client-urls=http://{address}\n")
        assert main(["status", f"--endpoints={address}"]) == 1
    assert (f"{Layout().data} is read-only" in capsys.readouterr().err) == (code == errno.EROFS)


@pytest.mark.parametrize("status", ["failed: its disk is an older copy", "stopping"])
def test_status_quotes_the_error_with_which_the_service_has_exited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], status: str
) -> None:
    monkeypatch.setattr("dqlite_py.admin.installer.layout._ETC", tmp_path)
    monkeypatch.setattr(Layout, "state", tmp_path)
    monkeypatch.setattr("dqlite_py.admin.recovery.stopped_services.systemctl", Mock(return_value=f"{status}\n"))
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{unused.getsockname()[1]}"
        Layout().settings_directory.mkdir()
        Layout().flags_file.write_text(f"--cluster-init\n--listen-client-urls=http://{address}\n")
        assert main(["status", f"--endpoints={address}"]) == 1
    assert (status.removeprefix("failed: ") in capsys.readouterr().err) == status.startswith("failed")


@pytest.mark.parametrize("is_finished", [False, True])
def test_status_names_the_commands_that_end_an_interrupted_migration(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], is_finished: bool
) -> None:
    monkeypatch.setattr("dqlite_py.admin.installer.layout._ETC", tmp_path)
    monkeypatch.setattr(Layout, "state", tmp_path)
    monkeypatch.setattr(Layout, "unit_file", tmp_path / "dqlite-py.service")
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{unused.getsockname()[1]}"
        Layout().settings_directory.mkdir()
        Layout().flags_file.write_text(f"--cluster-init\n--listen-client-urls=http://{address}\n")
        Migration(Datastore.SQLITE, tmp_path, imports=True, is_finished=is_finished).save(Layout()).apply()
        assert main(["status", f"--endpoints={address}"]) == 1
    assert ("service undo-migration" in capsys.readouterr().err) != is_finished
