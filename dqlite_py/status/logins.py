"""Login for the status page's data browser, which shows keys and rows.

The metrics port has no authentication, so the page has its own. If authentication is on, users log
in and get their usual permissions. Otherwise the cluster token is the password, because anyone who
has it could join as a member and read everything anyway.
"""

from __future__ import annotations

import asyncio
import json
import secrets
from functools import partial
from ipaddress import ip_address
from typing import Any, Final

from dqlite_py.api.status import status_of
from dqlite_py.api.web_callers import WebCallers
from dqlite_py.auth.book import AuthBook
from dqlite_py.auth.refusals import AuthNotEnabled
from dqlite_py.cluster.tokens import Token
from dqlite_py.errors import InvalidSetting, TooManyRequests
from dqlite_py.http.grpc.service import Call, Code, Refused
from dqlite_py.http.web import WebRequest
from dqlite_py.pb import rpc_pb2
from dqlite_py.status.contract import Parts
from dqlite_py.system.audit import Outcome

AUTHENTICATE: Final = "/etcdserverpb.Auth/Authenticate"
LASTS_S: Final = 3600.0  # for logins with the cluster token
MOST: Final = 100  # the least recently used session is evicted
CLEAR: Final = (
    "the cluster's token would travel in the clear here: come through `ssh -L`, or serve "
    "--listen-metrics-urls under https"
)
WRONG: Final = "this is not the cluster's token"
LOG_IN: Final = "log in first"


class Logins:
    """Issues and checks the session tokens that browsers send in the Authorization header."""

    def __init__(self, parts: Parts, book: AuthBook, callers: WebCallers, token: Token) -> None:
        self._book = book
        self._callers = callers
        self._route = parts.routes[AUTHENTICATE]
        self._calls = parts.calls
        self._tokens = token.accepted
        self._used_s: dict[str, float] = {}  # by session, least recently used first

    def wanted(self, request: WebRequest) -> dict[str, Any]:
        """Return whether login needs a user or the cluster token, and why it is closed, if so."""
        users = not self._book.is_off
        return {"users": users, "closed": "" if users or _is_private(request) else CLEAR}

    async def log_in(self, request: WebRequest, body: bytes) -> dict[str, str]:
        """Verify a user name and password, or the cluster token, and return a session token.

        Raises Refused.
        """
        self._callers.refuse_foreign(request)  # so that other sites cannot guess passwords
        try:
            said = json.loads(body)
            asked = rpc_pb2.AuthenticateRequest(
                name=str(said["name"]), password=str(said["password"])
            )
        except (ValueError, TypeError, KeyError, RecursionError):
            raise Refused(Code.INVALID_ARGUMENT, "a login has a name and a password") from None
        if not self._book.is_off:
            try:
                answer = await self._calls.run(self._route, Call(client=request.client), asked)
            except Refused as refused:
                if not isinstance(refused.__cause__, AuthNotEnabled):
                    raise
            else:
                return {"login": answer.token}
        if not _is_private(request):
            raise Refused(Code.PERMISSION_DENIED, CLEAR)
        await self._require_token(asked.password, request.client)
        login = secrets.token_urlsafe()
        self._used_s[login] = asyncio.get_running_loop().time()
        if len(self._used_s) > MOST:
            del self._used_s[next(iter(self._used_s))]
        return {"login": login}

    def call(self, request: WebRequest) -> Call:
        """Build the ``Call`` for a logged-in browser; raise Refused without a valid session."""
        self._callers.refuse_foreign(request)
        login = request.headers.get("authorization", "")
        if not login:
            raise Refused(Code.UNAUTHENTICATED, LOG_IN)
        if not self._book.is_off:  # the access gate validates the token
            return Call({"authorization": login}, client=request.client)
        now_s = asyncio.get_running_loop().time()
        if now_s - self._used_s.pop(login, -LASTS_S) >= LASTS_S:
            raise Refused(Code.UNAUTHENTICATED, LOG_IN)
        self._used_s[login] = now_s
        return Call(client=request.client)

    async def _require_token(self, given: str, client: str) -> None:
        """Raise Refused unless ``given`` is the cluster's token; audit the attempt."""
        users = self._callers.users
        try:
            is_valid = await users.passwords.verify(partial(self._is_token, given), client)
        except TooManyRequests as error:
            raise Refused(*status_of(error)) from error
        outcome = Outcome.OK if is_valid else Outcome.DENIED
        users.audit.record("login", outcome, client=client, credential="cluster-token")
        if not is_valid:
            raise Refused(Code.UNAUTHENTICATED, WRONG)

    def _is_token(self, given: str) -> bool:
        try:
            token = Token.parse(given.strip())
        except InvalidSetting:
            return False
        return any(token.matches(one) for one in self._tokens)


def _is_private(request: WebRequest) -> bool:
    """Return whether the request came over TLS, loopback or a Unix socket."""
    try:
        return request.secure or ip_address(request.client).is_loopback
    except ValueError:  # a Unix socket
        return not request.client
