"""Where the record of a first server's cluster is stored, and when it applies."""

from __future__ import annotations

from pathlib import Path

import pytest

from dqlite_py.cluster.former_cluster import FormerCluster, FormerClusterFile
from dqlite_py.errors import StartRefused
from dqlite_py.lib.config import load
from dqlite_py.lib.system.disk import OsDisk

URL = "http://127.0.0.1:12380"
FORMER = FormerCluster(5, 6, [URL], [], is_removed=True)


def file_of(data_dir: Path, url: str = URL) -> FormerClusterFile:
    return FormerClusterFile(load({"data-dir": str(data_dir), "listen-peer-urls": url}, {}, {}), OsDisk())


def test_the_record_applies_only_to_the_same_directory_and_address(tmp_path: Path) -> None:
    file_of(tmp_path / "data").store(FORMER)
    assert file_of(tmp_path / "data").load() == FORMER
    assert file_of(tmp_path / "other").load() is None
    assert file_of(tmp_path / "data", "http://127.0.0.1:22380").load() is None


def test_the_record_applies_after_a_link_to_the_data_is_moved_away(tmp_path: Path) -> None:
    (tmp_path / "disk" / "member").mkdir(parents=True)
    (tmp_path / "data").symlink_to(tmp_path / "disk" / "member")
    file_of(tmp_path / "data").store(FORMER)
    (tmp_path / "data").rename(tmp_path / "data.old")
    assert file_of(tmp_path / "data").load() == FORMER


def test_a_service_that_cannot_write_beside_its_data_uses_its_state_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("STATE_DIRECTORY", raising=False)
    unwritable = tmp_path / "missing" / "data"
    with pytest.raises(FileNotFoundError):
        file_of(unwritable).store(FORMER)
    monkeypatch.setenv("STATE_DIRECTORY", str(tmp_path))
    file_of(unwritable).store(FORMER)
    assert file_of(unwritable).load() == FORMER


@pytest.mark.parametrize("content", ["", "[]", '{"cluster_id": 5}'])
def test_a_damaged_record_is_refused_by_its_path(tmp_path: Path, content: str) -> None:
    file = file_of(tmp_path / "data")
    file.store(FORMER)
    assert file.path is not None
    Path(file.path).write_text(content)
    with pytest.raises(StartRefused, match=file.path):
        file.load()
