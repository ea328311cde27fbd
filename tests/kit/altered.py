"""``python -m tests.kit.altered ALTERATION MODULE ARGUMENT...``: run a patched server.

It serves tests of states that are too brief or too costly to reach on an unmodified server. The
patch is applied here, in the started process; the server has no flag for it.
"""

from __future__ import annotations

import os
import runpy
import signal
import sys
from collections.abc import Callable, Sequence
from typing import Any

from dqlite_py.cluster.promotion import LearnerPromoter
from dqlite_py.etcd.watch.hub import WatchHub
from dqlite_py.lib.system.disk import OsDisk

WATCHERS_BYTES = 4000  # four watchers
JOIN_ABANDONED_AFTER_S = 5.0


def altered(alteration: str, command: Sequence[str]) -> list[str]:
    """Wrap a server's command line ("PYTHON -m MODULE ...") so that it runs with ``alteration``."""
    python, option, *module = command
    return [python, option, __name__, alteration, *module]


def _leave_learners() -> None:
    async def promote_nobody(_: LearnerPromoter) -> None:
        return None

    LearnerPromoter.promote_ready_learners = promote_nobody  # type: ignore[method-assign]


def _hold_few_watchers() -> None:
    begin: Any = WatchHub.__init__

    def narrow(self: WatchHub, *arguments: Any, **more: Any) -> None:
        begin(self, *arguments, **more)
        self.max_watchers_bytes = WATCHERS_BYTES

    WatchHub.__init__ = narrow  # type: ignore[method-assign]


def _give_up_joins_soon() -> None:
    begin: Any = LearnerPromoter.__init__

    def impatient(self: LearnerPromoter, *arguments: Any, **more: Any) -> None:
        begin(self, *arguments, abandoned_after_s=JOIN_ABANDONED_AFTER_S, **more)

    LearnerPromoter.__init__ = impatient  # type: ignore[method-assign]


def _die_replacing() -> None:
    replace, left = OsDisk.rename, int(os.environ["FILES_REPLACED"])

    def die_at_last(self: OsDisk, source: str, target: str) -> None:
        nonlocal left
        if not left:
            os.kill(os.getpid(), signal.SIGKILL)
        left -= 1
        replace(self, source, target)

    OsDisk.rename = die_at_last  # type: ignore[method-assign]


ALTERATIONS: dict[str, Callable[[], None]] = {
    "leaves-learners": _leave_learners,  # the leader never promotes a learner automatically
    "few-watchers": _hold_few_watchers,  # a member accepts only four watchers
    "gives-up-joins-soon": _give_up_joins_soon,  # the leader waits only 5 s for a joining server
    "dies-replacing": _die_replacing,  # SIGKILL once FILES_REPLACED files have been replaced
}

if __name__ == "__main__":
    ALTERATIONS[sys.argv.pop(1)]()
    runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)
