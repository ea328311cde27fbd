"""Attacks on the client port are stopped or contained, and other clients are still served.

``python -m tests.scenarios.abuse.table`` measures their cost in latency and memory.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from harness.processes import ServerProcess
from tests.scenarios.abuse.attacks import ATTACKS, UNDER_TLS
from tests.scenarios.abuse.victim import Bystander, run_attack, victim_server

pytestmark = [pytest.mark.process, pytest.mark.dqlite_only]

SECONDS = 0.7
QUICK = ("rapid_reset", "continuation_flood", "settings_flood", "header_bomb", "ping_flood")
CALM = "GOAWAY ENHANCE_YOUR_CALM"
THROWN_OUT = (CALM, "closed")  # "closed": unread input made the kernel drop the GOAWAY
# The expected outcome of the attacker's first connection. Attacks not listed may stay connected.
ENDS = {
    "rapid_reset": THROWN_OUT,
    "made_resets": THROWN_OUT,
    "continuation_flood": THROWN_OUT,
    "empty_continuation_flood": THROWN_OUT,
    "settings_flood": THROWN_OUT,
    "ping_flood": THROWN_OUT,
    "empty_data_flood": THROWN_OUT,
    "window_update_flood": THROWN_OUT,
    "priority_flood": THROWN_OUT,
    "header_bomb": (*THROWN_OUT, "GOAWAY COMPRESSION_ERROR"),
}
GROWTH_MB = 350.0  # 128 MiB of that are unread responses


@pytest.fixture(scope="module")
def in_the_clear(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[ServerProcess, Bystander]]:
    with victim_server(tmp_path_factory.mktemp("abuse"), tls=False) as pair:
        yield pair


@pytest.fixture(scope="module")
def under_tls(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[ServerProcess, Bystander]]:
    with victim_server(tmp_path_factory.mktemp("abuse"), tls=True) as pair:
        yield pair


@pytest.mark.parametrize(
    "attack", [attack if attack in QUICK else pytest.param(attack, marks=pytest.mark.long) for attack in ATTACKS]
)
def test_an_attack_does_not_harm_other_clients(attack: str, request: pytest.FixtureRequest) -> None:
    name = "under_tls" if attack in UNDER_TLS else "in_the_clear"
    server, bystander = request.getfixturevalue(name)
    result = run_attack(attack, server, bystander, SECONDS, calm_s=0.1)
    assert result.alive
    assert result.during.failures == []
    assert max(result.during.rss_mb) - result.before.rss_mb[0] < GROWTH_MB
    if attack in ENDS:
        assert result.outcome.first in ENDS[attack], result.outcome
    bystander.once(0)
    assert b"Traceback" not in server.log()
