"""The release check and ``make nightly`` together run every long test, and the workflows call them correctly."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
import yaml

from harness.toolchains import conda_programs
from tests.kit.requirements import require_program
from tests.run import checks, sampling

ROOT = Path(__file__).resolve().parents[2]
SEED = 1234567


@pytest.fixture(scope="module")
def release():
    return checks.release_checks(ROOT)


@pytest.fixture(scope="module")
def nightly():
    return checks.nightly_checks(ROOT, SEED)


@pytest.fixture(scope="module")
def long_tests(nightly):
    """The ids of all long tests, as pytest collects them with the variables and options of a night."""
    command = nightly[checks.OTHER_GROUP].command
    python = command[: command.index(sys.executable) + 1]
    options = ["--collect-only", "-q", "--long", f"--seed-offset={SEED}", "-m", "long"]
    output = subprocess.check_output([*python, "-m", "pytest", *options], cwd=ROOT, text=True)
    return re.findall(r"^tests/\S+\.py::.*", output, re.MULTILINE)


def words_of(check):
    """Return the words of a check's command. For a target, return those of its recipe."""
    if check.command[0] != "make":
        return check.command
    _, target, *assignments = check.command
    rules = (ROOT / "Makefile").read_text() + (ROOT / "tests/suites.mk").read_text()
    (recipe,) = re.findall(rf"^{target}:.*\n((?:\t.*\n)+)", rules, re.MULTILINE)
    for name, value in (assignment.split("=", 1) for assignment in assignments):
        recipe = recipe.replace(f"$({name})", value)
    return recipe.split()


def long_commands(planned):
    return [words for words in map(words_of, planned.values()) if "--long" in words]


def files_of(planned):
    patterns = [word for words in long_commands(planned) for word in words if word.startswith("tests/")]
    return sorted(str(path.relative_to(ROOT)) for pattern in patterns for path in ROOT.glob(pattern))


def test_every_long_test_belongs_to_the_release_check_or_to_the_night(long_tests, nightly):
    assert long_tests
    assert {test.partition("::")[0] for test in long_tests} <= set(files_of(nightly))
    options = {word.partition("=")[0] for words in long_commands(nightly) for word in words}
    assert not options & {"--seeds", "--no-nightly", "--level", "--deselect", "--ignore", "--ignore-glob", "-k"}


def test_both_commands_collect_each_test_file_once(release, nightly):
    files = sorted(str(path.relative_to(ROOT)) for path in (ROOT / "tests").rglob("test_*.py"))
    assert files_of(nightly) == files
    assert files_of(release) == [
        file for file in files if not file.startswith(("tests/scenarios/machines/", "tests/interop/outside/"))
    ]


def test_a_renamed_test_cannot_leave_the_release_check_unnoticed(long_tests):
    prefixes = (*sampling.NIGHTLY_ONLY, *sampling.REQUIRED_FOR_RELEASE)
    assert [prefix for prefix in prefixes if not any(test.startswith(prefix) for test in long_tests)] == []


def test_a_release_requires_the_upgrades_from_earlier_releases(long_tests, release):
    (with_k3s,) = (test for test in long_tests if "test_real_k3s.py::test_the_package_of_the_previous_" in test)
    upgrades = [with_k3s, *(test for test in long_tests if test.startswith("tests/upgrade/"))]
    assert not any(map(sampling.is_nightly_only, upgrades))
    assert "--allowed-skips=/dev/null" in words_of(release["k3s"])


@pytest.mark.parametrize("name", ["tests/sql", "sim", "jepsen", "diff", "noisy", "conformance-faults", "outside"])
def test_the_seed_of_a_night_reaches_each_sweep(nightly, name):
    assert any(word.endswith(f"={SEED}") for word in words_of(nightly[name]))


def test_jepsen_reuses_no_outcome_and_leaves_out_no_cell(release, nightly):
    for planned in (release, nightly):
        assert {"--no-resume", "--require-all"} <= set(words_of(planned["jepsen"]))


def test_the_id_that_repeats_a_failure_does_not_depend_on_the_variables_of_a_night(long_tests):
    assert [test for test in long_tests if str(SEED) in test] == []


def test_readers_of_markdown_are_found_through_imports_and_fixtures(tmp_path):
    readers = {
        "tests/pages.py": 'PAGE = "guide.md"',
        "tests/test_import.py": "from tests import (\n    other,\n    pages,\n)",
        "tests/guide/conftest.py": "from tests.pages import PAGE",
        "tests/guide/test_fixture.py": "",
    }
    (tmp_path / "tests/guide").mkdir(parents=True)
    for file, text in {**readers, "tests/test_plain.py": "from tests import other  # see guide.md"}.items():
        (tmp_path / file).write_text(text)
    assert checks.markdown_readers(tmp_path) == set(readers)


def matrix_of(workflow):
    (job,) = yaml.safe_load((ROOT / ".github/workflows" / workflow).read_text())["jobs"].values()
    return job["strategy"]["matrix"]


@pytest.mark.parametrize("workflow", ["ci.yml", "nightly.yml"])
def test_a_workflow_runs_on_the_oldest_and_the_newest_python(workflow):
    classifiers = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["classifiers"]
    versions = re.findall(r"Python :: (3\.\d+)", " ".join(classifiers))
    assert matrix_of(workflow)["python"] == [versions[0], versions[-1]]


def test_the_linters_accept_the_workflows_and_their_script(may_build):
    actionlint = shutil.which("actionlint") or conda_programs("actionlint", "1.7.12", build=may_build) / "actionlint"
    shellcheck = require_program("shellcheck", "shellcheck", also_in=[Path(sys.executable).parent])
    subprocess.run([actionlint, f"-shellcheck={shellcheck}", *ROOT.glob(".github/workflows/*.yml")], check=True)
    subprocess.run([shellcheck, ROOT / ".ci/raft-testdata"], check=True)


def test_the_nightly_workflow_names_existing_checks(nightly):
    assert set(matrix_of("nightly.yml")["check"]) <= set(nightly)
