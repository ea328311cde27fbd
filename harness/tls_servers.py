"""Servers with TLS: single members, clusters, and an echo server for testing contexts."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

import grpc

from harness.pki import Authority, KeyPair
from harness.processes import Cluster, ServerProcess
from harness.products import Address, Dqlite, Options, under_test

# --- a single member that serves its clients only over TLS ----------------------------------------
CLIENT_URLS = ("--listen-client-urls=", "--advertise-client-urls=")


def under_tls(member: ServerProcess, pair: KeyPair, *extra: str) -> list[str]:
    """Return a member's command line, changed to serve clients over TLS with this certificate."""
    plain = (flag.replace("http://", "https://") if flag.startswith(CLIENT_URLS) else flag for flag in member.command)
    return [*plain, f"--cert-file={pair.certificate}", f"--key-file={pair.key}", *extra]


@contextmanager
def tls_server(folder: Path, pair: KeyPair, *extra: str) -> Iterator[ServerProcess]:
    """Start a single member with this certificate and ``extra`` flags, and yield it when ready."""
    with Cluster(under_test(), size=1, directory=folder) as cluster:
        (lone,) = cluster.members
        lone.command = under_tls(lone, pair, *extra)
        lone.start()
        yield lone


# --- clusters with mutual TLS for clients and peers -----------------------------------------------
SECURE_FLAGS = (
    "--initial-cluster=",
    "--server=",
    "--listen-client-urls=",
    "--advertise-client-urls=",
    "--listen-peer-urls=",
    "--initial-advertise-peer-urls=",
    "--listen-metrics-urls=",
)


def under_https(command: Sequence[str]) -> list[str]:
    """Return the command line with ``https`` in every URL."""
    return [flag.replace("http://", "https://") if flag.startswith(SECURE_FLAGS) else flag for flag in command]


def client_flags(pair: KeyPair, ca: Authority) -> list[str]:
    """Return etcd's flags that serve clients with ``pair`` and verify them with ``ca``."""
    return [
        f"--cert-file={pair.certificate}",
        f"--key-file={pair.key}",
        f"--trusted-ca-file={ca.path}",
        "--client-cert-auth",
    ]


def peer_flags(pair: KeyPair, ca: Authority) -> list[str]:
    """Return etcd's flags that serve peers with ``pair`` and verify them with ``ca``."""
    return [
        f"--peer-cert-file={pair.certificate}",
        f"--peer-key-file={pair.key}",
        f"--peer-trusted-ca-file={ca.path}",
        "--peer-client-cert-auth",
    ]


class SecureDqlite(Dqlite):
    """This project's server with a certificate for each member."""

    def __init__(self, ca: Authority) -> None:
        self._ca = ca

    def command(self, own: Address, everyone: Sequence[Address], options: Options, secret: str) -> list[str]:
        pair = self._ca.issue(own.name)
        plain = super().command(own, everyone, options, secret)
        return [*under_https(plain), *client_flags(pair, self._ca), *peer_flags(pair, self._ca)]


def credentials(ca: Authority, pair: KeyPair | None) -> grpc.ChannelCredentials:
    """Return grpcio credentials that trust ``ca`` and present ``pair``, if it is given."""
    shown = (None, None) if pair is None else (pair.key.read_bytes(), pair.certificate.read_bytes())
    return grpc.ssl_channel_credentials(ca.path.read_bytes(), *shown)


def secure_cluster(ca: Authority, folder: Path, size: int = 3, secret: str = "kit-token") -> Cluster:
    """Return an unstarted cluster under TLS, with a client's certificate for the harness."""
    cluster = Cluster(SecureDqlite(ca), size, directory=folder, secret=secret)
    client = ca.issue("kit-client")
    for member in cluster.members:
        member.credentials = credentials(ca, client)
    return cluster


# --- a loopback server that echoes one line per connection, and its client ------------------------
TIMEOUT_S = 10.0


@asynccontextmanager
async def echo_server(context: ssl.SSLContext) -> AsyncIterator[int]:
    """Run a TLS echo server for the duration of the block, and yield its port."""
    writers: list[asyncio.StreamWriter] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)
        try:
            writer.write(await reader.readline())
            await writer.drain()
        finally:
            writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0, ssl=context)
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        server.close()
        for writer in writers:
            writer.transport.abort()


async def echo_line(port: int, context: ssl.SSLContext, host: str = "127.0.0.1") -> ssl.SSLObject:
    """Echo a line and return the connection's SSLObject. Raises ssl.SSLError or ConnectionError."""
    async with asyncio.timeout(TIMEOUT_S):
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context, server_hostname=host)
        try:
            ssl_object: Any = writer.get_extra_info("ssl_object")
            writer.write(b"hello\n")
            response = await reader.readline()
            if response != b"hello\n":
                raise ConnectionError("no echo")
            return ssl_object
        finally:
            writer.transport.abort()


def subject(ssl_object: ssl.SSLObject) -> str:
    """Return the common name of the other side's verified certificate."""
    found: Any = ssl_object.getpeercert()
    return {key: value for ((key, value),) in found["subject"]}["commonName"]
