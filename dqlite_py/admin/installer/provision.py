"""The program that the installer runs to write a machine's TLS certificates.

A joining machine needs the cluster's CA from another server, which may not be running yet. In that
case this program writes placeholder certificates, and saves its arguments in a file. Before each
start, the systemd service runs this program as root with ``--resume``, which replaces any
placeholders.
"""

from __future__ import annotations

import argparse
import json
import os
import pwd
import time
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import count
from typing import Final

from dqlite_py.cluster.ca_names import CA_FILE, CERTIFICATES_PENDING_FILE
from dqlite_py.cluster.certificates import CertificateDirectory
from dqlite_py.cluster.enrollment import EnrollmentFailed, EnrollmentFailureReason
from dqlite_py.cluster.provisioning import (
    CertificateProvisioner,
    MachineInfo,
    MissingCaAction,
    give_ca_keys_to_server_user,
)
from dqlite_py.cluster.token_rotation import load_current_token
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import DqliteError, InvalidSetting, StartRefused
from dqlite_py.lib.config.loading import read_token
from dqlite_py.lib.system.tls.self_signed import replace_files
from dqlite_py.replica.journal.datadir import IDENTITY_FILE, TOKEN_FILE

RETRY_DELAY_S: Final = 1.0
MAX_JOIN_ATTEMPTS: Final = 15  # matches how long a server tries to join
_TEXT_OPTIONS: Final = ("owner", "peer-url", "data-dir", "name", "server", "initial-cluster", "initial-cluster-state")
ADVICE_BY_FAILURE: Final = {
    EnrollmentFailureReason.UNREACHABLE: "start that server, check its firewall, or list more with --server URL,URL",
    EnrollmentFailureReason.WRONG_TOKEN: "print the current token with `dqlite-py service token` on a server",
    EnrollmentFailureReason.UNSUPPORTED: (
        "check that --server has the datastore's client port (2379 by default, not k3s's 6443). If it does, check "
        "the token, and upgrade that server or copy its ca.crt and ca.key here"
    ),
    EnrollmentFailureReason.REFUSED: "fix the problem on that server, and repeat the installation",
}


@dataclass(frozen=True, slots=True)
class CertificateRequest:
    """The machine for which certificates are written. The last five fields are the server's settings."""

    folder: str  # the directory with the token and the certificates
    hosts: Sequence[str] = ()  # the machine's addresses and names
    retire: Sequence[str] = ()  # names that the certificates must not have
    owner: str = ""  # the user that runs the server
    peer_url: str = ""
    witness: bool = False
    can_resume: bool = False  # the service will use --resume
    data_dir: str = ""
    name: str = ""
    server: str = ""
    initial_cluster: str = ""
    initial_cluster_state: str = ""

    def as_arguments(self) -> list[str]:
        """Return the form in which every release saves a pending request."""
        words = [f"--{name}={getattr(self, name.replace('-', '_'))}" for name in _TEXT_OPTIONS]
        words += ["--witness"] * self.witness + ["--can-resume"] * self.can_resume
        return [*words, *(f"--retire={host}" for host in self.retire), self.folder, *self.hosts]

    @classmethod
    def parse(cls, arguments: Sequence[str]) -> CertificateRequest:
        """Return the request that ``as_arguments`` has written."""
        parser = argparse.ArgumentParser(prog="dqlite_py.cli.provision", argument_default=argparse.SUPPRESS)
        parser.add_argument("folder")
        parser.add_argument("hosts", nargs="*")
        parser.add_argument("--retire", action="append")
        for name in (*_TEXT_OPTIONS, "witness", "can-resume"):
            parser.add_argument(f"--{name}", action="store" if name in _TEXT_OPTIONS else "store_true")
        return cls(**vars(parser.parse_args(arguments)))


def _urls(text: str) -> list[str]:
    return [url.strip().rstrip("/") for url in text.split(",") if url.strip()]


def _machine(request: CertificateRequest) -> MachineInfo:
    listed = [entry.partition("=")[::2] for entry in _urls(request.initial_cluster)]
    others = [url for name, url in listed if name != request.name]
    if request.server or request.initial_cluster_state == "existing":
        role = MissingCaAction.WAITS_FOR_CA
    elif others and not request.can_resume:
        role = MissingCaAction.DERIVES_CA_FROM_TOKEN
    else:
        is_first = not others or request.name == min(name for name, _ in listed)
        role = MissingCaAction.CREATES_CA if is_first else MissingCaAction.WAITS_FOR_CA
    return MachineInfo(
        tuple(request.hosts),
        role,
        (*_urls(request.server), *others),
        next(iter(_urls(request.peer_url)), ""),
        request.witness,
        os.path.exists(os.path.join(request.data_dir, IDENTITY_FILE)),
    )


def _provision(request: CertificateRequest, *, may_defer: bool) -> None:
    machine = _machine(request)
    owner_uid = pwd.getpwnam(request.owner).pw_uid if request.owner else os.geteuid()
    directory = CertificateDirectory(request.folder, owner_uid, request.retire)
    token = load_current_token(request.data_dir) if machine.has_data else None
    token = token or ClusterToken.parse(read_token(directory.path(TOKEN_FILE)))
    provisioner = CertificateProvisioner(directory, token, machine)
    with directory.locked():
        try:
            provisioner.run()
        except EnrollmentFailed as error:
            is_new = directory.has_file(CERTIFICATES_PENDING_FILE) or not directory.has_file(CA_FILE)
            is_unreachable = error.failure is EnrollmentFailureReason.UNREACHABLE
            if not (may_defer and is_unreachable and is_new and not machine.has_data):
                raise
            replace_files({directory.path(CERTIFICATES_PENDING_FILE): json.dumps(request.as_arguments()).encode()})
            provisioner.issue_from_token_derived_ca()
            print(f"No server is reachable ({error}). The certificates will be fetched before the first start.")
            return
        if not machine.is_witness:
            give_ca_keys_to_server_user(directory, owner_uid)
        directory.remove(CERTIFICATES_PENDING_FILE)


def _resume(directory: str) -> None:
    """Fetch this machine's TLS certificates, if the installer could not reach a server to get them.

    If the installer was run with ``--initial-cluster``, retry indefinitely. If it was run with
    ``--server``, give up after ``MAX_JOIN_ATTEMPTS``.
    """
    try:
        with open(os.path.join(directory, CERTIFICATES_PENDING_FILE)) as file:
            request = CertificateRequest.parse(json.load(file))
    except FileNotFoundError:
        return
    is_limited, reported = bool(request.server), ""
    for attempt in count(1):
        try:
            _provision(request, may_defer=False)
        except EnrollmentFailed as error:
            if error.failure is not EnrollmentFailureReason.UNREACHABLE or (
                is_limited and attempt >= MAX_JOIN_ATTEMPTS
            ):
                raise
            if str(error) != reported:
                reported = str(error)
                print(f"Waiting for the cluster's CA: {error}", flush=True)
            time.sleep(RETRY_DELAY_S)
        else:
            return


def write_certificates(request: CertificateRequest, *, resumes: bool = False) -> str | None:
    """Write the certificates, or only replace placeholders if ``resumes``. Return an error message if that fails."""
    try:
        if resumes:
            _resume(request.folder)
        else:
            _provision(request, may_defer=True)
    except EnrollmentFailed as error:
        return f"cannot get certificates from {error}; {ADVICE_BY_FAILURE[error.failure]}"
    except InvalidSetting as error:
        return f"--{error.setting}: {error.reason}"
    except StartRefused as error:
        return error.reason
    except (DqliteError, OSError) as error:
        return f"cannot write the certificates in {request.folder}: {error}"
    return None


def main(arguments: Sequence[str]) -> str | None:
    """Run as a program, with ``--resume DIRECTORY`` or a whole request. Return an error message if that fails."""
    request = CertificateRequest.parse([word for word in arguments if word != "--resume"])
    return write_certificates(request, resumes="--resume" in arguments)
