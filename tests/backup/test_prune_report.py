"""What ``snapshot prune`` keeps, and what it reports when it deletes nothing."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from dqlite_py.backup.formats.snapshot_file import SnapshotOrigin
from dqlite_py.cli.main import main
from tests.backup.fake_member import CLUSTER, write_empty_snapshot
from tests.backup.snapshots import save_earlier


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        (["--retention=2"], ["--retention", "a-n1", "a-n2", ": 2"]),
        (["--retention=1", "--name=nightly"], ["nightly", "a-n1, a-n2"]),
        (["--retention=2", "--name=a-n2", "--max-age=1s"], ["--max-age", "a-n2", ": 1"]),
    ],
)
def test_prune_names_the_limits_and_series_that_kept_everything(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], flags: list[str], expected: list[str]
) -> None:
    for series, unix_s in (("a-n1", 7), ("a-n1", 8), ("a-n2", 9)):
        save_earlier(tmp_path, series, unix_s)
    assert main(["snapshot", "prune", f"--dir={tmp_path}", *flags]) == 0
    printed = capsys.readouterr()
    assert printed.out == ""
    assert [word for word in expected if word not in printed.err] == []


def test_prune_explains_nothing_if_it_deletes(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for unix_s in (7, 8):
        save_earlier(tmp_path, "a-n1", unix_s)
    assert main(["snapshot", "prune", f"--dir={tmp_path}", "--retention=1"]) == 0
    assert capsys.readouterr() == ("deleted a-n1-7.zip\n", "")


@pytest.mark.parametrize("fraction_s", [0.0, 0.0004, 0.0006])
def test_prune_keeps_the_newest_snapshots_of_an_idle_cluster(tmp_path: Path, fraction_s: float) -> None:
    paths = [tmp_path / f"a-n1-{unix_s}.zip" for unix_s in (1000, 1003, 1006)]
    for number, path in enumerate(paths):
        write_empty_snapshot(path, SnapshotOrigin("", CLUSTER, 10, 1, 1000 + 3 * number + fraction_s))
    assert main(["snapshot", "prune", f"--dir={tmp_path}", "--retention=2"]) == 0
    assert sorted(tmp_path.iterdir()) == paths[1:]


@pytest.mark.parametrize(
    ("ages_days", "kept"),
    [([3, 9000, 1], [0, 1, 2]), ([40, 9000, 3, 9000, 1], [2, 3, 4]), ([400, 380, 365], [1, 2])],
    ids=["after-a-young-one", "after-an-old-one", "clock-ahead"],
)
def test_a_snapshot_is_not_older_than_one_before_it_in_the_log(
    tmp_path: Path, ages_days: list[int], kept: list[int]
) -> None:
    paths = []
    for number, age_days in enumerate(ages_days):
        unix_s = int(time.time()) - age_days * 86400 + 10 * number
        paths.append(path := tmp_path / f"a-n1-{unix_s}.zip")
        write_empty_snapshot(path, SnapshotOrigin("", CLUSTER, 10 + number, 1, unix_s))
    assert main(["snapshot", "prune", f"--dir={tmp_path}", "--max-age=720h"]) == 0
    assert [number for number, path in enumerate(paths) if path.exists()] == kept


@pytest.mark.parametrize(
    ("flags", "kept"), [([], 5), (["--max-age=720h"], 8), (["--max-age=720h", "--retention=2"], 2)]
)
def test_an_age_replaces_the_default_count(tmp_path: Path, flags: list[str], kept: int) -> None:
    for days in range(8):
        save_earlier(tmp_path, "a-n1", time.time() - days * 86400)
    assert main(["snapshot", "prune", f"--dir={tmp_path}", *flags]) == 0
    assert len(list(tmp_path.iterdir())) == kept


def test_prune_deletes_the_backups_of_another_cluster_only_if_it_is_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def counts_after(*flags: str, code: int = 0) -> list[int]:
        assert main(["snapshot", "prune", f"--dir={tmp_path}", "--retention=1", *flags]) == code
        return [len(list(tmp_path.glob(f"a-n1-{cluster_id:016x}-*"))) for cluster_id in (1, 2, 3)]

    for cluster_id, parent_id in ((1, 0), (2, 1), (3, 0)):
        for index in (10, 11):
            origin = SnapshotOrigin("", cluster_id, index, 1, index, parent_cluster_id=parent_id, branch_index=10)
            write_empty_snapshot(tmp_path / f"a-n1-{cluster_id:016x}-{index}.zip", origin)
    assert counts_after(code=1) == [2, 2, 2]
    assert "--timeline" in capsys.readouterr().err
    assert counts_after("--timeline=2") == [1, 1, 2]
    assert counts_after("--timeline=all") == [1, 1, 1]
