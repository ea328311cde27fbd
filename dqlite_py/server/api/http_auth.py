"""Authentication of HTTP requests by password, token or client certificate.

This module also rejects cross-origin requests. A browser attaches its stored password or
certificate to any request that a page makes, whichever site the page came from.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import hmac
import secrets
from collections.abc import Collection
from contextlib import suppress
from ipaddress import ip_address
from urllib.parse import urlsplit
from weakref import WeakValueDictionary

from dqlite_py.etcd.auth.refusals import AuthNotEnabled, InvalidAuthToken
from dqlite_py.etcd.auth.service import AuthService
from dqlite_py.etcd.auth.state import Caller
from dqlite_py.lib.http.grpc.service import Code, GrpcError
from dqlite_py.lib.http.web import WebRequest
from dqlite_py.lib.system.audit import AuditOutcome
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.server.api.routes import CallContext

BASIC_AUTH_PREFIX = "basic "
MAX_CACHED_LOGINS = 1000
CROSS_ORIGIN_MESSAGE = "cross-origin request denied: add the page's origin to the server's --cors"
UNKNOWN_HOST_MESSAGE = (
    "browser request denied because the server does not know this host name: use its IP address, or "
    "add the name with --host-whitelist='*,NAME'"
)


class _CachedLogin:
    """The token that was issued for one user name and password."""

    def __init__(self) -> None:
        self.token = ""
        self.lock = asyncio.Lock()  # hashing is slow, so concurrent requests share one login


class HttpAuthenticator:
    """Turns an HTTP request's credentials into the ``CallContext`` with which the gRPC handlers are
    called.

    A password is verified only once, and exchanged for an auth token. The token is then cached
    under an HMAC of the user name and password. The HMAC key is random and never leaves this
    process.
    """

    def __init__(self, auth_service: AuthService, origins: Collection[str], hosts: Collection[str] = ()) -> None:
        """Create an authenticator for HTTP requests.

        ``origins`` lists the web origins whose pages may send requests from a browser.
        ``hosts`` lists this server's own host names, in lower case.
        """
        self.auth_service = auth_service
        self._origins = frozenset(origins)
        self._hosts = frozenset(hosts) | {"localhost"}
        self._key = secrets.token_bytes(32)
        self._logins: dict[bytes, _CachedLogin] = {}  # least recently used first
        # Unverified credentials stay apart, so that wrong ones cannot evict a login. An entry lasts
        # as long as a request waits for it.
        self._pending: WeakValueDictionary[bytes, _CachedLogin] = WeakValueDictionary()

    def reject_cross_origin(self, request: WebRequest) -> None:
        """Raise GrpcError if the request comes, or may come, from a web page of another site."""
        headers, message = request.headers, ""
        origin = headers.get("origin", "")
        if origin:
            if origin not in self._origins and not self._is_own_origin(request, origin):
                # This may be the server's own page, under a host name that the server does not
                # know.
                is_same = origin == f"http://{headers.get('host', '')}"
                message = UNKNOWN_HOST_MESSAGE if is_same else CROSS_ORIGIN_MESSAGE
        elif request.method not in {"GET", "HEAD"}:
            if headers.get("sec-fetch-site", "none") not in {"none", "same-origin"}:
                message = CROSS_ORIGIN_MESSAGE
        # Following a link from any page is allowed: a GET changes nothing, and that page cannot
        # read the response.
        elif "accept-language" in headers and self._may_be_dns_rebinding(request):
            message = UNKNOWN_HOST_MESSAGE
        if message:
            reason = "ForeignOrigin" if message == CROSS_ORIGIN_MESSAGE else "UnknownHost"
            self.auth_service.audit.record(
                "request", AuditOutcome.DENIED, client=request.client_address, reason=reason, origin=origin
            )
            raise GrpcError(Code.PERMISSION_DENIED, message)

    def _may_be_dns_rebinding(self, request: WebRequest) -> bool:
        """Return whether a request may come from a web page that uses DNS rebinding.

        Call this only for a request with an Accept-Language header, which suggests a browser. The
        request is suspect if all of these hold:

        - It does not use TLS.
        - It has no Sec-Fetch-Mode header.
        - Its Host header names a host that this server does not know.

        The browser treats a rebinding request as same-origin. It sends no Origin header and,
        without TLS, no Sec-Fetch header. Only Accept-Language reveals the browser, because few
        other programs send it. A page can neither remove that header nor add a Sec-Fetch header.
        """
        if request.secure or "sec-fetch-mode" in request.headers:
            return False
        try:
            host = urlsplit(f"//{request.headers.get('host', '')}").hostname or ""
        except ValueError:
            return True
        # A host whose origin is listed in --cors is trusted too.
        origin = f"http://{request.headers.get('host', '')}"
        return not self._is_own_host(host) and origin not in self._origins

    def _is_own_host(self, host: str) -> bool:
        """Return whether ``host`` is an IP address or a configured name of this server."""
        return host in self._hosts or _is_address(host)

    def _is_own_origin(self, request: WebRequest, origin: str) -> bool:
        """Return whether the request's Origin header names a page that this server itself served.

        Matching the Host header is not enough: the owner of a domain can point it at this server
        after a browser has loaded their page (DNS rebinding). The origin must therefore also use an
        IP address, a configured name of this server, or TLS.
        """
        try:
            parts = urlsplit(origin)
            host = parts.hostname or ""
        except ValueError:
            return False
        if not host or parts.netloc != request.headers.get("host", ""):
            return False
        return parts.scheme == "https" or self._is_own_host(host)

    async def make_call_context(
        self, request: WebRequest, remaining_s: float | None = None, unsent_results: object = None
    ) -> CallContext:
        """Build a ``CallContext`` with the HTTP request's credentials.

        A Basic user name and password are exchanged for an auth token. Raises the errors of
        ``AuthService.authenticate`` if that login fails.
        """
        header = request.headers.get("authorization", "")
        metadata: dict[str, str | bytes] = {}
        if header[: len(BASIC_AUTH_PREFIX)].lower() != BASIC_AUTH_PREFIX:
            if header:
                metadata["authorization"] = header
        elif not self.auth_service.cache.is_auth_disabled:
            with suppress(AuthNotEnabled):  # it has just been disabled
                metadata["authorization"] = await self._token(
                    header[len(BASIC_AUTH_PREFIX) :].strip(), request.client_address
                )
        return CallContext(
            metadata, remaining_s, request.certificate_name, request.client_address, unsent_results=unsent_results
        )

    async def resolve_caller(self, call: CallContext) -> Caller | None:
        """Return the authenticated user of a call, or None if there is none.

        An invalid token also gives None; it is rejected later, when the call is authorized.
        """
        with suppress(InvalidAuthToken):
            return await self.auth_service.identify_caller(call.metadata, call.certificate_name)
        return None

    def drop_cached_token(self, request: WebRequest) -> bool:
        """Drop the auth token that is cached for the request's user name and password.

        Returns whether a token was cached.
        """
        header = request.headers.get("authorization", "")
        digest = self._digest(header[len(BASIC_AUTH_PREFIX) :].strip())
        return (
            header[: len(BASIC_AUTH_PREFIX)].lower() == BASIC_AUTH_PREFIX and self._logins.pop(digest, None) is not None
        )

    def _digest(self, credentials: str) -> bytes:
        return hmac.digest(self._key, credentials.encode(), hashlib.sha256)

    async def _token(self, credentials: str, client: str) -> str:
        digest = self._digest(credentials)
        login = self._logins.get(digest) or self._pending.setdefault(digest, _CachedLogin())
        async with login.lock:
            if not login.token or not await self._is_current(login.token):
                login.token = ""
                self._logins.pop(digest, None)
                name, password = _parse_basic_credentials(credentials)
                auth_request = rpc.AuthenticateRequest(name=name, password=password)
                login.token = (await self.auth_service.authenticate(auth_request, client)).token
        self._pending.pop(digest, None)
        self._logins.pop(digest, None)
        self._logins[digest] = login
        if len(self._logins) > MAX_CACHED_LOGINS:
            del self._logins[next(iter(self._logins))]
        return login.token

    async def _is_current(self, token: str) -> bool:
        try:
            caller = await self.auth_service.identify_caller({"authorization": token}, None)
        except InvalidAuthToken:
            return False
        # A signed token embeds the auth revision, so it must be replaced after users or roles
        # change.
        return caller is not None and caller.revision >= (await self.auth_service.cache.committed_state()).revision


def _is_address(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    return True


def _parse_basic_credentials(credentials: str) -> tuple[str, str]:
    """Return the user name and password of Basic credentials (RFC 7617)."""
    try:
        name, colon, password = base64.b64decode(credentials, validate=True).decode().partition(":")
    except ValueError:
        colon = ""
    if not colon:
        raise GrpcError(Code.UNAUTHENTICATED, "the Basic credentials are not NAME:PASSWORD in base64")
    return name, password
