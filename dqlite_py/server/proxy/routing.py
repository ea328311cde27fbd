"""The proxy's decisions: which member gets k3s's connections, and when they leave one. All functions are pure."""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum
from typing import Final, NamedTuple

SILENCE_S: Final = 0.6  # a member without a report for this long counts as unable to serve
MAX_BUSY_S: Final = 3.0  # a silent member keeps its connections for up to this long while it is seen to work
BUSY_CPU_SHARE: Final = 0.1  # a member that gets less is starved, as in its own diagnosis
CPU_SAMPLE_S: Final = 0.15  # longer than a period of the kernel's CPU limit, and shorter than the confirmations
# Another machine's garbage collection shows no work, and takes longer with each connection, as does a move.
SILENCE_PER_RELAY_S: Final = 0.001
# Members learn the result of an election at slightly different times. These reports span at least 0.4 s.
CONFIRMATIONS: Final = 5
MIN_RETURN_DELAY_S: Final = 10.0
MAX_RETURN_DELAY_S: Final = 160.0
RECOVERED_AFTER_S: Final = 300.0  # this long after the last return, the delay is the minimum again
DRAIN_QUIET_S: Final = 3.0  # less than the interval of Kubernetes' progress notifications
DRAIN_TIMEOUT_S: Final = 15.0
MAX_DRAINING: Final = 100  # at a time, because each costs the next member a TLS handshake


class State(Enum):
    """The result of a member's report, or of the attempt to get one."""

    READY = "ready"
    UNREADY = "unready"
    UNREACHABLE = "unreachable"
    STRANGER = "stranger"  # a server of another cluster has the member's address


class Health(NamedTuple):
    """The recent reports of one member. The default describes a member that has sent none."""

    state: State = State.UNREACHABLE
    since_s: float = 0.0  # when the member last became able or unable to serve
    ready_at_s: tuple[float, ...] = ()  # the last reports, as far back as all of them were READY
    worked_at_s: float = 0.0  # until when the member is known or presumed to have worked since its last report

    def after(self, state: State, now_s: float) -> Health:
        """Return the health after one more report."""
        if state is not State.READY:
            return Health(state, min(self.sick_since_s, now_s))
        since_s = self.since_s if self.can_serve(now_s) else now_s
        return Health(state, since_s, (*self.ready_at_s, now_s)[-CONFIRMATIONS:])

    def after_work(self, at_s: float, relays: int = 0) -> Health:
        """Return the health of a member that was last seen to work at ``at_s``, and has this many relays."""
        presumed_until_s = self.ready_at_s[-1] + relays * SILENCE_PER_RELAY_S if self.ready_at_s else 0.0
        return self._replace(worked_at_s=max(self.worked_at_s, at_s, presumed_until_s))

    @property
    def failing_since_s(self) -> float:
        """When the member became unable to serve, or will become so without another report."""
        return self.ready_at_s[-1] + SILENCE_S if self.ready_at_s else self.since_s

    @property
    def sick_since_s(self) -> float:
        """Like ``failing_since_s``, but excuses the silence of a busy member: its load would move with its clients."""
        busy_until_s = min(self.worked_at_s, self.ready_at_s[-1] + MAX_BUSY_S) if self.ready_at_s else 0.0
        return max(self.failing_since_s, busy_until_s)

    def can_serve(self, now_s: float) -> bool:
        """Return whether the member has just reported that it is ready."""
        return self.state is State.READY and now_s < self.failing_since_s

    def is_confirmed_since(self, since_s: float, now_s: float) -> bool:
        """Return whether the member can serve, and has reported that several times since ``since_s``."""
        return len(self.ready_at_s) == CONFIRMATIONS and self.ready_at_s[0] >= since_s and self.can_serve(now_s)


class Route(NamedTuple):
    """The member that gets new connections."""

    url: str
    return_delay_s: float = MIN_RETURN_DELAY_S  # how long the local member must be ready before connections return
    returned_at_s: float = 0.0


def replacement_for(url: str, members: Mapping[str, Health], now_s: float) -> str | None:
    """Return a member that has kept serving while the one at ``url`` could not. Its connections must then be closed."""
    sick_since_s = members.get(url, Health(since_s=now_s)).sick_since_s
    return next((other for other, health in members.items() if health.is_confirmed_since(sick_since_s, now_s)), None)


def choose_route(route: Route, members: Mapping[str, Health], now_s: float, *, has_relays: bool) -> Route:
    """Return the next route. ``members`` is keyed by URL, and begins with the local member."""
    local_url, local = next(iter(members.items()))
    if local.can_serve(now_s):
        if route.url == local_url:
            return Route(local_url) if now_s - route.returned_at_s >= RECOVERED_AFTER_S else route
        if not has_relays:
            return route._replace(url=local_url)
        if now_s - local.since_s >= route.return_delay_s:
            return Route(local_url, min(2 * route.return_delay_s, MAX_RETURN_DELAY_S), now_s)
    if is_reachable(route.url, members):
        return route._replace(url=replacement_for(route.url, members, now_s) or route.url)
    # Any member is better than a refused connection, after which gRPC waits before it tries again.
    ready = [url for url, health in members.items() if health.can_serve(now_s)]
    unready = [url for url, health in members.items() if health.state is State.UNREADY]
    return route._replace(url=(ready or unready or [route.url])[0])


def is_reachable(url: str, members: Mapping[str, Health]) -> bool:
    """Return whether the last attempt to get a member's report succeeded."""
    return members.get(url, Health()).state in (State.READY, State.UNREADY)


def is_drained(draining_since_s: float, active_at_s: float, now_s: float) -> bool:
    """Return whether to close a connection whose member was asked to drain it. Watches never end by themselves."""
    is_quiet = now_s - max(draining_since_s, active_at_s) >= DRAIN_QUIET_S
    return is_quiet or now_s - draining_since_s >= DRAIN_TIMEOUT_S
