"""What ``service install``, ``set``, ``upgrade`` and ``undo-migration`` do.

An installation reads the facts, checks them, computes a plan, and prints or applies it. All
operations raise StartRefused and InvalidSetting.
"""

from __future__ import annotations

import importlib
import io
import shlex
import sys
from contextlib import ExitStack, nullcontext, redirect_stderr, redirect_stdout
from dataclasses import replace
from pathlib import Path

from dqlite_py.admin.installer import inspection, messages
from dqlite_py.admin.installer.arguments import Request
from dqlite_py.admin.installer.backup_continuation import continue_backups
from dqlite_py.admin.installer.checks import check
from dqlite_py.admin.installer.choices import Choices
from dqlite_py.admin.installer.dependencies import has_other_code, install_extra, missing_extras
from dqlite_py.admin.installer.facts import Command, Facts
from dqlite_py.admin.installer.inheritance import inherit, inherit_less
from dqlite_py.admin.installer.installed import installed_command, installed_layout, installed_settings
from dqlite_py.admin.installer.k3s import migration as k3s_migration
from dqlite_py.admin.installer.k3s.configuration import K3S_UNIT, read_k3s
from dqlite_py.admin.installer.k3s_checks import check_fit, needs_consent
from dqlite_py.admin.installer.k3s_choices import migration_of
from dqlite_py.admin.installer.layout import Layout, Program, exclusive, require_root
from dqlite_py.admin.installer.plan import completion, plan
from dqlite_py.admin.installer.report import current_report, reporting
from dqlite_py.admin.installer.reversal import reverted_on_failure, withdrawn_on_failure
from dqlite_py.admin.installer.service_unit import is_service_running
from dqlite_py.admin.installer.settings import validate
from dqlite_py.admin.installer.steps import carry_out, say, showing_progress, warn
from dqlite_py.errors import DqliteError, StartRefused
from dqlite_py.lib.config.inheritance import BACKUP_FLAGS
from dqlite_py.lib.system.escaping import printable
from dqlite_py.server.failures import describe_failure


def check_install(request: Request, program: Program) -> None:
    """Run the checks of ``service install`` that need neither the installed program nor the cluster."""
    facts = inspection.read_machine(Command.INSTALL, request, program, Layout.of(request.instance))
    validate(check(replace(facts, host=replace(facts.host, is_bundle=False))).settings)


def install(request: Request, program: Program, *, is_bundle: bool = False) -> None:
    """Install or upgrade a service, and print what to do next.

    ``is_bundle`` says that a single file, which a dry run has not unpacked, would become ``program``.
    """
    layout = Layout.of(request.instance)
    try:
        _run(Command.INSTALL, request, program, layout, Program(Path(sys.prefix)) if is_bundle else None)
    except (DqliteError, KeyboardInterrupt):
        if k3s_migration.unfinished_migration(layout):
            warn(k3s_migration.UNFINISHED)
        raise


def change_settings(request: Request, program: Program) -> None:
    """Add, replace and remove single saved flags, and restart the service if it runs."""
    layout = installed_layout(request.instance)
    _run(Command.SET, request, installed_command(layout)[0] or program, layout)


def upgrade(layout: Layout, program: Program, *, is_dry_run: bool, is_forced: bool = False) -> None:
    """Make a service run ``program`` with its saved settings and its address, and restart it if it runs."""
    _run(
        Command.UPGRADE, Request(is_dry_run=is_dry_run, is_forced=is_forced), program, installed_layout(layout.instance)
    )


def _run(command: Command, request: Request, program: Program, layout: Layout, source: Program | None = None) -> None:
    """``source`` is the place of the program, if it has not been moved to ``program`` yet."""
    with reporting(as_json=request.wants_json, is_dry_run=request.is_dry_run):
        facts, choices = _converge(command, request, program, layout, source)
        messages.summarize(facts)
        if not facts.host.has_systemd and command is not Command.UPGRADE:
            messages.say_how_to_start(choices.settings, program)
        if command is Command.INSTALL and not request.wants_json:  # the next step includes the token
            messages.say_what_next(facts, choices.settings)


def _converge(
    command: Command, request: Request, program: Program, layout: Layout, source: Program | None
) -> tuple[Facts, Choices]:
    is_real, has_directory = not request.is_dry_run, layout.settings_directory.exists()
    with ExitStack() as locked:
        if is_real and has_directory:  # the lock would create it, and a refusal must leave nothing behind
            locked.enter_context(exclusive(layout))
        facts = replace(inspection.read_machine(command, request, source or program, layout), program=program)
        choices = check(facts)  # a mistake should not wait for a server
        validate(choices.settings)
        if has_asked := needs_consent(facts):  # facts about other machines could become stale during the question
            _get_consent(facts, choices)
        if is_real:
            require_root()
            facts = _with_recorded_backups(facts) if facts.rebuilds else facts
        with showing_progress("read the state of the cluster or its backup"):
            facts = inspection.with_cluster(facts) if is_real else inspection.with_own_member(facts)
        choices = check(facts := inherit(facts, find_fault))
        if not has_asked:
            messages.announce(facts, choices)
        if is_real and not has_directory:
            locked.enter_context(exclusive(layout))
            if layout.token_file.exists() or layout.record_file.exists():
                raise StartRefused(reason=f"another command has installed {layout.unit} meanwhile; repeat this one")
        if is_real and (migration := migration_of(facts)):
            locked.enter_context(k3s_migration.keeping_k3s_running(migration, facts.settings.layout))
        return _apply(facts) if is_real else (_print(facts, choices), choices)


def _with_recorded_backups(facts: Facts) -> Facts:
    """Install the packages that read the source of a rebuild, and return the facts with its backup settings."""
    host = facts.host
    extras = missing_extras(facts.settings, host.optional_modules)
    carry_out([install_extra(facts.program, extra, host.environment) for extra in extras], is_dry_run=False)
    importlib.invalidate_caches()
    facts = replace(facts, host=replace(host, optional_modules=host.optional_modules | {one.module for one in extras}))
    from dqlite_py.admin.installer.rebuild import read_source  # it imports most of the server

    with showing_progress("read the backup's settings"):
        continued = continue_backups(facts, read_source(facts))
    if taken := [word for word in continued.settings.saved.only(*BACKUP_FLAGS) if word not in facts.settings.saved]:
        say(printable(f"The rebuilt cluster takes these settings from its backup: {shlex.join(taken)}"))
    return continued


def find_fault(facts: Facts) -> str:
    """Return why the checks or the server's own validation refuse an installation, or ""."""
    try:
        validate(check(facts).settings)
    except DqliteError as error:
        return describe_failure(error)
    return ""


def _get_consent(facts: Facts, choices: Choices) -> None:
    assert facts.k3s is not None
    messages.announce(facts, choices)
    found = f"k3s on this machine has data in {facts.k3s.config.datastore.value}"
    say(f"{found}. A migration {k3s_migration.EFFECT}.\nMigrate it now? [y/N]")
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise StartRefused(reason="the migration was declined, and nothing was changed")


def _print(facts: Facts, choices: Choices) -> Facts:
    steps = plan(facts, choices)
    if has_other_code(facts.program):  # install.sh would replace it, even if the version stays
        current_report().planned_files[str(facts.program.prefix)] = "another build"
    carry_out([*steps.prerequisites, *steps.preparation, *steps.activation], is_dry_run=True)
    _complete(facts, choices)
    return facts


def _prepare(facts: Facts) -> Facts:
    """Apply the preparation, and return the facts without the inherited settings that have made it fail."""
    while True:
        try:
            carry_out(plan(facts, check(facts)).preparation, is_dry_run=False)
        except StartRefused as error:
            if not (reduced := inherit_less(facts, error.reason)):
                raise
            facts = reduced
        else:
            return facts


def _guard_restarts(facts: Facts) -> None:
    """A silent dry run finds the restarts, so that a refusal precedes the change of the service's files."""
    unit = facts.settings.layout.unit
    if facts.request.is_forced or not (facts.service.has_data and (facts.sets_up_k3s or is_service_running(unit))):
        return
    with reporting(as_json=False, is_dry_run=True), redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()):
        preview = inspection.with_own_member(replace(facts, request=replace(facts.request, is_dry_run=True)))
        carry_out(plan(preview, choices := check(preview)).activation, is_dry_run=True)
        _complete(preview, choices)
        restarts = current_report().restarts
    if unit in restarts or K3S_UNIT in restarts:
        from dqlite_py.admin.installer.stop_guard import guard_restart  # it needs installed packages

        guard_restart(facts.settings.layout, of_member=unit in restarts, of_k3s=K3S_UNIT in restarts)


def _apply(facts: Facts) -> tuple[Facts, Choices]:
    """Apply the plan, and return the facts with those that were read from the running member."""
    with reverted_on_failure(facts.settings.layout):
        carry_out(plan(facts, check(facts)).prerequisites, is_dry_run=False)
        facts = _prepare(facts)
        _guard_restarts(facts)
    messages.announce_inheritance(facts)
    steps = plan(facts, choices := check(facts))
    with withdrawn_on_failure(facts, choices.settings) if steps.is_join else nullcontext():
        carry_out(steps.activation, is_dry_run=False)
        if facts.sets_up_k3s:
            with showing_progress("read k3s's state in the datastore"):
                facts = inspection.with_running_member(facts, choices.settings)
        _complete(facts, choices)
    return facts, choices


def _complete(facts: Facts, choices: Choices) -> None:
    """A new, restored or stopped datastore could not be read before, so k3s's fit is checked again."""
    k3s_choices = check_fit(facts, choices.settings) if facts.sets_up_k3s else None
    if k3s_choices:
        messages.announce_k3s(facts, k3s_choices)
    carry_out(completion(facts, choices, k3s_choices), is_dry_run=facts.request.is_dry_run)


def undo_migration(layout: Layout, *, is_dry_run: bool) -> None:
    """Return k3s to the data that it had before ``--k3s`` migrated it."""
    migration = k3s_migration.load_migration(layout)
    if migration is None:
        raise StartRefused(reason=f"no k3s was migrated to {layout.unit} on this machine, so there is nothing to undo")
    settings = installed_settings(layout)
    with nullcontext() if is_dry_run else exclusive(layout):
        carry_out(list(k3s_migration.undo_steps(migration, settings, read_k3s())), is_dry_run=is_dry_run)
    if not is_dry_run:
        say(f"k3s uses {migration.source.value} again, in the state from before the migration.")
        say(f"Later changes are kept only in {settings.data_directory}/before-undo-*. Restart k3s's agents.")
