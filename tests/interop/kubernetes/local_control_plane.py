"""A local control plane: API servers, controller manager, scheduler and a fake kubelet.

Everything listens on loopback, and each process is stopped by its own pid.
"""

from __future__ import annotations

import base64
import json
import secrets
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from types import TracebackType

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from harness import REPOSITORY
from harness.pki import Authority
from harness.ports import free_ports
from harness.processes import WaitTimeout, eventually
from tests.interop.kubernetes.api_client import ApiClient, ApiError
from tests.interop.kubernetes.apiserver_stats import DatastoreCallStats, count_error_kinds, count_stale_reads
from tests.interop.kubernetes.programs import Programs

READY_TIMEOUT_S = 180.0
EVENT_TTL_S = 60
STOP_TIMEOUT_S = 15.0  # an API server would wait a minute for open watches
PORTS = (15_000, 20_000)  # separate from the members' ports, which are not bound yet
ADVERTISED = "192.0.2."  # a range reserved for documentation; loopback is not accepted
MAX_RESTARTS = 9
AUDIT = "audit-{}.log"
# Controllers exit when their API server is down for longer, and then wait for their own lease.
LONG_LEASE_FLAGS = ("--leader-elect-lease-duration=30s", "--leader-elect-renew-deadline=25s")
HIGH_QPS_FLAGS = ("--kube-api-qps=500", "--kube-api-burst=1000")


class ComponentProcess:
    """One control plane process, whose log is appended to across restarts."""

    def __init__(self, name: str, command: Sequence[str], folder: Path) -> None:
        self.name = name
        self.command = list(command)
        self.log = folder / f"{name}.log"
        self._folder = folder
        self._revivals = 0
        self._running: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int | None:
        """The process id, or None unless the process runs."""
        return self._running.pid if self._running is not None and self._running.poll() is None else None

    def start(self) -> None:
        with self.log.open("ab") as output:
            self._running = subprocess.Popen(
                self.command, cwd=self._folder, stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )

    def require_running(self) -> None:
        """Raise NeverHappened, with the end of the log, if the process has exited."""
        if self._running is not None and self._running.poll() is not None:
            tail = self.log.read_text(errors="replace")[-2000:]
            raise WaitTimeout(f"{self.name} ended with {self._running.returncode}:\n{tail}")

    def restart_if_exited(self) -> None:
        """Restart the process if it has exited, as a service manager does, up to a limit."""
        if self._running is not None and self._running.poll() is not None:
            if self._revivals == MAX_RESTARTS:
                self.require_running()
            self._revivals += 1
            self.start()

    def stop(self) -> None:
        """Stop the process with SIGTERM, and kill it if that takes too long."""
        if self._running is None:
            return
        self._running.send_signal(signal.SIGTERM)
        with suppress(subprocess.TimeoutExpired):
            self._running.wait(STOP_TIMEOUT_S)
        self.kill()

    def kill(self) -> None:
        if self._running is not None:
            self._running.kill()
            self._running.wait()
            self._running = None


class ControlPlane:
    """Up to two API servers, and the components that use the first. A context manager."""

    def __init__(self, programs: Programs, store: Sequence[str], folder: Path) -> None:
        """``store`` has the flags with which an API server connects to its datastore."""
        folder.mkdir()
        self._programs = programs
        self._folder = folder
        self._ca = Authority(folder, "kubernetes-ca")
        self._token = secrets.token_hex()
        ports = free_ports(*PORTS)
        self._write_files()
        self.apis: list[ApiClient] = []
        self.apiservers: list[ComponentProcess] = []
        for number in (1, 2):
            port = next(ports)
            self.apis.append(ApiClient(port, self._ca.path, self._token))
            command = self._apiserver(number, port, store)
            self.apiservers.append(ComponentProcess(f"kube-apiserver-{number}", command, folder))
        self.workers = self._workers()
        self.calls = DatastoreCallStats()

    def __enter__(self) -> ControlPlane:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for process in [*self.workers, *self.apiservers]:
            process.kill()

    def _write_files(self) -> None:
        folder = self._folder
        key = rsa.generate_private_key(public_exponent=65537, key_size=2048)
        pem = serialization.Encoding.PEM
        private = serialization.PrivateFormat.TraditionalOpenSSL
        public = serialization.PublicFormat.SubjectPublicKeyInfo
        secret = key.private_bytes(pem, private, serialization.NoEncryption())
        (folder / "accounts.key").write_bytes(secret)
        (folder / "accounts.pub").write_bytes(key.public_key().public_bytes(pem, public))
        (folder / "tokens.csv").write_text(f"{self._token},admin,admin,system:masters\n")
        namespaces = {"resources": [{"group": "", "resources": ["namespaces"]}]}
        read_and_made = {"level": "Metadata", "verbs": ["get", "create"], **namespaces}
        policy = {
            "apiVersion": "audit.k8s.io/v1",
            "kind": "Policy",
            "omitStages": ["RequestReceived"],
            "rules": [read_and_made, {"level": "None"}],
        }
        (folder / "audit.json").write_text(json.dumps(policy))
        self.encrypt_with("first", "second")

    def encrypt_with(self, *names: str) -> None:
        """Configure the keys for secrets: the first one encrypts, and all of them decrypt.

        An API server reads this configuration when it starts.
        """
        keys = [{"name": name, "secret": self._key(name)} for name in names]
        providers = [{"aescbc": {"keys": keys}}, {"identity": {}}]
        config = {
            "apiVersion": "apiserver.config.k8s.io/v1",
            "kind": "EncryptionConfiguration",
            "resources": [{"resources": ["secrets"], "providers": providers}],
        }
        (self._folder / "encryption.json").write_text(json.dumps(config))

    def _key(self, name: str) -> str:
        path = self._folder / f"{name}.aes"
        if not path.exists():
            path.write_bytes(base64.b64encode(secrets.token_bytes(32)))
        return path.read_text()

    def _apiserver(self, number: int, port: int, store: Sequence[str]) -> list[str]:
        pair = self._ca.issue(f"apiserver-{number}")
        # The identity lease is named after the host, and this host runs two API servers.
        gates = "APIServerIdentity=false,UnknownVersionInteroperabilityProxy=false"
        second = [f"--feature-gates={gates}"] if number > 1 else []
        return [
            str(self._programs.folder / "kube-apiserver"),
            *store,
            "--bind-address=127.0.0.1",
            f"--secure-port={port}",
            f"--advertise-address={ADVERTISED}{number}",
            f"--tls-cert-file={pair.certificate}",
            f"--tls-private-key-file={pair.key}",
            f"--cert-dir=certs-{number}",
            "--service-cluster-ip-range=10.96.0.0/16",
            "--service-account-issuer=https://kubernetes",
            "--service-account-key-file=accounts.pub",
            "--service-account-signing-key-file=accounts.key",
            "--token-auth-file=tokens.csv",
            "--authorization-mode=RBAC",
            "--encryption-provider-config=encryption.json",
            "--audit-policy-file=audit.json",
            f"--audit-log-path={AUDIT.format(number)}",
            f"--event-ttl={EVENT_TTL_S}s",
            "--delete-collection-workers=4",  # with one, large namespaces take more than a minute
            *second,
        ]

    def _workers(self) -> list[ComponentProcess]:
        """Return the controller manager, scheduler and kubelet of the first API server."""
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "it",
            "clusters": [
                {
                    "name": "it",
                    "cluster": {
                        "server": f"https://127.0.0.1:{self.apis[0].port}",
                        "certificate-authority": str(self._ca.path),
                    },
                }
            ],
            "users": [{"name": "admin", "user": {"token": self._token}}],
            "contexts": [{"name": "it", "context": {"cluster": "it", "user": "admin"}}],
        }
        path = self._folder / "config"
        path.write_text(json.dumps(config))
        found = []
        own = {"kube-controller-manager": ["--service-account-private-key-file=accounts.key"]}
        for name in ("kube-controller-manager", "kube-scheduler"):
            silent = "--secure-port=0"  # they need no HTTPS endpoint
            flags = [f"--kubeconfig={path}", *HIGH_QPS_FLAGS, *LONG_LEASE_FLAGS, silent, *own.get(name, ())]
            command = [str(self._programs.folder / name), *flags]
            found.append(ComponentProcess(name, command, self._folder))
        kubelet = [sys.executable, "-m", "tests.interop.kubernetes.kubelet", str(self.apis[0].port)]
        kubelet += [str(self._ca.path), "tokens.csv"]
        path_of_it = f"PYTHONPATH={REPOSITORY}"
        found.append(ComponentProcess("kubelet", ["/usr/bin/env", path_of_it, *kubelet], self._folder))
        return found

    def start(self) -> None:
        """Start the first API server and its components, and wait until they work."""
        self.start_api_server(0)
        for worker in self.workers:
            worker.start()
        account = "/api/v1/namespaces/default/serviceaccounts/default"
        self.wait_until(lambda: self.apis[0].get(account), "the default service account")

    def start_api_server(self, number: int) -> None:
        """Start an API server, and wait until it is ready."""
        self.apiservers[number].start()

        ready = f"API server {number + 1} is ready"
        self.wait_until(lambda: self.apis[number].text("GET", "/readyz") == b"ok", ready)

    def wait_until(self, condition: object, what: str, timeout_s: float = READY_TIMEOUT_S) -> None:
        """Wait until ``condition`` holds; a failed API call counts as false."""
        assert callable(condition)

        def holds() -> bool:
            for process in self.apiservers:
                process.require_running()
            for process in self.workers:
                process.restart_if_exited()
            try:
                return bool(condition())
            except ApiError:
                return False

        eventually(holds, what, timeout_s, poll_s=0.2)

    def stop_api_server(self, number: int) -> None:
        """Stop an API server gracefully."""
        self.apiservers[number].stop()

    @contextmanager
    def measuring_calls(self) -> Iterator[None]:
        """Add the datastore calls during the block to ``calls``. No API server may stop meanwhile."""
        self._collect_metrics(-1)
        yield
        self._collect_metrics(1)

    def _collect_metrics(self, sign: int) -> None:
        for process, api in zip(self.apiservers, self.apis, strict=True):
            process.require_running()
            if process.pid is not None:
                self.calls.add(api.text("GET", "/metrics").decode(), sign)

    def errors(self) -> Counter[str]:
        """Return what the API servers logged as errors, by kind."""
        found: Counter[str] = Counter()
        for process in self.apiservers:
            if process.log.exists():
                found += count_error_kinds(process.log.read_text(errors="replace").splitlines())
        audit = sorted(self._folder.glob(AUDIT.format("*")))
        found["kube-system is not found after it was made"] = count_stale_reads(
            line for path in audit for line in path.read_text().splitlines()
        )
        return +found
