"""The command line of the tester: single runs, the matrix, the controls, and cleanup."""

from __future__ import annotations

import json
import signal
import sys
from pathlib import Path
from types import FrameType

import click

from harness.ledger import clean as clean_up
from harness.released import NotInClone
from jepsen.control_runs import results_table, run_control
from jepsen.controls import CONTROLS
from jepsen.matrix import PARALLEL, Matrix, all_valid, matrix_directory, outcome_line, select_cells
from jepsen.matrix import summary as table_of
from jepsen.nemesis import all_nemeses
from jepsen.nodes.machine import missing_prerequisites
from jepsen.nodes.products import PRODUCT_NAMES
from jepsen.noisy import priority, sandbox, suite
from jepsen.noisy.phases import PHASES
from jepsen.noisy.report import render
from jepsen.recheck import recheck
from jepsen.run import CANNOT_RUN_EXIT, CannotRun, Options, execute, last_commit
from jepsen.summary import NOT_RUN, read_outcomes, summary_page
from jepsen.workloads import TLS, plain_workloads

PRODUCTS = click.Choice(PRODUCT_NAMES)
WORKLOADS = click.Choice([*plain_workloads(), *(name + TLS for name in plain_workloads())])
NEMESES = click.Choice(list(all_nemeses()))


@click.group()
def main() -> None:
    """Test a replicated datastore under faults, and check its clients' histories."""

    def stop(number: int, _: FrameType | None) -> None:
        sys.exit(128 + number)

    signal.signal(signal.SIGTERM, stop)


@main.command()
@click.option("--workload", type=WORKLOADS, required=True)
@click.option("--nemesis", type=NEMESES, default="none", show_default=True)
@click.option("--time-limit", "time_limit_s", default=60.0, show_default=True, help="Seconds.")
@click.option("--seed", default=0, show_default=True)
@click.option("--product", "product_name", type=PRODUCTS, default="dqlite", show_default=True)
@click.option("--clients", default=Options.clients, show_default=True)
@click.option("--rate", "rate_per_s", default=120.0, show_default=True, help="Operations per second.")
@click.option("--aged", is_flag=True, help="Start from an old cluster whose disks are more than half full.")
@click.option("--loopback", is_flag=True, help="Use the TCP proxy instead of network namespaces.")
@click.option("--fault", default=None, help="Inject this deliberate defect into the server.")
@click.option(
    "--report/--no-report", default=True, show_default=True, help="Write an HTML report, plots and an EDN history."
)
@click.option("--out", "directory", type=click.Path(path_type=Path), default=None)
def run(product_name: str, **fields: object) -> None:
    """Run one workload under one nemesis."""
    try:
        outcome = execute(
            Options(product=product_name, **fields),  # type: ignore[arg-type]
            lambda text: click.echo(text, err=True),
        )
    except (CannotRun, KeyError, FileNotFoundError) as reason:
        click.echo(f"cannot run: {reason}", err=True)
        sys.exit(CANNOT_RUN_EXIT if isinstance(reason, CannotRun) else 2)
    click.echo(json.dumps(outcome, indent=1))
    sys.exit(0 if outcome["verdict"] == "valid" else 1)


@main.command()
@click.option("--seconds", "time_limit_s", default=60.0, show_default=True, help="Duration of each cell.")
@click.option("--seed", default=0, show_default=True)
@click.option("--product", "product_name", type=PRODUCTS, default="dqlite", show_default=True)
@click.option("--workload", "workloads", type=WORKLOADS, multiple=True, help="Run only this workload.")
@click.option("--nemesis", "nemeses", type=NEMESES, multiple=True, help="Run only this nemesis.")
@click.option("--core", is_flag=True, help="Run only the core cells, as `make jepsen` does.")
@click.option("--resume/--no-resume", default=True, show_default=True)
@click.option("--again-failed", is_flag=True, help="Repeat the cells whose result is not valid.")
@click.option("--require-all", is_flag=True, help="Fail if a cell cannot run on this machine or product.")
@click.option("--parallel", default=PARALLEL, show_default=True, help="Number of concurrent cells.")
@click.option("--clients", default=Options.clients, show_default=True)
@click.option("--rate", "rate_per_s", default=120.0, show_default=True, help="Operations per second.")
@click.option("--report/--no-report", default=False, show_default=True, help="Write reports for valid cells too.")
@click.option("--aged", is_flag=True, help="Start from an old cluster whose disks are more than half full.")
@click.option("--loopback", is_flag=True, help="Use the TCP proxy instead of network namespaces.")
def matrix(
    product_name: str,
    workloads: tuple[str, ...],
    nemeses: tuple[str, ...],
    core: bool,
    resume: bool,
    again_failed: bool,
    require_all: bool,
    parallel: int,
    **fields: object,
) -> None:
    """Run every workload under every nemesis, resuming an earlier run of this commit."""
    chosen = select_cells(workloads, nemeses, core=core)
    for text in missing_prerequisites():
        click.echo(text)
    options = Options(workload="", product=product_name, **fields)  # type: ignore[arg-type]
    outcomes = Matrix(options, parallel, resume, again_failed, click.echo).run(chosen)
    click.echo(table_of(outcomes))
    if not all_valid(outcomes):
        sys.exit(1)
    missing = [cell.name for cell, each in zip(chosen, outcomes, strict=True) if "skipped" in each and not cell.reason]
    if require_all and missing:
        click.echo(f"cannot run these required cells, for the reasons above: {', '.join(missing)}", err=True)
        sys.exit(CANNOT_RUN_EXIT)


@main.command()
@click.option("--time-limit", "time_limit_s", default=60.0, show_default=True, help="Duration of each run in seconds.")
@click.option("--seed", default=0, show_default=True)
@click.option("--fault", "faults", multiple=True, type=click.Choice(list(CONTROLS)))
def controls(time_limit_s: float, seed: int, faults: tuple[str, ...]) -> None:
    """Inject each deliberate defect into the server, and verify that a checker finds it."""
    chosen = [CONTROLS[name] for name in faults or CONTROLS]
    rows = [run_control(control, time_limit_s, seed, click.echo) for control in chosen]
    click.echo(results_table(rows))
    sys.exit(0 if all(row.is_caught for row in rows) else 1)


@main.command()
@click.option("--phase", "phases", type=click.Choice(PHASES), multiple=True, help="Run only this phase.")
@click.option("--seconds", "phase_s", default=suite.Options.phase_s, show_default=True, help="Each.")
@click.option("--seed", default=0, show_default=True)
@click.option("--product", type=click.Choice(["dqlite", "dqlite-released"]), default="dqlite")
@click.option("--rate", "rate_per_s", default=suite.Options.rate_per_s, show_default=True)
@click.option("--memory-mb", default=suite.Options.memory_mb, show_default=True, help="Memory per server.")
@click.option("--disk-mb", default=suite.Options.disk_mb, show_default=True, help="Disk size per server.")
@click.option("--slow-machine", is_flag=True, help="Lengthen all time limits, and allow timeouts during attacks.")
@click.option(
    "--second-cluster",
    type=priority.parse_weight,
    is_flag=False,
    flag_value=priority.IDLE,
    metavar="[WEIGHT]",
    help=f"Serve the SQL users from a second cluster with this CPU weight: 1 to 100, or by default {priority.IDLE}.",
)
@click.option("--out", "directory", type=click.Path(path_type=Path), default=None)
def noisy(**fields: object) -> None:
    """Run hostile SQL users beside a Kubernetes-like load, on capped memory and small disks."""
    try:
        sandbox.enter([sys.executable, "-m", "jepsen", *sys.argv[1:]])
        options = suite.Options(**fields)  # type: ignore[arg-type]
        outcome = suite.execute(options, lambda text: click.echo(text, err=True))
    except (CannotRun, NotInClone) as reason:
        click.echo(f"cannot run: {reason}", err=True)
        sys.exit(CANNOT_RUN_EXIT)
    click.echo(render(outcome))
    sys.exit(0 if outcome["verdict"] == "valid" else 1)


@main.command()
@click.argument("outcomes", nargs=-1, type=click.Path(exists=True, path_type=Path))
@click.option("--check-limit", "check_limit_s", default=600.0, show_default=True, help="Seconds.")
def check(outcomes: tuple[Path, ...], check_limit_s: float) -> None:
    """Check the recorded histories of OUTCOMES (JSON files) again, without starting servers."""
    checked = [recheck(path, check_limit_s) for path in outcomes]
    for outcome in checked:
        click.echo(outcome_line(outcome))
    sys.exit(0 if all_valid(checked) else 1)


@main.command()
@click.option("--results", type=click.Path(exists=True, path_type=Path), help="A matrix's folder.")
@click.option(
    "--out", type=click.Path(path_type=Path), help="Output file; by default page.md in the results directory."
)
def summary(results: Path | None, out: Path | None) -> None:
    """Write a Markdown summary of a matrix, by default that of this commit."""
    young, aged = (matrix_directory("dqlite", last_commit(), aged=aged) for aged in (False, True))
    folder = results or (young if young.exists() or not aged.exists() else aged)
    out = out or folder / "page.md"
    outcomes = read_outcomes(folder)
    out.write_text(summary_page(outcomes))
    click.echo(f"{out}: {folder}")
    whole = all(each.get("skipped") != NOT_RUN for each in outcomes)
    sys.exit(0 if whole and all_valid(outcomes) else 1)


@main.command()
def clean() -> None:
    """Remove the processes, namespaces and mounts that interrupted runs left behind."""
    for text in clean_up():
        click.echo(text)


if __name__ == "__main__":
    main()
