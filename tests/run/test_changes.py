"""Which tests ``make check`` and ``.ci/run`` select for a change."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.mutants.catalogue import CATALOGUE
from tests.mutants.consistency import IndexOfTests
from tests.mutants.mutant import Sources
from tests.run import changes, ci, durations, shards
from tests.run.__main__ import files_below, main
from tests.run.events import Event

ROOT = Path(__file__).resolve().parents[2]
PRODUCT = ("dqlite_py", "deploy", "proto")


def selected(*changed):
    selection = changes.select(ROOT, changed)
    assert set(changes.ALWAYS) <= set(selection.core)
    return sorted(set(selection.core) - set(changes.ALWAYS)), list(selection.whole)


def has_tests(prefix):
    return (ROOT / prefix).is_file() or any((ROOT / prefix).rglob("test_*.py"))


def product_files():
    paths = [ROOT / "install.sh", *(path for top in PRODUCT for path in (ROOT / top).rglob("*"))]
    return [str(path.relative_to(ROOT)) for path in paths if path.is_file() and path.suffix != ".pyc"]


def test_every_file_of_the_product_selects_tests_that_exist():
    assert [path for path in product_files() if not changes.prefixes_for(path)] == []
    lists = [*changes.TESTS_BY_PACKAGE.values(), *changes.TESTS_BY_TOP_LEVEL.values(), ci.FIXED_SET]
    named = {*changes.ALWAYS, *ci.ALWAYS, *changes.prefixes_of(" ".join(lists))}
    assert [prefix for prefix in sorted(named) if not has_tests(prefix)] == []


def test_the_tables_name_only_what_exists():
    names = [*(f"dqlite_py/{name}" for name in changes.TESTS_BY_PACKAGE), *changes.TESTS_BY_TOP_LEVEL]
    assert [name for name in (*names, *ci.WITHOUT_ONE_SUBJECT) if not any(ROOT.glob(name))] == []


def test_every_module_selects_tests_in_the_directory_of_its_package():
    def lacks_own_tests(path):
        directories = ("/".join(["tests", *Path(path).parent.parts[1:depth], ""]) for depth in (3, 2))
        own = next(filter(has_tests, directories), None)
        return own and not any(
            prefix.startswith(own) or own.startswith(prefix) for prefix in changes.prefixes_for(path)
        )

    modules = [path for path in product_files() if path.startswith("dqlite_py/") and path.endswith(".py")]
    assert list(filter(lacks_own_tests, modules)) == []


@pytest.mark.parametrize(
    ("pattern", "test"),
    [
        ("dqlite_py/admin/installer/**/*.py", "tests/admin/installer/test_plans.py"),
        ("dqlite_py/admin/installer/**/*.py", "tests/scenarios/operators/test_operator_sequences.py"),
        ("dqlite_py/admin/recovery/**/*.py", "tests/admin/installer/test_service_recovery.py"),
        ("dqlite_py/admin/recovery/**/*.py", "tests/cli/test_recovery_orders.py"),
        ("dqlite_py/cli/service*.py", "tests/admin/installer/test_service_settings.py"),
        ("deploy/ansible/**/*.yml", "tests/admin/installer/test_ansible_collection.py"),
        ("deploy/chart/**/*.yaml", "tests/admin/installer/test_chart_objects.py"),
        ("deploy/prometheus-alerts.yaml", "tests/lib/metrics/test_alerts.py"),
        ("install.sh", "tests/admin/installer/test_install.py"),
    ],
)
def test_files_whose_tests_are_in_another_directory_select_them(pattern, test):
    paths = [str(path.relative_to(ROOT)) for path in ROOT.glob(pattern)]
    assert paths
    assert (ROOT / test).exists()
    assert [path for path in paths if not test.startswith(tuple(changes.prefixes_for(path)))] == []


def test_a_change_selects_the_tests_that_detect_the_mutants_of_its_file():
    sources, index, missed = Sources(ROOT), IndexOfTests(ROOT), set()
    for mutant in CATALOGUE:
        assert mutant.likely, mutant.name
        path = f"dqlite_py/{sources.broken_by(mutant).file}"
        prefixes = tuple(changes.prefixes_for(path))
        missed |= {(path, test) for test in index.named(mutant.likely) if not test.startswith(prefixes)}
    assert missed == set()


def test_the_fixed_set_has_extended_tests_of_every_directory():
    costs, files = durations.load(), files_below([ROOT / "tests"])
    prefixes = (*ci.select(ROOT, [], has_base=False), *ci.quick_files(files, costs))
    extended = [file for file in files if "extended" in costs.get(file, ("extended",))]
    covered = {Path(file).parent.parts[:3] for file in extended if file.startswith(prefixes)}
    assert {Path(file).parent.parts[:3] for file in extended} - covered == set()


@pytest.mark.parametrize(
    ("changed", "has_base", "slow_files"),
    [
        (["dqlite_py/raft/log.py"], True, {"raft"}),
        (["dqlite_py/admin/installer/plans.py"], True, {"install"}),
        (["tests/admin/installer/test_sandbox.py"], True, {"install"}),
        (["LICENSE"], True, set()),
        (["Makefile"], True, {"raft", "upgrade"}),
        (["tests/suites.mk"], True, {"raft", "upgrade"}),
        ([], False, {"raft", "upgrade"}),
        (["install.sh"], False, {"raft", "upgrade", "install"}),
    ],
)
def test_ci_runs_a_slow_file_whole_only_for_its_subject_or_in_the_fixed_set(monkeypatch, changed, has_base, slow_files):
    slow = {
        "raft": "tests/raft/test_raft_simulation.py",
        "install": "tests/admin/installer/test_sandbox.py",
        "upgrade": "tests/upgrade/test_upgrade_files.py",
    }
    quick, unrecorded, started = "tests/etcd/kv/test_kv_range.py", "tests/etcd/kv/test_kv_txn.py", []
    costs = {file: {"extended": durations.Cost(1, ci.SLOW_FILE_S)} for file in slow.values()}
    costs[quick] = {"core": durations.Cost(1, 100.0), "extended": durations.Cost(1, ci.SLOW_FILE_S - 1)}

    def record_options(_root, groups, options):
        started.extend([*options, *(file for group in groups for file in group)])
        return shards.Result([Event(quick, "passed")], is_success=True, passed_files=frozenset())

    monkeypatch.setattr(shards, "run", record_options)
    monkeypatch.setattr(durations, "load", lambda: costs)
    monkeypatch.setattr(ci, "changes_since_base", lambda _root: (changed, has_base))
    monkeypatch.setattr(sys, "argv", ["run", "--ci"])
    assert main() == 0
    whole = tuple(word.removeprefix("--whole=") for word in started if word.startswith("--whole="))
    assert {name for name, file in slow.items() if file.startswith(whole)} == slow_files
    assert {quick, unrecorded} <= set(whole)
    assert {"--level=core", "--level=ci", quick, unrecorded, *slow.values()} <= set(started)


@pytest.mark.parametrize(
    ("changed", "core", "whole"),
    [
        ("dqlite_py/cli/snapshot.py", ["tests/backup/", "tests/cli/", "tests/lib/config/"], []),
        ("dqlite_py/lib/http/h2/connection.py", ["tests/lib/http/", "tests/scenarios/abuse/"], []),
        ("dqlite_py/admin/undo/undo.py", ["tests/admin/undo/", "tests/scenarios/accidents/"], []),
        ("dqlite_py/lib/crc32.py", ["tests/lib/", "tests/replica/journal/"], []),
        ("dqlite_py/raft/DESIGN.md", ["tests/docs/"], []),
        ("tests/etcd/kv/test_kv_txn.py", [], ["tests/etcd/kv/test_kv_txn.py"]),
        ("tests/etcd/kv/test_deleted.py", ["tests/etcd/kv/"], []),
        ("tests/interop/differential/cases/case.json", [], ["tests/interop/differential/"]),
        ("tests/server/api/hrana/conftest.py", ["tests/server/"], []),
        ("tests/kit/simulation/disk.py", ["tests/"], []),
        ("jepsen/run.py", ["tests/tools/jepsen/"], ["tests/tools/jepsen/"]),
        ("LICENSE", [], []),
    ],
)
def test_a_change_selects_the_tests_of_its_package(changed, core, whole):
    assert selected(changed) == (core, whole)


def test_changed_files_for_which_no_test_ran_are_named():
    covered = ["dqlite_py/etcd/lease/lessor.py", "tests/etcd/lease/test_lessor.py", "tests/etcd/kv/test_deleted.py"]
    uncovered = ["Makefile", "dqlite_py/lib/crc32.py", "tests/etcd/lease/test_renewals.py"]
    assert changes.untested(ROOT, [*covered, *uncovered], {"tests/etcd/lease/test_lessor.py"}) == uncovered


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
    assert ci.changes_since_base(tmp_path) == ([], False)
    git("init", "--initial-branch=main")
    for name in ("unchanged", "moved", "edited"):
        (tmp_path / name).write_text(name)
    git("add", ".")
    git("commit", "--message=first")
    assert ci.changes_since_base(tmp_path) == ([], False)
    (tmp_path / "né w").touch()  # a stray file in a clone of main must not narrow the selection
    assert ci.changes_since_base(tmp_path) == (["né w"], False)
    git("switch", "--create", "work")
    git("mv", "moved", "destination")
    git("commit", "--message=second")
    (tmp_path / "edited").write_text("again")
    expected = ["destination", "edited", "moved", "né w"]
    assert sorted(changes.changed_files(tmp_path)) == expected
    assert ci.changes_since_base(tmp_path) == (expected, True)
    git("switch", "--detach")
    git("update-ref", "refs/remotes/origin/main", "main")
    git("branch", "--delete", "main")
    assert sorted(changes.changed_files(tmp_path)) == expected
    assert ci.changes_since_base(tmp_path) == (expected, True)
