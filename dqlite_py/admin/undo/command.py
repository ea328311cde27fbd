"""The restore of keys, from its request to its result: load, choose, plan, compare, write and verify."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from dqlite_py.admin.undo.change_log import ChangeLog
from dqlite_py.admin.undo.choice import Choice, missing_in_state
from dqlite_py.admin.undo.difference import Difference, DifferenceFinder
from dqlite_py.admin.undo.difference_report import report_differences
from dqlite_py.admin.undo.kubernetes.steps import Step
from dqlite_py.admin.undo.past import Past, open_past
from dqlite_py.admin.undo.questions import may_ask, questions_of_plan
from dqlite_py.admin.undo.request import KeyRestoreOptions, Output, Request
from dqlite_py.admin.undo.restorer import Restorer
from dqlite_py.admin.undo.undo import choose
from dqlite_py.backup.past.merged_history import Span
from dqlite_py.backup.past.paged_history import RestoreRefused
from dqlite_py.server.status.formatting import format_quantity


def restore_keys(request: Request, output: Output) -> None:
    """Restore keys, and report each of them.

    Raises SnapshotRefused, CallRefused or RestoreRefused, also if only some keys were refused.
    """
    options = request.options
    with open_past(request, output, wants_state=True) as past:
        choice = choose(past)
        restorer = Restorer(choice, past.cluster, past.connection.call, past.tokens, options)
        plan, finder = restorer.plan(), None
        if log := past.log:
            _require_complete_history(past, log, choice, plan.steps)
            # The user who selects a state wants no deletion before it undone.
            questions = questions_of_plan(log, plan.steps, 0 if choice.periods else choice.period.first)
            finder = DifferenceFinder(log, choice, plan.steps, replace=options.replace)
            report_differences(
                finder, () if options.dry_run or questions else plan.steps, past.command_lines(log), output
            )
            if questions and _confirm(options, output, questions, plan.steps):
                plan = restorer.plan()  # the user may have run other commands meanwhile
                _require_complete_history(past, log, choice, plan.steps)
        left_keys = finder.key_counts if finder else {}
        if choice.parts and not output.print_results(restorer.run(plan), choice.repetition, left_keys):
            raise RestoreRefused(reason="some keys cannot be restored; the list above gives the reason for each")
        if choice.absent:
            raise _nothing_found(request, choice, finder.differences if finder else [])


def _require_complete_history(past: Past, log: ChangeLog, choice: Choice, steps: Mapping[bytes, Step]) -> None:
    """Refuse an undo if a key that it would write has an incomplete history, unless ``--revision`` names the versions.

    The other keys are not written either, because a controller would replace the refused ones with new data.
    """
    options, print_line, count = past.request.options, past.output.print_line, 0
    if not choice.periods or log.gap.first - 1 <= (past.request.revision or -1) <= log.known.last:
        return
    for one in log.uncertain(choice.period):
        if step := steps.get(one.key):
            written = step.old if step.writes else None
        else:
            written = choice.plain_version(one.key) if one.is_missing or options.replace else None
        if written and written.mod_revision == one.version:
            count += 1
            print_line(f"refused  {log.label(one.key)}: it may have changed after revision {one.version}")
    if not count:
        return
    when = log.when(Span(log.gap.first - 1, log.gap.first - 1))
    print_line(f"To accept the last versions that are known up to revision {log.gap.first - 1}, written {when}:")
    for period, selections in choice.periods.items():
        undone = log.selected_deletions(selections, period)
        asks = may_ask(log, undone) if len(choice.periods) > 1 else bool(questions_of_plan(log, steps))
        print_line(f"  {past.command_lines(log).restore(selections, period, replace=options.replace, asks=asks)}")
    raise RestoreRefused(
        reason=f"nothing was restored, because the history of {format_quantity(count, 'key', 'keys')} is incomplete. "
        "Use a server whose archive has it, or accept versions that may be outdated with the command above"
    )


def _confirm(options: KeyRestoreOptions, output: Output, questions: Sequence[str], steps: Mapping[bytes, Step]) -> bool:
    """Give the reasons for a question, and return whether it was asked. Raises RestoreRefused unless it gets a yes."""
    for one in questions:
        output.say(f"Warning: {one}")
    advice = "Run the commands above that belong to the accident, and then the restore. To restore anyway, pass --yes"
    if options.dry_run:
        output.say(f"{advice}.")
    if options.dry_run or options.yes:
        return False
    if not output.confirm(steps.values()):
        raise RestoreRefused(reason=f"nothing was restored without a confirmation. {advice}")
    return True


def _nothing_found(request: Request, choice: Choice, differences: Sequence[Difference]) -> RestoreRefused:
    if request.has_target:
        return missing_in_state(choice)
    problem = f"found no deletion of {' or '.join(map(str, choice.absent))}"
    where = " that began in that period" * request.options.has_period
    if all(any(one.matches(each.change.key) for each in differences) for one in choice.absent):
        return RestoreRefused(reason=f"{problem}{where}. To undo another change, run one of the commands above")
    is_unscoped = any(one.is_object and not one.namespace for one in choice.absent)
    hint = "pass --namespace if the object was not in 'default', " * is_unscoped
    return RestoreRefused(
        reason=f"{problem} in {choice.context.keyspace.name}{where}. Check the "
        f"name with `dqlite-py snapshot history`, {hint}name other backups with --dir or --timeline, or select a state "
        "with a snapshot file, --until or --revision"
    )
