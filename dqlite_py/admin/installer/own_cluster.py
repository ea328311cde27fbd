"""Queries the cluster of an installed service, and removes members. This module needs installed packages."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from tempfile import TemporaryDirectory

from dqlite_py.admin.installer.cluster_facts import is_clone
from dqlite_py.admin.installer.credentials import stored_token
from dqlite_py.admin.installer.departure import Member, Membership
from dqlite_py.admin.installer.installed import installed_identity, member_urls
from dqlite_py.admin.installer.membership import recorded_dismissal
from dqlite_py.admin.installer.removal import is_systemd_running
from dqlite_py.admin.installer.settings import Settings
from dqlite_py.admin.installer.steps import capture
from dqlite_py.admin.remote.endpoints import CallRefused, ClientTlsOptions, ServerTarget, parse_endpoints
from dqlite_py.admin.remote.rpc import call_first_available, call_once
from dqlite_py.admin.remote.survey import membership_role, survey_cluster
from dqlite_py.cluster import signing
from dqlite_py.cluster.certificates import CertificateDirectory
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import DqliteError
from dqlite_py.lib.system.tls.self_signed import key_pem
from dqlite_py.pb import rpc_pb2
from dqlite_py.server.status.findings import ClusterView, member_name


class OwnCluster:
    """The cluster to which the data of a service belongs. Servers of other clusters are ignored."""

    def __init__(self, settings: Settings, tls: ClientTlsOptions) -> None:
        self._settings = settings
        self._tls = tls
        self._cluster_id, self.own_id = installed_identity(settings)
        self._targets = _known_servers(settings, tls)
        self._voters: list[ServerTarget] = []

    def survey(self) -> ClusterView:
        """Query all members. Later calls also try the servers that have responded, because this one may stop."""
        view = self._only_own(survey_cluster(self._targets, self._tls, all_members=True))
        self._targets = list(dict.fromkeys([*self._targets, *(report.target for report in view.reports)]))
        return view

    def read(self) -> Membership:
        """Query all members, and inspect the service."""
        view = self.survey()
        others = [report for report in view.reports if report.member_id != self.own_id]
        self._voters = [report.target for report in others if not report.status.isLearner]
        members = tuple(
            Member(
                one.ID,
                member_name(view, one.ID),
                membership_role(one),
                bool(view.report_of(one.ID)) or view.is_connected(one.ID),
            )
            for one in view.members
        )
        layout = self._settings.layout
        has_unit = is_systemd_running() and layout.unit_file.exists()
        responds = any(report.target == self._targets[0] for report in view.reports)
        runs_here = responds or (has_unit and _has_process(layout.unit))
        return Membership(self.own_id, members, runs_here, has_unit, self._is_clone(view))

    def _is_clone(self, view: ClusterView) -> bool:
        lists = (report.members for report in view.reports)
        urls = [url for members in lists for one in members if self.own_id == one.ID for url in one.clientURLs]
        try:
            return is_clone(self._settings, ClusterToken.parse(stored_token(self._settings)), urls)
        except (DqliteError, OSError):  # a member with a damaged token cannot run, and must still be able to leave
            dismissal = recorded_dismissal(self._settings.data_directory)
            return dismissal is not None and dismissal.is_clone

    def remove(self, member: Member) -> None:
        """Remove a member, through another server that ``read`` has found if possible. Raises CallRefused."""
        call_once(self._voters or self._targets[:1], rpc_pb2.MemberRemoveRequest(ID=member.id))

    def _only_own(self, view: ClusterView) -> ClusterView:
        own = (report for report in view.reports if report.status.header.cluster_id == self._cluster_id)
        return replace(view, reports=tuple(own))


@contextmanager
def own_cluster(settings: Settings) -> Iterator[OwnCluster]:
    """Yield the cluster of a service. Raises DqliteError, OSError and ClickException.

    With authentication, only the role root may remove a member. A server that has the CA's key
    therefore signs a certificate for the user root, which is deleted afterwards.
    """
    tls = _client_files(settings)
    if settings.signs_certificates and not settings.is_witness and _has_authentication(settings, tls):
        with TemporaryDirectory() as scratch:
            yield OwnCluster(settings, _as_root(settings, tls, Path(scratch)))
    else:
        yield OwnCluster(settings, tls)


def _client_files(settings: Settings) -> ClientTlsOptions:
    flags, layout = settings.configured, settings.layout
    if (layout.settings_directory / "client.key").exists():
        return ClientTlsOptions(
            f"{layout.settings_directory}/ca.crt",
            f"{layout.settings_directory}/client.crt",
            f"{layout.settings_directory}/client.key",
        )
    prefix = "client-" if flags.value("client-cert-file") else ""
    ca, cert, key = (
        name and str(layout.state / name)
        for name in map(flags.value, ("trusted-ca-file", f"{prefix}cert-file", f"{prefix}key-file"))
    )
    return ClientTlsOptions(ca, cert, key, insecure_skip_verify=flags.is_on("auto-tls"))


def _has_authentication(settings: Settings, tls: ClientTlsOptions) -> bool:
    with suppress(CallRefused):  # the survey reports a cluster that does not respond
        return bool(call_first_available(_known_servers(settings, tls), rpc_pb2.AuthStatusRequest())[1].enabled)
    return False


def _as_root(settings: Settings, tls: ClientTlsOptions, scratch: Path) -> ClientTlsOptions:
    directory = CertificateDirectory(str(settings.layout.settings_directory))
    ca, key = directory.load_ca(directory.trusted_cas()[0]), signing.new_key()
    certificate = ca.sign(signing.user_profile("root", timedelta(hours=1)), key.public_key())
    (scratch / "root.crt").write_bytes(signing.to_pem(certificate))
    (scratch / "root.key").write_bytes(key_pem(key))
    return replace(tls, cert=str(scratch / "root.crt"), key=str(scratch / "root.key"))


def _known_servers(settings: Settings, tls: ClientTlsOptions) -> list[ServerTarget]:
    return parse_endpoints(",".join(member_urls(settings)), tls)


def _has_process(unit: str) -> bool:
    """A server that is still starting already votes, although its unit is not active yet."""
    return capture(["systemctl", "show", "--property=MainPID", "--value", unit]).strip() != "0"
