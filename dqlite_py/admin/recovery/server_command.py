"""``dqlite-py server --cluster-reset``, run with the installed unit's program, settings and user."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Mapping, Sequence

import click

from dqlite_py.admin.installer.installed import lasting_flags
from dqlite_py.admin.installer.service_unit import SystemdUnit
from dqlite_py.errors import StartRefused


class ServerCommand:
    """Runs the server as a child, which inherits the descriptor of the service's lock."""

    def __init__(self, unit: SystemdUnit, lock: int) -> None:
        self._unit = unit
        self._lock = lock
        self.environment = _with_own_credentials(unit.environment)

    def run(self, flags: Sequence[str], *, reads_any_file: bool = False) -> str:
        """Run a reset with further flags, and return its report.

        If the server refuses, this method prints its reason, and raises click's Exit with its exit code.
        """
        unit = self._unit
        words = [*unit.setpriv_prefix(reads_any_file=reads_any_file), *unit.program, *lasting_flags(unit)]
        words += ["--cluster-reset", *flags]
        try:
            done = subprocess.run(  # noqa: S603
                words, env=self.environment, capture_output=True, text=True, pass_fds=[self._lock], check=False
            )
        except OSError as error:
            raise StartRefused(reason=f"cannot run {words[0]}: {error.strerror}") from None
        click.echo(done.stderr, err=True, nl=False)  # the server itself would fail on a closed terminal
        if done.returncode < 0:
            raise click.ClickException(f"the server was killed by signal {-done.returncode}; repeat the command")
        if done.returncode:
            raise click.exceptions.Exit(done.returncode)
        return done.stdout.partition("\nNext:")[0]  # those steps are for a server that is started by hand


def _with_own_credentials(environment: Mapping[str, str]) -> Mapping[str, str]:
    """Return the service's ``environment`` with the invoking user's AWS credentials, if any.

    The service's own credentials may allow only uploads, but a restore must download backups.
    """
    if "AWS_ACCESS_KEY_ID" not in os.environ:
        return environment
    own = {name: value for name, value in os.environ.items() if name.startswith("AWS_")}
    return {key: value for key, value in environment.items() if key != "AWS_SESSION_TOKEN"} | own
