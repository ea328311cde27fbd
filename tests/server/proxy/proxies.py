"""Runs the proxy for k3s in front of a real member."""

from __future__ import annotations

import json
import os
import signal
import ssl
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import grpc

from dqlite_py.pb import rpc_pb2
from harness import REPOSITORY
from harness.etcd_client import EtcdClient
from harness.processes import addresses, eventually
from harness.provisioned import Machine, connect


@dataclass
class RunningProxy:
    machine: Machine
    process: subprocess.Popen[bytes]
    port: int
    cache: Path

    def connect(self) -> ssl.SSLSocket:
        return connect(self.port, self.machine.certs / "client")

    def serves(self, pair: Path | None = None) -> bool:
        try:
            with connect(self.port, pair or self.machine.certs / "client") as connection:
                return responds(connection)
        except (ssl.SSLError, ConnectionError):
            return False

    def sockets(self) -> set[str]:
        return sockets_of(self.process.pid)

    def wait_until_known(self, *others: Machine) -> None:
        def is_known() -> bool:
            return self.cache.exists() and {one.url for one in others} <= {*json.loads(self.cache.read_text())}

        eventually(is_known, "the proxy learns the members", 60.0)

    def shared_sockets(self) -> set[str]:
        """Return the connections of which both the proxy and its member have a descriptor."""
        return self.sockets() & sockets_of(self.machine.server.pid)

    def hands_over(self) -> bool:
        with self.connect() as connection:
            return responds(connection) and bool(self.shared_sockets())

    def client(self) -> EtcdClient:
        files = [(self.machine.certs / name).read_bytes() for name in ("ca.crt", "client.key", "client.crt")]
        return EtcdClient(f"127.0.0.1:{self.port}", grpc.ssl_channel_credentials(*files), transparent_retries=True)


def sockets_of(pid: int) -> set[str]:
    targets = set()
    for path in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            targets.add(os.readlink(path) if int(path.name) > 2 else "")
    return {target for target in targets if target.startswith("socket:")}


def server_of(connection: ssl.SSLSocket, cluster: list[Machine]) -> Machine:
    """Return the machine that serves a connection."""
    assert responds(connection)
    by_certificate = {ssl.PEM_cert_to_DER_cert((one.certs / "server.crt").read_text()): one for one in cluster}
    return by_certificate[connection.getpeercert(binary_form=True) or b""]


def put(client: EtcdClient) -> int:
    """Write a key, and return the id of the member that has responded."""
    response = client.raw("/etcdserverpb.KV/Put", rpc_pb2.PutRequest(key=b"k").SerializeToString())
    return rpc_pb2.PutResponse.FromString(response).header.member_id


@contextmanager
def frozen(machine: Machine) -> Iterator[None]:
    machine.server.pause()
    try:
        yield
    finally:
        machine.server.resume()


def responds(connection: ssl.SSLSocket) -> bool:
    connection.sendall(b"GET /version HTTP/1.1\r\nhost: localhost\r\n\r\n")
    return connection.recv(4096).startswith(b"HTTP/1.1 200")


@contextmanager
def proxy_of(machine: Machine, source: Path = REPOSITORY, log: int | None = None) -> Iterator[RunningProxy]:
    folder = machine.address.directory
    port, cache = addresses(1, folder / "proxy", proxied=False)[0].client_port, folder / "proxy.json"
    arguments = map(str, (port, machine.url, machine.address.data_dir, cache))
    command = [sys.executable, "-m", "dqlite_py.cli.installer.proxy", *arguments]
    variables = {"PYTHONPATH": str(source), "DQLITE_PY_CERT_DIR": str(machine.certs)}
    with subprocess.Popen(command, cwd=folder, env=variables, stderr=log, start_new_session=True) as process:
        try:
            proxy = RunningProxy(machine, process, port, cache)
            eventually(proxy.serves, "the proxy serves", 60.0)
            yield proxy
        finally:
            os.killpg(process.pid, signal.SIGKILL)
