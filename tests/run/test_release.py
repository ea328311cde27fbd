"""``make release-check`` and ``make nightly`` report each result, and resume."""

from __future__ import annotations

import re
import subprocess

import pytest

from tests.run import nightly, release
from tests.run.checks import Check


@pytest.fixture
def checkout(tmp_path):
    subprocess.run(["git", "init", "--quiet"], cwd=tmp_path, check=True)
    (tmp_path / ".gitignore").write_text("build/\n")
    return tmp_path


def checks(**commands):
    """Return checks that note their name in build/started before they run a shell command."""
    return {name: Check(["sh", "-c", f"echo {name} >>build/started; {command}"]) for name, command in commands.items()}


def started(checkout):
    return (checkout / "build/started").read_text().split()


def verdicts(capsys):
    return dict(re.findall(r"^\| (\w) +\| (\w+(?: \w+)?) ", capsys.readouterr().out, re.MULTILINE))


def test_a_failure_stops_no_other_check_and_only_it_is_repeated(checkout, capsys):
    planned = checks(a="true", b="echo the cause; test -e build/mended", c="true")
    assert release.main(checkout, planned, []) == 1
    assert verdicts(capsys) == {"a": "passed", "b": "FAILED", "c": "passed"}
    assert (checkout / "build/release-check/b.log").read_text().splitlines()[1:] == ["the cause"]
    (checkout / "build/mended").touch()
    assert release.main(checkout, planned, []) == 0
    assert started(checkout) == ["a", "b", "c", "b"]


def test_a_failed_group_keeps_its_passed_files_and_its_log_until_the_sources_change(checkout):
    script = "echo file >>${1#--passed=}; wc -l <${1#--passed=}; false"
    planned = {"a": Check(["sh", "-c", script, "sh"], lists_passed_files=True)}
    log = checkout / "build/release-check/a.log"
    assert [release.main(checkout, planned, []) for _ in range(2)] == [1, 1]
    assert log.read_text().splitlines()[1::2] == ["1", "2"]
    (checkout / "module.py").touch()
    assert release.main(checkout, planned, []) == 1
    assert log.read_text().splitlines()[1:] == ["1"]


def test_an_interrupted_run_resumes_with_the_interrupted_check(checkout, capsys):
    planned = checks(a="true", b="test -e build/resumed || { sleep 0.2; kill -INT $PPID; }", c="true")
    assert release.main(checkout, planned, []) == 130
    assert verdicts(capsys) == {"a": "passed", "b": "not run", "c": "not run"}
    (checkout / "build/resumed").touch()
    assert release.main(checkout, planned, []) == 0
    assert started(checkout) == ["a", "b", "b", "c"]


def test_a_changed_source_voids_the_results_but_a_new_report_does_not(checkout, capsys):
    planned = checks(a="mkdir -p bench/results; date >bench/results/report.md")
    assert release.main(checkout, planned, []) == 0
    assert release.main(checkout, planned, ["--status"]) == 0
    (checkout / "module.py").touch()
    assert release.main(checkout, planned, ["--status"]) == 1
    assert verdicts(capsys) == {"a": "not run"}
    assert started(checkout) == ["a"]


def test_a_check_during_which_the_sources_change_does_not_pass(checkout, capsys):
    planned = checks(a="touch module.py", b="true")
    assert release.main(checkout, planned, []) == 1
    assert verdicts(capsys) == {"a": "not run", "b": "passed"}
    assert release.main(checkout, checks(c="touch other.py"), []) == 1
    assert "git status" in capsys.readouterr().out


def test_a_directory_without_git_is_refused(tmp_path, capsys):
    with pytest.raises(SystemExit, match="2"):
        release.main(tmp_path, checks(a="true"), [])
    assert str(tmp_path) in capsys.readouterr().err


def test_checks_can_be_selected_by_name(checkout, capsys):
    planned = checks(a="true", b="false")
    assert release.main(checkout, planned, ["a/"]) == 0
    assert verdicts(capsys) == {"a": "passed", "b": "not run"}
    with pytest.raises(SystemExit, match="2"):
        release.main(checkout, planned, ["a", "misspelled"])


def test_changed_markdown_voids_only_the_checks_that_read_it(checkout, capsys):
    planned = {"a": Check(["true"], reads_markdown=False), "b": Check(["true"])}
    assert release.main(checkout, planned, []) == 0
    for file, verdict in (("guide.md", "passed"), ("module.py", "not run")):
        (checkout / file).touch()
        assert release.main(checkout, planned, ["--status"]) == 1
        assert verdicts(capsys) == {"a": verdict, "b": "not run"}


def test_each_night_has_a_new_seed_with_which_it_resumes(checkout, capsys):
    def planned(seed):
        return checks(a=f"echo {seed} >>build/started", b="false")

    assert [nightly.main(checkout, planned, []) for _ in range(2)] == [1, 1]
    first, second = re.findall(r"SEED=(\d+)", capsys.readouterr().out)
    assert nightly.main(checkout, planned, [f"--seed={first}"]) == 1
    assert started(checkout) == ["a", first, "b", "a", second, "b", "b"]
    with pytest.raises(SystemExit, match="2"):
        nightly.main(checkout, planned, ["--status"])
