"""Streamed HTTP responses pass through an nginx with default settings as they are written."""

from __future__ import annotations

import base64
import json
import socket
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPResponse
from typing import Any
from urllib.request import Request, urlopen

import pytest

import dqlite_py
from harness.ports import free_ports
from harness.processes import Cluster, eventually, run, spawn
from tests.kit.requirements import require_program

pytestmark = pytest.mark.process

# The only settings are its files, its port and proxy_pass.
CONFIGURATION = """
daemon off;
master_process off;
pid {folder}/nginx.pid;
events {{}}
http {{
    access_log off;
    client_body_temp_path {folder}/body;
    proxy_temp_path {folder}/proxy;
    fastcgi_temp_path {folder}/fastcgi;
    scgi_temp_path {folder}/scgi;
    uwsgi_temp_path {folder}/uwsgi;
    server {{
        listen 127.0.0.1:{port};
        location / {{ proxy_pass http://{server}; }}
    }}
}}
"""
KEY = base64.b64encode(b"key").decode()


@pytest.fixture(scope="module")
def server() -> Iterator[str]:
    with Cluster(size=1) as cluster:
        endpoint = cluster.start().endpoints[0]
        with closing(dqlite_py.connect(f"dqlite://{endpoint}/main?create=true")) as connection:
            connection.execute("PRAGMA change_log=ON")
        yield endpoint


@pytest.fixture(scope="module")
def proxy(server: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    program = require_program("nginx", "nginx-light", also_in=["/usr/sbin"])
    folder, port = tmp_path_factory.mktemp("nginx"), next(free_ports())
    configuration = folder / "nginx.conf"
    configuration.write_text(CONFIGURATION.format(folder=folder, port=port, server=server))

    def listens() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with (folder / "log").open("wb") as log, spawn([program, "-e", "stderr", "-c", str(configuration)], log) as nginx:
        try:
            eventually(listens, "nginx listens")
            yield f"127.0.0.1:{port}"
        finally:
            nginx.terminate()


def request(endpoint: str, path: str, body: Any = None, **headers: str) -> HTTPResponse:
    data = None if body is None else json.dumps(body).encode()
    response: HTTPResponse = urlopen(Request(f"http://{endpoint}{path}", data, headers), timeout=20)
    return response


def call(endpoint: str, path: str, body: Any) -> Any:
    with request(endpoint, path, body) as response:
        return json.load(response)


@pytest.mark.parametrize("accept", ["*/*", "text/event-stream"])
def test_the_change_feed_is_not_buffered(proxy: str, accept: str) -> None:
    with request(proxy, "/db/changes", accept=accept) as response:
        messages = (json.loads(line.removeprefix(b"data: ")) for line in response if b"{" in line)
        assert "changes" not in next(messages)
        call(proxy, "/db/execute", [f'CREATE TABLE "{accept}"(x)'])
        assert next(messages)["changes"][0]["tables"] == [accept]


def test_a_watch_is_not_buffered(proxy: str) -> None:
    with request(proxy, "/v3/watch", {"create_request": {"key": KEY}}) as response:
        assert json.loads(response.readline())["result"]["created"]
        call(proxy, "/v3/kv/put", {"key": KEY})
        assert json.loads(response.readline())["result"]["events"][0]["kv"]["key"] == KEY


def test_election_observe_and_lease_keepalive_are_not_buffered(proxy: str) -> None:
    lease = call(proxy, "/v3/lease/grant", {"TTL": 600})["ID"]
    call(proxy, "/v3/election/campaign", {"name": KEY, "lease": lease, "value": KEY})
    with request(proxy, "/v3/election/observe", {"name": KEY}) as response:
        assert json.loads(response.readline())["result"]["kv"]["value"] == KEY
    with request(proxy, "/v3/lease/keepalive", {"ID": lease}) as response:
        assert json.loads(response.readline())["result"]["TTL"] == "600"


@pytest.mark.parametrize("version", ["--http1.0", "--http1.1", "--http2-prior-knowledge"])
def test_only_streamed_responses_turn_buffering_off(server: str, version: str) -> None:
    require_program("curl", "curl")
    for path, is_streamed in (("lease/keepalive", True), ("lease/leases", False)):
        command = ["curl", "-si", "--noproxy", "*", version, "-d{}", f"http://{server}/v3/{path}"]
        response = run(command).stdout
        assert " 200" in response.partition("\n")[0]
        assert ("x-accel-buffering: no" in response) is is_streamed
