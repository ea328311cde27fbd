"""The installer's lines of progress, and the next step that it prints."""

from __future__ import annotations

import threading
from dataclasses import replace

import pytest

from dqlite_py.admin.installer import messages, steps
from dqlite_py.admin.installer.checks import check
from dqlite_py.admin.installer.facts import Cluster
from dqlite_py.admin.installer.k3s.configuration import Datastore
from tests.admin.installer.situations import JOIN, TOKEN, Situation, k3s_with, member

FOUNDER = member("--cluster-init", has_k3s=True)
RUNNING = k3s_with(stored_token="secret")


def test_a_step_reports_its_progress_until_it_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    lines, reports = [], threading.Semaphore(0)
    monkeypatch.setattr(steps, "PROGRESS_INTERVAL_S", 0.01)
    monkeypatch.setattr(steps, "make_durable", lambda: None)
    monkeypatch.setattr(steps, "say", lambda text: (lines.append(text), reports.release()))
    threads = threading.active_count()
    steps.carry_out(
        [steps.Step("start k3s", lambda: [reports.acquire(timeout=60) for _ in range(3)])], is_dry_run=False
    )
    assert sum("start k3s" in line for line in lines) >= 3
    assert threading.active_count() <= threads


@pytest.mark.parametrize(
    ("situation", "last_word"),
    [
        (Situation("--k3s --cluster-init"), TOKEN),
        (Situation(f"--k3s {JOIN}", cluster=Cluster(member_addresses=("10.0.0.1",))), TOKEN),
        (Situation(f"--k3s {JOIN}", cluster=Cluster(member_addresses=("10.0.0.1", "10.0.0.3"))), ""),
        (Situation("--k3s --cluster-init", service=FOUNDER), TOKEN),  # k3s had failed to start
        (Situation("--k3s --cluster-init", service=FOUNDER, k3s=RUNNING), ""),
        (Situation("", service=FOUNDER, k3s=RUNNING), ""),
        (Situation("--k3s --cluster-init --migrate", k3s=replace(RUNNING, own_data=Datastore.SQLITE)), TOKEN),
        (Situation("--k3s --cluster-init --migrate", k3s=replace(RUNNING, own_data=Datastore.ETCD)), "--migrate"),
    ],
)
def test_a_join_command_is_printed_last_and_only_if_a_join_is_the_next_step(
    situation: Situation, last_word: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(messages, "join_token", lambda _: TOKEN)
    messages.say_what_next(facts := situation.facts(), check(facts).settings)
    words = capsys.readouterr().out.split()
    assert (TOKEN in words, "--server" in words) == (bool(last_word),) * 2
    assert last_word in ("", words[-1])
