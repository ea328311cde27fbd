"""The service's user, token, certificates and S3 credentials."""

from __future__ import annotations

import grp
import os
import pwd
import re
import shutil
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from dqlite_py.cli.installer.flags import read_text
from dqlite_py.cli.installer.layout import Layout, Program, has_systemd
from dqlite_py.cli.installer.paths import succeeds_as
from dqlite_py.cli.installer.settings import Settings
from dqlite_py.cli.installer.steps import Step, execute, say, warn, write_file
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.config.loading import read_token
from dqlite_py.errors import StartRefused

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


def create_user(layout: Layout, program: Program) -> None:
    """Create the service's user and its directory, and check that it can run the program."""
    user, home = layout.name, str(layout.state)
    if not has_user(user) and (useradd := system_tool("useradd")):
        group = ["--gid", user] if _has_group(user) else ["--user-group"]
        execute([useradd, "--system", *group, "--home-dir", home, "--shell", "/usr/sbin/nologin", user])
    elif not has_user(user):  # BusyBox
        if not _has_group(user):
            execute(["addgroup", "-S", user])
        execute(["adduser", "-S", "-D", "-H", "-h", home, "-s", "/sbin/nologin", "-G", user, user])
    if not succeeds_as(user, program.command, "--version"):
        raise StartRefused(
            reason=f"the user {user} cannot run {program.command}, probably because it or {program.interpreter} is in "
            "a home directory. Install both in world-readable directories; for install.sh, remove /opt/dqlite-py and "
            "set INSTALL_DQLITE_PY_PYTHON to a system-wide Python"
        )
    layout.state.mkdir(parents=True, exist_ok=True)
    account = pwd.getpwnam(user)
    os.chown(layout.state, account.pw_uid, account.pw_gid)
    layout.state.chmod(0o700)
    if not succeeds_as(user, "/bin/sh", "-c", 'test -x "$0"', str(layout.settings)):  # made under a strict umask
        layout.settings.chmod(0o755)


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


def credential_steps(settings: Settings, token: str, *, has_token: bool) -> Iterator[Step]:
    """Yield the steps that write the token and the certificates. ``token`` is the given secret, if any."""
    layout = settings.layout
    is_new = not token and not has_token
    if settings.uses_token_file and (token or is_new):
        write = partial(_write_token, layout, token)
        yield Step(f"write {'a new' if is_new else 'the'} token to {layout.token_file}", write)
    if settings.signs_certificates:
        sign = partial(_sign_certificates, settings, is_new_token=is_new)
        yield Step(f"sign certificates for {settings.address} in {layout.settings}", sign)


def _write_token(layout: Layout, token: str) -> None:
    write_file(layout.token_file, f"{token or ClusterToken.generate(os.urandom).text}\n", 0o600, layout.name)


def _sign_certificates(settings: Settings, *, is_new_token: bool) -> None:
    """Create the cluster's CA or fetch it from another server, and write this machine's certificates."""
    from dqlite_py.cli import provision  # it needs installed packages

    layout, flags, host_name = settings.layout, settings.configured, settings.host_name
    say(f"Signing certificates for {settings.address} in {layout.settings}")
    peer_url = flags.value("listen-peer-urls") or settings.url("https", settings.port + 1)
    words = [f"--owner={layout.name}", f"--name={flags.value('name') or host_name}"]
    words.append(f"--peer-url={'' if is_new_token else peer_url}")  # no cluster can know a new token
    words += [f"--{name}={flags.value(name)}" for name in ("server", "initial-cluster", "initial-cluster-state")]
    words += ["--witness"] * settings.is_witness + ["--can-resume"] * has_systemd()
    hosts = [settings.address, host_name, "localhost", "127.0.0.1", *settings.saved.items("tls-san")]
    if failure := provision.main([*words, f"--data-dir={settings.data_directory}", str(layout.settings), *hosts]):
        raise StartRefused(reason=failure)


def environment_step(settings: Settings, variables: Mapping[str, str]) -> Step:
    """Return the step that stores variables for the service."""
    path = settings.layout.environment_file
    action = f"store {', '.join(sorted(variables))} in {path}" if variables else f"create {path} if it is missing"
    return Step(action, partial(_write_environment, settings, variables))


def store_variables(path: Path, variables: Mapping[str, str]) -> None:
    """Set variables in a unit's environment file, and keep its other lines. An empty value removes a variable."""
    lines = [line for line in read_text(path).splitlines() if line.partition("=")[0].strip() not in variables]
    escaped = {name: re.sub(r'[\\"$`]', r"\\\g<0>", value) for name, value in sorted(variables.items()) if value}
    lines += [f'{name}="{value}"' for name, value in escaped.items()]
    write_file(path, "".join(f"{line}\n" for line in lines), 0o600)


def _write_environment(settings: Settings, variables: Mapping[str, str]) -> None:
    path = settings.layout.environment_file
    outdated = {"AWS_SESSION_TOKEN": ""} if "AWS_ACCESS_KEY_ID" in variables else {}
    if variables or not path.exists():
        store_variables(path, {**outdated, **variables})
    path.chmod(path.stat().st_mode & ~0o007)
    if settings.uses_bucket and not any(line.lstrip().startswith("AWS_") for line in read_text(path).splitlines()):
        warn(
            f"{path} has no AWS credentials. Unless this machine has an IAM role, add AWS_ACCESS_KEY_ID and "
            "AWS_SECRET_ACCESS_KEY there and restart the service"
        )
