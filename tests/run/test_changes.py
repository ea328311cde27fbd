"""Which tests ``make check`` selects for a change."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.run import changes

ROOT = Path(__file__).resolve().parents[2]


def selected(*changed):
    selection = changes.select(ROOT, changed)
    assert set(changes.ALWAYS) <= set(selection.core)
    return sorted(set(selection.core) - set(changes.ALWAYS)), list(selection.whole)


def has_tests(prefix):
    return (ROOT / prefix).is_file() or any((ROOT / prefix).rglob("test_*.py"))


def test_every_file_of_the_product_selects_tests_that_exist():
    files = [path for path in (ROOT / "dqlite_py").rglob("*") if path.is_file() and path.suffix != ".pyc"]
    prefixes = {path: changes.prefixes_for(str(path.relative_to(ROOT))) for path in files}
    assert [path for path, found in prefixes.items() if not found] == []
    named = {*changes.ALWAYS, *(prefix for found in prefixes.values() for prefix in found)}
    named |= {prefix for name in changes.TESTS_BY_TOP_LEVEL for prefix in changes.prefixes_for(name)}
    assert [prefix for prefix in sorted(named) if not has_tests(prefix)] == []


def test_the_tables_name_only_what_exists():
    names = [*(f"dqlite_py/{name}" for name in changes.TESTS_BY_PACKAGE), *changes.TESTS_BY_TOP_LEVEL]
    assert [name for name in names if not (ROOT / name).exists()] == []


@pytest.mark.parametrize(
    ("changed", "core", "whole"),
    [
        ("dqlite_py/cli/snapshot.py", ["tests/backup/", "tests/cli/", "tests/config/"], []),
        ("dqlite_py/client/sqlalchemy/dialect.py", ["tests/client/"], []),
        ("dqlite_py/crc32.py", ["tests/journal/", "tests/test_crc32.py"], []),
        ("dqlite_py/raft/DESIGN.md", ["tests/docs/"], []),
        ("tests/kv/test_kv_txn.py", [], ["tests/kv/test_kv_txn.py"]),
        ("tests/kv/test_deleted.py", ["tests/kv/"], []),
        ("tests/differential/cases/case.json", [], ["tests/differential/"]),
        ("tests/api/hrana/conftest.py", ["tests/api/"], []),
        ("tests/kit/simulation/disk.py", ["tests/"], []),
        ("jepsen/run.py", ["tests/jepsen/"], ["tests/jepsen/"]),
        ("LICENSE", [], []),
    ],
)
def test_a_change_selects_the_tests_of_its_package(changed, core, whole):
    assert selected(changed) == (core, whole)


def test_changed_files_for_which_no_test_ran_are_named():
    covered = ["dqlite_py/lease/lessor.py", "tests/lease/test_lessor.py", "tests/kv/test_deleted.py"]
    uncovered = ["Makefile", "dqlite_py/crc32.py", "tests/lease/test_renewals.py"]
    assert changes.untested(ROOT, [*covered, *uncovered], {"tests/lease/test_lessor.py"}) == uncovered


@pytest.mark.parametrize("module", ["unlisted/__init__.py", "unlisted.py"])
def test_a_package_without_an_entry_is_an_error(tmp_path, module):
    path = tmp_path / "dqlite_py" / module
    path.parent.mkdir(parents=True)
    path.touch()
    with pytest.raises(changes.CannotSelect, match=r"dqlite_py/unlisted.*TESTS_BY_PACKAGE"):
        changes.select(tmp_path, [])


def test_changes_include_commits_since_main_and_moved_edited_and_new_files(tmp_path):
    def git(*arguments):
        identity = ["-c", "user.name=Test", "-c", "user.email=test@example.com"]
        subprocess.run(["git", *identity, *arguments], cwd=tmp_path, check=True, capture_output=True)

    with pytest.raises(changes.CannotSelect, match="make test"):
        changes.changed_files(tmp_path)
    git("init", "--initial-branch=main")
    for name in ("unchanged", "moved", "edited"):
        (tmp_path / name).write_text(name)
    git("add", ".")
    git("commit", "--message=first")
    git("switch", "--create", "work")
    git("mv", "moved", "destination")
    git("commit", "--message=second")
    (tmp_path / "edited").write_text("again")
    (tmp_path / "né w").touch()
    expected = ["destination", "edited", "moved", "né w"]
    assert sorted(changes.changed_files(tmp_path)) == expected
    git("switch", "--detach")
    git("update-ref", "refs/remotes/origin/main", "main")
    git("branch", "--delete", "main")
    assert sorted(changes.changed_files(tmp_path)) == expected
