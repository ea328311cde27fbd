"""What ``snapshot prune`` reports when it deletes nothing."""

from __future__ import annotations

from pathlib import Path

import pytest

from dqlite_py.cli.main import main
from tests.backup.snapshots import save_earlier


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        (["--retention=2"], ["--retention", "--max-age", "a-n1", "a-n2", ": 2"]),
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
