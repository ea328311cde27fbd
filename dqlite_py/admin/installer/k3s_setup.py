"""The steps that install k3s, point it at the service, and start it. Computing them is pure."""

from __future__ import annotations

import json
import os
import re
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dqlite_py.admin.installer import k3s_record, k3s_script, unit_steps
from dqlite_py.admin.installer.choices import Activation, choose_activation
from dqlite_py.admin.installer.credentials import has_variables, store_variables
from dqlite_py.admin.installer.facts import Facts
from dqlite_py.admin.installer.k3s import health as k3s_health
from dqlite_py.admin.installer.k3s import migration as k3s_migration
from dqlite_py.admin.installer.k3s.configuration import (
    DATASTORE_KEYS,
    K3S_UNIT,
    TOKEN_VARIABLE,
    K3s,
    is_true,
    secret_of,
    unit_drop_in,
)
from dqlite_py.admin.installer.k3s.shared_settings import K3sState
from dqlite_py.admin.installer.k3s_choices import K3sChoices, choose_virtual_ip, migration_of, recorded_form
from dqlite_py.admin.installer.k3s_token import keep_secret
from dqlite_py.admin.installer.layout import ADDRESS_UNIT, PROXY_PORT, PROXY_UNIT, Layout, Program
from dqlite_py.admin.installer.membership import accepts_connections
from dqlite_py.admin.installer.settings import Settings
from dqlite_py.admin.installer.steps import (
    Step,
    execute,
    make_durable,
    remove,
    say,
    warn,
    write,
    write_file,
)
from dqlite_py.admin.installer.units import (
    k3s_record_command,
    proxy_unit,
    server_unit,
    start_record_directive,
    unit_argument,
    unit_word,
)
from dqlite_py.admin.installer.virtual_ip import remove_virtual_ip, update_virtual_ip, virtual_ip_steps
from dqlite_py.errors import DqliteError, StartRefused
from dqlite_py.etcd.kubernetes.keys import bootstrap_key
from dqlite_py.lib.config.inheritance import K3S_VERSION_FILE
from dqlite_py.lib.text_files import read_text

if TYPE_CHECKING:
    from dqlite_py.admin.installer.k3s.state import DatastoreClient

_PROXY_URL: Final = f"https://127.0.0.1:{PROXY_PORT}"
_BOOTSTRAP_WAIT_S: Final = 300.0
_FIRST_SNAPSHOT_WAIT_S: Final = 60.0
_POLL_INTERVAL_S: Final = 1.0
_REMEDY: Final = "Fix the cause that `journalctl -u k3s` shows, and repeat the command"
_ELECTION_WAIT_S: Final = 30.0
_EXTENDED_LISTS: Final = ("disable", "tls-san")


def local_client(settings: Settings, wait_s: float = _ELECTION_WAIT_S) -> DatastoreClient:
    """Return a client of this machine's member. Raises DqliteError."""
    from dqlite_py.admin.installer.k3s.state import own_client  # it needs installed packages

    return own_client(settings.layout, settings.local_url, wait_s)


def switch(facts: Facts, k3s: K3s, settings: Settings, migration: k3s_migration.Migration) -> Iterator[Step]:
    """Yield the steps that point a migrating k3s at the service. A reboot starts k3s after each of them."""
    layout, program = settings.layout, facts.program
    yield migration.save(layout)
    if k3s.datastore is migration.source:
        yield from () if migration.imports or facts.service.has_data else [k3s_migration.remove_earlier_units(layout)]
        conditions = k3s_migration.start_conditions(migration, k3s)  # the unit loses them after the switch
        yield write(layout.unit_file, lambda: conditions + server_unit(settings, program))
        yield write(layout.unit_directory / PROXY_UNIT, partial(proxy_unit, settings, program))
        yield _unit_drop_in(k3s, settings, program)  # from here on, k3s's unit starts the other two
        yield from k3s_migration.switch_steps(migration, _drop_in(k3s, settings, {}))


def start(facts: Facts, k3s: K3s, settings: Settings, choices: K3sChoices) -> Iterator[Step]:
    """Yield the steps that configure and start k3s on the running member, and verify that it uses the datastore."""
    layout, state, virtual_ip = settings.layout, facts.cluster.k3s or K3sState(), choose_virtual_ip(facts)
    if choices.record is not None and choices.record != state.record:
        save = partial(_save_record, settings, choices.record, state)
        yield Step("record k3s's shared settings in the datastore", save, partial(json.dumps, choices.record))
    yield keep_secret(layout, choices.secret)
    if _must_save_token(facts, k3s, choices.secret):
        yield save_token(k3s, layout, "" if k3s.configured_secret() else choices.secret)
    yield _drop_in(k3s, settings, {**choices.inherited, "tls-san": virtual_ip})
    yield _unit_drop_in(k3s, settings, facts.program)
    if state.bootstrap_keys and not migration_of(facts) and not (facts.service.has_data and k3s.stored_secret()):
        yield Step("prepare k3s for the data of an existing cluster", partial(_adopt_cluster, settings, k3s))
    yield unit_steps.reload_units(K3S_UNIT)
    yield unit_steps.enable(K3S_UNIT)
    is_forced = not (facts.service.has_data and state.bootstrap_keys)
    is_forced |= facts.host.environment.get(k3s_script.FORCE_RESTART) == "true"
    yield unit_steps.restart(K3S_UNIT, _restart, partial(_inputs, k3s, layout), verb="restart", is_forced=is_forced)
    yield unit_steps.start(f"{ADDRESS_UNIT}.path")
    check = partial(_require_running, settings, choices.secret)
    yield Step("check that k3s keeps running and uses the datastore", check, is_change=False)
    sync = partial(make_durable, k3s.server_directory.parent, k3s.server_directory)  # each may be a mount point
    yield Step("write k3s's data directory to the disk", sync, is_change=False)
    yield remove(k3s_script.untried_flags_file(layout), layout.join_marker)
    yield from _virtual_ip(facts, k3s) if virtual_ip else remove_virtual_ip(layout)
    if migration := migration_of(facts):
        yield from k3s_migration.finish(migration, layout, k3s)
    yield Step("check that the backups work", partial(_report_backups, settings), is_change=False)


def _must_save_token(facts: Facts, k3s: K3s, secret: str) -> bool:
    """k3s's script erases the saved token. k3s then uses its own copy, so saving it again is not worth a restart."""
    is_erased = facts.service.has_k3s and not k3s.saved_secrets() and k3s.stored_secret() == secret
    return not is_erased or bool(facts.host.environment.get(TOKEN_VARIABLE))


def _inputs(k3s: K3s, layout: Layout) -> list[Path]:
    """Return the program and the files that k3s reads only at its start."""
    own = k3s.without_drop_in()
    names = [k3s.program, own.value("private-registry") or "/etc/rancher/k3s/registries.yaml"]
    if not (os.path.isabs(k3s.program) and k3s_script.can_print_version(k3s)):  # a wrapper or PATH selects the binary
        names += [f"{directory}/k3s" for directory in ("/usr/local/bin", "/usr/bin", "/opt/bin")]
    names += map(own.value, ("token-file", "agent-token-file"))
    certificates = (layout.settings_directory / name for name in ("ca.crt", "client.crt"))
    named = (Path("/", name) for name in names if name)
    return [*named, k3s.drop_in.parent.with_suffix(""), k3s.drop_in.parent, *certificates]


def update(facts: Facts, k3s: K3s, settings: Settings, *, may_run: bool) -> Iterator[Step]:
    """Yield the steps that bring the files of an earlier ``--k3s`` up to date. k3s is not restarted."""
    layout = settings.layout
    yield keep_secret(layout, k3s.stored_secret())
    yield _unit_drop_in(k3s, settings, facts.program)
    if k3s.drop_in_value("datastore-endpoint").split(",")[1:] == [_PROXY_URL]:  # the local member precedes it
        yield Step(f"make the proxy the only endpoint in {k3s.drop_in}", partial(_use_only_proxy, k3s))
    secret = secret_of(k3s.drop_in_value("token"))
    if secret and {k3s.configured_secret(), *k3s.saved_secrets()} <= {"", secret}:  # another one may be newer
        yield save_token(k3s, layout, secret)
    if facts.host.is_systemd_running:
        yield unit_steps.reload_units(K3S_UNIT)
        note = partial(k3s_record.main, str(unit_drop_in(layout)))  # k3s may have started without the directives
        yield Step("tell the member whether k3s runs", note, is_change=False)
    if k3s.virtual_ip and facts.host.keepalived:
        if choose_activation(facts) in (Activation.START, Activation.ENABLE):
            yield from _virtual_ip(facts, k3s)
        else:
            yield from update_virtual_ip(k3s, facts.host.keepalived, layout, facts.program, may_restart=may_run)
    if may_run:
        yield unit_steps.start(f"{ADDRESS_UNIT}.path")
        record = partial(_record_if_missing, settings, k3s)
        yield Step("record k3s's shared settings in the datastore, unless another server has", record, is_change=False)


def _use_only_proxy(k3s: K3s) -> None:
    text = re.sub(r"(?m)^datastore-endpoint:.*", f"datastore-endpoint: {_PROXY_URL}", read_text(k3s.drop_in))
    write_file(k3s.drop_in, text, 0o600)
    say(
        "Until its next start, k3s also connects directly to the local member, and cannot leave it if it hangs. "
        f"Run `systemctl restart {K3S_UNIT}` on one machine at a time."
    )


def _virtual_ip(facts: Facts, k3s: K3s) -> Iterator[Step]:
    address, keepalived, layout = choose_virtual_ip(facts), facts.host.keepalived, facts.settings.layout
    return virtual_ip_steps(
        address, keepalived, layout, facts.program, api_url=k3s.api_url, k3s_server_directory=k3s.server_directory
    )


def _token_file(k3s: K3s, layout: Layout) -> Path:
    return k3s.environment_file or layout.unit_directory / f"{K3S_UNIT}.env"


def save_token(k3s: K3s, layout: Layout, secret: str) -> Step:
    """Return the step that saves k3s's token as its own installer does, where every other source outranks it.

    An empty ``secret`` removes the saved token.
    """
    path = _token_file(k3s, layout)

    def apply() -> None:
        store_variables(path, {TOKEN_VARIABLE: secret})
        if k3s.drop_in_value("token"):  # it would outrank the variable
            write_file(k3s.drop_in, re.sub(r"(?m)^token:.*\n?", "", read_text(k3s.drop_in)), 0o600)

    def is_needed() -> bool:
        return bool(k3s.drop_in_value("token")) or not has_variables(path, {TOKEN_VARIABLE: secret})

    return Step(f"update {TOKEN_VARIABLE} in {path}", apply, is_needed=is_needed, files=[path])


def _drop_in(k3s: K3s, settings: Settings, values: Mapping[str, str]) -> Step:
    files = (settings.layout.settings_directory / name for name in ("ca.crt", "client.crt", "client.key"))
    datastore = zip(DATASTORE_KEYS, (_PROXY_URL, *files), strict=True)
    lines = ["# `dqlite-py service install --k3s` replaces this file. Put your own settings into another one."]
    lines += [f"{key}: {value}" for key, value in datastore]
    lines += [f"{key}{'+' * (key in _EXTENDED_LISTS)}: {json.dumps(value)}" for key, value in values.items() if value]
    return write(k3s.drop_in, "".join(f"{line}\n" for line in lines), 0o600)


def _unit_drop_in(k3s: K3s, settings: Settings, program: Program) -> Step:
    layout, checks = settings.layout, _clone_check(settings) + _node_check(k3s, program)
    units = f"{layout.unit} {PROXY_UNIT} {ADDRESS_UNIT}.path"
    variables = "" if k3s.environment_file else f"EnvironmentFile=-{_token_file(k3s, layout)}\n"
    return write(
        unit_drop_in(layout),
        f"[Unit]\nWants={units}\nAfter={units}\n\n[Service]\n{checks}{_records(k3s, layout, program)}{variables}",
    )


def _records(k3s: K3s, layout: Layout, program: Program) -> str:
    """Return the directives that record k3s's files, release, token and runs, however it is started or stopped."""
    lines = [start_record_directive(K3S_UNIT, program, _inputs(k3s, layout))]
    if k3s_script.can_print_version(k3s):
        script = f'umask 022; timeout 30 "$0" --version >{K3S_VERSION_FILE}'
        lines.append(f"ExecStartPre=-/bin/sh -c {unit_argument(script)} {unit_argument(k3s.program)}")
    files = " ".join(map(unit_argument, (k3s.drop_in, k3s.server_directory / "token")))
    lines.append(f"ExecStopPost=-{unit_word(program.python)} -I -m dqlite_py.cli.installer.k3s_token {files}")
    lines += (f"{event}=-{k3s_record_command(layout, program)}" for event in ("ExecStartPost", "ExecStopPost"))
    return "".join(f"{line}\n" for line in lines)


def _clone_check(settings: Settings) -> str:
    """Through the proxy, the k3s of a clone would act as its original's node. cluster/dismissal.py writes the file."""
    script = '! grep -qs "is_clone.: true" "$0" || { echo "this disk is a clone; see dqlite-py status"; exit 1; }'
    return (
        f"ExecStartPre=/bin/sh -c {unit_argument(script)} {unit_argument(settings.data_directory / 'dismissed.json')}\n"
    )


def _node_check(k3s: K3s, program: Program) -> str:
    if is_true(k3s.value("disable-agent")):
        return ""
    arguments = " ".join(map(unit_argument, (k3s.api_url, k3s.server_directory.with_name("agent"))))
    return f"ExecStartPost=-{unit_word(program.python)} -I -m dqlite_py.cli.installer.k3s_node {arguments}\n"


def _adopt_cluster(settings: Settings, k3s: K3s) -> None:
    from dqlite_py.admin.installer import rebuild  # they need installed packages
    from dqlite_py.admin.installer.k3s import bootstrap as k3s_bootstrap  # they need installed packages

    k3s_bootstrap.prefer_datastore(k3s)  # the machine may have served the cluster after the time of its backup
    rebuild.take_over_node(local_client(settings), k3s)


def _save_record(settings: Settings, record: Mapping[str, str], previous: K3sState) -> None:
    local_client(settings).save_record(record, previous)


def _record_if_missing(settings: Settings, k3s: K3s) -> None:
    """An upgrade must not fail or wait because the member is stopped or has no quorum."""
    if not (k3s.stored_secret() and accepts_connections(settings.local_url)):
        return
    try:
        client = local_client(settings, wait_s=0)
        if (state := client.read_state(is_serializable=True)).record is None:
            client.save_record(recorded_form(k3s, k3s.virtual_ip), state)
    except DqliteError as error:
        warn(f"k3s's shared settings were not recorded: {error}. Run `dqlite-py service install` later")


def _require_running(settings: Settings, secret: str) -> None:
    """Without Type=notify, systemd reports k3s's start at once, and its first write may take long."""
    client, deadline_s = local_client(settings), time.monotonic() + _BOOTSTRAP_WAIT_S
    while not (problem := k3s_health.wait_until_running(K3S_UNIT)):
        if bootstrap_key(secret) in client.read_state().bootstrap_keys:
            return
        if unit_steps.unit_property(K3S_UNIT, "Type") == "notify" or time.monotonic() > deadline_s:
            raise StartRefused(reason=f"k3s has started, but has written nothing to this datastore. {_REMEDY}")
        time.sleep(_POLL_INTERVAL_S)
    raise StartRefused(reason=f"{problem}. {_REMEDY}")


def _report_backups(settings: Settings) -> None:
    """Wait until each destination has a snapshot, and warn of a problem. The installation has succeeded."""
    from dqlite_py.server.status.backups import backup_findings  # it needs installed packages

    name, deadline_s = settings.values.name, time.monotonic() + _FIRST_SNAPSHOT_WAIT_S
    while time.monotonic() < deadline_s:
        with suppress(DqliteError):  # the last warning covers a member that does not respond
            described = local_client(settings, wait_s=0).describe()
            problems = [one.problem for one in backup_findings([(name, described)]) if not one.is_advisory]
            for text in problems:
                warn(f"{text.rstrip('.')}. `dqlite-py status` fails until that is fixed")
            if problems or all(one.snapshot_unix_s for one in described.backup_destinations):
                return
        time.sleep(_POLL_INTERVAL_S)
    warn(f"the first snapshot is not complete after {_FIRST_SNAPSHOT_WAIT_S:.0f} s; check it with `dqlite-py status`")


def _restart() -> None:
    say(f"Starting {K3S_UNIT} and waiting until it keeps running (follow its log with 'journalctl -fu k3s')")
    try:
        execute(["systemctl", "restart", K3S_UNIT])
    except StartRefused:
        raise StartRefused(
            reason=f"{K3S_UNIT} failed to start{k3s_health.describe_exit(K3S_UNIT)}. {_REMEDY}"
        ) from None
