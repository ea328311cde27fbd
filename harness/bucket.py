"""A real S3 server for tests and benchmarks: SeaweedFS on loopback, with telemetry off."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping
from contextlib import closing
from importlib.util import find_spec
from pathlib import Path
from typing import Any

HOST = "127.0.0.1"
BUCKET = "backups"
ADMIN = "admin"
DOMAIN = "s3.test"  # the server also takes a bucket's name from the host BUCKET.DOMAIN
START_TIMEOUT_S = 120.0
SERVICES = ("master", "volume", "filer", "s3")


def why_no_bucket() -> str:
    """Return why this machine cannot run a ``BucketServer``, or "" if it can."""
    if shutil.which("weed") is None:
        return "needs `weed` on PATH (conda-forge package seaweedfs)"
    return "" if find_spec("boto3") else "needs the Python package boto3"


class BucketServer:
    """A server with the bucket ``BUCKET``. Use it in a ``with``, or call ``start`` and ``kill``.

    The user ``ADMIN`` may do everything. ``policies`` maps further users to IAM policy documents.
    ``ports`` yields free ports, of which the server takes eight. Objects survive a restart.
    """

    def __init__(self, directory: Path, ports: Iterator[int], policies: Mapping[str, Any] | None = None) -> None:
        self._directory = directory
        self._ports = {f"{service}.{kind}": next(ports) for service in SERVICES for kind in ("port", "port.grpc")}
        self._policies = policies or {}
        self._process: subprocess.Popen[bytes] | None = None
        self.port = self._ports["s3.port"]

    def __enter__(self) -> BucketServer:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def environment(self, user: str = ADMIN, endpoint: str = "") -> dict[str, str]:
        """Return variables that direct boto3 to this server, or to a proxy at ``endpoint``.

        They also keep boto3 away from the machine's own credentials and the metadata service.
        """
        endpoint = endpoint or f"http://{HOST}:{self.port}"
        return {
            "AWS_ENDPOINT_URL": endpoint,
            "AWS_ENDPOINT_URL_S3": endpoint,
            "AWS_ACCESS_KEY_ID": user,
            "AWS_SECRET_ACCESS_KEY": _secret(user),
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_CONFIG_FILE": os.devnull,
            "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
            "NO_PROXY": "*",
            "no_proxy": "*",
        }

    def client(self) -> Any:
        """Return a new boto3 client of the user ``ADMIN``, without retries. Close it after use."""
        import boto3
        from botocore.config import Config

        return boto3.session.Session(ADMIN, _secret(ADMIN), region_name="us-east-1").client(
            "s3",
            endpoint_url=f"http://{HOST}:{self.port}",
            config=Config(retries={"total_max_attempts": 1}, proxies={}, defaults_mode="legacy"),
        )

    def start(self) -> None:
        """Start the server and wait until it stores objects, which takes about 15 s."""
        self._directory.mkdir(parents=True, exist_ok=True)
        (self._directory / "users.json").write_text(json.dumps(self._users()))
        (self._directory / "iam.json").write_text(json.dumps(self._iam()))
        with (self._directory / "log").open("ab") as log:
            self._process = subprocess.Popen(
                self._command(), cwd=self._directory, stdout=log, stderr=log, env=self._own_env()
            )
        try:
            self._wait_until_writable(self._process)
        except BaseException:
            self.kill()
            raise

    def kill(self) -> None:
        """End the server at once, so that connections are refused."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None
            for service in SERVICES:  # no option moves these sockets
                port = self._ports[f"{service}.port.grpc"]
                Path(f"/tmp/seaweedfs-{service}-grpc-{port}.sock").unlink(missing_ok=True)

    def pause(self) -> None:
        """Suspend the server, so that connections are accepted but get no response."""
        assert self._process is not None
        self._process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Undo ``pause``."""
        assert self._process is not None
        self._process.send_signal(signal.SIGCONT)

    def _own_env(self) -> dict[str, str]:
        """Return an environment without AWS variables, from which SeaweedFS would create users."""
        return {
            "PATH": os.environ["PATH"],
            "HOME": str(self._directory),
            "WEED_MASTER_VOLUME_GROWTH_COPY_1": "1",  # create one volume at a time, not seven
        }

    def _command(self) -> list[str]:
        options = {
            "dir": ".",
            "ip": HOST,
            "ip.bind": HOST,
            "master.telemetry": "false",
            "master.peers": "none",  # a single master needs no election
            "master.volumeSizeLimitMB": 4096,
            "volume.max": 64,
            "volume.minFreeSpace": "64MiB",
            "filer.localSocket": "filer.sock",
            "s3": "true",
            "s3.domainName": DOMAIN,
            "s3.config": "users.json",
            "s3.iam.config": "iam.json",
            "s3.localSocket": "s3.sock",
            "s3.port.iceberg": 0,
            **self._ports,
        }
        flags = [f"-{name}={value}" for name, value in options.items()]
        return ["weed", "-logtostderr", "server", *flags]

    def _users(self) -> dict[str, Any]:
        def user(name: str, **rights: list[str]) -> dict[str, Any]:
            credentials = [{"accessKey": name, "secretKey": _secret(name)}]
            return {"name": name, "credentials": credentials, **rights}

        return {
            "identities": [
                user(ADMIN, actions=["Admin", "Read", "Write", "List"]),
                *(user(name, policyNames=[name]) for name in self._policies),
            ]
        }

    def _iam(self) -> dict[str, Any]:
        policies = [{"name": name, "document": _for_seaweed(policy)} for name, policy in self._policies.items()]
        return {"policy": {"defaultEffect": "Deny", "storeType": "memory"}, "policies": policies}

    def _wait_until_writable(self, process: subprocess.Popen[bytes]) -> None:
        from botocore.exceptions import BotoCoreError, ClientError

        deadline = time.monotonic() + START_TIMEOUT_S
        with closing(self.client()) as client:
            while True:
                try:
                    if not client.list_buckets()["Buckets"]:
                        client.create_bucket(Bucket=BUCKET)
                    for _ in range(2):  # the first write does not wait for the master's warm-up
                        client.put_object(Bucket=BUCKET, Key="ready", Body=b"ready")
                    client.delete_object(Bucket=BUCKET, Key="ready")
                    return
                except (BotoCoreError, ClientError) as error:
                    if process.poll() is not None or time.monotonic() > deadline:
                        log = (self._directory / "log").read_text(errors="replace")
                        raise RuntimeError(f"SeaweedFS did not start:\n{log[-2000:]}") from error
                time.sleep(0.1)


def _secret(user: str) -> str:
    return f"dummy-secret-of-{user}"


def _for_seaweed(policy: Mapping[str, Any]) -> dict[str, Any]:
    """Add the actions that ``s3:PutObject`` implies on AWS, but SeaweedFS names separately."""
    multipart = ["s3:CreateMultipartUpload", "s3:UploadPart", "s3:CompleteMultipartUpload"]
    statements = [
        statement | {"Action": [*statement["Action"], *multipart]}
        if "s3:PutObject" in statement["Action"]
        else statement
        for statement in policy["Statement"]
    ]
    return {**policy, "Statement": statements}
