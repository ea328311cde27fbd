"""Rotation of a cluster's CA in three steps, each of which runs on every machine.

- trust: the machine trusts both the old and the new CA. This requires that no member has an
  unfinished earlier rotation.
- reissue: the machine presents certificates of the new CA. This requires that every member trusts
  the new CA.
- finish: the machine trusts only the new CA. This requires that every member presents certificates
  of the new CA.

Any two members therefore trust each other at all times. The files are the only state, so a step can
be repeated, and neither a leader nor a quorum is involved.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from cryptography import x509

from dqlite_py.cluster import ca_status, signing
from dqlite_py.cluster.ca_names import CA_KEY_FILES, CLIENT_PAIR, PEER_PAIR, SERVER_PAIR
from dqlite_py.cluster.ca_status import ListedMember, MemberCaStatus
from dqlite_py.cluster.certificates import CertificateDirectory, machine_certificate_profiles
from dqlite_py.cluster.enrollment import EnrollmentFailed, EnrollmentFailureReason
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import StartRefused

TRUST_STEP, REISSUE_STEP, FINISH_STEP = ROTATION_STEPS = ("trust", "reissue", "finish")
CONFLICT_ATTEMPTS: Final = 8
CONFLICT_BACKOFF_S: Final = 0.5
REMEDY_BY_FAILURE: Final = {
    EnrollmentFailureReason.UNREACHABLE: "start it; if it is permanently lost, run `dqlite-py member remove {name}`",
    EnrollmentFailureReason.UNSUPPORTED: "upgrade the service of every member first",
    EnrollmentFailureReason.WRONG_TOKEN: ("complete `dqlite-py token rotate` on every member and restart it"),
    EnrollmentFailureReason.REFUSED: "run `dqlite-py service install` on {name}",
}


@dataclass(frozen=True, slots=True)
class CaSurvey:
    """The CA status of every member, or the error from querying it, by member name."""

    statuses: dict[str, MemberCaStatus]
    failures: dict[str, EnrollmentFailed]
    failed_ids: dict[str, int]

    def is_failed_read_replica(self, name: str) -> bool:
        """Return whether ``name``, a key of ``failures``, is a read replica in every member list that has it."""
        listed = [one for each in self.statuses.values() for one in each.members if one.id == self.failed_ids[name]]
        return bool(listed) and all(one.is_read_replica for one in listed)

    def format_matching_member_names(self, condition: Callable[[MemberCaStatus], bool]) -> str:
        """Return the names of the members whose status meets ``condition``."""
        return ", ".join(sorted(name for name, status in self.statuses.items() if condition(status)))

    def server_urls_with_ca_key(self, ca: x509.Certificate) -> list[str]:
        """Return the URLs of the servers that have the key of ``ca``."""
        statuses = self.statuses.values()
        return [status.url for status in statuses if ca in status.cas and not status.is_witness]


def survey_members(urls: Sequence[str], token: ClusterToken) -> CaSurvey:
    """Query every member that any member lists, starting at ``urls``. Raises EnrollmentFailed."""
    listed = ca_status.try_urls(urls, partial(_query_member, token=token)).members
    result, queried = CaSurvey({}, {}, {}), set[int]()
    while new := {member.id: member for member in listed if member.id not in queried}:
        queried.update(new)
        with ThreadPoolExecutor(len(new)) as pool:
            outcomes = list(pool.map(partial(_query_listed, token), new.values()))
        for member, outcome in zip(new.values(), outcomes, strict=True):
            is_taken = member.name in result.statuses or member.name in result.failures
            name = f"{member.id:x}" if is_taken else member.name
            if isinstance(outcome, EnrollmentFailed):
                result.failures[name], result.failed_ids[name] = outcome, member.id
            else:
                result.statuses[name] = outcome
        listed = tuple(member for status in result.statuses.values() for member in status.members)
    return result


def _query_member(url: str, token: ClusterToken, member_id: int = 0) -> MemberCaStatus:
    status = ca_status.query_ca_status(url, token)
    if not status.member_id or member_id not in (0, status.member_id):
        raise EnrollmentFailed(url, EnrollmentFailureReason.UNREACHABLE, "the member is not running there")
    if not status.cas:
        raise EnrollmentFailed(url, EnrollmentFailureReason.REFUSED, "the server cannot read its certificates")
    return status


def _query_listed(token: ClusterToken, member: ListedMember) -> MemberCaStatus | EnrollmentFailed:
    try:
        return ca_status.try_urls(member.urls, partial(_query_member, token=token, member_id=member.id))
    except EnrollmentFailed as error:
        return error


class CaRotation:
    """Runs the steps of a CA rotation on one machine.

    Each step first queries the CA status of all members to check that the step is safe, and returns
    those statuses. The caller must hold the lock of the certificate directory. A step raises
    StartRefused or EnrollmentFailed if it is not safe yet, and OSError if a file cannot be written.
    """

    def __init__(
        self, directory: CertificateDirectory, token: ClusterToken, urls: Sequence[str], *, witness: bool
    ) -> None:
        self._directory = directory
        self._token = token
        self._urls = urls
        self._witness = witness

    def trust_new_ca(self) -> CaSurvey:
        """Add a new CA to this machine's trusted CAs, as the first step of a CA rotation.

        The CA is fetched from another member, or is created if no member has a new one. Two
        machines may create a CA at the same time. Each machine queries the members again after
        writing its CA. At least one of them therefore sees the conflict, withdraws its CA and
        adopts the other.
        """
        directory = self._directory
        for _ in range(CONFLICT_ATTEMPTS):
            members = self._survey(tolerated=EnrollmentFailureReason.UNREACHABLE)
            proposed = _new_cas(members)
            if len(directory.trusted_cas()) == 1 and len(proposed) <= 1:
                self._add_ca(members, proposed)
                members = self._survey(tolerated=EnrollmentFailureReason.UNREACHABLE)
            own = directory.trusted_cas()[1:]
            if own and (_new_cas(members) <= {*own} or directory.is_issued_by(PEER_PAIR, own[0])):
                return members
            if own:
                directory.drop_new_ca()
            time.sleep(random.uniform(0, CONFLICT_BACKOFF_S))  # noqa: S311 - jitter
        raise StartRefused(
            reason="members have created different new CAs; run `dqlite-py certificate rotate-ca "
            f"trust` again on {members.format_matching_member_names(lambda each: len(each.cas) > 1)}, and then here"
        )

    def _add_ca(self, members: CaSurvey, proposed: set[x509.Certificate]) -> None:
        (current,) = self._directory.trusted_cas()
        if names := members.format_matching_member_names(lambda each: each.cas[0] != current and current in each.cas):
            raise _step_missing_error("the previous rotation is unfinished", FINISH_STEP, names)
        if names := members.format_matching_member_names(lambda each: current not in each.cas):
            raise _untrusted_error(names)
        if self._witness and not proposed:
            raise StartRefused(reason="a witness cannot create a CA; run this on a server first")
        if not proposed:
            created = signing.random_ca()
            self._directory.add_ca(created.certificate, created.key)
            return
        (new,) = proposed
        servers = members.server_urls_with_ca_key(new)
        try:
            keys = [None] if self._witness else ca_status.fetch_keys_from_any(servers, self._token, [new])
        except EnrollmentFailed:
            if new in _new_cas(self._survey(tolerated=EnrollmentFailureReason.UNREACHABLE)):
                raise
            return  # its creator has withdrawn it after a conflict, so the caller tries again
        self._directory.add_ca(new, keys[0])

    def reissue_certificates(self) -> CaSurvey:
        """Replace this machine's certificates and their keys by ones of the new CA."""
        directory, members = self._directory, self._survey()
        if len(directory.trusted_cas()) == 1:
            raise StartRefused(
                reason="no rotation is in progress on this machine; start one with "
                "`dqlite-py certificate rotate-ca trust`"
            )
        new = directory.trusted_cas()[-1]
        if names := members.format_matching_member_names(lambda each: new not in each.cas):
            raise _step_missing_error("not every member trusts the new CA", TRUST_STEP, names)
        if self._witness:
            sign = ca_status.remote_witness_cert_signer(members.server_urls_with_ca_key(new), self._token, new)
        else:
            sign = directory.load_ca(new).sign
        profiles = {
            name: replace(profile, hosts=directory.certificate_hosts(name) or profile.hosts)
            for name, profile in machine_certificate_profiles((), witness=self._witness).items()
        }
        if not profiles[SERVER_PAIR].hosts or not profiles[PEER_PAIR].hosts:
            raise StartRefused(reason=f"a certificate in {directory.root} is damaged; run `dqlite-py service install`")
        directory.renew_outdated_key_pairs(profiles, new, sign)
        return members

    def finish(self) -> CaSurvey:
        """Stop trusting the old CA, and delete its key."""
        directory, members = self._directory, self._survey()
        new = directory.trusted_cas()[-1]
        if len(directory.trusted_cas()) == 1 and members.format_matching_member_names(lambda each: each.cas[-1] != new):
            raise _step_missing_error("this machine does not trust the new CA", TRUST_STEP, "this machine")
        if names := members.format_matching_member_names(lambda each: each.cas[-1] != new or not each.uses_newest_ca):
            raise _step_missing_error("not every member uses the new CA", REISSUE_STEP, names)
        own = machine_certificate_profiles((), witness=self._witness)
        if not all(directory.is_issued_by(name, new) for name in own):
            raise _step_missing_error("this machine does not use the new CA", REISSUE_STEP, "this machine")
        if len(directory.trusted_cas()) > 1:
            if self._witness:  # a witness's directory may still have these files
                directory.remove(*CA_KEY_FILES, f"{CLIENT_PAIR}.crt", f"{CLIENT_PAIR}.key")
            directory.drop_old_ca()
        return members

    def _survey(self, tolerated: EnrollmentFailureReason | None = None) -> CaSurvey:
        members = survey_members(self._urls, self._token)
        for name, error in members.failures.items():
            if error.failure is not tolerated and not members.is_failed_read_replica(name):
                remedy = REMEDY_BY_FAILURE[error.failure].format(name=name)
                raise StartRefused(reason=f"cannot check {name} ({error}); {remedy}")
        if names := members.format_matching_member_names(lambda each: each.accepts_former_token):
            raise StartRefused(
                reason=f"the former token is still accepted by {names}; run `dqlite-py token "
                "forget` there and restart the server first"
            )
        if not members.statuses:
            raise StartRefused(reason="no member responds at the URLs of the member list")
        return members


def _new_cas(members: CaSurvey) -> set[x509.Certificate]:
    statuses: Iterable[MemberCaStatus] = members.statuses.values()
    return {ca for status in statuses for ca in status.cas[1:]}


def _step_missing_error(problem: str, step: str, names: str) -> StartRefused:
    return StartRefused(reason=f"{problem}; first run `dqlite-py certificate rotate-ca {step}` on {names}")


def _untrusted_error(names: str) -> StartRefused:
    return StartRefused(
        reason=f"the CA of this machine is not trusted by {names}. If a machine has missed a "
        "rotation, remove its member and install it again with an empty data directory"
    )
