"""Members on loopback whose certificates are created the way `install.sh` creates them."""

from __future__ import annotations

import io
import socket
import ssl
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from dataclasses import dataclass
from itertools import count
from pathlib import Path

import grpc

from dqlite_py.admin.installer import provision
from dqlite_py.cli.main import main
from dqlite_py.cluster.ca_rotation import ROTATION_STEPS
from dqlite_py.cluster.signing import derived_ca
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.pb import rpc_pb2
from harness.certificates import write_certificates
from harness.etcd_client import EtcdClient, RpcFailed
from harness.processes import ServerProcess, addresses
from harness.products import Address, Dqlite, Options, Product
from harness.tls_servers import under_https

TOKEN = "the-first-token-of-the-cluster-0123456789"
NEW_TOKEN = "the-second-token-of-the-cluster-0123456789"
HOSTS = ("127.0.0.1", "localhost")
WITNESS_READY = b"ready: this witness votes"
H2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes((0, 0, 0, 4, 0, 0, 0, 0, 0))


@dataclass(frozen=True)
class Result:
    code: int
    out: str
    err: str


def dqlite_py(*words: str) -> Result:
    """Run a command in this process."""
    with redirect_stdout(io.StringIO()) as out, redirect_stderr(io.StringIO()) as err:
        code = main(words)
    return Result(code, out.getvalue(), err.getvalue())


class Machine:
    """A server or witness, with its own certificate directory."""

    def __init__(self, address: Address, everyone: Sequence[Address], *, witness: bool) -> None:
        self.address = address
        self.name = address.name
        self.is_witness = witness
        self.certs = address.directory / "etc"
        self.url = f"https://{address.client}"
        self.peer_url = f"https://127.0.0.1:{address.peer_port}"
        self._everyone = everyone
        self.certs.mkdir(parents=True)
        self.set_token(TOKEN)
        self.server = ServerProcess(address, [])
        self.runs_as(Dqlite())

    def set_token(self, token: str) -> None:
        (self.certs / "token").write_text(f"{token}\n")

    def runs_as(self, product: Product) -> None:
        """Use ``product`` from the next start on."""
        plain = product.command(self.address, self._everyone, Options(election_ms=2000), TOKEN)
        dropped = ("--token", *(("--listen-client", "--advertise-client") if self.is_witness else ()))
        words = [word for word in under_https(plain) if not word.startswith(dropped)]
        words += [f"--token-file={self.certs}/token", *(["--witness"] if self.is_witness else [])]
        for side, pair in (("", "server"), ("peer-", "peer")):
            words += [
                f"--{side}cert-file={self.certs}/{pair}.crt",
                f"--{side}key-file={self.certs}/{pair}.key",
                f"--{side}trusted-ca-file={self.certs}/ca.crt",
                f"--{side}client-cert-auth",
            ]
        self.server.command = words

    def provision(self, *options: str) -> str | None:
        """Write the certificates as `install.sh` does; return the error message, if any."""
        own = [f"--data-dir={self.address.data_dir}", f"--name={self.name}"]
        own += ["--witness"] if self.is_witness else []
        return provision.main([*own, *options, str(self.certs), *HOSTS])

    def derive(self) -> None:
        """Write the certificates of a CA that derives from the token."""
        write_certificates(str(self.certs), HOSTS, derived_ca(ClusterToken.parse(TOKEN)))

    def start(self) -> None:
        self.server.start(wait=False)
        if self.is_witness:
            self.server.wait_log(WITNESS_READY)
        else:
            self.server.wait_ready()

    def restart(self) -> None:
        self.server.terminate()
        self.start()

    def certificate_words(self, *words: str) -> list[str]:
        urls = ",".join(f"https://{address.client}" for address in self._everyone)
        own = [f"--cert-dir={self.certs}", f"--data-dir={self.address.data_dir}"]
        return ["certificate", *words, *own, f"--endpoints={urls}"]

    def certificate_command(self, *words: str) -> list[str]:
        """Return the command line of `dqlite-py certificate` for a process of its own."""
        return [sys.executable, "-m", "dqlite_py.cli.main", *self.certificate_words(*words)]

    def certificate(self, *words: str) -> Result:
        return dqlite_py(*self.certificate_words(*words))

    def step(self, step: str) -> Result:
        """Run one step of a rotation, which must succeed."""
        result = self.certificate("rotate-ca", step)
        assert result.code == 0, f"{self.name} {step}: {result.err}"
        return result

    def files(self) -> dict[str, bytes]:
        return {path.name: path.read_bytes() for path in self.certs.iterdir()}


@contextmanager
def machines(folder: Path, servers: int, *, witness: bool = False) -> Iterator[list[Machine]]:
    """Yield machines that have no certificates yet. The witness, if any, is the last one."""
    everyone = addresses(servers + witness, folder, proxied=False)
    with ExitStack() as stack:
        found = [
            Machine(address, everyone[: servers or 1], witness=number >= servers)
            for number, address in enumerate(everyone)
        ]
        for machine in found:
            stack.callback(machine.server.close)
        yield found


def install(cluster: Sequence[Machine], *, derived: bool = False) -> None:
    """Bootstrap a cluster on the first machine, and join the others to it."""
    for machine in cluster:
        if derived:
            machine.derive()
        else:
            joining = [] if machine is cluster[0] else [f"--server={cluster[0].url}"]
            assert machine.provision(*joining) is None
        machine.start()


def rotate(cluster: Sequence[Machine]) -> None:
    for step in ROTATION_STEPS:
        for machine in cluster:
            machine.step(step)


def client(machine: Machine, folder: Path) -> EtcdClient:
    """Return a client that uses the TLS files currently in a directory, without reloading them."""
    files = [(folder / name).read_bytes() for name in ("ca.crt", "client.key", "client.crt")]
    return EtcdClient(machine.address.client, grpc.ssl_channel_credentials(*files))


def connect(port: int, pair: Path) -> ssl.SSLSocket:
    """Open a TLS connection that presents ``pair``.crt and accepts any server."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.load_cert_chain(f"{pair}.crt", f"{pair}.key")
    return context.wrap_socket(socket.create_connection(("127.0.0.1", port), 20))


def is_served(machine: Machine, pair: Path) -> bool:
    """Return whether the client port serves a client that presents this certificate."""
    try:
        with connect(machine.address.client_port, pair) as connection:
            connection.sendall(b"GET /version HTTP/1.1\r\nhost: localhost\r\n\r\n")
            return connection.recv(100).startswith(b"HTTP/1.1 200")
    except (ssl.SSLError, ConnectionError):
        return False


def is_closed(connection: ssl.SSLSocket, timeout_s: float = 20.0) -> bool:
    """Read until the server closes a connection; return False if it stays open."""
    connection.settimeout(timeout_s)
    try:
        while connection.recv(4096):
            pass
    except TimeoutError:
        return False
    except (ssl.SSLError, ConnectionError):
        pass
    return True


class Load:
    """Writes keys through every server in turn, with that machine's current client files."""

    def __init__(self, cluster: Sequence[Machine]) -> None:
        self._servers = [machine for machine in cluster if not machine.is_witness]
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self.acknowledged: list[bytes] = []
        self.errors: list[str] = []

    def __enter__(self) -> Load:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    def _run(self) -> None:
        for number in count():
            if self._stop.wait(0.02):
                return
            machine, key = self._servers[number % len(self._servers)], b"load/%06d" % number
            writer = client(machine, machine.certs)
            try:
                request = rpc_pb2.PutRequest(key=key, value=b"v").SerializeToString()
                writer.raw("/etcdserverpb.KV/Put", request)
            except RpcFailed as error:
                self.errors.append(f"{machine.name}: {error}")
            else:
                self.acknowledged.append(key)
            finally:
                writer.close()

    def missing(self, machine: Machine) -> set[bytes]:
        """Return the acknowledged keys that a server does not have."""
        reader = client(machine, machine.certs)
        try:
            request = rpc_pb2.RangeRequest(key=b"load/", range_end=b"load0").SerializeToString()
            response = rpc_pb2.RangeResponse.FromString(reader.raw("/etcdserverpb.KV/Range", request))
        finally:
            reader.close()
        return {*self.acknowledged} - {pair.key for pair in response.kvs}
