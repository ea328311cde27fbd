"""A member's side of the enrollment protocol, by which a machine with only the token obtains
certificates.

It runs on the event loop.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any, Final

from dqlite_py.cluster import enrollment
from dqlite_py.cluster.ca_names import CA_FILE, CERTIFICATES_PENDING_FILE, PEER_PAIR, SERVER_PAIR, is_managed
from dqlite_py.cluster.enrollment import REJECTION_FRAME, EnrollmentFrame
from dqlite_py.cluster.survey import PRESENCE_FIELD, SurveyResponder
from dqlite_py.cluster.tokens import CA_TOKEN_MIN_LENGTH, ClusterToken
from dqlite_py.errors import StartRefused
from dqlite_py.lib.config.inheritance import Offer
from dqlite_py.lib.system.audit import RATE_LIMIT_WINDOW_S, AuditLog, AuditOutcome
from dqlite_py.lib.system.tls import der, pem
from dqlite_py.replica.contract import Member

# Commands that run on the server's machine report these events, with these fields, to its audit
# log.
REPORTED_EVENTS: Final = {
    "certificate.issue": ("target_user", "serial", "expires"),
    "certificate.rotate-ca": ("step", "ca"),
}


@dataclass(frozen=True, slots=True)
class RunningMemberInfo:
    """A running member's identity, member list and authentication state."""

    cluster_id: int
    member_id: int
    members: Callable[[], Sequence[Member]]
    authenticates_certificates: Callable[[], bool] | None = None  # None on a witness
    respond_to_survey: SurveyResponder | None = None


class EnrollmentService:
    """Serves the requests of machines that have the cluster token and need certificates or the CA
    status.

    A request must prove knowledge of the member's newest token; a former token is not accepted. The
    server sets ``token`` and ``member_info`` as soon as it has them. ``refresh_callbacks`` run
    before each response, so that the response describes the certificates that are in use.
    """

    prefix = enrollment.ENROLLMENT_MAGIC

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._audit = AuditLog()
        self._window_started_s = time.monotonic()
        self.token: ClusterToken | None = None
        self.member_info: RunningMemberInfo | None = None
        self.refresh_callbacks: list[Callable[[], None]] = []
        self.read_offer: Callable[[], Offer] = Offer

    @classmethod
    def create_if_ca_is_managed(cls, *paths: str) -> EnrollmentService | None:
        """Create the service if one of ``paths`` is a CA file that `install.sh` manages; otherwise
        return None.
        """
        for path in paths:
            if os.path.basename(path) == CA_FILE and is_managed(path):
                return cls(os.path.dirname(os.path.abspath(path)))
        return None

    def reset_audit_rate_limit_if_due(self) -> None:
        """Reset the audit log's rate limit if the current time window is over.

        Call this periodically.
        """
        if time.monotonic() - self._window_started_s >= RATE_LIMIT_WINDOW_S:
            self._window_started_s = time.monotonic()
            self._audit.log_suppressed_and_reset_limits()

    def respond(self, received: bytes) -> bytes | None:
        """Return the response to a request, or None while the request is incomplete."""
        try:
            request = EnrollmentFrame.decode(received)
        except ValueError:
            request = REJECTION_FRAME
        if request is None:
            return None
        token = self.token
        if token is None or not enrollment.is_authentic(token, request):
            self._audit.record("certificate.enroll", AuditOutcome.DENIED)
            return REJECTION_FRAME.encode()
        for refresh in self.refresh_callbacks:
            refresh()
        try:
            fields = self._serve(token, json.loads(request.body))
        except StartRefused as error:
            fields = {"error": error.reason}
        except (KeyError, TypeError, ValueError, AttributeError) as error:
            fields = {"error": f"the enrollment request has a missing or invalid field ({error})"}
        return enrollment.response_frame(token, request, fields).encode()

    def _serve(self, token: ClusterToken, request: Mapping[str, Any]) -> Mapping[str, Any]:
        if os.path.exists(f"{self._directory}/{CERTIFICATES_PENDING_FILE}"):
            raise StartRefused(reason="the server does not have the cluster's CA yet")
        if request["kind"] == enrollment.STATUS_REQUEST:
            respond = self.member_info and PRESENCE_FIELD in request and self.member_info.respond_to_survey
            return self._status(token) | ({PRESENCE_FIELD: respond(request[PRESENCE_FIELD])} if respond else {})
        if request["kind"] == enrollment.OFFER_REQUEST:
            return asdict(self.read_offer())
        if request["kind"] == enrollment.AUDIT_REQUEST:
            fields: dict[str, Any] = {name: str(request[name]) for name in REPORTED_EVENTS[request["event"]]}
            self._audit.record(request["event"], is_change=True, **fields)
            return {}
        if len(token.text) < CA_TOKEN_MIN_LENGTH:
            raise StartRefused(
                reason=f"the cluster's token has fewer than {CA_TOKEN_MIN_LENGTH} characters, too "
                "few to protect the CA's key; replace it with `dqlite-py token rotate`"
            )
        if not is_managed(f"{self._directory}/{CA_FILE}"):
            raise StartRefused(reason=f"{self._directory}/{CA_FILE} is not a CA that the installer created")
        return self._use_ca_key(token, request)

    def _use_ca_key(self, token: ClusterToken, request: Mapping[str, Any]) -> Mapping[str, str]:
        from dqlite_py.cluster import key_transfer  # `cryptography` takes 9 MB of memory

        if request["kind"] == enrollment.CA_KEYS_REQUEST:
            response = key_transfer.seal_ca_keys(self._directory, token, request)
            self._audit.record("certificate.send-ca-key", is_change=True)
        elif request["kind"] == enrollment.SIGN_WITNESS_REQUEST:
            response = key_transfer.sign_witness_certificate(self._directory, request)
            hosts, serial = ",".join(request["hosts"]), response["serial"]
            self._audit.record("certificate.sign", is_change=True, hosts=hosts, serial=serial)
        else:
            raise StartRefused(reason=f"the server does not support the request '{request['kind']}'; upgrade it")
        return response

    def _status(self, token: ClusterToken) -> dict[str, Any]:
        # A server that is not a member yet reports zero ids and no members.
        info = self.member_info or RunningMemberInfo(0, 0, tuple, lambda: False)
        authenticates = info.authenticates_certificates
        status: dict[str, Any] = {
            "accepts_former_token": token.former is not None,
            "cluster_id": info.cluster_id,
            "member_id": info.member_id,
            "members": [_describe(member) for member in info.members()],
            "is_witness": authenticates is None,
            # Only the command line of the previous release reads this field.
            "authenticates_certificates": authenticates is not None and authenticates(),
        }
        try:
            cas = pem.read_certificates(f"{self._directory}/{CA_FILE}")
            own = [pem.read_certificates(f"{self._directory}/{name}.crt")[0] for name in (SERVER_PAIR, PEER_PAIR)]
        except ValueError:  # the installer needs the member list to replace deleted files
            return {**status, "cas": "", "uses_newest_ca": False}
        newest = der.read_certificate(cas[-1].der).subject
        uses_newest = all(der.read_certificate(block.der).issuer == newest for block in own)
        return {**status, "cas": pem.join_blocks(cas).decode(), "uses_newest_ca": uses_newest}


def _describe(member: Member) -> dict[str, Any]:
    urls = {"peer_urls": member.peer_urls, "client_urls": member.client_urls}
    return {
        "id": member.id,
        "name": member.name,
        "is_learner": member.is_learner,
        "stays_learner": member.stays_learner,
        **urls,
    }
