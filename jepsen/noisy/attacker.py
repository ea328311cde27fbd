"""A process of hostile users during one phase. Killing it closes all their connections.

It connects, waits for the suite's first message, and then attacks. It responds to every message
with a tally for each attack: the outcomes so far, and the duration of the longest request.
"""

from __future__ import annotations

import os
import re
import threading
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from random import Random
from typing import Any

from harness.etcd_client import Login
from jepsen.noisy import floods, phases, sessions
from jepsen.noisy.accounts import GUEST, LONG_CALLERS, PASSWORD, READER, TIMEOUT_S, WRITERS, etcd_client
from jepsen.noisy.child import messages, respond
from jepsen.noisy.pressure import UNDELIVERED
from jepsen.noisy.senders import SENDERS, Send, Target

NICENESS = 5
"""At a lower priority, the servers' busy threads starve the attackers and ease the attack."""
PAUSE_S = 0.02
OUTCOME_CHARACTERS = 140
QUANTITY = re.compile(r"\d[\d,.]*(?= ?(?:[KMG]?i?B|bytes|s)\b)")


class RequestLoop:
    """A thread that repeats one request, and counts the outcomes."""

    def __init__(self, name: str, send: Send, started: threading.Event) -> None:
        self.name = name
        self.outcomes: Counter[str] = Counter()
        self.thread = threading.Thread(target=self._repeat, args=(send, started), daemon=True)
        self._longest_s = 0.0
        self._sent_s: float | None = None
        self.thread.start()

    @property
    def longest_s(self) -> float:
        """The duration of the longest request, including the one in flight."""
        sent_s = self._sent_s
        return max(self._longest_s, 0.0 if sent_s is None else time.monotonic() - sent_s)

    def _repeat(self, send: Send, started: threading.Event) -> None:
        started.wait()
        while True:
            self._sent_s = time.monotonic()
            outcome = send()
            if not UNDELIVERED.search(outcome):
                self._longest_s = self.longest_s
            self._sent_s = None
            self.outcomes[QUANTITY.sub("N", outcome)[:OUTCOME_CHARACTERS]] += 1
            time.sleep(PAUSE_S)


def statement_senders(phase: str, addresses: Sequence[str], random: Random) -> Iterator[tuple[str, Send]]:
    """Yield a named sender for each attack, transport and member; users take turns."""
    with closing(etcd_client(addresses[0])) as client:
        users = (*WRITERS, *LONG_CALLERS, READER, GUEST)
        tokens = {user: client.log_in(Login(user, PASSWORD), TIMEOUT_S) for user in users}
    for attack in phases.attacks(phase):
        turn = random.randrange(len(attack.users))
        for transport in attack.transports:
            for number, address in enumerate(addresses, turn := turn + 1):
                user = attack.users[number % len(attack.users)]
                send = SENDERS[transport](attack, Target(address, user, tokens[user]))
                yield f"{attack.name} over {transport}", send


def senders(phase: str, addresses: Sequence[str], random: Random) -> list[tuple[str, Send]]:
    """Return the named senders of a flood or of sessions, or else those of a phase's statements."""
    if phase == phases.CONNECTIONS:
        members = len(addresses)
        return [each for host in addresses for each in floods.connection_floods(host, members)]
    if phase == phases.LOGINS:
        return [each for address in addresses for each in floods.login_floods(address)]
    if phase in phases.SESSION_PHASES:
        return [each for address in addresses for each in sessions.session_senders(phase, address)]
    return list(statement_senders(phase, addresses, random))


def tallies(running: Sequence[RequestLoop]) -> dict[str, Any]:
    """Return the totals of the lanes by name; raises RuntimeError if a lane has crashed."""
    totals: dict[str, Any] = {}
    for lane in running:
        if not lane.thread.is_alive():
            raise RuntimeError(f"the sender of '{lane.name}' crashed")
        total = totals.setdefault(lane.name, {"outcomes": Counter(), "longest_s": 0.0})
        total["outcomes"].update(dict(lane.outcomes))
        total["longest_s"] = round(max(total["longest_s"], lane.longest_s), 2)
    return totals


def main(config: Mapping[str, Any]) -> None:
    """Attack until the process is killed or its input ends."""
    random = Random(config["seed"])
    named = senders(config["phase"], config["addresses"], random)
    random.shuffle(named)
    os.nice(NICENESS)
    started = threading.Event()
    prepared = [RequestLoop(name, send, started) for name, send in named]
    respond()
    next(messages())
    started.set()
    respond()
    for _ in messages():
        respond(tallies(prepared))


if __name__ == "__main__":
    main(next(messages()))
