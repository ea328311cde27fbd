"""The join requests that a member has recently refused, for its log and for `dqlite-py status`."""

from __future__ import annotations

import logging
from typing import Final

from dqlite_py.cluster.join_protocol import JoinResponse
from dqlite_py.lib.seams import Clock
from dqlite_py.pb.admin_pb2 import RefusedJoin

log = logging.getLogger(__name__)

REFUSAL_LIFETIME_S: Final = 60.0
MAX_REFUSALS: Final = 16
_MAX_TEXT_CHARACTERS: Final = 500


class RecentRefusals:
    """The latest refusal for each name. It ends when that server is admitted, or after a minute."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._refusals: dict[str, tuple[RefusedJoin, float]] = {}  # oldest first, each with its time

    def record(self, name: str, response: JoinResponse) -> JoinResponse:
        """Record the response to an authenticated server, and return it. A repeated refusal is logged once."""
        name, reason = name[:_MAX_TEXT_CHARACTERS], response.refusal[:_MAX_TEXT_CHARACTERS]
        refusal = RefusedJoin(name=name, reason=reason, is_temporary=response.retry)
        if reason and refusal not in self.current():
            level = logging.INFO if response.retry else logging.WARNING
            log.log(level, "a server cannot join", extra={"joiner": name, "reason": reason})
        self._refusals.pop(name, None)
        if reason:
            self._refusals[name] = refusal, self._clock.now_s()
        if len(self._refusals) > MAX_REFUSALS:
            del self._refusals[next(iter(self._refusals))]
        return response

    def current(self) -> list[RefusedJoin]:
        """Return the refusals that have not ended, oldest first."""
        oldest_s = self._clock.now_s() - REFUSAL_LIFETIME_S
        return [refusal for refusal, at_s in self._refusals.values() if at_s > oldest_s]
