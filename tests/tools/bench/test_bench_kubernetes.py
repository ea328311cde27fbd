"""Kubernetes' load: the checker of its histories, its report, and a short run."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from bench import kubernetes
from bench.__main__ import build_parser
from bench.failures import CannotMeasure, Violation
from bench.kubernetes import Plan, markdown, measure_round, summarize
from bench.kubernetes_cluster import Objects, generator_program
from bench.kubernetes_history import History, HistoryChecker
from harness.products import Dqlite

PODS, NODES = "/registry/pods/", "/registry/nodes/"
POD, NODE = PODS + "default/a", NODES + "b"


def valid_history() -> History:
    """Return a history in which the writes were acknowledged out of order."""
    return {
        "seconds": 0.5,
        "writes": [
            {"key": NODE, "version": [3, 33], "sent_ms": 1.0, "done_ms": 2.0},
            {"key": POD, "version": [2, 22], "sent_ms": 0.0, "done_ms": 3.0},
            {"key": POD, "version": [4, 44], "sent_ms": 3.0, "done_ms": 8.0},
        ],
        "events": [
            {"watch": PODS, "key": POD, "version": [2, 22], "previous": [0, 0], "received_ms": 4.0},
            {"watch": PODS, "key": POD, "version": [4, 44], "previous": [2, 22], "received_ms": 10.0},
            {"watch": NODES, "key": NODE, "version": [3, 33], "previous": [0, 0], "received_ms": 11.0},
        ],
        "reads": [{"key": POD, "version": [4, 44], "expected": [4, 44]}],
        "expired_leases": ["/registry/masterleases/0"] * 2,
    }


def test_a_valid_history_is_accepted_and_counted() -> None:
    checker = HistoryChecker()
    checker.check(valid_history())
    checker.check_list({POD: [4, 44], NODE: [3, 33]})
    assert (checker.revision, checker.writes, checker.reads, len(checker.expired_leases)) == (4, 3, 1, 1)


DEFECTS: dict[str, tuple[Callable[[History], object], str]] = {
    "skipped event": (lambda history: history["events"].pop(0), "wrong event"),
    "silent watch": (lambda history: history["events"].pop(), "wrong event"),
    "repeated event": (lambda history: history["events"].append(history["events"][1]), "wrong event"),
    "reordered events": (lambda history: history["events"].reverse(), "wrong event"),
    "other watch": (lambda history: history["events"][2].update(watch=PODS), "wrong event"),
    "other value": (lambda history: history["events"][1].update(version=[4, 45]), "wrong event"),
    "other previous value": (lambda history: history["events"][1].update(previous=[2, 23]), "wrong event"),
    "stale read": (lambda history: history["reads"][0].update(version=[2, 22]), "stale read"),
    "reused revision": (lambda history: history["writes"][0].update(version=[2, 33]), "reused revision"),
}


@pytest.mark.parametrize("defect", DEFECTS)
def test_a_defect_in_a_history_is_a_violation(defect: str) -> None:
    (damage, message), history = DEFECTS[defect], valid_history()
    damage(history)
    with pytest.raises(Violation, match=message):
        HistoryChecker().check(history)


def test_an_event_that_repeats_after_its_load_is_a_violation() -> None:
    checker = HistoryChecker()
    checker.check(valid_history())
    with pytest.raises(Violation, match="wrong event"):
        checker.check({"events": valid_history()["events"][-1:]})


@pytest.mark.parametrize("listed", [{}, {POD: [4, 44]}, {POD: [2, 22], NODE: [3, 33]}])
def test_a_missing_or_old_final_value_is_a_violation(listed: dict[str, list[int]]) -> None:
    checker = HistoryChecker()
    checker.check(valid_history())
    with pytest.raises(Violation, match="lost write"):
        checker.check_list(listed)


def test_latencies_count_from_the_sending_of_an_update() -> None:
    sample = summarize([valid_history()])
    assert [sample[name] for name in ("per_s", "min_ms", "p50_ms", "p99_ms")] == [6.0, 1.0, 3.0, 5.0]
    assert [sample[name] for name in ("watch_p50_ms", "watch_p99_ms")] == [7.0, 10.0]
    with pytest.raises(CannotMeasure):
        summarize([{"seconds": 1.0}])


def test_the_report_has_ratios_of_matching_rounds_and_shows_a_failed_round() -> None:
    def rounds(*rates: float) -> list[dict[str, Any]]:
        return [{"16": {"per_s": rate}} if rate else {} for rate in rates]

    results = dict.fromkeys(("when", "command", "machine", "settings"), "") | {
        "titles": {"dqlite": "ours", "etcd-newer": "etcd"},
        "kubernetes": {"dqlite": rounds(0, 3000), "etcd-newer": rounds(1000, 2000)},
        "failed": ["stale read"],
    }
    text = markdown(results)
    assert "| Updates/s | 16 | 3,000 (1 of 2 failed) | 1,500 (1,000 to 2,000) | 1.50 |" in text
    assert text.endswith("- stale read\n")


def test_a_round_fails_if_a_member_has_exited(monkeypatch: pytest.MonkeyPatch) -> None:
    """etcd's client avoids a member that is down, so all requests may have succeeded."""
    cluster = Mock(members=[Mock(running=True), Mock(running=False, log=lambda: b"out of memory")])
    monkeypatch.setattr(kubernetes, "generator_program", Mock())
    monkeypatch.setattr(kubernetes, "tls_cluster", lambda _: nullcontext(cluster))
    monkeypatch.setattr(kubernetes, "load_generator", lambda *_: nullcontext(Mock()))
    monkeypatch.setattr(kubernetes, "measure_load", lambda *_: {"per_s": 1000})
    results: dict[str, Any] = {}
    with pytest.raises(CannotMeasure, match="out of memory"):
        measure_round(Dqlite(), Plan([1], 1.0), results, print)
    assert results["kubernetes"]["dqlite"] == [{}]


class DqliteWithLongElectionTimeout(Dqlite):
    """Prevents elections on a busy machine, because the generator does not retry a request."""

    def command(self, *arguments: Any) -> list[str]:
        return [*super().command(*arguments), "--election-timeout=20000"]


@pytest.mark.process
def test_three_members_with_mutual_tls_pass_the_checks(may_build: bool) -> None:
    generator_program(build=may_build)
    results: dict[str, Any] = {}
    measure_round(DqliteWithLongElectionTimeout(), Plan([16], 0.1, Objects(number=32)), results, print)
    assert results["kubernetes"]["dqlite"][0]["16"]["updates"] > 0


@pytest.mark.long
@pytest.mark.process
@pytest.mark.timeout(900)
@pytest.mark.parametrize("command", ["kubernetes --bytes=30000 --objects=64", "run --only=kubernetes"])
def test_the_commands_compare_all_products(command: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    generator_program(build=True)
    arguments = build_parser().parse_args([*command.split(), "--rounds=1", "--seconds=0.3", f"--out={tmp_path}"])
    assert arguments.command(arguments) == 0
    report = capsys.readouterr().out
    assert "| Updates/s | 1 |" in report
    assert "failed" not in report
