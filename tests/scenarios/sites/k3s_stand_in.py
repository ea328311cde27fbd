"""A program that behaves like ``k3s server`` towards the installer and the datastore. It runs on the test machines.

Like k3s, it keeps a bootstrap key that belongs to its token, logs the flags of its API server, and reports its
readiness before its scheduler reads its flags.
"""

from __future__ import annotations

import hashlib
import os
import socket
import ssl
import subprocess
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import grpc
import yaml

from dqlite_py.pb import rpc_pb2

VERSION = "v1.35.0+k3s1"
SERVER = Path("/var/lib/rancher/k3s/server")
CONFIG = Path("/etc/rancher/k3s/config.yaml")
SCHEDULER_FLAGS = ("leader-elect", "profiling", "v")
SCHEDULER_DELAY_S = 5  # as measured with k3s 1.35


def log(message: str, level: str = "info") -> None:
    print(f'time="{time.strftime("%FT%TZ")}" level={level} msg="{message}"', flush=True)


def read_settings() -> dict[str, Any]:
    """A later file replaces a value, unless its key ends in a plus."""
    settings: dict[str, Any] = {"token": os.environ.get("K3S_TOKEN")}
    for path in [*CONFIG.parent.glob(CONFIG.name), *sorted(CONFIG.parent.glob("config.yaml.d/*.yaml"))]:
        for key, value in (yaml.safe_load(path.read_text()) or {}).items():
            name = key.removesuffix("+")
            settings[name] = value if name == key else [*as_list(settings.get(name)), *as_list(value)]
    return settings


def as_list(value: object) -> list[Any]:
    return value if isinstance(value, list) else [value] if value else []


def call(settings: dict[str, Any], verb: str, **fields: str) -> Any:
    """Call the datastore, and wait for it as long as necessary. Only over gRPC is a certificate a login."""
    files = (Path(settings[f"datastore-{name}file"]).read_bytes() for name in ("ca", "key", "cert"))
    credentials = grpc.ssl_channel_credentials(*files)
    request = getattr(rpc_pb2, f"{verb}Request")(**{name: value.encode() for name, value in fields.items()})
    host = settings["datastore-endpoint"].split(",")[0].removeprefix("https://")
    for _ in range(120):
        try:
            with grpc.secure_channel(host, credentials, [("grpc.enable_http_proxy", 0)]) as channel:
                response = channel.unary_unary(f"/etcdserverpb.KV/{verb}")(request.SerializeToString(), timeout=30)
            return getattr(rpc_pb2, f"{verb}Response").FromString(response)
        except grpc.RpcError as error:
            if error.code() not in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED):
                sys.exit(f'level=fatal msg="starting kubernetes: {error.details()}"')
            log(f"waiting for the datastore: {error.details()}")
        time.sleep(1)
    sys.exit('level=fatal msg="starting kubernetes: the datastore is unavailable"')


def bootstrap(settings: dict[str, Any]) -> None:
    saved = SERVER / "token"
    token = settings["token"] or (saved.read_text() if saved.exists() else os.urandom(16).hex())
    secret = token.strip().rpartition("::server:")[2]
    if settings.get("datastore-endpoint"):
        key = f"/bootstrap/{hashlib.sha256(secret.encode()).hexdigest()[:12]}"
        found = call(settings, "Range", key="/bootstrap/", range_end="/bootstrap0").kvs
        if any(one.key.decode() != key for one in found):
            sys.exit('level=fatal msg="bootstrap data already found and encrypted with different token"')
        if not found:
            call(settings, "Put", key=key, value="certificates")
    (SERVER / "tls").mkdir(parents=True, exist_ok=True)
    saved.write_text(f"K10{'0' * 64}::server:{secret}\n")


class ApiServer(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        self.send_response_only(200)
        self.send_header("Content-Length", "2")
        self.end_headers()
        self.wfile.write(b"ok")


def serve_api() -> None:
    certificate, key = SERVER / "tls/client-admin.crt", SERVER / "tls/client-admin.key"
    if not key.exists():
        words = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=k3s -addext subjectAltName=IP:127.0.0.1"
        subprocess.run([*words.split(), "-keyout", key, "-out", certificate], check=True, capture_output=True)
        (SERVER / "tls/server-ca.crt").write_bytes(certificate.read_bytes())
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    server = ThreadingHTTPServer(("", 6443), ApiServer)
    server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
    threading.Thread(target=server.serve_forever, daemon=True).start()


def run_server() -> None:
    log(f"Starting k3s {VERSION} (00000000)")
    settings = read_settings()
    bootstrap(settings)
    flags = [f"etcd-servers={settings.get('datastore-endpoint', 'unix://kine.sock')}"]
    flags += [f"service-node-port-range={settings.get('service-node-port-range', '30000-32767')}"]
    flags += as_list(settings.get("kube-apiserver-arg"))
    log(f"Running kube-apiserver {' '.join(f'--{flag}' for flag in flags)}")
    serve_api()
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.sendto(b"READY=1", os.environ["NOTIFY_SOCKET"])
    time.sleep(SCHEDULER_DELAY_S)
    for flag in as_list(settings.get("kube-scheduler-arg")):
        if (name := flag.partition("=")[0]) not in SCHEDULER_FLAGS:
            sys.exit(f"Error: unknown flag: --{name}")
    threading.Event().wait()


if __name__ == "__main__":
    if sys.argv[1:] == ["server"]:
        run_server()
    elif sys.argv[1:] in (["-v"], ["--version"]):
        print(f"k3s version {VERSION} (00000000)")
    else:
        sys.exit(f"the stand-in for k3s does not know these arguments: {sys.argv[1:]}")
