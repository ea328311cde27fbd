"""k3s's own install script: the release that it installs, its variables, and the steps that run it."""

from __future__ import annotations

import os
import shlex
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from http.client import HTTPException
from pathlib import Path
from typing import Final
from urllib.request import urlopen

from dqlite_py.admin.installer.facts import Facts, K3sFacts
from dqlite_py.admin.installer.k3s.configuration import DATASTORE_KEYS, K3S_UNIT, TOKEN_VARIABLE, K3s
from dqlite_py.admin.installer.layout import Layout
from dqlite_py.admin.installer.steps import Step, execute, make_durable, remove, say, write_file
from dqlite_py.errors import StartRefused
from dqlite_py.lib.config.inheritance import find_k3s_release
from dqlite_py.lib.system.tls.trust import verifying_context

INSTALLER_URL: Final = "https://get.k3s.io"
FORCE_RESTART: Final = "INSTALL_K3S_FORCE_RESTART"
SKIP_DOWNLOAD: Final = "INSTALL_K3S_SKIP_DOWNLOAD"
VERSION: Final = "INSTALL_K3S_VERSION"
_RELEASE_VARIABLES: Final = (VERSION, "INSTALL_K3S_CHANNEL", "INSTALL_K3S_COMMIT", "INSTALL_K3S_PR")
_DOWNLOAD_TIMEOUT_S: Final = 30.0
_VERSION_TIMEOUT_S: Final = 30.0


def script_copy(layout: Layout) -> Path:
    """Return the copy of k3s's installer. It exists until that installer has completed."""
    return layout.settings_directory / "k3s-install.sh"


def untried_flags_file(layout: Layout) -> Path:
    """Return the file that holds INSTALL_K3S_EXEC until k3s has started with it."""
    return layout.settings_directory / "k3s-untried-flags"


def can_print_version(k3s: K3s) -> bool:
    """Return whether the unit runs k3s itself. A wrapper script could ignore ``--version`` and start a server."""
    return os.path.basename(k3s.program) == "k3s"


def installed_release(k3s: K3s) -> str:
    """Return the release of this machine's binary; "" if it is unknown."""
    with suppress(OSError, subprocess.SubprocessError):
        if can_print_version(k3s):
            output = subprocess.check_output([k3s.program, "--version"], timeout=_VERSION_TIMEOUT_S)  # noqa: S603
            return find_k3s_release(os.fsdecode(output))
    return ""


def fetch_installer(facts: Facts) -> Step:
    """Return the step that copies or downloads k3s's installer."""
    source, script = facts.request.k3s_installer, script_copy(facts.settings.layout)

    def apply() -> None:
        write_file(script, os.fsdecode(Path(source).read_bytes() if source else _download()))

    return Step(f"copy {source or INSTALLER_URL} to {script}", apply)


def _is_release_open(facts: Facts) -> bool:
    """Return whether the script downloads k3s, and the operator has chosen no release."""
    variables = facts.host.environment
    is_offline = variables.get(SKIP_DOWNLOAD) in ("true", "binary")
    is_offline |= variables.get("INSTALL_K3S_BIN_DIR_READ_ONLY") == "true"
    return not (is_offline or any(map(variables.get, _RELEASE_VARIABLES)))


def inherited_release(facts: Facts) -> str:
    """Return the cluster's release if the script should install it; otherwise ""."""
    return facts.cluster.k3s_release if _is_release_open(facts) else ""


def release_warnings(facts: Facts) -> Iterator[str]:
    """Yield a warning if the script will choose the release for a cluster that may already run another."""
    state, is_installed_now = facts.cluster.k3s, facts.sets_up_k3s and facts.k3s and facts.k3s.must_install
    may_have_k3s = bool(state.bootstrap_keys) if state else facts.service.has_data
    may_have_k3s |= bool(facts.settings.values.join_urls)
    is_unknown = facts.is_cluster_read and not facts.cluster.k3s_release
    if is_installed_now and may_have_k3s and is_unknown and _is_release_open(facts):
        yield (
            "no server reports the cluster's release of k3s, so k3s's installer chooses one. If the cluster uses "
            f"another, press Ctrl-C and repeat the command with {VERSION}"
        )


def run_installer(facts: Facts) -> Iterator[Step]:
    """Yield the steps that install k3s without starting it."""
    layout, release = facts.settings.layout, inherited_release(facts)
    script = script_copy(layout)
    # k3s must not start before the datastore, and its installer would save a token that may be wrong.
    environment = {key: value for key, value in facts.host.environment.items() if key != TOKEN_VARIABLE}
    environment["INSTALL_K3S_SKIP_ENABLE"] = "true"
    yield Step(f"run {release and f'{VERSION}={release} '}sh {script}", partial(_install, script, environment, release))
    yield Step("write k3s's files to the disk", make_durable, is_change=False)  # only then may the script go
    note = partial(write_file, untried_flags_file(layout), environment.get("INSTALL_K3S_EXEC", ""), 0o600)
    yield Step(f"write {untried_flags_file(layout)}", note)
    yield remove(script)


def _install(script: Path, environment: Mapping[str, str], release: str) -> None:
    failure = "the installer of k3s failed; fix the cause that it names, and repeat the command"
    if release:
        say(f"Installing k3s {release}, which the cluster runs")
        environment, failure = {**environment, VERSION: release}, f"{failure}. {VERSION} selects another release"
    execute(["sh", str(script)], failure, environment)


def variable_warnings(facts: Facts) -> Iterator[str]:
    """Yield warnings that name each of k3s's variables that this run ignores, and that is not in effect anyway."""
    names: dict[str, list[str]] = {}
    for name, value in sorted(facts.host.environment.items()):
        if value and name.startswith(("K3S_", "INSTALL_K3S_")):
            local = facts.k3s if facts.sets_up_k3s else None
            if reason := _reason_to_ignore(name, value, local) if local else "it has no --k3s":
                names.setdefault(reason, []).append(name)
    yield from (f"this command ignores {', '.join(listed)}, because {reason}" for reason, listed in names.items())


def _reason_to_ignore(name: str, value: str, local: K3sFacts) -> str:
    if name in ("INSTALL_K3S_SKIP_START", "INSTALL_K3S_SKIP_ENABLE"):
        return "--k3s always enables and starts k3s" if value == "true" else ""
    if name.removeprefix("K3S_").lower().replace("_", "-") in DATASTORE_KEYS:
        return f"{local.config.drop_in} selects the datastore"
    if local.must_install or name in (TOKEN_VARIABLE, FORCE_RESTART) or _is_in_effect(name, value, local):
        return ""
    if name.startswith("K3S_"):
        place = local.config.environment_file or f"a drop-in of {K3S_UNIT}"
        return f"k3s is already installed. To apply such a variable, set it in {place}, and repeat the command"
    keep = "" if name in _RELEASE_VARIABLES else f"{SKIP_DOWNLOAD}=true "  # the script would upgrade k3s
    return (
        f"k3s is already installed. To apply such a variable, run `curl -sfL {INSTALLER_URL} | "
        f"{keep}INSTALL_K3S_SKIP_START=true sh` with it and all that you used before, and repeat the command "
        "(see docs/upgrading.md)"
    )


def _is_in_effect(name: str, value: str, local: K3sFacts) -> bool:
    if name == "INSTALL_K3S_EXEC":
        with suppress(ValueError):
            return [*local.command[1:]] in (words := shlex.split(value), ["server", *words])
    actual = {
        VERSION: local.release,
        SKIP_DOWNLOAD: "true",
        "INSTALL_K3S_BIN_DIR": os.path.dirname(local.config.program),
    }
    return value == {**local.variables, **actual}.get(name)


def _download() -> bytes:
    try:
        context = verifying_context(may_log_keys=True)
        with urlopen(INSTALLER_URL, timeout=_DOWNLOAD_TIMEOUT_S, context=context) as response:
            return bytes(response.read())
    except (OSError, HTTPException) as error:
        raise StartRefused(
            reason=f"cannot download the installer of k3s from {INSTALLER_URL}: {error}. Copy it to this machine, and "
            "name it with --k3s-installer FILE"
        ) from None
