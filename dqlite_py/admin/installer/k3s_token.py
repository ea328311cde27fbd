"""The service's own copy of k3s's token, which survives k3s-uninstall.sh, and the token that admits a new machine.

k3s's unit runs this module whenever it stops, so the copy also follows ``k3s token rotate``.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from dqlite_py.admin.installer.credentials import K3S_TOKEN_SEPARATOR, stored_token
from dqlite_py.admin.installer.k3s.configuration import derived_secret, read_k3s, secret_of, unit_drop_in
from dqlite_py.admin.installer.layout import Layout
from dqlite_py.admin.installer.settings import Settings
from dqlite_py.admin.installer.steps import Step, warn, write_file
from dqlite_py.errors import DqliteError
from dqlite_py.etcd.kubernetes.keys import bootstrap_key
from dqlite_py.lib.text_files import read_text


def secrets_file(layout: Layout) -> Path:
    """Return the file with k3s's tokens. It survives ``service uninstall --data``, because the backups need them."""
    return layout.settings_directory / "k3s-tokens"


def kept_secrets(layout: Layout) -> tuple[str, ...]:
    """Return the tokens that k3s has had on this datastore, the newest first; none if a dry run may not read them."""
    with suppress(PermissionError):
        return tuple(filter(None, map(secret_of, read_text(secrets_file(layout)).split("\n"))))
    return ()


def keep_secret(layout: Layout, secret: str) -> Step:
    """Return the step that keeps a token. It replaces none, because only the datastore knows which one is valid."""

    def apply() -> None:
        write_file(secrets_file(layout), "".join(f"{one}\n" for one in (secret, *kept_secrets(layout))), 0o600)

    return Step(
        f"add k3s's token to {secrets_file(layout)}", apply, is_needed=lambda: secret not in ("", *kept_secrets(layout))
    )


def join_token(settings: Settings) -> str:
    """Return the one token that a new machine needs. It includes k3s's token unless that is derived."""
    layout, token = settings.layout, stored_token(settings)
    if layout.instance:
        return token
    k3s, derived = read_k3s(), derived_secret(token)
    in_use = [k3s.stored_secret(), k3s.next_secret()] if k3s.uses(layout, [settings.client_url]) else []
    has_k3s = unit_drop_in(layout).exists()  # without it, the kept tokens are those of an earlier installation
    known = list(filter(None, (*in_use, *(kept_secrets(layout) if has_k3s else ()), derived)))
    keys = _bootstrap_keys(settings) if has_k3s else frozenset()
    fitting = [one for one in known if bootstrap_key(one) in keys]
    if keys and not fitting:
        warn("this machine lacks k3s's current token, so k3s cannot join with this one; print it on another server")
    secret = (fitting or known)[0]
    return token if secret == derived else f"{token}{K3S_TOKEN_SEPARATOR}{secret}"


def _bootstrap_keys(settings: Settings) -> frozenset[str]:
    from dqlite_py.admin.installer.k3s.state import own_client  # it needs installed packages

    with suppress(DqliteError):  # the member is stopped, so the newest token is taken on trust
        return own_client(settings.layout, settings.local_url).read_state(is_serializable=True).bootstrap_keys
    return frozenset()


def main(drop_in: str, token_file: str) -> None:
    """Keep the token of a k3s that stops. Without the installer's drop-in, that k3s has another datastore."""
    step = keep_secret(Layout(), secret_of(read_text(Path(token_file))))
    if Path(drop_in).exists() and Layout().flags_file.exists() and step.is_needed():
        step.apply()
