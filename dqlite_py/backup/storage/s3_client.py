"""The connection to the S3 service: clients, timeouts, retries and errors.

A request fails only if the service makes no progress. Every function blocks, is thread-safe, and
reports a failure as an OSError whose ``strerror`` is one line. botocore is imported on first use.
"""

from __future__ import annotations

import errno
import os
import random
import re
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from ipaddress import ip_address, ip_network
from typing import Any, Final, TypeVar
from urllib.parse import urlsplit

T = TypeVar("T")

MISSING_BOTO3_MESSAGE: Final = (
    "S3 support needs the package boto3: run `pip install '.[s3]'` in a clone of dqlite_py, or pass "
    "the bucket to `dqlite-py service set --snapshot-dir`"
)
NOT_S3_MESSAGE: Final = "the endpoint did not respond like an S3 service; check AWS_ENDPOINT_URL_S3"
# TCP doubles its retransmission delay, so an outage of 20 s can silence a connection for 40 s.
STALL_TIMEOUT_S: Final = 45.0
_BRIEF_WAIT_S: Final = 1.0  # for a service that has never responded, or has been down for long
_ATTEMPTS: Final = 8  # of one request, unless AWS_MAX_ATTEMPTS is set
_RETRY_DELAY_S: Final = 0.5  # doubles while the service throttles, so the attempts outlast the stall timeout
# A proxy can accept a whole request at once, and its progress to the service is then invisible.
_SLOWEST_BYTES_PER_S: Final = 32 << 10
_SMALL_BODY_BYTES: Final = 64 << 10
_BODY_STEP_BYTES: Final = 5 << 20  # each timeout needs its own client, so sizes are rounded up
_NOT_FOUND: Final = ("404", "NoSuchKey", "NoSuchUpload", "NotFound")
# The response to a HEAD request has no body, so its code is only the status.
_DENIED_CODES: Final = ("403", "AccessDenied", "Forbidden")
_CREDENTIAL_CODES: Final = (
    "ExpiredToken",
    "InvalidAccessKeyId",
    "InvalidToken",
    "SignatureDoesNotMatch",
    "TokenRefreshRequired",
    "Unauthorized",
)
_RELOAD_CODES: Final = ("400", "401", *_DENIED_CODES, *_CREDENTIAL_CODES)  # an expired token is a 400
_ARCHIVED_MESSAGE: Final = (
    "it is in an archive storage class. Make it readable with `aws s3api restore-object` or the provider's "
    "console, and retry when that has finished"
)
_TRANSIENT_STATUSES: Final = (408, 429, 500, 502, 503, 504)
_TRANSIENT_CODES: Final = ("IncompleteBody", "RequestTimeout", "SlowDown", "Throttling")
_IAM_ACTIONS: Final = {
    "AbortMultipartUpload": "s3:AbortMultipartUpload",
    "DeleteObject": "s3:DeleteObject",
    "GetObject": "s3:GetObject",
    "HeadObject": "s3:GetObject",
    "ListMultipartUploads": "s3:ListBucketMultipartUploads",
    "ListObjectsV2": "s3:ListBucket",
}


class TransientError(OSError):
    """A failure of the network, a proxy or the service that a retry may overcome."""


class ArchivedError(OSError):
    """The object exists, but its storage class allows no reads."""


class _Service:
    """The S3 service that the environment names, with its clients and its reachability."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._session: Any = None
        self._clients: dict[float, Any] = {}  # by timeout
        self.is_known = False  # it has responded, or is trusted to exist
        self._outage_began_s: float | None = None
        self.proxy = ""  # the host and port of the HTTP proxy that the clients use

    def client(self, timeout_s: float) -> Any:
        """Return a thread-safe client whose connections may be silent for ``timeout_s``."""
        with self._lock:
            if timeout_s not in self._clients:
                client = self._clients[timeout_s] = _new_client(self._current_session(), timeout_s)
                self.proxy = _proxy_for(client.meta.endpoint_url)
            return self._clients[timeout_s]

    def max_attempts(self) -> int:
        """Return how often one request may be sent."""
        with self._lock:
            return int(self._current_session().get_config_variable("max_attempts") or _ATTEMPTS)

    def _current_session(self) -> Any:
        from botocore.session import get_session

        if self._session is None:
            self._session = get_session()
            self._session.register_component("data_loader", _model_loader())
            if not self._session.get_config_variable("region"):  # unlike the AWS CLI, botocore ignores AWS_REGION
                self._session.set_config_variable("region", os.environ.get("AWS_REGION") or None)
        return self._session

    def close_idle_connections(self) -> None:
        """Make later requests connect again. Running requests finish."""
        with self._lock:
            for client in self._clients.values():
                client.close()

    def reload_credentials(self) -> None:
        """Make the next request read a rotated credentials file."""
        self.close_idle_connections()
        with self._lock:
            self._session, self._clients = None, {}

    def record_response(self) -> None:
        """Record that the service is reachable."""
        self.is_known, self._outage_began_s = True, None

    def record_failure(self) -> float:
        """Record a transient failure, and return the monotonic time until which to wait for the service.

        All requests share one deadline, so that a series of them does not multiply the wait. A
        service that has never responded gets none, because the endpoint is probably wrong.
        """
        self.close_idle_connections()  # a router may have forgotten them, and each would time out
        began_s = self._outage_began_s = self._outage_began_s or time.monotonic()
        return began_s + STALL_TIMEOUT_S if self.is_known else 0.0


_services: dict[object, _Service] = {}
_services_lock: Final = threading.Lock()


def _service() -> _Service:
    """Return the service of this process, which is replaced after a fork or a change of the variables."""
    names = (name for name in list(os.environ) if name.startswith("AWS_") or name.lower().endswith("_proxy"))
    key = os.getpid(), frozenset((name, os.environ.get(name)) for name in names)
    with _services_lock:
        if key not in _services:
            while _services:
                _services.popitem()[1].close_idle_connections()
            _services[key] = _Service()
        return _services[key]


def trust_endpoint() -> None:
    """Make even the first request wait for an outage to end, as suits a process that nobody watches."""
    _service().is_known = True


def close_idle_connections() -> None:
    """Close the connections that no request is using."""
    _service().close_idle_connections()


@cache
def _model_loader() -> Any:
    """Return the loader of botocore's API models, which never change and are slow to parse."""
    from botocore.loaders import create_loader

    return create_loader()


def _new_client(session: Any, timeout_s: float) -> Any:
    from botocore.config import Config

    config = Config(
        connect_timeout=timeout_s,  # urllib3 also applies it to each write
        read_timeout=timeout_s,
        retries={"mode": "standard", "total_max_attempts": 1},  # botocore cannot wait for an outage to end
        # Uploads carry Content-MD5, which every S3-compatible service verifies. Many of them
        # reject the trailing checksums that botocore adds by default.
        request_checksum_calculation="when_required",
    )
    client = session.create_client("s3", config=config)
    if _is_in_direct_network(client.meta.endpoint_url):
        client = session.create_client("s3", config=config.merge(Config(proxies={})))
    client.meta.events.register("before-sign.s3", _remove_expect_header)
    return client


def _is_in_direct_network(url: str) -> bool:
    """Return whether NO_PROXY has a network with the URL's address. botocore compares only names."""
    from urllib.request import getproxies

    for entry in getproxies().get("no", "").split(","):
        with suppress(ValueError):  # one of the two is a name
            if ip_address(urlsplit(url).hostname or "") in ip_network(entry.strip(), strict=False):
                return True
    return False


def _proxy_for(url: str) -> str:
    """Return the host and port of the proxy for a URL; empty if there is none."""
    from botocore.utils import get_environ_proxies

    proxy = "" if _is_in_direct_network(url) else get_environ_proxies(url).get(urlsplit(url).scheme, "")
    return proxy.rpartition("@")[2].rpartition("://")[2].rstrip("/")


def _remove_expect_header(request: Any, **_: object) -> None:
    """Waiting for "100 Continue" costs a round trip, and a second behind a proxy that ignores the header."""
    del request.headers["Expect"]


def call(bucket: str, request: Callable[[Any], T], body_bytes: int = 0, *, waits: bool = True) -> T:
    """Run ``request`` with a botocore client, and repeat it after transient failures.

    ``request`` must be idempotent, and may send ``body_bytes``. If ``waits`` is false, it outlasts
    neither an outage nor throttling.
    """
    service, timeout_s = _service(), STALL_TIMEOUT_S
    if body_bytes > _SMALL_BODY_BYTES:
        timeout_s += -(-body_bytes // _BODY_STEP_BYTES) * _BODY_STEP_BYTES / _SLOWEST_BYTES_PER_S
        if not service.is_known:  # otherwise an outage during this request would pass for a wrong endpoint
            call(bucket, lambda client: _ping(client, bucket))
    attempts = 0
    while True:
        began_s, attempts = time.monotonic(), attempts + 1
        try:
            return _attempt_with_fresh_credentials(service, request, timeout_s)
        except TransientError as error:
            deadline_s = service.record_failure()
            if attempts >= service.max_attempts():
                raise
            if not _wait_for_response(service, bucket, max(deadline_s if waits else 0.0, began_s + _BRIEF_WAIT_S)):
                raise
            if waits and _status_and_code(error.__cause__)[0]:  # the service responds, but is overloaded
                delay_s = min(_RETRY_DELAY_S * 2 ** (attempts - 1), STALL_TIMEOUT_S)
                delay_s *= random.uniform(0.75, 1)  # noqa: S311 - clusters that share a bucket must not retry together
                time.sleep(max(0.0, began_s + delay_s - time.monotonic()))


def _wait_for_response(service: _Service, bucket: str, deadline_s: float) -> bool:
    """Return whether the service responds by the deadline. Small requests spare the link a repeated body."""
    while time.monotonic() < deadline_s:
        time.sleep(_RETRY_DELAY_S)
        try:
            _attempt(service, lambda client: _ping(client, bucket), STALL_TIMEOUT_S)
        except TransientError:
            continue
        return True
    return False


def _ping(client: Any, bucket: str) -> None:
    """Send a request without a body. A refusal counts as a response, so this needs no permission."""
    from botocore.exceptions import ClientError

    try:
        client.head_bucket(Bucket=bucket)
    except ClientError as error:
        if _is_transient(error):
            raise


def _attempt_with_fresh_credentials(service: _Service, request: Callable[[Any], T], timeout_s: float) -> T:
    try:
        return _attempt(service, request, timeout_s)
    except OSError as error:
        if _status_and_code(error.__cause__)[1] not in _RELOAD_CODES:
            raise
    service.reload_credentials()
    return _attempt(service, request, timeout_s)


def _attempt(service: _Service, request: Callable[[Any], T], timeout_s: float) -> T:
    with _translate_errors(service):
        result = request(service.client(timeout_s))
    service.record_response()
    return result


def record_progress() -> None:
    """Record that the service is responding to a request that has not finished yet."""
    _service().record_response()


@contextmanager
def _translate_errors(service: _Service) -> Iterator[None]:
    """Convert the exceptions of botocore to OSError."""
    try:
        from botocore import exceptions
        from botocore.parsers import ResponseParserError
        from urllib3.exceptions import HTTPError
    except ImportError:
        raise OSError(errno.ENOTSUP, MISSING_BOTO3_MESSAGE) from None
    try:
        yield
    except exceptions.ClientError as error:
        raise _service_error(service, error) from error
    except exceptions.NoCredentialsError as error:
        service.reload_credentials()
        advice = "no S3 credentials were found; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        raise OSError(errno.EACCES, advice) from error
    except (KeyError, ResponseParserError) as error:
        raise OSError(errno.EPROTO, NOT_S3_MESSAGE) from error
    except exceptions.ProxyConnectionError as error:
        # Only the cause has the status with which a proxy has refused a tunnel.
        refusal = re.search(r"Tunnel connection failed: (\d+)", str(error.kwargs.get("error")))
        text = _describe_status(service, int(refusal[1]), "CONNECT") if refusal else _one_line(error)
        raise TransientError(errno.EIO, text) from error
    except (exceptions.ConnectionError, exceptions.HTTPClientError, exceptions.IncompleteReadError, HTTPError) as error:
        raise TransientError(errno.EIO, _one_line(error)) from error
    except (exceptions.BotoCoreError, ValueError) as error:  # ValueError: a bad setting
        raise OSError(errno.EIO, _one_line(error)) from error


def _service_error(service: _Service, error: Any) -> OSError:
    text, (status, code) = _one_line(error).rstrip("."), _status_and_code(error)
    if status and code in ("", str(status)):
        text = _describe_status(service, status, error.operation_name)
    if _is_transient(error):
        service.is_known |= code in _TRANSIENT_CODES  # a proxy does not send these
        return TransientError(errno.EIO, text)
    service.record_response()
    if code in _NOT_FOUND:
        return OSError(errno.ENOENT, text)
    if status == 412:
        return OSError(errno.ESTALE, "the object was replaced while it was being read; retry")
    if code == "InvalidObjectState":
        return ArchivedError(errno.EIO, _ARCHIVED_MESSAGE)
    if code == "RequestTimeTooSkewed":
        return OSError(errno.EIO, f"{text}; correct the clock of this machine")
    if code in _CREDENTIAL_CODES:
        return OSError(errno.EIO, f"{text}; check the credentials")
    if code in _DENIED_CODES:
        action = _IAM_ACTIONS.get(error.operation_name, "s3:PutObject")
        text += f"; check the credentials, and that their policy allows {action}"
    return OSError(errno.EACCES if status == 403 else errno.EIO, text)


def _describe_status(service: _Service, status: int, operation: str) -> str:
    """Describe a response without one of S3's error codes, which may come from the proxy."""
    text = f"{operation} failed with HTTP status {status}"
    if not service.proxy:
        return text
    advice = "; check the user and the password in HTTPS_PROXY or HTTP_PROXY" if status in (401, 407) else ""
    return f"{text} through the proxy {service.proxy}{advice}"


def _is_transient(error: Any) -> bool:
    status, code = _status_and_code(error)
    return status in _TRANSIENT_STATUSES or code in _TRANSIENT_CODES


def _status_and_code(error: Any) -> tuple[int | None, str | None]:
    """Return the HTTP status and S3's error code of an exception, or None if it has no response."""
    response = getattr(error, "response", None) or {}
    return response.get("ResponseMetadata", {}).get("HTTPStatusCode"), response.get("Error", {}).get("Code")


def _one_line(error: Exception) -> str:
    """Return the error's text without the login of a proxy, which botocore hides only in a well-formed URL."""
    text = str(error).replace(" (reached max retries: 0)", "")  # botocore's own count is always 0
    for name, url in list(os.environ.items()):
        if name.lower().endswith("_proxy") and (login := re.sub(r"^\w+://", "", url.rpartition("@")[0])):
            parsed_as_host = re.split(r"[/?#]", login)[0]
            text = text.replace(login, "***").replace(parsed_as_host or login, "***")
    return " ".join(text.split())
