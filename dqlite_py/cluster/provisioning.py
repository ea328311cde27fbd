"""Provisioning of a machine's certificates for `install.sh`, with a new CA or that of a member."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from functools import partial

from cryptography import x509

from dqlite_py.cluster import ca_names, ca_status, signing
from dqlite_py.cluster.certificates import (
    KEY_PAIR_NAMES,
    CertificateDirectory,
    machine_certificate_profiles,
    require_long_token,
)
from dqlite_py.cluster.enrollment import ENROLLMENT_TIMEOUT_S, EnrollmentFailed, EnrollmentFailureReason
from dqlite_py.cluster.first_start import REMOTE_DIAL_WAIT_S
from dqlite_py.cluster.signing import CertificateAuthority, CertificateProfile, PrivateKey, to_pem
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import StartRefused
from dqlite_py.lib.config import Endpoint
from dqlite_py.lib.system.listening import unmap_ipv4
from dqlite_py.lib.system.tls import pem
from dqlite_py.lib.system.tls.self_signed import key_pem
from dqlite_py.lib.system.tls.trust import verifying_context

MAX_DIALERS = 8
FIRST_BYTE_TIMEOUT_S = 0.5
TLS_HANDSHAKE_BYTE = b"\x16"  # the type of the first TLS record


class MissingCaAction(Enum):
    """The action that a machine takes if no member gives it a CA."""

    CREATES_CA = "founder"  # creates the CA
    WAITS_FOR_CA = "joiner"  # waits for a member
    DERIVES_CA_FROM_TOKEN = "deriver"  # derives the CA from the token, because it cannot wait  # noqa: S105


@dataclass(frozen=True, slots=True)
class MachineInfo:
    """The facts about a machine that decide its certificates."""

    hosts: tuple[str, ...]
    role: MissingCaAction
    contact_urls: tuple[str, ...] = ()  # client or peer URLs of other servers
    own_peer_url: str = ""  # where members would dial this machine; empty if none can know it
    is_witness: bool = False
    has_data: bool = False


class CertificateProvisioner:
    """Brings one certificate directory up to date. The caller holds the directory's lock."""

    def __init__(self, directory: CertificateDirectory, token: ClusterToken, machine: MachineInfo) -> None:
        self._directory = directory
        self._token = token
        self._machine = machine
        self._profiles = machine_certificate_profiles(machine.hosts, witness=machine.is_witness)

    def run(self) -> None:
        """Write the missing and outdated certificates and keys.

        Raises EnrollmentFailed if the CA must come from a member and none provides it. Also raises
        StartRefused, InvalidSetting and OSError.
        """
        directory, machine = self._directory, self._machine
        has_ca = directory.has_file(ca_names.CA_FILE) and (
            machine.has_data or not directory.has_file(ca_names.CERTIFICATES_PENDING_FILE)
        )
        # A machine without data may have missed a rotation, so it prefers the members' CA.
        if has_ca and (machine.has_data or not directory.is_managed or not machine.contact_urls):
            self._renew()
            return
        urls = machine.contact_urls or self._former_peers()
        try:
            ca_status.try_urls(urls, self._enroll)
        except EnrollmentFailed as error:
            if has_ca:
                self._renew()
            elif machine.role is MissingCaAction.WAITS_FOR_CA or (urls and not self._may_create_ca(error)):
                raise
            elif machine.role is MissingCaAction.DERIVES_CA_FROM_TOKEN:
                self.issue_from_token_derived_ca()
            else:
                require_long_token(self._token)
                self._install_own(signing.random_ca())

    def _may_create_ca(self, error: EnrollmentFailed) -> bool:
        """Return whether this machine may create a CA after it failed to fetch one with ``error``.

        It may if the failure shows that its cluster has no CA yet.
        """
        machine = self._machine
        if error.failure is EnrollmentFailureReason.UNSUPPORTED:
            return True  # the cluster has run without TLS so far
        if machine.has_data or error.failure is EnrollmentFailureReason.REFUSED:
            return error.url == machine.own_peer_url and error.failure is EnrollmentFailureReason.UNREACHABLE
        if machine.contact_urls:
            # The other servers are not installed yet.
            return error.failure is EnrollmentFailureReason.UNREACHABLE
        if error.failure is EnrollmentFailureReason.UNREACHABLE:
            raise StartRefused(
                reason=f"another machine is connecting to this machine's peer port, but did not provide a CA "
                f"({error}). If this machine was a member of its cluster, join with --server URL; otherwise "
                "stop the program that connects, and repeat the installation"
            )
        return True  # the dialer belongs to a cluster with another token

    def issue_from_token_derived_ca(self) -> None:
        """Write certificates signed by the CA that is derived from the token."""
        require_long_token(self._token)
        self._install_own(signing.derived_ca(self._token))

    def _renew(self) -> None:
        directory = self._directory
        ca = directory.current_issuer()
        if self._machine.is_witness and directory.ca_key(ca) is None:
            sign = partial(self._sign_remotely, ca)
            try:
                directory.renew_outdated_key_pairs(self._profiles, ca, sign)
            except EnrollmentFailed:
                # A member that has moved may find no server, and its certificates work without its new address.
                without_hosts = machine_certificate_profiles((), witness=True)
                if not self._machine.has_data or directory.outdated_key_pairs(without_hosts, ca):
                    raise
        else:
            directory.renew_outdated_key_pairs(self._profiles, ca, directory.load_ca(ca).sign)

    def _sign_remotely(
        self, ca: x509.Certificate, profile: CertificateProfile, key: signing.PublicKey
    ) -> x509.Certificate:
        derived = signing.derived_ca(self._token)
        if derived.key.public_key() == ca.public_key():
            return derived.sign(profile, key)
        urls = (*self._machine.contact_urls, *self._listed_by_own_server())
        return ca_status.remote_witness_cert_signer(urls, self._token, ca)(profile, key)

    def _enroll(self, url: str) -> None:
        derived = signing.derived_ca(self._token)
        try:
            status = ca_status.query_ca_status(url, self._token)
        except EnrollmentFailed as error:
            if error.failure is EnrollmentFailureReason.UNSUPPORTED and _presents_certificate_of(url, derived):
                self.issue_from_token_derived_ca()
                return
            raise
        if not status.cas or status.is_witness:
            raise EnrollmentFailed(url, EnrollmentFailureReason.UNSUPPORTED, "the member has no CA to share")
        if [ca.public_key() for ca in status.cas] == [derived.key.public_key()]:
            # Keep the cluster's own copy of the certificate, whose hash the full token pins. With
            # older libraries, a copy that is signed here would have different bytes.
            require_long_token(self._token)
            self._install_own(CertificateAuthority(status.cas[0], derived.key))
            return
        issuer = status.cas[-1 if status.uses_newest_ca else 0]
        if self._machine.is_witness:
            self._store(status.cas, ())
            sign = ca_status.remote_witness_cert_signer([url], self._token, issuer)
        else:
            self._store(status.cas, ca_status.fetch_keys_from_any([url], self._token, status.cas))
            sign = self._directory.load_ca(issuer).sign
        self._directory.renew_outdated_key_pairs(self._profiles, issuer, sign)

    def _install_own(self, ca: CertificateAuthority) -> None:
        self._store([ca.certificate], [] if self._machine.is_witness else [ca.key])
        self._directory.renew_outdated_key_pairs(self._profiles, ca.certificate, ca.sign)

    def _store(self, cas: Sequence[x509.Certificate], keys: Sequence[PrivateKey]) -> None:
        directory = self._directory
        if ca_names.is_witness_certificate(directory.path(f"{ca_names.PEER_PAIR}.crt")) != self._machine.is_witness:
            directory.remove(*(f"{name}.{kind}" for name in KEY_PAIR_NAMES for kind in ("crt", "key")))
        if self._machine.is_witness:
            directory.remove(f"{ca_names.CLIENT_PAIR}.crt", f"{ca_names.CLIENT_PAIR}.key")
        directory.replace_trusted_cas(cas, keys)

    def _former_peers(self) -> list[str]:
        """Return the URLs of servers that may be members of this machine's earlier cluster.

        A machine that lost its certificates fetches the cluster's CA from them. If this machine's
        server is running, the URLs come from its member list. Otherwise they are those of the hosts
        that connect to this machine's peer port.

        Even a machine that is set up to create a cluster must adopt their CA. With a new CA, its
        server would not recognize the old members and would create a second cluster.
        """
        if not self._machine.own_peer_url:
            return []
        port = Endpoint.parse("listen-peer-urls", self._machine.own_peer_url).port
        own = [self._machine.own_peer_url] if self._machine.has_data else []
        return self._listed_by_own_server() or [
            *(
                f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}"
                for host in _dialers(self._machine.own_peer_url)
            ),
            *own,
        ]

    def _listed_by_own_server(self) -> list[str]:
        if not self._machine.has_data or not self._machine.own_peer_url:
            return []
        try:
            status = ca_status.query_ca_status(self._machine.own_peer_url, self._token)
        except EnrollmentFailed:
            return []  # it is stopped
        return [url for member in status.members if member.id != status.member_id for url in member.urls]


def give_ca_keys_to_server_user(directory: CertificateDirectory, owner_uid: int) -> None:
    """Give the user that runs the server ownership of the CA's private key files.

    The server needs the keys to send them to joining servers. This applies only to a CA that this
    program created.
    """
    for name in ca_names.CA_KEY_FILES:
        if directory.is_managed and directory.has_file(name):
            os.chown(directory.path(name), owner_uid, -1)


def _dialers(peer_url: str) -> list[str]:
    """Listen at ``peer_url``, and return the IP addresses of the hosts that begin a TLS handshake
    there.

    The wait is long enough for a running member to retry its connection.
    """
    endpoint, hosts = Endpoint.parse("listen-peer-urls", peer_url), dict[str, None]()
    family = socket.AF_INET6 if ":" in endpoint.host else socket.AF_INET
    try:
        listener = socket.create_server((endpoint.host, endpoint.port), family=family)
    except OSError:
        return []  # the server reports an unusable address when it starts
    deadline_s = time.monotonic() + REMOTE_DIAL_WAIT_S
    with listener, suppress(TimeoutError):
        while len(hosts) < MAX_DIALERS and (left_s := deadline_s - time.monotonic()) > 0:
            listener.settimeout(left_s)
            connection, address = listener.accept()
            with connection, suppress(OSError):
                connection.settimeout(FIRST_BYTE_TIMEOUT_S)
                if connection.recv(1) == TLS_HANDSHAKE_BYTE:  # a port check sends nothing
                    hosts[unmap_ipv4(address[0])] = None
    return list(hosts)


def _presents_certificate_of(url: str, ca: CertificateAuthority) -> bool:
    """Return whether the server at ``url`` presents a TLS certificate signed by ``ca``."""
    endpoint, key = Endpoint.parse("server", url), signing.new_key()
    if not endpoint.uses_tls:
        return False
    context = verifying_context(ca_pem=to_pem(ca.certificate).decode(), check_hostname=False)
    own = to_pem(ca.sign(CertificateProfile(ca_names.CLIENT_PAIR), key.public_key())) + key_pem(key)
    with pem.in_memory_file_path(own) as path:
        context.load_cert_chain(path)
    try:
        with socket.create_connection((endpoint.host, endpoint.port), ENROLLMENT_TIMEOUT_S) as connection:
            context.wrap_socket(connection).close()
    except OSError:
        return False
    return True
