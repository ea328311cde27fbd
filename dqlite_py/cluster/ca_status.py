"""Enrollment requests that fetch a member's CA status, CA keys, or a certificate for a witness."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TypeVar

from cryptography import x509

from dqlite_py.cluster import enrollment, key_transfer
from dqlite_py.cluster.certificates import Sign
from dqlite_py.cluster.enrollment import EnrollmentFailed, Failure
from dqlite_py.cluster.signing import PrivateKey
from dqlite_py.cluster.tokens import Token
from dqlite_py.records import dataclass

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class ListedMember:
    """One entry of a member list."""

    id: int
    name: str
    urls: tuple[str, ...]  # peer URLs, then client URLs


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """A member's enrollment status: its CAs, its token state and its member list."""

    url: str
    member_id: int  # 0 while the server is not a member yet
    is_witness: bool
    cas: tuple[x509.Certificate, ...]  # the oldest first; empty if its files are unreadable
    uses_newest_ca: bool
    accepts_former_token: bool
    authenticates_certificates: bool
    members: tuple[ListedMember, ...]


def query(url: str, token: Token) -> MemberStatus:
    """Return the status of the member at a client or peer URL. Raises EnrollmentFailed."""
    status = enrollment.call(url, token, enrollment.STATUS)
    members = [
        ListedMember(
            member["id"],
            member["name"] or f"{member['id']:x}",
            (*member["peer_urls"], *member["client_urls"]),
        )
        for member in status["members"]
    ]
    return MemberStatus(
        url,
        status["member_id"],
        status["is_witness"],
        tuple(x509.load_pem_x509_certificates(status["cas"].encode()) if status["cas"] else ()),
        status["uses_newest_ca"],
        status["accepts_former_token"],
        status["authenticates_certificates"],
        tuple(members),
    )


def first_result(urls: Iterable[str], request: Callable[[str], T]) -> T:
    """Call ``request`` with each URL in turn, and return the first successful result.

    If all fail, raises the EnrollmentFailed of a URL that responded, or else that of the first URL.
    """
    failures = []
    for url in urls:
        try:
            return request(url)
        except EnrollmentFailed as error:
            failures.append(error)
    if not failures:
        raise EnrollmentFailed("the cluster", Failure.UNREACHABLE, "no server can be asked")
    raise min(failures, key=lambda error: error.failure is Failure.UNREACHABLE)


def fetch_keys(
    urls: Sequence[str], token: Token, cas: Sequence[x509.Certificate]
) -> list[PrivateKey]:
    """Return the keys of ``cas`` from the first server that has them. Raises EnrollmentFailed."""
    return first_result(urls, lambda url: key_transfer.fetch_ca_keys(url, token, cas))


def remote_signer(urls: Sequence[str], token: Token, ca: x509.Certificate) -> Sign:
    """Return a function that gets a witness's certificate signed by a server.

    That function raises EnrollmentFailed.
    """
    return lambda profile, key: first_result(
        urls, lambda url: key_transfer.fetch_witness_certificate(url, token, ca, profile, key)
    )
