"""The interfaces whose connection lasts for one request: rqlite's API, and a run of the shell."""

from __future__ import annotations

import base64
import json
from contextlib import closing
from dataclasses import replace

from tests.sql.session.interleaving.accepted import Accepted
from tests.sql.session.interleaving.grammar import literal
from tests.sql.session.interleaving.model import ModelConnection, open_file
from tests.sql.session.interleaving.steps import Difference, Outcome, Settings, Step, ordered, script_text

LARGE_FILE_BYTES = 300_000


def _inline(step):
    sql = step.sql
    for value in step.values:
        sql = sql.replace("?", literal(value), 1)
    return sql


def _is_expressible(step, model):
    """Exclude transaction control that fails, because the interfaces define what follows in their own ways."""
    if step.kind == "begin" or step.form == "transaction":
        return not model.in_transaction
    return model.in_transaction or step.kind not in ("commit", "rollback")


def _to_rqlite(step):
    if step.kind == "script":
        return script_text(step.values)
    values = [list(value) if isinstance(value, bytes) else value for value in step.values]
    return [step.sql, *values] if values else step.sql or step.kind


def _as_json(rows, encode_blob):
    return [[encode_blob(value) if isinstance(value, bytes) else value for value in row] for row in rows]


def _from_rqlite(step, result):
    if "error" in result:
        code = result.get("error_v2", {}).get("sqlite", {}).get("extended_code", "no code")
        return Outcome(code, message=result["error"])
    if step.kind == "script":
        return Outcome()
    rowcount = result.get("rows_affected", 0) if step.kind == "write" and "columns" not in result else None
    rows = ordered(step, result.get("values", []))
    return Outcome(
        columns=result.get("columns", []), rows=rows, rowcount=rowcount, lastrowid=result.get("last_insert_id")
    )


def compare_rqlite_request(run, steps):
    """Send steps as one request to /db/request, and compare each result. Return the number of steps."""
    model = ModelConnection(run.path, Settings(), "rqlite", run.tally)
    sent = []
    with closing(model.sqlite):
        for step in (*steps, Step(0, "commit"), Step(0, "rollback")):
            if _is_expressible(step, model):
                was_open, expected = model.in_transaction, model.run(step)
                if "rowid" in model.unknown_counters or "fts" in run.program.features:
                    expected.lastrowid = None
                if step.kind == "counters" and model.unknown_counters:
                    expected.rows = None
                ends = step.kind == "commit" or (step.kind == "savepoint" and step.sql.startswith("RELEASE"))
                if not (was_open and ends and expected.error_class == "IntegrityError"):
                    sent.append((step, expected))
    if all(step.kind == "pragma" for step, _ in sent):  # the API refuses settings that no statement would use
        return len(steps)
    body = [_to_rqlite(step) for step, _ in sent]
    results = run.product.post(steps[0].connection, f"/db/request?database={run.database}", body)["results"]
    for (step, expected), result in zip(sent, results, strict=True):
        if expected.rows is not None:
            expected.rows = ordered(step, _as_json(expected.rows, lambda blob: base64.b64encode(blob).decode()))
        found = _from_rqlite(step, result)
        if aspects := found.differences(expected):
            raise Difference(aspects[0], step, found, expected)
        run.tally.compare(step.kind)
    return len(steps)


def _shell_input(directory, number, step):
    """Return the input for a step. A file is read between two markers, which show whether it has failed."""
    if step.kind != "script":
        return f"{_inline(step) or step.kind};\n"
    filler = {"large": b"-- " + b"x" * LARGE_FILE_BYTES + b"\n", "latin-1": b"-- caf\xe9\n"}.get(step.form, b"")
    (directory / f"{number}.sql").write_bytes(filler + script_text(step.values).encode())
    return f"SELECT {number} AS before;\n.read {number}.sql\nSELECT {number} AS after;\n"


def _parse_results(text):
    results, decoder = [], json.JSONDecoder()
    while text := text.lstrip():
        rows, end = decoder.raw_decode(text)
        results.append(rows)
        text = text[end:]
    return results


def compare_shell_run(run, steps):
    """Pipe steps into the shell, which stops at the first error, and compare its output and exit code.

    Return the number of steps that the shell has reached.
    """
    steps = [*steps, Step(0, "commit")]
    text = "".join(_shell_input(run.product.directory, number, step) for number, step in enumerate(steps))
    code, output, errors = run.product.run_shell(steps[0].connection, run.database, text)
    results, model = _parse_results(output), ModelConnection(run.path, Settings(), "shell", run.tally)
    ending = Outcome(code, rows=results, message=errors)
    with closing(model.sqlite):
        for done, step in enumerate(steps, 1):
            if step.kind in ("commit", "rollback") and not model.in_transaction:
                run.tally.accept(Accepted.NO_TRANSACTION)
                continue
            check = _check_file if step.kind == "script" else _check_statement
            if not check(run, model, step, results, ending):
                if code != 1:
                    raise Difference("exit code", step, ending, "an error")
                return min(done, len(steps) - 1)
    if code or results:
        raise Difference("exit code", steps[-1], ending, "no error and no further output")
    return len(steps) - 1


def _check_statement(run, model, step, results, ending):
    """Consume a statement's output, and return whether the shell continues after it."""
    expected = model.run(replace(step, sql=_inline(step), values=()))
    run.tally.compare(step.kind)
    if expected.error or not expected.columns:
        return not expected.error
    if not results:
        raise Difference("error", step, ending, expected)
    rows = _as_json(expected.rows, lambda blob: f"X'{blob.hex()}'")
    wanted = ordered(step, [dict(zip(expected.columns, row, strict=True)).items() for row in rows])
    found = ordered(step, [row.items() for row in results.pop(0)])
    if repr(found) != repr(wanted) and not (step.kind == "counters" and model.unknown_counters):
        raise Difference("rows", step, found, wanted)
    return True


def _check_file(run, model, step, results, ending):
    """Require that a file has run as in sqlite3 or has changed nothing. Return whether it has run."""
    if not results:
        raise Difference("error", step, ending, "no error before this step")
    results.pop(0)
    has_failed, was_open = not results, model.in_transaction
    with closing(open_file(run.path)) as committed, closing(open_file(":memory:")) as before:
        committed.backup(before)
        if is_nested := was_open and step.form == "transaction":
            run.tally.accept(Accepted.NESTED_FILE)
        expected = model.run(replace(step, values=step.values[1:-1]) if is_nested else step)
        if not has_failed:
            results.pop(0)
            if expected.error:
                raise Difference("error", step, "no error", expected)
            run.tally.compare(step.kind)
            return True
        model.roll_back()
        before.backup(committed)
    if expected.error:
        run.tally.accept(Accepted.ATOMIC_FAILURE)
    elif step.form == "latin-1":
        run.tally.accept(Accepted.FILE_REFUSED)
    else:
        raise Difference("error", step, ending, expected)
    return False
