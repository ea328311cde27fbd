"""The effects of a recovery on a machine with systemd. ``procedures.Machine`` has the contracts."""

from __future__ import annotations

import shlex
import time
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Final

import click

from dqlite_py.admin.installer.flags import Flags
from dqlite_py.admin.installer.k3s import health as k3s_health
from dqlite_py.admin.installer.k3s.bootstrap import prefer_datastore
from dqlite_py.admin.installer.k3s.configuration import K3S_UNIT, K3s, read_k3s
from dqlite_py.admin.installer.layout import Layout
from dqlite_py.admin.installer.membership import recorded_dismissal
from dqlite_py.admin.installer.service_unit import find_unit_file, is_service_running, systemctl
from dqlite_py.admin.installer.steps import say, warn
from dqlite_py.admin.installer.virtual_ip import VIRTUAL_IP_UNIT
from dqlite_py.admin.recovery import announcements, member_files
from dqlite_py.admin.recovery.decisions import Announcement, Observation, OwnState, Peer, Progress
from dqlite_py.admin.recovery.holds import Holds
from dqlite_py.admin.recovery.observations import members_in, observe_peers
from dqlite_py.cluster.machine_survey import survey_with_token
from dqlite_py.cluster.survey import Reply
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import StartRefused
from dqlite_py.lib.config import Endpoint, ServerConfig
from dqlite_py.lib.config.data_directory import followed_address
from dqlite_py.lib.config.parsing import parse_hex_ids
from dqlite_py.server.known_places import stored_link_interface, stored_lookup_urls
from dqlite_py.server.tls import join_tls_files

POLL_INTERVAL_S: Final = 1.0
START_ATTEMPTS: Final = 3  # a start can fail because another machine is joining at that moment


class InstalledMachine:
    """The installed service, and the k3s server that uses it."""

    def __init__(
        self, layout: Layout, config: ServerConfig, token: ClusterToken, timeout_s: float, flags: Sequence[str] = ()
    ) -> None:
        self.layout = layout
        self.config = config
        self.token = token
        self.directory = Path(config.member.data_dir)
        self.holds = Holds(layout)
        self.k3s = _own_k3s(layout, config)
        self._timeout_s = timeout_s
        given = Flags(flags)
        self._ignored = given.items("cluster-reset-ignore")
        self.replaced_ids = parse_hex_ids("replace", given.value("cluster-reset-replace"))
        self._conditions: set[str] = set()
        self._deadline_s = 0.0

    def state(self) -> OwnState:
        """Read the data directory, the units and the record."""
        return OwnState(
            member_files.cluster_id(self.directory),
            member_files.former_cluster_ids(self.directory),
            is_running=is_service_running(self.layout.unit),
            is_k3s_running=self.k3s is not None and is_service_running(K3S_UNIT),
            is_held=self.layout.unit in self.holds.held_units(),
            progress=self.holds.load(),
            member_id=member_files.member_id(self.directory),
            dismissal=recorded_dismissal(self.directory),
        )

    def save(self, progress: Progress) -> None:
        """Store the record."""
        self.holds.save(progress)

    def hold_service(self) -> None:
        """Stop the service, and keep it stopped."""
        if is_service_running(self.layout.unit):
            say(f"Stopping {self.layout.unit}.")
        self.holds.hold(self.layout.unit)

    def hold_k3s(self) -> None:
        """Stop k3s, and make its next start take its keys from the datastore."""
        if self.k3s is None:
            return
        if is_service_running(K3S_UNIT):
            say(f"Stopping {K3S_UNIT}. Its containers keep running.")
        self.holds.hold(K3S_UNIT)
        prefer_datastore(self.k3s)

    def start_service(self) -> None:
        """Start the service. It reports readiness only when it has caught up and is in the member list."""
        self.holds.release(self.layout.unit)
        self._start(self.layout.unit)

    def finish(self, progress: Progress) -> None:
        """Start k3s, and wait until it keeps running."""
        if self.k3s and find_unit_file(VIRTUAL_IP_UNIT):  # its verdict on the holder was that of the old cluster
            systemctl("try-restart", "--no-block", VIRTUAL_IP_UNIT)
        if self.k3s and progress.was_k3s_running:
            self.holds.release(K3S_UNIT)
            try:
                self._start(K3S_UNIT)
            except StartRefused as error:
                self.holds.clear()
                raise StartRefused(reason=f"the datastore is recovered, but {error.reason}") from None
        elif self.k3s:
            say(f"{K3S_UNIT} was not running. Start it with: systemctl start k3s")
        self.holds.clear()

    def resume(self, progress: Progress) -> None:
        """Start the units that were running, without waiting for a quorum."""
        self.holds.release(self.layout.unit, K3S_UNIT)
        for unit, was_running in ((self.layout.unit, progress.was_running), (K3S_UNIT, progress.was_k3s_running)):
            if was_running:
                systemctl("start", "--no-block", unit)
        self.holds.clear()
        click.echo(
            f"{self.layout.unit} {'was started again' if progress.was_running else 'remains stopped'}.", err=True
        )

    def _start(self, unit: str) -> None:
        say(f"Starting {unit}; `journalctl -fu {unit}` shows its progress.")
        outlook = f"systemd keeps retrying; see `journalctl -u {unit}`"
        for attempt in count(1):
            try:
                systemctl("start", unit)
                break
            except StartRefused:
                if self.config.join.witness and unit == self.layout.unit:
                    self.wait("a second server, without which a witness cannot join", f"See `journalctl -u {unit}`.")
                elif attempt == START_ATTEMPTS:
                    cause = k3s_health.describe_exit(unit) if unit == K3S_UNIT else ""
                    raise StartRefused(reason=f"{unit} did not become ready{cause}, and {outlook}") from None
        if unit == K3S_UNIT and (problem := k3s_health.wait_until_running(unit)):
            raise StartRefused(reason=f"{problem}; see `journalctl -u {unit}`")
        say(f"{unit} is ready.")

    def read_peers(self) -> Sequence[Peer]:
        """Read the other members from the data directory."""
        return member_files.peers(self.directory)

    def observe(self, peers: Sequence[Peer]) -> Sequence[Observation]:
        """Contact members in parallel. The server's own check decides about those in ``--ignore``."""
        wanted = [peer for peer in peers if {peer.name, f"{peer.member_id:x}"}.isdisjoint(self._ignored)]
        own_id, lookup_urls = member_files.member_id(self.directory), stored_lookup_urls(str(self.directory))
        return observe_peers(self.survey, own_id, wanted, lookup_urls, self.replaced_ids)

    def survey(self, urls: Iterable[str]) -> list[Reply]:
        """Ask client or peer URLs with the service's credentials."""
        interface = stored_link_interface(str(self.directory))
        return survey_with_token(urls, self.token, join_tls_files(self.config.security), interface)

    def announcing(self, announcement: Announcement) -> AbstractContextManager[None]:
        """Respond at the service's peer and client ports."""
        urls = (*self.config.member.listen_peer_urls, *self.config.member.listen_client_urls)
        return announcements.announcing(announcement, urls, self.token, member_files.member_id(self.directory))

    def wait(self, condition: str, advice: str = "") -> None:
        """Pause. The message is printed, and the timeout begins, once for each condition."""
        if condition not in self._conditions:
            self._conditions.add(condition)
            self._deadline_s = time.monotonic() + self._timeout_s
            say(f"Waiting for {condition}. {advice}".strip())
        if time.monotonic() >= self._deadline_s:
            raise StartRefused(reason=f"gave up after waiting {self._timeout_s:g} s (--timeout) for {condition}")
        time.sleep(POLL_INTERVAL_S)

    def running_members(self) -> list[Peer]:
        """Return the service's member list; [] unless it runs and has the installer's certificates."""
        (reply,) = survey_with_token([local_url(self.config.member.listen_peer_urls)], self.token)
        return members_in(reply) if reply.status.get("cluster_id") == member_files.cluster_id(self.directory) else []

    def current_url(self, advertised: Sequence[str]) -> str:
        """Return the first of this member's configured URLs, with the address to which it has moved since."""
        own, endpoint = self.config.member, Endpoint.parse("", advertised[0])
        moved_to = own.follows_address and endpoint.ip == own.installed_address and followed_address(own.data_dir)
        return str(replace(endpoint, host=moved_to)) if moved_to else advertised[0]

    def rejoin_command(self, url: str = "") -> str:
        """Return the command that rejoins the server at ``url``, by default this one."""
        url = url or self.current_url(self.config.member.advertise_client_urls)
        return f"dqlite-py service rejoin{self.layout.option} --server {shlex.quote(url)}"


def local_url(listen_urls: Sequence[str]) -> str:
    """Return a URL that leads to this machine's server. The advertised one of a clone may lead to its original."""
    endpoint = min((Endpoint.parse("", url) for url in listen_urls), key=lambda one: one.is_unix)
    return str(replace(endpoint, host="localhost") if endpoint.is_wildcard else endpoint)


def _own_k3s(layout: Layout, config: ServerConfig) -> K3s | None:
    """Return this machine's k3s server if it uses the service's cluster."""
    if not find_unit_file(K3S_UNIT):
        return None
    try:
        k3s = read_k3s()
    except StartRefused as error:
        warn(f"{error.reason}. If k3s uses this datastore, restart it after the recovery")
        return None
    return k3s if k3s.uses(layout, (*config.member.advertise_client_urls, *config.member.listen_client_urls)) else None
