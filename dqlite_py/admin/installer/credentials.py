"""The service's user, token, certificates and S3 credentials."""

from __future__ import annotations

import grp
import os
import pwd
import re
import shutil
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from stat import S_IMODE
from typing import Final

from dqlite_py.admin.installer.flags import ADVERTISE_FLAGS
from dqlite_py.admin.installer.layout import Layout, Program, has_systemd
from dqlite_py.admin.installer.paths import succeeds_as
from dqlite_py.admin.installer.service_unit import parse_environment
from dqlite_py.admin.installer.settings import Settings
from dqlite_py.admin.installer.steps import Step, execute, say, warn, write_file
from dqlite_py.cluster.ca_names import CA_KEY_FILES, CERTIFICATES_PENDING_FILE
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import StartRefused
from dqlite_py.lib.config.loading import read_token
from dqlite_py.lib.text_files import read_text

# Separates the cluster's token from that of k3s, where one cannot be derived from the other.
K3S_TOKEN_SEPARATOR: Final = "::k3s:"  # noqa: S105


def system_tool(name: str) -> str:
    """Return the path of an administrator's program, or "". Root's PATH may lack the sbin directories."""
    return shutil.which(name) or shutil.which(name, path="/usr/sbin:/sbin") or ""


def has_user(name: str) -> bool:
    """Return whether an account with this name exists."""
    with suppress(KeyError):
        return bool(pwd.getpwnam(name))
    return False


def _has_group(name: str) -> bool:
    with suppress(KeyError):
        return bool(grp.getgrnam(name))
    return False


def user_steps(layout: Layout, program: Program) -> Iterator[Step]:
    """Yield the steps that create the service's user and its directory, and check that it can run the program."""

    def is_missing() -> bool:
        if not has_user(layout.name):
            return True
        account, status = pwd.getpwnam(layout.name), layout.state.stat()
        return (status.st_uid, S_IMODE(status.st_mode)) != (account.pw_uid, 0o700)

    yield Step(f"create the user {layout.name} and {layout.state}", partial(_create_user, layout), is_needed=is_missing)
    yield Step(f"check that {layout.name} can run the program", partial(_check_user, layout, program), is_change=False)


def _create_user(layout: Layout) -> None:
    user, home = layout.name, str(layout.state)
    if not has_user(user) and (useradd := system_tool("useradd")):
        group = ["--gid", user] if _has_group(user) else ["--user-group"]
        execute([useradd, "--system", *group, "--home-dir", home, "--shell", "/usr/sbin/nologin", user])
    elif not has_user(user):  # BusyBox
        if not _has_group(user):
            execute(["addgroup", "-S", user])
        execute(["adduser", "-S", "-D", "-H", "-h", home, "-s", "/sbin/nologin", "-G", user, user])
    layout.state.mkdir(parents=True, exist_ok=True)
    account = pwd.getpwnam(user)
    os.chown(layout.state, account.pw_uid, account.pw_gid)
    layout.state.chmod(0o700)


def _check_user(layout: Layout, program: Program) -> None:
    user = layout.name
    if not succeeds_as(user, program.command, "--version"):
        raise StartRefused(
            reason=f"the user {user} cannot run {program.command}, probably because it or {program.interpreter} is in "
            "a home directory. Install both in world-readable directories; for install.sh, remove /opt/dqlite-py and "
            "set INSTALL_DQLITE_PY_PYTHON to a system-wide Python"
        )
    if not succeeds_as(
        user, "/bin/sh", "-c", 'test -x "$0"', str(layout.settings_directory)
    ):  # made under a strict umask
        layout.settings_directory.chmod(0o755)


def split_token(text: str) -> tuple[str, str]:
    """Return the cluster's secret and k3s's secret in a join token. Either may be empty."""
    own, _, k3s = text.strip().partition(K3S_TOKEN_SEPARATOR)
    return own.rpartition(":")[2], k3s  # the CA file makes the CA hash of the full form unnecessary


def stored_token(settings: Settings) -> str:
    """Return the secret that the service uses now; "" if it has none, or if a dry run may not read it."""
    if settings.has_data:
        from dqlite_py.cluster.token_rotation import load_current_token  # it needs installed packages

        if token := load_current_token(str(settings.data_directory)):
            return token.text
    return first_token(settings)


def first_token(settings: Settings) -> str:
    """Return the secret in the service's token file; "" if it has none, or if a dry run may not read it."""
    path = settings.configured.value("token-file")
    if path and os.access(file := settings.layout.state / path, os.R_OK) and file.stat().st_size:
        return split_token(read_token(str(file)))[0]
    return ""


def has_token_file(layout: Layout) -> bool:
    """Return whether an earlier run or the operator has written the token."""
    return layout.token_file.exists() and layout.token_file.stat().st_size > 0


def credential_steps(
    settings: Settings, token: str, earlier_hosts: Sequence[str], *, has_token: bool
) -> Iterator[Step]:
    """Yield the steps that write the token and the certificates. ``token`` is the given secret, if any.

    The certificates lose those of ``earlier_hosts`` that the settings no longer name.
    """
    layout = settings.layout
    is_new = not token and not has_token
    if settings.uses_token_file and (token or is_new):
        yield Step(
            f"write {'a new' if is_new else 'the'} token to {layout.token_file}",
            partial(_write_token, layout, token),
            is_needed=lambda: (
                read_text(layout.token_file) != f"{token}\n" or not _is_private(layout.token_file, layout)
            ),
            files=[layout.token_file],
        )
    if settings.signs_certificates:
        retired = [host for host in earlier_hosts if host not in _hosts(settings)]
        urls = " ".join(settings.configured.values(*ADVERTISE_FLAGS, "initial-cluster"))
        if any(re.search(rf"//\[?{re.escape(host)}]?:", urls) for host in retired):
            retired = []  # the other members would no longer accept the certificate
        sign = partial(_sign_certificates, settings, retired, is_new_token=is_new)
        # A dry run must predict that only a new client certificate concerns k3s.
        for pairs in (("server", "peer"), ("client",)):
            what = "the client certificate" if "client" in pairs else f"certificates for {settings.address}"
            files = [layout.settings_directory / f"{name}.crt" for name in pairs]
            is_needed = partial(_needs_certificates, settings, retired, pairs)
            yield Step(f"sign {what} in {layout.settings_directory}", sign, is_needed=is_needed, files=files)


def _is_private(path: Path, layout: Layout) -> bool:
    """Return whether a file belongs to the service's user, and other users cannot access it."""
    status = path.stat()
    return has_user(layout.name) and status.st_uid == pwd.getpwnam(layout.name).pw_uid and not status.st_mode & 0o077


def _hosts(settings: Settings) -> list[str]:
    return [settings.address, settings.host_name, "localhost", "127.0.0.1", *settings.saved.items("tls-san")]


def _needs_certificates(settings: Settings, retired: Sequence[str], pairs: Collection[str]) -> bool:
    layout = settings.layout
    if not settings.has_data or (layout.settings_directory / CERTIFICATES_PENDING_FILE).exists():
        return "server" in pairs  # that step writes all of them
    from dqlite_py.cluster import certificates  # it needs installed packages

    directory = certificates.CertificateDirectory(str(layout.settings_directory), retired_hosts=retired)
    shares_ca_key = "server" in pairs and directory.is_managed and not settings.is_witness
    owners = {os.stat(directory.path(name)).st_uid for name in CA_KEY_FILES if directory.has_file(name)}
    if shares_ca_key and not (directory.ca_key(directory.current_issuer()) and owners == {layout.state.stat().st_uid}):
        return True
    profiles = certificates.machine_certificate_profiles(_hosts(settings), witness=settings.is_witness)
    return any(name in pairs for name in directory.outdated_key_pairs(profiles, directory.current_issuer()))


def _write_token(layout: Layout, token: str) -> None:
    write_file(layout.token_file, f"{token or ClusterToken.generate(os.urandom).text}\n", 0o600, layout.name)


def _sign_certificates(settings: Settings, retired: Sequence[str], *, is_new_token: bool) -> None:
    """Create the cluster's CA or fetch it from another server, and write this machine's certificates."""
    from dqlite_py.admin.installer import provision  # it needs installed packages

    layout, flags = settings.layout, settings.configured
    say(f"Signing certificates for {settings.address} in {layout.settings_directory}")
    peer_url = flags.value("listen-peer-urls") or settings.url("https", settings.port + 1)
    request = provision.CertificateRequest(
        str(layout.settings_directory),
        _hosts(settings),
        retired,
        owner=layout.name,
        peer_url="" if is_new_token else peer_url,  # no cluster can know a new token
        witness=settings.is_witness,
        can_resume=has_systemd(),
        data_dir=str(settings.data_directory),
        name=settings.values.name or settings.host_name,
        server=flags.value("server"),
        initial_cluster=flags.value("initial-cluster"),
        initial_cluster_state=flags.value("initial-cluster-state"),
    )
    if failure := provision.write_certificates(request):
        raise StartRefused(reason=failure)


def environment_steps(settings: Settings, variables: Mapping[str, str]) -> Iterator[Step]:
    """Yield the steps that store variables for the service."""
    path = settings.layout.environment_file
    action = f"store {', '.join(sorted(variables))} in {path}" if variables else f"create {path} if it is missing"
    values = {**({"AWS_SESSION_TOKEN": ""} if "AWS_ACCESS_KEY_ID" in variables else {}), **variables}
    store = partial(store_variables, path, values)
    yield Step(action, store, is_needed=lambda: not (path.exists() and has_variables(path, values)), files=[path])
    yield Step(f"check {path}", partial(_check_environment, settings), is_change=False)


def has_variables(path: Path, variables: Mapping[str, str]) -> bool:
    """Return whether ``store_variables`` would change no value."""
    stored = parse_environment(read_text(path))
    return all(stored.get(name, "") == value for name, value in variables.items())


def store_variables(path: Path, variables: Mapping[str, str]) -> None:
    """Set variables in a unit's environment file, and keep its other lines. An empty value removes a variable."""
    escaped = {name: re.sub(r'[\\"$`]', r"\\\g<0>", value) for name, value in sorted(variables.items()) if value}
    new, lines = {name: f'{name}="{value}"' for name, value in escaped.items()}, []
    for line in read_text(path).splitlines():  # a line keeps its place, because a change of the file causes a restart
        name = line.partition("=")[0].strip()
        lines += [new.pop(name)] if name in new else [] if name in variables else [line]
    lines += new.values()
    write_file(path, "".join(f"{line}\n" for line in lines), 0o600)


def _check_environment(settings: Settings) -> None:
    path = settings.layout.environment_file
    path.chmod(path.stat().st_mode & ~0o007)
    if settings.values.buckets and not any(line.lstrip().startswith("AWS_") for line in read_text(path).splitlines()):
        warn(
            f"{path} has no AWS credentials. Unless this machine has an IAM role, add AWS_ACCESS_KEY_ID and "
            "AWS_SECRET_ACCESS_KEY there and restart the service"
        )
