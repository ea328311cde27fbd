"""The credentials that an operator hands out and revokes, and the requests that show which of them work."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from harness.systemd.machine import SystemdMachine
from tests.scenarios.sites.operations.application import DATABASE, QUERY, Application, request
from tests.scenarios.sites.operations.rules import CLOCK_TOLERANCE_S

KINDS = ("user", "password", "token")
_GUEST = "guest"  # it has a certificate but no user, so enabling authentication revokes its access
_CERTIFICATES = "/mnt/certificates"
Execute = Callable[[str, Callable[[], None]], str]  # it runs a command, calls its effect, and returns the output


@dataclass
class Credential:
    """A way to read the database. ``changed_s`` is the end of the request that granted or revoked it."""

    kind: str
    user: str
    secret: str
    changed_s: float
    is_revoked: bool = False

    @property
    def holder(self) -> str:
        """The name in its client certificate. An installed server requires one, but a login takes precedence."""
        return self.user if self.kind == "user" else _GUEST

    @property
    def login(self) -> str:
        """The options of curl."""
        files = f"{_CERTIFICATES}/{self.holder}"
        logins = {
            "password": f"--user {self.user}:{self.secret}",
            "token": f"--header 'Authorization: Bearer {self.secret}'",
        }
        certificate = f"--cacert {files}/ca.crt --cert {files}/client.crt --key {files}/client.key"
        return f"{certificate} {logins.get(self.kind, '')}"

    def revoke(self) -> None:
        self.is_revoked, self.changed_s = True, time.time()


class Access:
    """The credentials of one cluster. The operator and all clients work on the server ``first``."""

    def __init__(self, first: SystemdMachine, application: Application, execute: Execute) -> None:
        self._first, self._application, self._execute = first, application, execute
        self._credentials: list[Credential] = []
        self._count = 0

    @property
    def _is_protected(self) -> bool:
        return any(one.kind == _GUEST and one.is_revoked for one in self._credentials)

    def start(self) -> None:
        """Hand out one credential of each kind in a new cluster."""
        self._issue_certificate(_GUEST)
        self._credentials.append(Credential(_GUEST, _GUEST, "", -math.inf))
        for kind in KINDS:
            self._grant(kind)

    def revoke(self, kind: str) -> None:
        """Enable authentication if it may be off, and replace the oldest credential of a kind."""
        if not self._is_protected:
            self._protect()
        if kind == _GUEST:
            return
        old = next((one for one in self._credentials if one.kind == kind and not one.is_revoked), None)
        old = old or self._grant(kind)
        if kind == "password":
            new = Credential(kind, old.user, f"{old.secret}-changed", 0)
            self._application.require(self._first, "/v3/auth/user/changepw", {"name": new.user, "password": new.secret})
            old.revoke()
            self._add(new)
            return
        words = f"auth remove {old.user}" if kind == "user" else f"bearer-token revoke {old.secret}"
        self._execute(f"dqlite-py {words}", old.revoke)
        self._grant(kind)

    def return_to_backup(self, backup_s: float) -> None:
        """Forget each credential that has changed since the backup of a rebuild, and certify the others again."""
        self._credentials = [one for one in self._credentials if one.changed_s < backup_s - CLOCK_TOLERANCE_S]
        for holder in {_GUEST, *(one.holder for one in self._credentials)}:
            self._issue_certificate(holder)

    def problems(self, server: SystemdMachine) -> Iterator[str]:
        """Try each credential. The valid ones prove that a denial is due to the revocation."""
        for one in self._credentials:
            status, response = request(self._first, server, QUERY, None, one.login)
            what = "access without a user" if one.kind == _GUEST else f"credential ({one.kind}) of {one.user}"
            if not one.is_revoked and status != 200:
                yield f"the valid {what} gets status {status}: {response}"
            elif one.is_revoked and self._is_protected and status not in (401, 403):
                yield f"the revoked {what} {'works' if status == 200 else f'gets status {status}: {response}'}"

    def _protect(self) -> None:
        def lock_out() -> None:
            others = [one for one in self._credentials if one.kind != _GUEST]
            self._credentials = [Credential(_GUEST, _GUEST, "", time.time(), is_revoked=True), *others]

        self._execute("dqlite-py auth grant client --root", lambda: None)
        self._execute("dqlite-py auth enable", lock_out)

    def _grant(self, kind: str) -> Credential:
        self._count += 1
        new = Credential(kind, f"app{self._count}", f"password{self._count}", 0)
        if kind == "password":
            self._application.require(self._first, "/v3/auth/user/add", {"name": new.user, "password": new.secret})
        # A new cluster starts without authentication, and then refuses restricted credentials.
        scope = f"--database {DATABASE}" if self._is_protected else "--root"
        self._execute(f"dqlite-py auth grant {new.user} {scope}", lambda: None)
        if kind == "user":
            self._issue_certificate(new.user)
        if kind == "token":
            new.secret = self._execute(f"dqlite-py bearer-token issue {new.user} 2>/dev/null", lambda: None).strip()
        return self._add(new)

    def _add(self, credential: Credential) -> Credential:
        credential.changed_s = time.time()
        self._credentials.append(credential)
        return credential

    def _issue_certificate(self, holder: str) -> None:
        command, flag = "dqlite-py certificate issue", "--allow-full-access"
        needs_flag = not self._is_protected and flag in self._first.check_output(f"{command} --help")  # 0.7.0 lacks it
        self._first.check_output(f"{command} --user {holder} --output-dir {_CERTIFICATES}/{holder} {flag * needs_flag}")
