"""Skipped tests are counted by requirement, and no test skips in a way that escapes the count."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent
MAY_SKIP_DIRECTLY = {"tests/kit/requirements.py", "tests/test_requirements.py"}
DIRECT_SKIP = re.compile(r"pytest\.(skip|xfail)\b|mark\.skip|importorskip|SkipTest|from pytest import.*\bskip\b")
SAMPLE_TESTS = """
import pytest
from tests.kit.requirements import not_applicable, program, require_program
from harness.toolchains import NotBuilt

@pytest.fixture(scope="module")
def tool():
    raise NotBuilt("go:tool", "not built")

@pytest.mark.requires(program("absent-program", "absent-package"))
def test_marker(tool): assert False
def test_call(): require_program("absent-program", "absent-package")
def test_fixture(tool): assert False
def test_cached_fixture(tool): assert False
def test_body(): raise NotBuilt("go:tool", "not built")
def test_parameters(): not_applicable("no meaning")
def test_present(): require_program("sh", "dash")
"""
SAMPLE_MODULE = """
from tests.kit.requirements import require_module
require_module("absent_module")
"""


def test_every_skip_goes_through_the_requirements_module() -> None:
    sources = {str(path.relative_to(ROOT)): path for path in (ROOT / "tests").rglob("*.py")}
    offenders = [
        name
        for name, path in sorted(sources.items())
        if name not in MAY_SKIP_DIRECTLY and DIRECT_SKIP.search(path.read_text())
    ]
    assert offenders == [], "use requires() or not_applicable() of tests/kit/requirements.py"


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("allowed", "exit_code"),
    [
        (None, 0),
        ("absent-program  # a reason\ngo:* python:absent_module", 0),
        ("absent-program  # python:absent_module\ngo:*", 1),
    ],
)
def test_a_run_counts_missing_requirements_and_fails_on_one_that_is_not_allowed(
    tmp_path: Path, allowed: str | None, exit_code: int
) -> None:
    (tmp_path / "test_sample.py").write_text(SAMPLE_TESTS)
    (tmp_path / "test_sample_module.py").write_text(SAMPLE_MODULE)
    command = [sys.executable, "-m", "pytest", "-p", "tests.conftest", "-p", "no:cacheprovider"]
    command += [f"--rootdir={tmp_path}", str(tmp_path)]
    if allowed is not None:
        (tmp_path / "allowed").write_text(allowed)
        command.append(f"--allowed-skips={tmp_path / 'allowed'}")
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == exit_code, result.stdout + result.stderr
    assert "1 passed, 7 skipped" in result.stdout
    assert re.findall(r"^ +(\d+)  (NOT ALLOWED: )?(\S+): ", result.stdout, re.MULTILINE) == [
        ("2", "", "absent-program"),
        ("3", "", "go:tool"),
        ("1", "NOT ALLOWED: " * exit_code, "python:absent_module"),
    ]
