"""``dqlite-py certificate``: issues certificates for users, and replaces the cluster's CA."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from tempfile import TemporaryDirectory
from typing import Any, Final, TypeVar

import click
from cryptography import x509

from dqlite_py.admin.remote.endpoints import CallRefused, ClientTlsOptions, parse_endpoints
from dqlite_py.admin.remote.rpc import ServerCallFailed, ServerConnection, call_first_available
from dqlite_py.cli.auth import require_enforced_permissions
from dqlite_py.cli.output import print_rows
from dqlite_py.cli.suggestions import SuggestingGroup
from dqlite_py.cluster import ca_rotation, ca_status, enrollment, signing
from dqlite_py.cluster.ca_names import CA_FILE, CA_KEY_FILES, CERTIFICATES_PENDING_FILE, CLIENT_PAIR, PEER_PAIR
from dqlite_py.cluster.ca_rotation import FINISH_STEP, REISSUE_STEP, REMEDY_BY_FAILURE, TRUST_STEP
from dqlite_py.cluster.ca_status import MemberCaStatus
from dqlite_py.cluster.certificates import CertificateDirectory
from dqlite_py.cluster.enrollment import EnrollmentFailed
from dqlite_py.cluster.token_rotation import load_current_token
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import StartRefused
from dqlite_py.etcd.auth.state import ROOT_NAME
from dqlite_py.lib.config import Endpoint
from dqlite_py.lib.system.escaping import printable
from dqlite_py.lib.system.tls.self_signed import key_pem, replace_files
from dqlite_py.pb import rpc_pb2
from dqlite_py.replica.journal.datadir import WITNESS_FILE

F = TypeVar("F", bound=Callable[..., Any])

MAX_VALIDITY_DAYS: Final = 1095
CHECK_VALIDITY: Final = timedelta(hours=1)  # of the certificate that checks for authentication
MAX_USER_BYTES: Final = 64  # of a common name (RFC 5280)
ROTATE_CA_COMMAND: Final = "dqlite-py certificate rotate-ca"
CLIENT_INSTRUCTIONS: Final = {  # a witness has no clients
    TRUST_STEP: "Restart k3s and other clients on this machine, so that they load {ca_file}. Give "
    "that file to remote clients, and issue new certificates to users.",
    REISSUE_STEP: "Copies of this machine's client.crt and client.key are outdated: replace them.",
    FINISH_STEP: "Restart k3s and other clients once more, so that they stop trusting the old CA.",
}
NEXT_STEP_INSTRUCTIONS: Final = {
    TRUST_STEP: "When all machines and clients trust the new CA, "
    f"run `{ROTATE_CA_COMMAND} {REISSUE_STEP}` on each machine.",
    REISSUE_STEP: "When all machines and clients use the new CA, "
    f"run `{ROTATE_CA_COMMAND} {FINISH_STEP}` on each machine.",
    FINISH_STEP: "This machine refuses certificates of the old CA.",
}
UNMANAGED_CA_MESSAGE: Final = (
    "{folder} has no CA that the installer created. If the CA is elsewhere, pass --cert-dir. If you use your own "
    "certificates, follow 'Rotating your own CA' in docs/tls.md. With --auto-tls there is no CA: "
    "delete pki/auto-*.crt in the data directory, and the server replaces them within 10 s"
)


def _machine_options(function: F) -> F:
    for flag, default, variable, text in (
        ("--endpoints", "https://localhost:2379", "DQLITE_PY_ENDPOINTS", "Client URLs of servers."),
        ("--data-dir", "/var/lib/dqlite-py/data", "DQLITE_PY_DATA_DIR", "Data directory of this member."),
        ("--cert-dir", "/etc/dqlite-py", "DQLITE_PY_CERT_DIR", "Directory with ca.crt and ca.key."),
    ):
        option = click.option(flag, default=default, envvar=variable, show_default=True, help=text)
        function = option(function)
    return function


@click.group("certificate", cls=SuggestingGroup)
def command() -> None:
    """Issue user certificates and rotate the cluster's CA.

    Run these commands as root on a member.
    """


@command.command("rotate-ca")
@click.argument("step", type=click.Choice(ca_rotation.ROTATION_STEPS), default=TRUST_STEP)
@_machine_options
def rotate_ca(step: str, cert_dir: str, data_dir: str, endpoints: str) -> None:
    """Replace the cluster's CA without downtime.

    This revokes every certificate of the old CA. The steps are trust (the default), reissue and
    finish. Run each step on every server and witness before the next. A step fails if it is not
    safe yet, and can be repeated. If the cluster token has leaked too, complete `token rotate` and
    `token forget` first.
    """
    directory, urls = CertificateDirectory(cert_dir), _urls(endpoints)
    _require_installed(directory)
    if not directory.is_managed:
        raise StartRefused(reason=UNMANAGED_CA_MESSAGE.format(folder=printable(cert_dir)))
    token = _token(data_dir)
    is_witness = os.path.exists(os.path.join(data_dir, WITNESS_FILE))
    rotation = ca_rotation.CaRotation(directory, token, urls, witness=is_witness)
    with _translate_errors(cert_dir), directory.locked():
        run = {
            TRUST_STEP: rotation.trust_new_ca,
            REISSUE_STEP: rotation.reissue_certificates,
            FINISH_STEP: rotation.finish,
        }[step]
        was_rotating = len(directory.trusted_cas()) > 1
        members = run()
        new_ca = _name(directory.trusted_cas()[-1])
    if step == FINISH_STEP and not was_rotating:
        click.echo(f"No rotation is in progress on this machine. Its CA is '{new_ca}'.")
        return
    # The request also makes each server close the connections of a removed CA at once.
    for status in members.statuses.values():
        _send_audit_event([status.url], token, "certificate.rotate-ca", step=step, ca=new_ca)
    click.echo(f"Step '{step}' is complete on this machine. The new CA is '{new_ca}'.")
    for name, error in members.failures.items():
        if members.is_failed_read_replica(name):
            _warn(f"cannot check the read replica {name} ({error}); if it misses the rotation, it must join again")
        else:
            _warn(f"{name} is unreachable ({error}); the next step needs every member")
    if step == TRUST_STEP and signing.derived_ca(token).certificate.public_key() in [
        ca.public_key() for ca in directory.trusted_cas()
    ]:
        _warn(
            "the old CA is derived from the current token. If the token has leaked, its holder "
            "can fetch the new CA's key: change the token, and then rotate the CA again"
        )
    if not is_witness:
        click.echo(CLIENT_INSTRUCTIONS[step].format(ca_file=directory.path(CA_FILE)))
    click.echo(NEXT_STEP_INSTRUCTIONS[step])


@command.command("status")
@_machine_options
@click.option("-o", "--output", type=click.Choice(["table", "json"]), default="table", help="Output format.")
def status_command(cert_dir: str, data_dir: str, endpoints: str, output: str) -> int:
    """Show each member's CAs and its next rotation step.

    The exit code is 1 if a member cannot be checked.
    """
    if not CertificateDirectory(cert_dir).is_managed:
        raise StartRefused(reason=UNMANAGED_CA_MESSAGE.format(folder=printable(cert_dir)))
    with _translate_errors(cert_dir):
        members = ca_rotation.survey_members(_urls(endpoints), _token(data_dir))
    new_cas = {ca for status in members.statuses.values() for ca in status.cas[1:]}
    rows = [
        {
            "member": name,
            "trusts": ", ".join(map(_name, status.cas)),
            "issuer": _name(status.cas[-1 if status.uses_newest_ca else 0]),
            "next_step": _next_step(status, new_cas),
        }
        for name, status in sorted(members.statuses.items())
    ]
    print_rows(rows, output)
    for name, error in members.failures.items():
        _warn(f"cannot check {name} ({error}); {REMEDY_BY_FAILURE[error.failure].format(name=name)}")
    return 1 if members.failures else 0


def _next_step(status: MemberCaStatus, new_cas: set[x509.Certificate]) -> str:
    if len(status.cas) > 1:
        return TRUST_STEP if len(new_cas) > 1 else FINISH_STEP if status.uses_newest_ca else REISSUE_STEP
    return TRUST_STEP if new_cas - {*status.cas} else ""


@command.command("issue")
@click.option("--user", required=True, metavar="NAME", help="User that the certificate authenticates.")
@click.option("--output-dir", metavar="DIR", help="Directory for the new files. [default: NAME]")
@click.option(
    "--days", type=click.IntRange(1, MAX_VALIDITY_DAYS), default=365, show_default=True, help="Validity in days."
)
@click.option(
    "--allow-full-access",
    is_flag=True,
    help="Do not check that authentication is enabled. While it is not, the certificate has full access.",
)
@_machine_options
def issue_command(
    user: str, output_dir: str | None, days: int, allow_full_access: bool, cert_dir: str, data_dir: str, endpoints: str
) -> None:
    """Issue a client certificate for a user.

    Writes ca.crt, client.crt and client.key. The certificate has the user's permissions, so
    authentication must be enabled, unless the user has the role root. Peer ports reject the
    certificate. To renew it, run the command again.
    """
    if not user.isprintable() or not 0 < len(user.encode()) <= MAX_USER_BYTES:
        raise click.UsageError(f"--user needs 1 to {MAX_USER_BYTES} bytes of printable text")
    if output_dir is None and ("/" in user or user.startswith(".")):
        raise click.UsageError(f"cannot use '{user}' as a directory name; pass --output-dir")
    target, directory = CertificateDirectory(output_dir or user), CertificateDirectory(cert_dir)
    if any(map(target.has_file, (CA_KEY_FILES[0], f"{PEER_PAIR}.key"))):
        raise click.UsageError(
            f"{printable(target.root)} contains a server's own certificates; choose another --output-dir"
        )
    _require_installed(directory)
    urls, cas = _urls(endpoints), directory.trusted_cas()
    ca = directory.load_ca(cas[-1] if directory.is_managed else cas[0])
    if not allow_full_access and user != ROOT_NAME:
        _require_enforced_permissions(user, ca, cas, urls)
    certificate, files = _new_credential(user, timedelta(days=days), ca, cas)
    with _translate_errors(target.root):
        os.makedirs(target.root, mode=0o700, exist_ok=True)
        replace_files({target.path(name): content for name, content in files.items()})
    expires = f"{certificate.not_valid_after_utc:%Y-%m-%d}"
    click.echo(f"Wrote ca.crt, client.crt and client.key to {printable(target.root)}.")
    click.echo(f"The certificate of {user} expires on {expires}.")
    if directory.is_managed and len(cas) > 1:
        _warn(f"the new CA signed the certificate, so servers accept it only after `{ROTATE_CA_COMMAND} {TRUST_STEP}`")
    serial = f"{certificate.serial_number:x}"
    try:
        _send_audit_event(urls, _token(data_dir), "certificate.issue", target_user=user, serial=serial, expires=expires)
    except StartRefused as error:
        _warn(f"cannot record the event in a server's audit log ({error.reason})")


def _new_credential(
    user: str, validity: timedelta, ca: signing.CertificateAuthority, cas: Sequence[x509.Certificate]
) -> tuple[x509.Certificate, dict[str, bytes]]:
    """Return a new certificate for a user, and the content of each file that the user needs."""
    key = signing.new_key()
    certificate = ca.sign(signing.user_profile(user, validity), key.public_key())
    return certificate, {
        f"{CLIENT_PAIR}.key": key_pem(key),
        f"{CLIENT_PAIR}.crt": signing.to_pem(certificate),
        CA_FILE: signing.to_pem(*cas),
    }


def _require_enforced_permissions(
    user: str, ca: signing.CertificateAuthority, cas: Sequence[x509.Certificate], urls: Sequence[str]
) -> None:
    """Raise CallRefused unless a server confirms that a certificate gets only the permissions of its user.

    The check logs in with a temporary certificate of root, so it also works with an operator's own CA.
    """
    _, files = _new_credential(ROOT_NAME, CHECK_VALIDITY, ca, cas)
    with TemporaryDirectory(prefix="dqlite-py-") as scratch:
        replace_files({f"{scratch}/{name}": content for name, content in files.items()})
        tls = ClientTlsOptions(f"{scratch}/{CA_FILE}", f"{scratch}/{CLIENT_PAIR}.crt", f"{scratch}/{CLIENT_PAIR}.key")
        try:
            target, _ = call_first_available(parse_endpoints(",".join(urls), tls), rpc_pb2.AuthStatusRequest())
            with ServerConnection(target) as server:
                require_enforced_permissions(server, user, administrator=CLIENT_PAIR)
        except ServerCallFailed as error:
            raise CallRefused(
                f"cannot check that the certificate would be restricted, so it was not issued ({error.target}: "
                f"{error.cause}). Pass --endpoints with the https:// URL of a running server that trusts this CA "
                "and has --client-cert-auth, or skip the check with --allow-full-access"
            ) from None


def _send_audit_event(urls: Sequence[str], token: ClusterToken, event: str, **fields: str) -> None:
    try:
        ca_status.try_urls(
            urls, lambda url: enrollment.send_request(url, token, enrollment.AUDIT_REQUEST, event=event, **fields)
        )
    except EnrollmentFailed as error:
        _warn(f"cannot record the event in a server's audit log ({error})")


def _urls(endpoints: str) -> list[str]:
    parts = [part.strip().rstrip("/") for part in endpoints.split(",") if part.strip()]
    urls = [part if "://" in part else f"https://{part}" for part in parts]
    return [str(Endpoint.parse("endpoints", url)) for url in urls]


def _require_installed(directory: CertificateDirectory) -> None:
    if directory.has_file(CERTIFICATES_PENDING_FILE):
        raise StartRefused(
            reason=f"{printable(directory.root)} contains placeholder certificates, because no other server was "
            "reachable during the installation; start the service, or run `dqlite-py service install` again"
        )


def _token(data_dir: str) -> ClusterToken:
    try:
        token = load_current_token(data_dir)
    except OSError as error:
        reason = f"cannot read the token in {printable(data_dir)}: {error.strerror}; run as root"
        raise StartRefused(reason=reason) from None
    if token is None:
        raise StartRefused(reason=f"{printable(data_dir)} is not a member's data directory; pass --data-dir")
    return token


@contextmanager
def _translate_errors(path: str) -> Iterator[None]:
    try:
        yield
    except EnrollmentFailed as error:
        if error.failure is enrollment.EnrollmentFailureReason.UNREACHABLE:
            remedy = "pass the URL of a running server with --endpoints"
        else:
            remedy = REMEDY_BY_FAILURE[error.failure].format(name="that machine")
        raise StartRefused(reason=f"{error}; {remedy}") from None
    except OSError as error:
        raise StartRefused(
            reason=f"cannot write to {printable(path)}: {error.strerror}; fix the problem and repeat the command"
        ) from None


def _name(ca: x509.Certificate) -> str:
    return str(ca.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)[0].value)


def _warn(text: str) -> None:
    click.echo(f"dqlite-py: warning: {printable(text)}", err=True)
