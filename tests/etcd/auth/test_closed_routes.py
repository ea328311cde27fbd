"""Without credentials, another machine or a web page can use only the routes that this file lists."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from contextlib import contextmanager

import pytest

from dqlite_py.server.status.pages import STATIC_FILES
from harness import REPOSITORY
from harness.machines import Machines
from harness.processes import eventually
from harness.products import READY_TEXT
from harness.systemd.machine import booted
from tests.admin.installer.podman import IMAGE, podman_with_image
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.admin.installer.services import TOKEN
from tests.kit.requirements import NETWORK_NAMESPACES, requires

pytestmark = [pytest.mark.process, pytest.mark.requires(NETWORK_NAMESPACES)]

CHECKS = ("data_corruption", "serializable_read", "linearizable_read", "non_learner")
PAGES = {
    *("GET /health", "GET /livez", "GET /livez/serializable_read", "GET /readyz", "GET /version", "GET /metrics"),
    *(f"GET /readyz/{name}" for name in CHECKS),
}
STATUS_PAGE = {"GET /", "GET /status", "GET /status/login", *(f"GET /status/{name}" for name in STATIC_FILES)}
OPEN_TO_WEB_PAGES = {*PAGES, "GET /cacerts", *STATUS_PAGE}
OPEN_TO_OTHER_MACHINES = {
    *OPEN_TO_WEB_PAGES,
    "GET /status/now",  # on the metrics port, which listens on loopback by default
    *("GET /v2", "GET /v3"),  # they name the versions of Hrana
    *("/etcdserverpb.Auth/Authenticate", "POST /v3/auth/authenticate"),
    *("/etcdserverpb.Auth/AuthStatus", "POST /v3/auth/status"),
    *("/dqlite.v1.Join/Challenge", "/dqlite.v1.Join/Redeem"),  # they check the token
    *("/grpc.health.v1.Health/Check", "/grpc.health.v1.Health/Watch"),
    *(f"/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo" for version in ("v1", "v1alpha")),
}
FOREIGN_PAGES = (
    {"origin": "https://news.example"},
    {"host": "rebound.example", "origin": "http://rebound.example"},
)
SERVER = (
    "dqlite-py server --cluster-init --token a-secret-token --listen-client-urls http://0.0.0.0:2379 "
    "--listen-peer-urls http://10.0.0.1:2380 --listen-metrics-urls http://0.0.0.0:2381"
)
NODE = """python -c 'import dqlite_py, signal
dqlite_py.Node("data", listen_client_urls="http://0.0.0.0:2379", listen_peer_urls="http://10.0.0.1:2380").start()
print("ready to serve client requests", flush=True)
signal.pause()'"""
COMMANDS = {
    "by hand": SERVER,
    "separate HTTP port": f"{SERVER} --listen-client-http-urls http://0.0.0.0:2382",
    "authentication": f"echo secret >password && exec {SERVER} --root-password-file password",
    "certificates required without TLS": f"{SERVER} --client-cert-auth --allow-anonymous",
    "etcd's value of --cors": f"{SERVER} --cors '*'",
    "Node": NODE,
}


class Site:
    """A server on 10.0.0.1 and another machine, given by their network namespaces."""

    def __init__(self, server, other, *options):
        self._server, self._other, self._options = server, other, options

    def _run(self, space, *words):
        done = subprocess.run(
            ["ip", "netns", "exec", space, *words], cwd=REPOSITORY, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    def served(self, headers=None):
        """Return the routes that serve the other machine or, with ``headers``, a browser on the server's own."""
        listening = self._run(self._server, "ss", "--no-header", "--listening", "--tcp", "--numeric")
        ports = ",".join({*re.findall(r":(\d+) ", listening)})
        space, host = (self._server, "127.0.0.1") if headers else (self._other, "10.0.0.1")
        options = *self._options, "--headers", json.dumps(headers or {})
        return json.loads(self._run(space, sys.executable, "-m", "tests.etcd.auth.stranger", host, ports, *options))


@contextmanager
def started(command, folder, *options):
    with Machines(2, folder) as machines:
        machines.all[0].serve(command)
        machines.all[0].wait_for()
        yield Site(*(end.space for end in machines.ends), *options)


def assert_closed(site, *, serves_plain_http=True):
    served = site.served()
    assert {route: text for route, text in served.items() if route not in OPEN_TO_OTHER_MACHINES} == {}
    assert ("GET /health" in served, "/dqlite.v1.Join/Challenge" in served) == (serves_plain_http,) * 2
    for headers in FOREIGN_PAGES:
        served = site.served(headers)
        assert {route: text for route, text in served.items() if route not in OPEN_TO_WEB_PAGES} == {}
        assert "GET /health" in served


@pytest.mark.parametrize("name", COMMANDS)
def test_a_server_serves_strangers_only_the_listed_routes(name, tmp_path):
    with started(COMMANDS[name], tmp_path) as site:
        assert_closed(site)


def test_an_installed_service_serves_strangers_only_the_listed_routes(tmp_path):
    requires(*SYSTEMD_MACHINES)
    with booted(2, tmp_path) as (server, other):
        server.install_successfully(f"--cluster-init {TOKEN}")
        other.check_output(
            "! curl --silent --insecure https://10.0.0.1:2379/health; bash -c ': </dev/tcp/10.0.0.1/2379'"
        )
        spaces = (server.switch.replace("switch", number) for number in "12")
        assert_closed(Site(*spaces, f"--ca={server.path}/etc/dqlite-py/ca.crt"), serves_plain_http=False)


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_the_image_serves_strangers_only_the_listed_routes(tmp_path):
    with podman_with_image() as podman, Machines(2, tmp_path) as machines:
        podman.start("server", machines.ends[0].space, IMAGE)
        eventually(lambda: READY_TEXT.decode() in podman.logs("server"), "the server is ready", 120.0, 0.5)
        assert_closed(Site(*(end.space for end in machines.ends)))


def test_the_flag_opens_the_routes_that_are_refused_without_it(tmp_path):
    """This also proves that the client reaches each kind of route, and recognizes a response."""
    with started(f"{SERVER} --allow-anonymous", tmp_path, "--timeout=2") as site:
        assert site.served().keys() >= {
            *("/etcdserverpb.KV/Range", "/etcdserverpb.Watch/Watch", "/etcdserverpb.Maintenance/Snapshot"),
            *("/v3lockpb.Lock/Unlock", "/dqlite.v1.SQL/Transact", "POST /v3/cluster/member/list"),
            *("GET /db/query", "GET /nodes", "POST /v2/pipeline"),
        }
