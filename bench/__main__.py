"""The command line of the benchmarks, which bench/README.md describes.

- ``run``: throughput and cost of three members of this server and of etcd, interleaved.
- ``growth``: operations on many keys, and their effect on concurrent small requests.
- ``sql``: SQL throughput compared with plain sqlite3.
- ``http``: SQL over HTTP compared with etcd's puts, under h2load.
- ``transfers``: moving a gigabyte in and out, and the latency of concurrent requests.
- ``rewind``: point-in-time recovery of a gigabyte from a bucket.
- ``links``: put latency over slow links, and with 1 to 7 members.
- ``fast-paths``: the CPU time that each fast path saves.
- ``calls``: the number of function calls between a request and its response.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import re
import sys
import time
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from bench import fast_paths, growth, links, over_http, products, rewind, sql, transfers
from bench.calls import REPETITIONS, measured
from bench.failures import CannotMeasure
from bench.fast_path_switch import PATCHES
from bench.plots import can_plot, write_plots
from bench.profiling import Load, profiled
from bench.pysyncobj_peer import measure as measure_pysyncobj
from bench.report import Result, failures, markdown
from bench.scenarios import (
    FAILURES,
    KINDS,
    Plan,
    attempt,
    check_perf,
    cold_start_s,
    failover_times_s,
    loaded_round,
)
from tests.kit.products import Dqlite, Product

LOADED = {"throughput": "rotating", "h2load": "h2load"}
SCENARIOS = (*LOADED, "watch", "start", "failover", "check-perf", "pysyncobj")


def say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def heading(settings: str) -> Result:
    return {
        "when": datetime.now(UTC).strftime("%Y-%m-%d %H:%M UTC"),
        "machine": f"{os.cpu_count()} cores, Linux {platform.release()}, loopback",
        # Strip directories, so that a report does not contain paths of this machine.
        "command": "python -m bench " + re.sub(r"/\S*/", "", " ".join(sys.argv[1:])),
        "settings": settings,
        "failed": [],
    }


def empty_results(arguments: argparse.Namespace, titles: dict[str, str]) -> Result:
    names = list(titles)
    return heading(
        f"{arguments.rounds} rounds of {arguments.seconds:g} s a load, 256-byte random values,"
        " one connection to each member asked"
    ) | {
        "products": names,
        "titles": titles,
        "rounds": [],
        "cold_start_s": {name: [] for name in names},
        "restart_s": {name: [] for name in names},
        "failover_s": {},
        "check_perf": {},
        "pysyncobj": {},
    }


def measure(arguments: argparse.Namespace, chosen: list[Product], results: Result) -> None:
    """Run the chosen scenarios. The order of the products is reversed every other round."""
    only = arguments.only.split(",")
    began = time.monotonic()
    for number in range(arguments.rounds):
        for product in chosen if number % 2 == 0 else chosen[::-1]:
            measure_round(product, number, only, arguments, results)
    for product in chosen:
        if "failover" in only:
            work = partial(kill_leaders, product, arguments, results)
            guarded(product.name, "failover", results, work)
        if "check-perf" in only:
            found = attempt(partial(check_perf, product, arguments.check_load))
            results["check_perf"][product.name] = found
            say(f"{product.name}: check perf: {found.get('verdicts') or found['failed']}")
    if "pysyncobj" in only:
        guarded("pysyncobj", "puts", results, partial(measure_pysyncobj_too, arguments, results))
    results["took_s"] = round(time.monotonic() - began)


def widths(arguments: argparse.Namespace) -> tuple[int, ...]:
    return tuple(int(width) for width in arguments.concurrency.split(","))


def measure_round(
    product: Product, number: int, only: list[str], arguments: argparse.Namespace, results: Result
) -> None:
    """Measure one product once and add the measurements to ``results``."""
    plan = Plan(
        generators=tuple(LOADED[name] for name in LOADED if name in only),
        concurrencies=widths(arguments),
        seconds=arguments.seconds,
        idle_s=arguments.idle_seconds if number == 0 else 0.0,
        watches="watch" in only,
    )
    if plan.generators or plan.watches:
        results["rounds"].append({"product": product.name, "round": number, "points": []})

        def loaded() -> None:
            results["rounds"][-1] |= loaded_round(product, plan, say)

        guarded(product.name, "three members", results, loaded)
    if "start" in only:

        def start() -> None:
            cold, again = cold_start_s(product)
            results["cold_start_s"][product.name].append(cold)
            results["restart_s"][product.name].append(again)
            say(f"{product.name}: cold start {cold} s, restart {again} s")

        guarded(product.name, "start", results, start)


def kill_leaders(product: Product, arguments: argparse.Namespace, results: Result) -> None:
    results["failover_s"][product.name] = failover_times_s(product, arguments.kills, say)


def measure_pysyncobj_too(arguments: argparse.Namespace, results: Result) -> None:
    for width in widths(arguments):
        results["pysyncobj"][str(width)] = measure_pysyncobj(width, arguments.seconds)


def guarded(name: str, what: str, results: Result, work: Callable[[], None]) -> None:
    """Run ``work``; record a failure in ``results`` instead of aborting the benchmark."""
    try:
        work()
    except FAILURES as error:
        text = f"{name}: {what}: {type(error).__name__}: {error}"
        results["failed"].append(text)
        say(f"FAILED: {text}")


def write_report(results: Result, folder: Path) -> None:
    """Write the results as JSON, Markdown and plots, and print the Markdown."""
    folder.mkdir(parents=True, exist_ok=True)
    stem = results["when"].replace(" UTC", "").replace(":", "").replace(" ", "-")
    if "rows_per_s" in results:
        stem += "-sql"
        text = sql.markdown(results)
    elif "over_http" in results:
        stem += "-http"
        text = over_http.markdown(results)
    elif "steps" in results:
        stem += "-transfers"
        text = transfers.markdown(results)
    elif "rewinds" in results:
        stem += "-rewind"
        text = rewind.markdown(results)
    elif "links" in results:
        stem += "-links"
        text = links.markdown(results)
    elif "fast_paths" in results:
        stem += "-fast-paths"
        text = fast_paths.markdown(results)
    elif "growth" in results:
        stem += "-growth"
        text = growth.markdown(results)
    else:
        plots = write_plots(results, folder, stem) if can_plot() else []
        if not can_plot():
            say("no plots: matplotlib is not installed (pip install -e '.[bench]')")
        text = markdown(results, plots)
    (folder / f"{stem}.json").write_text(json.dumps(results, indent=1) + "\n")
    (folder / f"{stem}.md").write_text(text)
    print(text)


def run(arguments: argparse.Namespace) -> int:
    for flag, given, known in (
        ("--only", arguments.only, SCENARIOS),
        ("--products", arguments.products, products.NAMES),
    ):
        unknown = set(given.split(",")) - set(known)
        if unknown:
            say(f"{flag}: there is no {', '.join(sorted(unknown))}, only {', '.join(known)}")
            return 2
    try:
        chosen = products.chosen(arguments.products, arguments.python, arguments.earlier)
    except CannotMeasure as error:
        say(str(error))
        return 2
    results = empty_results(arguments, products.titles(chosen))
    try:
        measure(arguments, chosen, results)
    finally:  # an interrupted run still reports its partial results
        write_report(results, arguments.out)
    return 1 if failures(results) else 0


def run_sql(arguments: argparse.Namespace) -> int:
    results = heading(
        f"{arguments.rounds} rounds of {arguments.seconds:g} s a load, rows of 100 bytes"
    )
    try:
        sql.measure(arguments.rounds, arguments.seconds, results, say)
    finally:
        write_report(results, arguments.out)
    return 1 if results["failed"] else 0


def run_http(arguments: argparse.Namespace) -> int:
    results = heading(
        f"{arguments.rounds} rounds of {arguments.seconds:g} s a load, rows of 100 bytes,"
        " values of 256"
    )
    try:
        guarded(
            "HTTP",
            "loads",
            results,
            partial(over_http.measure, arguments.rounds, arguments.seconds, results, say),
        )
    finally:
        write_report(results, arguments.out)
    return 1 if results["failed"] else 0


def run_growth(arguments: argparse.Namespace) -> int:
    sizes = [int(size) for size in arguments.keys.split(",")]
    sizes += [growth.MILLION] if arguments.million else []
    try:
        steps = growth.chosen(arguments.steps)
    except CannotMeasure as error:
        say(str(error))
        return 2
    results = heading("three members of each, values of 256 bytes")
    try:
        growth.measure(sizes, arguments.megabytes, results, say, steps)
    finally:
        write_report(results, arguments.out)
    return 1 if results["failed"] else 0


def run_transfers(arguments: argparse.Namespace) -> int:
    what = f"{arguments.megabytes} MB, half keys of etcd's and half a database of SQL"
    if arguments.elsewhere:
        what += f"; the data of two of the three servers is in {arguments.elsewhere}"
    results = heading(what)
    try:
        transfers.measure(arguments.megabytes << 20, results, say, arguments.elsewhere)
    finally:
        write_report(results, arguments.out)
    return 1 if results["failed"] else 0


def run_rewind(arguments: argparse.Namespace) -> int:
    size = rewind.Size(arguments.megabytes << 20, arguments.files, arguments.writes)
    results = heading(f"one server, SeaweedFS, up to {arguments.writes} writes a file")
    try:
        guarded("rewind", "archive", results, partial(rewind.measure, size, results, say))
    finally:
        write_report(results, arguments.out)
    return 1 if results["failed"] else 0


def run_links(arguments: argparse.Namespace) -> int:
    results = heading(
        f"{arguments.rounds} rounds of {arguments.seconds:g} s a load, values of 256 bytes"
    )
    members = [int(count) for count in arguments.members.split(",")]
    apart_ms = [float(time_ms) for time_ms in arguments.round_trips.split(",")]
    work = partial(
        links.measure, members, apart_ms, arguments.rounds, arguments.seconds, results, say
    )
    results["links"] = []
    try:
        guarded("links", "puts", results, work)
    finally:
        write_report(results, arguments.out)
    return 1 if results["failed"] else 0


def run_fast_paths(arguments: argparse.Namespace) -> int:
    results = heading(f"one server, {arguments.rounds} rounds")
    names = arguments.only or list(PATCHES)
    work = partial(fast_paths.measure, names, arguments.rounds, arguments.scale, results, say)
    try:
        guarded("fast paths", "workloads", results, work)
    finally:
        write_report(results, arguments.out)
    return 1 if results["failed"] else 0


def report(arguments: argparse.Namespace) -> int:
    write_report(json.loads(arguments.file.read_text()), arguments.out)
    return 0


def profile(arguments: argparse.Namespace) -> int:
    try:
        load = Load(arguments.kind, arguments.concurrency, arguments.seconds)
        text = profiled(Dqlite(), load, arguments.rows)
    except FAILURES as error:
        say(f"no profile: {error}")
        return 1
    print(text)
    if arguments.out:
        arguments.out.write_text(text)
    return 0


def calls(arguments: argparse.Namespace) -> int:
    print(measured(arguments.way, arguments.repetitions))
    return 0


def run_arguments(it: argparse.ArgumentParser, results: Path) -> None:
    it.set_defaults(command=run)
    it.add_argument("--rounds", type=int, default=3)
    it.add_argument("--seconds", type=float, default=3.0, help="each load")
    it.add_argument("--concurrency", default="1,16,64,256")
    it.add_argument("--idle-seconds", type=float, default=8.0)
    it.add_argument("--kills", type=int, default=5, help="of a leader, for failover")
    it.add_argument("--check-load", default="l", choices=["s", "m", "l", "xl"])
    it.add_argument("--products", default=",".join(products.NAMES))
    it.add_argument(
        "--python",
        type=Path,
        action="append",
        default=[],
        help="another interpreter with the server's packages, also measured; may be repeated",
    )
    it.add_argument("--earlier", type=Path, help="a checkout of an earlier version, also measured")
    it.add_argument("--only", default=",".join(SCENARIOS), help="scenarios, comma-separated")
    it.add_argument("--out", type=Path, default=results)


def growth_arguments(it: argparse.ArgumentParser, results: Path) -> None:
    it.set_defaults(command=run_growth)
    it.add_argument("--steps", default="", help="how titles of steps begin: load,compaction")
    it.add_argument("--keys", default="10000,100000", help="numbers of keys, comma-separated")
    it.add_argument("--million", action="store_true", help="and 1,000,000, half an hour more")
    it.add_argument("--megabytes", type=int, default=100, help="of values of 1 MB, at the end")
    it.add_argument("--out", type=Path, default=results)


def rewind_arguments(it: argparse.ArgumentParser, results: Path) -> None:
    it.set_defaults(command=run_rewind)
    it.add_argument("--megabytes", type=int, default=1024, help="size of the cluster")
    it.add_argument("--files", type=int, default=1440, help="archive files, one for each minute")
    it.add_argument("--writes", type=int, default=240, help="writes in each minute")
    it.add_argument("--out", type=Path, default=results)


def fast_path_arguments(it: argparse.ArgumentParser, results: Path) -> None:
    it.set_defaults(command=run_fast_paths)
    it.add_argument("--only", nargs="+", choices=list(PATCHES), help="fast paths to measure")
    it.add_argument("--rounds", type=int, default=21)
    it.add_argument("--scale", type=float, default=1.0, help="factor on the requests per sample")
    it.add_argument("--out", type=Path, default=results)


def parser() -> argparse.ArgumentParser:
    top = argparse.ArgumentParser(prog="python -m bench", description=__doc__)
    commands = top.add_subparsers(required=True)
    results = Path(__file__).parent / "results"
    run_arguments(commands.add_parser("run", help="measure and write a report"), results)
    it = commands.add_parser("sql", help="measure SQL beside plain sqlite3 and write a report")
    it.set_defaults(command=run_sql)
    it.add_argument("--rounds", type=int, default=5)
    it.add_argument("--seconds", type=float, default=0.4, help="each load")
    it.add_argument("--out", type=Path, default=results)
    it = commands.add_parser("http", help="measure SQL over HTTP beside etcd's puts")
    it.set_defaults(command=run_http)
    it.add_argument("--rounds", type=int, default=5)
    it.add_argument("--seconds", type=float, default=1.0, help="each load")
    it.add_argument("--out", type=Path, default=results)
    it = commands.add_parser("growth", help="measure with many keys beside etcd, write a report")
    growth_arguments(it, results)
    it = commands.add_parser("transfers", help="move data in and out of three servers")
    it.set_defaults(command=run_transfers)
    it.add_argument("--megabytes", type=int, default=1024)
    it.add_argument("--elsewhere", type=Path, help="a folder on another disk, for two servers")
    it.add_argument("--out", type=Path, default=results)
    rewind_arguments(commands.add_parser("rewind", help="rewind a day from a bucket"), results)
    it = commands.add_parser("links", help="measure puts with members apart, and with more of them")
    it.set_defaults(command=run_links)
    it.add_argument("--members", default="3,1,5,7", help="how many, comma-separated")
    it.add_argument("--round-trips", default="1,10,50,100", help="ms between three members")
    it.add_argument("--rounds", type=int, default=3)
    it.add_argument("--seconds", type=float, default=1.0, help="each load")
    it.add_argument("--out", type=Path, default=results)
    fast_path_arguments(commands.add_parser("fast-paths", help="measure each fast path"), results)
    it = commands.add_parser("report", help="write the report of a run again from its JSON")
    it.set_defaults(command=report)
    it.add_argument("file", type=Path)
    it.add_argument("--out", type=Path, default=results)
    it = commands.add_parser("profile", help="sample the leader under load (needs py-spy)")
    it.set_defaults(command=profile)
    it.add_argument("--kind", choices=KINDS, default="put")
    it.add_argument("--concurrency", type=int, default=64)
    it.add_argument("--seconds", type=float, default=10.0)
    it.add_argument("--rows", type=int, default=20)
    it.add_argument("--out", type=Path)
    it = commands.add_parser("calls", help="count the calls from a request to its answer")
    it.set_defaults(command=calls)
    it.add_argument("--way", default="", help="print each call of one way, such as put")
    it.add_argument("--repetitions", type=int, default=REPETITIONS)
    return top


def main() -> None:
    arguments = parser().parse_args()
    sys.exit(arguments.command(arguments))


if __name__ == "__main__":
    main()
