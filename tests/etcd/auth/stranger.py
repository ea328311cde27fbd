"""A client without credentials that calls every route at every port, and prints those that do not refuse it.

    python -m tests.etcd.auth.stranger HOST PORT,PORT [--ca FILE] [--headers JSON] [--timeout SECONDS]

The gRPC methods come from ``proto/``, and the HTTP paths from the product's tables, so a new route is called too.
With ``--headers``, the client is a web page, which cannot use gRPC.
"""

from __future__ import annotations

import argparse
import http.client
import importlib
import json
import pkgutil
import re
import ssl
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import grpc
from google.protobuf import json_format
from google.protobuf.message_factory import GetMessageClass

from dqlite_py import pb
from dqlite_py.lib.system.handoff import REPORT_PATH
from dqlite_py.server.api.gateway import METHOD_BY_URL_PATH
from dqlite_py.server.api.health_pages import HealthPages
from dqlite_py.server.api.hrana.paths import PATH_PATTERN
from dqlite_py.server.api.sql_http.change_feed import CHANGES_URL_PATH
from dqlite_py.server.api.sql_http.paths import ALLOWED_METHODS
from dqlite_py.server.status.contract import STATUS_PAGE_ALIAS, STATUS_PAGE_PATH, STATUS_PATH_PREFIX
from dqlite_py.server.status.pages import STATIC_FILES
from dqlite_py.server.status.table_browser import TableBrowser

# The texts of a refusal for lack of credentials. A complaint about the request shows that it got past the checks.
DENIAL = re.compile(
    "needs a credential|user name is empty|authentication required|login required|login is disabled"
    "|cross-origin request denied|does not know this host name|HTTP request to an HTTPS server"
)
# The port does not have the route. grpcio reports a failed connection or handshake as UNAVAILABLE.
ABSENT_STATUSES = (404, 405)
ABSENT_CODES = (grpc.StatusCode.UNIMPLEMENTED, grpc.StatusCode.UNAVAILABLE)
KEY = {"key": "YQ=="}
LEADER = {"leader": {"name": "YQ==", **KEY}}
# An empty message would fail the validation of these methods before their service authorizes it.
REQUESTS = {
    "/etcdserverpb.Watch/Watch": {"create_request": KEY},
    "/v3lockpb.Lock/Unlock": KEY,
    "/v3electionpb.Election/Proclaim": LEADER,
    "/v3electionpb.Election/Resign": LEADER,
    "/dqlite.v1.SQL/Transact": {"begin": {"database": "default"}},
}
BODIES = {path: {"id": "1"} for path in ("/remove", "/promote", "/leader")}
QUERIES = {"/db/query": "?q=SELECT+1"}
HRANA_BODIES = {
    "v1/execute": {"stmt": {"sql": "SELECT 1"}},
    "v1/batch": {"batch": {"steps": []}},
    "v3/cursor": {"batch": {"steps": []}},
}
BROWSER_READS = {"get_value": "value", "report_usage": "usage"}  # the others are list_NAME


def grpc_methods():
    """Return the encoded request of every method in ``proto/``, by its path."""
    modules = [importlib.import_module(f"{pb.__name__}.{one.name}") for one in pkgutil.iter_modules(pb.__path__)]
    methods = {}
    for service in (one for module in modules for one in module.DESCRIPTOR.services_by_name.values()):
        for method in service.methods:
            path, request = f"/{service.full_name}/{method.name}", GetMessageClass(method.input_type)()
            methods[path] = json_format.ParseDict(REQUESTS.get(path, {}), request).SerializeToString()
    return methods


def http_requests():
    """Yield the method, target and body of a request for every HTTP route."""
    pages = HealthPages(Mock(), Mock(), Mock()).pages_by_path()
    reads = [BROWSER_READS.get(name, name.removeprefix("list_")) for name in vars(TableBrowser) if name[0] != "_"]
    below_status = (*STATIC_FILES, "now", "login", *(f"data/{name}" for name in reads))
    status = (STATUS_PAGE_PATH, STATUS_PAGE_ALIAS, *(STATUS_PATH_PREFIX + name for name in below_status))
    yield from (("GET", path, None) for path in (*pages, *status, CHANGES_URL_PATH))
    yield "POST", f"{STATUS_PATH_PREFIX}login", {"name": "", "password": ""}
    yield "DELETE", f"{STATUS_PATH_PREFIX}login", None
    yield "POST", REPORT_PATH, []
    yield from (("POST", path, REQUESTS.get(method, {})) for path, method in METHOD_BY_URL_PATH.items())
    for path, methods in ALLOWED_METHODS.items():
        for method in methods.split(", "):
            is_get = method == "GET"
            yield method, path + QUERIES.get(path, "") * is_get, None if is_get else BODIES.get(path, ["SELECT 1"])
    for endpoint in re.search(r"<endpoint>(.*)\)", PATH_PATTERN.pattern)[1].split("|"):
        body = HRANA_BODIES.get(endpoint, {"requests": [{"type": "close"}]})
        yield ("POST", f"/{endpoint}", body) if "/" in endpoint else ("GET", f"/{endpoint}", None)


def served_over_grpc(address, ca, timeout_s):
    options = [("grpc.enable_http_proxy", 0)]
    if ca:
        channel = grpc.secure_channel(address, grpc.ssl_channel_credentials(Path(ca).read_bytes()), options)
    else:
        channel = grpc.insecure_channel(address, options)
    with channel:
        for path, request in grpc_methods().items():
            responses = channel.stream_stream(path)(iter([request]), timeout=timeout_s)
            try:
                text = next(responses, b"").decode(errors="replace")
            except grpc.RpcError as error:
                is_absent = error.code() in ABSENT_CODES and not error.details().startswith(("etcdserver:", "dqlite:"))
                text = None if is_absent else error.details()
            responses.cancel()
            if text is not None and not DENIAL.search(text):
                yield path, text


def served_over_http(address, ca, timeout_s, headers):
    context = ca and ssl.create_default_context(cafile=ca)
    for method, target, body in http_requests():
        if ca:
            connection = http.client.HTTPSConnection(address, timeout=timeout_s, context=context)
        else:
            connection = http.client.HTTPConnection(address, timeout=timeout_s)
        route = f"{method} {target.partition('?')[0]}"
        with closing(connection):
            try:
                data = None if body is None else json.dumps(body)
                connection.request(method, target, data, {"content-type": "application/json", **headers})
                response = connection.getresponse()
                text = response.readline().decode(errors="replace")
            except TimeoutError:  # an admitted call waits, for example for an election
                yield route, "no response"
                continue
            except (ConnectionError, ssl.SSLError, http.client.HTTPException):
                continue
            if origin := response.getheader("access-control-allow-origin"):
                yield "CORS", origin
            if response.status not in ABSENT_STATUSES and not DENIAL.search(text):
                yield route, f"{response.status} {text}"


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("host")
    parser.add_argument("ports")
    parser.add_argument("--ca", help="also try TLS, with this CA and no certificate")
    parser.add_argument("--headers", type=json.loads, default={})
    parser.add_argument("--timeout", type=float, default=30.0, help="seconds after which a request counts as served")
    options = parser.parse_args()
    served = {}
    for port in options.ports.split(","):
        for ca in {None, options.ca}:
            address = f"{options.host}:{port}"
            served.update(served_over_http(address, ca, options.timeout, options.headers))
            served.update(() if options.headers else served_over_grpc(address, ca, options.timeout))
    print(json.dumps({route: text[:200] for route, text in served.items()}))


if __name__ == "__main__":
    main()
