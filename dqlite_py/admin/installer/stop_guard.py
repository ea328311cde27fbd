"""Refuses a stop of this machine's member or k3s that would interrupt the site. It needs installed packages."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import takewhile
from typing import Final

from click import ClickException

from dqlite_py.admin.installer.arguments import FORCE_ADVICE
from dqlite_py.admin.installer.credentials import stored_token
from dqlite_py.admin.installer.departure import decide
from dqlite_py.admin.installer.installed import installed_settings
from dqlite_py.admin.installer.layout import Layout
from dqlite_py.admin.installer.own_cluster import OwnCluster, own_cluster
from dqlite_py.admin.installer.settings import Settings
from dqlite_py.admin.installer.steps import say, warn
from dqlite_py.cluster.machine_survey import survey_with_token
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import DqliteError, StartRefused
from dqlite_py.lib.system.k3s_runs import read_fault
from dqlite_py.server.status.problem import Finding
from dqlite_py.server.status.stopping import Interruption, Stop, obstacles_to_stopping, obstacles_to_stopping_witness

_PATIENCE_S: Final = 20.0  # the previous machine of a rolling change may still be starting
_POLL_INTERVAL_S: Final = 0.5
_UNCHECKED: Final = "cannot check that the cluster can spare this machine"


def guard_restart(layout: Layout, *, of_member: bool, of_k3s: bool) -> None:
    """Return when the service's member, or the machine's k3s, may restart. Raises StartRefused."""
    member = Interruption.RESTART if of_member else Interruption.NONE
    _guard(layout, member, lambda cluster: Stop(cluster.own_id, member, of_k3s))


def guard_removal(layout: Layout, *, with_data: bool) -> None:
    """Return when the service may be uninstalled, which also cuts k3s off. Raises StartRefused."""

    def plan(cluster: OwnCluster) -> Stop | None:
        if (facts := cluster.read()).is_clone:
            return None
        if not facts.runs_here:
            return Stop(cluster.own_id, Interruption.NONE)
        removed_ids = frozenset(member.id for member in decide(facts, with_data=with_data).removals)
        return Stop(cluster.own_id, Interruption.END, removed_ids=removed_ids)

    _guard(layout, Interruption.END, plan)


def _guard(layout: Layout, member: Interruption, plan: Callable[[OwnCluster], Stop | None]) -> None:
    with ExitStack() as stack:
        try:
            if not (settings := installed_settings(layout)).has_data:
                return
            if settings.is_witness:
                checks = _witness_checks(settings, ClusterToken.parse(stored_token(settings)), member)
            elif stop := plan(cluster := stack.enter_context(own_cluster(settings))):
                # Only the default service can be the datastore of k3s.
                checks = _server_checks(
                    cluster, stop._replace(is_k3s_healthy=not layout.instance and read_fault() == "")
                )
            else:
                return
        except (DqliteError, OSError, ValueError, ClickException) as error:  # the command may repair these files
            warn(f"{_UNCHECKED}: {error}")
            return
        _await_spare(checks, "the uninstallation" if member is Interruption.END else "a restart")


def _server_checks(cluster: OwnCluster, stop: Stop) -> Iterator[list[Finding]]:
    """If no server responds, there is nothing to protect, or this machine is the broken one."""
    before = now = cluster.survey()
    while now.members:
        yield obstacles_to_stopping(before, now, stop)
        now = cluster.survey()
    if running := next((one for one in now.unreachable if not one.may_be_permanently_down), None):
        warn(f"{_UNCHECKED}: {running.target}: {running.reason}")


def _witness_checks(settings: Settings, token: ClusterToken, member: Interruption) -> Iterator[list[Finding]]:
    """A witness has no client certificate, so it asks the members' peer ports with the token."""
    while own := survey_with_token([settings.local_peer_url], token)[0].presence:
        others = [reply.presence for reply in survey_with_token(own.member_urls, token) if reply.presence]
        yield obstacles_to_stopping_witness(own, others, member)


def _await_spare(checks: Iterator[list[Finding]], action: str) -> None:
    deadline_s = time.monotonic() + _PATIENCE_S
    for number, obstacles in enumerate(takewhile(bool, checks)):
        causes = "; ".join(one.problem for one in obstacles)
        if time.monotonic() > deadline_s or not all(one.is_transient for one in obstacles):
            raise StartRefused(
                reason=f"{action} would interrupt the cluster: {causes}. Nothing was stopped. See "
                f"`dqlite-py status --cluster`, or accept the interruption with {FORCE_ADVICE}"
            )
        if number == 1:
            say(f"Waiting up to {_PATIENCE_S:.0f} s until the cluster can spare this machine: {causes}")
        time.sleep(_POLL_INTERVAL_S)
