"""The runner runs each quick test at exactly one level, and never passes a broken run."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.run import ci, durations, shards
from tests.run.__main__ import main, summary
from tests.run.events import Event

ROOT = Path(__file__).resolve().parents[2]
LEVELS = """
import pytest

def test_in_process(): pass
@pytest.mark.extended
def test_slow(): pass
@pytest.mark.process
def test_server(): pass
@pytest.mark.process
@pytest.mark.core
def test_core_server(): pass
@pytest.mark.core
@pytest.mark.long
def test_long(): assert False
@pytest.mark.parametrize("seed", [pytest.param(9, marks=pytest.mark.long), 0, 1])
@pytest.mark.parametrize("kind", "ab")
def test_random(kind, seed): pass
@pytest.mark.sampled
@pytest.mark.parametrize("case", "xy")
def test_cases(case): pass
@pytest.mark.sampled("ci")
@pytest.mark.parametrize("seed", [0, 1])
@pytest.mark.parametrize("case", "xy")
def test_costly_cases(case, seed): pass
@pytest.mark.ci
@pytest.mark.process
def test_ci_server(): pass
@pytest.mark.ci
class TestCostly:
    @pytest.mark.parametrize("seed", [0, 1])
    def test_costly(self, seed): pass
    @pytest.mark.core
    def test_basic(self): pass
    @pytest.mark.process
    def test_costly_server(self): pass
"""
CORE = {"cases[x]", "costly_cases[x-0]", "basic", "in_process", "core_server", "random[a-0]", "random[b-0]"}
CI = {"costly_cases[y-0]", "ci_server", "costly[0]"}
EXTENDED = {"cases[y]", "slow", "server", "random[a-1]", "random[b-1]"}
EXTENDED |= {"costly_cases[x-1]", "costly_cases[y-1]", "costly[1]", "costly_server"}
QUICK = CORE | CI | EXTENDED
SEEDS = """
import pytest

@pytest.mark.regression_seeds(4)
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 6))])
@pytest.mark.parametrize("kind", "ab")
def test_random(kind, seed):
    with open(kind, "a") as file:
        print(seed, file=file)
"""
SAMPLING = ("-p", "tests.run.sampling", "--long")
PASSING = "def test_passing(): pass"
FAILING = "def test_wrong(): assert False\ndef test_right(): pass"
SKIPPING = """
from tests.kit.requirements import not_applicable
def test_skipped(): not_applicable("a sample")
def test_right(): pass
"""
FAILING_SESSION = "import pytest\n@pytest.fixture(scope='session')\ndef f(): yield; 1 / 0\ndef test_user(f): pass"


@pytest.fixture
def run(tmp_path, monkeypatch):
    """A function that runs each of its modules in a process of its own, or all in one."""
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")

    def run_modules(*modules, options=(), together=False):
        for number, text in enumerate(modules):
            (tmp_path / f"test_{number}.py").write_text(text)
        files = [f"test_{number}.py" for number in range(len(modules))]
        groups = [files] if together else [[file] for file in files]
        return shards.run(tmp_path, groups, ["-p", "tests.run.levels", "-p", "tests.run.events", *options])

    return run_modules


def names(result, outcome):
    return {event.node_id.partition("::test_")[2] for event in result.events if event.outcome == outcome}


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (["--level=core"], CORE),
        (["--level=ci"], CI),
        (["--level=core", "--level=ci"], CORE | CI),
        (["--level=extended"], EXTENDED),
        ([], QUICK),
        (["--level=core", "--whole=test_0.py"], QUICK),
        (["--level=core", "--level=ci", "--no-core"], CI),
        (["--level=core", "--level=ci", "--no-core", "--whole=test_0.py"], CI | EXTENDED),
    ],
)
def test_a_level_deselects_the_other_tests_and_skips_none(run, options, expected):
    result = run(LEVELS, options=options)
    assert result.is_success
    assert names(result, "passed") == expected
    assert names(result, "deselected") == (QUICK | {"long", "random[a-9]", "random[b-9]"}) - expected
    assert names(result, "skipped") == set()


@pytest.mark.parametrize(
    ("options", "expected"),
    [([], "0 1 2 3 4 5"), (["--seeds=2"], "0 1 2 4"), (["--seed-offset=100"], "0 101 102 103 4 105")],
)
def test_long_seeds_are_sampled_or_shifted_unless_they_found_a_defect(run, tmp_path, options, expected):
    assert run(SEEDS, options=[*SAMPLING, *options]).is_success
    assert [(tmp_path / kind).read_text().split() for kind in "ab"] == [expected.split()] * 2


def test_a_failure_with_a_shifted_seed_prints_how_to_repeat_it(run, capsys):
    assert not run(SEEDS + "    assert seed != 102", options=[*SAMPLING, "--seed-offset=100"]).is_success
    assert "--seed-offset=100 'test_0.py::test_random[a-2]'" in capsys.readouterr().out


def test_recording_one_level_keeps_the_others_and_drops_deleted_files(tmp_path):
    record, file = tmp_path / "durations.csv", "tests/run/test_runner.py"
    durations.save([Event(name, "passed", "core", 1.0) for name in (file, "tests/test_deleted.py")], record)
    durations.save([Event(file, "passed", level, 7.0) for level in ("core", "long")], record, ["long"])
    assert durations.load(record) == {file: {"core": durations.Cost(1, 1.0), "long": durations.Cost(1, 7.0)}}


def test_the_report_lists_the_tests_that_ran_with_the_slowest_first(tmp_path):
    events = [Event("a", "passed", "core", 0.5), Event("b", "deselected", "long"), Event("c", "failed", "ci", 12.0)]
    durations.save_report(events, report := tmp_path / "build/report.csv")
    assert report.read_text().split() == ["seconds,level,outcome,test", "12.00,ci,failed,c", "0.50,core,passed,a"]


def test_a_sample_with_an_unknown_level_is_refused(run, capsys):
    assert not run(LEVELS.replace('sampled("ci")', 'sampled("cii")')).is_success
    assert "cii" in capsys.readouterr().out


@pytest.mark.usefixtures("run")
def test_naming_only_a_long_test_fails_and_names_the_option(tmp_path):
    (tmp_path / "test_levels.py").write_text(LEVELS)
    command = [sys.executable, "-m", "pytest", "-q", "-p", "tests.run.levels", "test_levels.py::test_long"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == pytest.ExitCode.NO_TESTS_COLLECTED
    assert "--long" in done.stdout


@pytest.mark.parametrize(
    ("module", "printed"),
    [
        ("def test_wrong(): assert 1 == 2", "assert 1 == 2"),
        ("raise RuntimeError('at import')", "at import"),
        ("import os\ndef test_crash(): os._exit(7)", "code 7"),
        ("import os\ndef test_early_exit(): os._exit(0)", "before the end"),
        ("import pytest\n@pytest.fixture\ndef f(): yield; 1 / 0\ndef test_teardown(f): pass", "ZeroDivisionError"),
    ],
)
def test_a_failure_in_one_process_fails_the_run_and_is_printed(run, capsys, module, printed):
    result = run(PASSING, module)
    assert not result.is_success
    assert names(result, "passed") == {"passing"}
    assert result.passed_files == {"test_0.py"}
    assert printed in capsys.readouterr().out


@pytest.mark.parametrize(
    ("second", "last", "options", "passed"),
    [
        (FAILING, PASSING, [], {"test_0.py", "test_2.py"}),
        (FAILING, SKIPPING, [], {"test_0.py"}),
        (FAILING, PASSING, ["--exitfirst"], set()),
        (FAILING, "import os\ndef test_crash(): os._exit(1)", [], set()),
        (FAILING, "def test_interrupted(): raise KeyboardInterrupt", [], set()),
        (FAILING_SESSION, PASSING, [], set()),
    ],
)
def test_a_file_needs_no_repetition_only_if_it_cannot_have_caused_the_failure(run, second, last, options, passed):
    result = run(PASSING, second, last, options=options, together=True)
    assert (result.is_success, result.passed_files) == (False, passed)


def test_the_runner_skips_the_files_that_have_passed_and_adds_to_their_list(tmp_path, monkeypatch):
    files, listing, started = ["tests/run/test_checks.py", "tests/run/test_release.py"], tmp_path / "passed", []

    def pass_only_the_first_file(_root, groups, _options):
        started.append(selected := sorted(file for group in groups for file in group))
        return shards.Result([Event(selected[0], "passed")], is_success=False, passed_files=frozenset(selected[:1]))

    monkeypatch.setattr(shards, "run", pass_only_the_first_file)
    monkeypatch.setattr(sys, "argv", ["run", f"--passed={listing}", *(str(ROOT / file) for file in files)])
    assert [main(), main()] == [1, 1]
    assert (started, listing.read_text().split()) == ([files, files[1:]], files)


def run_ci_script(directory, failing_target=""):
    """Run .ci/run with a `make` that only records its arguments. Return its exit code, and these arguments."""
    (directory / ".ci").mkdir()
    (directory / ".ci/run").write_text((ROOT / ".ci/run").read_text())
    for name in ("tools", "raft-testdata"):
        (directory / ".ci" / name).touch()
    (directory / "make").write_text(f'#!/bin/sh\necho "$*" >>calls\n[ "$1" != "{failing_target}" ]\n')
    (directory / "make").chmod(0o755)
    environment = {"PATH": f"{directory}:{os.environ['PATH']}"}
    code = subprocess.run(["sh", ".ci/run"], cwd=directory, env=environment, check=False).returncode
    return code, [
        shlex.split(line.replace("TEST_OPTIONS=", "")) for line in (directory / "calls").read_text().splitlines()
    ]


@pytest.mark.parametrize(("failing_target", "code"), [("", 0), ("test", 1), ("test-all", 1)])
def test_ci_runs_make_test_and_then_the_other_levels_and_fails_if_either_does(tmp_path, failing_target, code):
    skips = "--allowed-skips=.ci/allowed-skips"
    calls = [["libraries"], ["lint"], ["test", skips], ["test-all", "--ci", "--no-core", skips]]
    assert run_ci_script(tmp_path, failing_target) == (code, calls)


def test_a_run_without_the_core_level_has_the_same_files_and_options_otherwise(monkeypatch):
    started = []

    def record(_root, groups, options):
        started.append(({file for group in groups for file in group}, set(options)))
        return shards.Result([Event("a.py::a", "passed")], is_success=True, passed_files=frozenset())

    monkeypatch.setattr(shards, "run", record)
    monkeypatch.setattr(ci, "changes_since_base", lambda _root: ([], False))
    for more in ([], ["--no-core"]):
        monkeypatch.setattr(sys, "argv", ["run", "--ci", "--allowed-skips=FILE", *more])
        assert main() == 0
    (files, options), without_core = started
    assert "--allowed-skips=FILE" in options
    assert without_core == (files, {*options, "--no-core"})


def test_the_first_failure_stops_the_other_processes_on_request(run):
    waiting = """
import time
def test_waiting(request):
    for _ in range(6000):
        if request.config.option.events.with_name("stop").exists():
            return
        time.sleep(0.02)
def test_later(): pass
"""
    result = run(waiting, "def test_wrong(): assert False", options=["--exitfirst"])
    assert not result.is_success
    assert (names(result, "passed"), names(result, "failed")) == ({"waiting"}, {"wrong"})


def test_the_summary_counts_the_quick_tests_that_did_not_run(tmp_path):
    record = tmp_path / "durations.csv"
    recorded = [Event("other.py::a", "passed", level, 1.0) for level in ("core", "extended", "core")]
    durations.save([*recorded, Event("other.py::b", "deselected", "long")], record)
    events = [Event("a.py::a", "deselected", level) for level in ("extended", "long")]
    assert "about 4 quick tests" in summary(events, ["other.py"], durations.load(record), 1.0)
    assert durations.expected_s(durations.load(record), "other.py", ["core"]) == 2.0 + durations.COLLECTION_S


def test_files_are_distributed_once_each_and_evenly():
    duration_s_by_file = {f"tests/{number % 7}/test_{number}.py": float(number) for number in range(50)}
    groups = durations.distribute(duration_s_by_file, 4)
    assert sorted(file for group in groups for file in group) == sorted(duration_s_by_file)
    totals_s = [sum(map(duration_s_by_file.get, group)) for group in groups]
    assert len(totals_s) == 4
    assert max(totals_s) - min(totals_s) <= 2
    assert durations.distribute({"tests/test_only.py": 1.0}, 4) == [["tests/test_only.py"]]
