"""The command line of the benchmarks, which bench/README.md describes.

- ``k3s``: real k3s on this server and on its embedded etcd, in alternating rounds and under lasting faults.
- ``kubernetes``: Kubernetes' load on three members of this server and of etcd, interleaved.
- ``run``: that load, and the throughput and cost of single operations.
- ``overload``: the puts that meet their deadline at twice the capacity.
- ``small-machines``: Kubernetes' load on members with little CPU time and slow disks.
- ``growth``: operations on many keys, and their effect on concurrent small requests.
- ``sql``: SQL throughput compared with plain sqlite3.
- ``sql-peers``: SQL throughput and CPU time compared with Canonical's dqlite.
- ``http``: SQL over HTTP compared with etcd's puts, under h2load.
- ``rewind``: point-in-time recovery of a gigabyte from a bucket.
- ``uplink``: the share of a slow link that an upload to a bucket uses.
- ``links``: put latency over slow links, and with 1 to 7 members.
- ``fast-paths``: the CPU time that each fast path saves.
- ``calls``: the number of function calls between a request and its response.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import platform
import re
import signal
import sys
import time
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from bench import (
    fast_paths,
    growth,
    kubernetes,
    links,
    over_http,
    products,
    rewind,
    small_machines,
    sql,
    sql_peers,
    uplink,
)
from bench.call_budget import find_rises, load_budget, record_budget
from bench.calls import REPETITIONS, call_report, traced_cluster
from bench.failures import CannotMeasure
from bench.fast_path_switch import PATCHES
from bench.k3s import idle as k3s_idle
from bench.k3s import matrix as k3s_matrix
from bench.k3s import release as k3s_release
from bench.k3s import report as k3s_report
from bench.k3s import rounds as k3s_rounds
from bench.k3s.cluster import DATASTORES, installed_disks
from bench.k3s.plot import write_plot
from bench.k3s.results import claim_suffix, combine
from bench.kubernetes_cluster import Objects
from bench.overload import OverloadPlan, overload_report
from bench.plots import can_plot, write_plots
from bench.profiling import KUBERNETES, ProfiledLoad, profile_report
from bench.pysyncobj_peer import measure as measure_pysyncobj
from bench.report import Result, failures, markdown
from bench.scenarios import (
    FAILURES,
    KINDS,
    RoundPlan,
    attempt,
    check_perf,
    cold_start_s,
    failover_times_s,
    measure_loads,
)
from harness.products import NEWER_ETCD, OLDER_ETCD, Dqlite, Product

LOAD_GENERATORS = {"throughput": "rotating", "h2load": "h2load"}
K3S_PARTS = ("costs", "faults", "release")
SCENARIOS = ("kubernetes", *LOAD_GENERATORS, "watch", "start", "failover", "check-perf", "pysyncobj")


def log_progress(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def result_header(settings: str) -> Result:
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
    return result_header(
        f"{arguments.rounds} rounds of {arguments.seconds:g} s per load, 256-byte random values,"
        " one connection to each member in use"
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
            run_recording_failure(product.name, "failover", results, work)
        if "check-perf" in only:
            result = attempt(partial(check_perf, product, arguments.check_load))
            results["check_perf"][product.name] = result
            log_progress(f"{product.name}: check perf: {result.get('verdicts') or result['failed']}")
    if "pysyncobj" in only:
        run_recording_failure("pysyncobj", "puts", results, partial(measure_pysyncobj_puts, arguments, results))
    results["took_s"] = round(time.monotonic() - began)


def concurrencies(arguments: argparse.Namespace) -> tuple[int, ...]:
    return tuple(int(concurrency) for concurrency in arguments.concurrency.split(","))


def measure_round(
    product: Product, number: int, only: list[str], arguments: argparse.Namespace, results: Result
) -> None:
    """Measure one product once and add the measurements to ``results``."""
    if "kubernetes" in only:
        measure_kubernetes(product, kubernetes.Plan(kubernetes.WRITERS, arguments.seconds), results)
    plan = RoundPlan(
        generators=tuple(LOAD_GENERATORS[name] for name in LOAD_GENERATORS if name in only),
        concurrencies=concurrencies(arguments),
        seconds=arguments.seconds,
        idle_s=arguments.idle_seconds if number == 0 else 0.0,
        watches="watch" in only,
    )
    if plan.generators or plan.watches:
        results["rounds"].append({"product": product.name, "round": number, "points": []})

        def loaded() -> None:
            results["rounds"][-1] |= measure_loads(product, plan, log_progress)

        run_recording_failure(product.name, "three members", results, loaded)
    if "start" in only:

        def start() -> None:
            cold, again = cold_start_s(product)
            results["cold_start_s"][product.name].append(cold)
            results["restart_s"][product.name].append(again)
            log_progress(f"{product.name}: cold start {cold} s, restart {again} s")

        run_recording_failure(product.name, "start", results, start)


def measure_kubernetes(product: Product, plan: kubernetes.Plan, results: Result) -> None:
    work = partial(kubernetes.measure_round, product, plan, results, log_progress)
    run_recording_failure(product.name, "Kubernetes' load", results, work)


def kill_leaders(product: Product, arguments: argparse.Namespace, results: Result) -> None:
    results["failover_s"][product.name] = failover_times_s(product, arguments.kills, log_progress)


def measure_pysyncobj_puts(arguments: argparse.Namespace, results: Result) -> None:
    for concurrency in concurrencies(arguments):
        results["pysyncobj"][str(concurrency)] = measure_pysyncobj(concurrency, arguments.seconds)


def run_recording_failure(name: str, what: str, results: Result, work: Callable[[], None]) -> None:
    """Run ``work``; record a failure in ``results`` instead of aborting the benchmark."""
    try:
        work()
    except FAILURES as error:
        text = f"{name}: {what}: {type(error).__name__}: {error}"
        results["failed"].append(text)
        log_progress(f"FAILED: {text}")


def file_stem(results: Result) -> str:
    return results["when"].replace(" UTC", "").replace(":", "").replace(" ", "-")


def write_report(results: Result, directory: Path) -> None:
    """Write the results as JSON, Markdown and plots, and print the Markdown."""
    directory.mkdir(parents=True, exist_ok=True)
    stem = file_stem(results)
    if "k3s" in results:
        stem += "-k3s" + results.get("file_suffix", "")
        text = k3s_report.markdown(results, write_plot(results, directory / f"{stem}.png"))
    elif "rows_per_s" in results:
        stem += "-sql"
        text = sql.markdown(results)
    elif "sql_peers" in results:
        stem += "-sql-peers"
        text = sql_peers.markdown(results)
    elif "over_http" in results:
        stem += "-http"
        text = over_http.markdown(results)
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
    elif "small_machines" in results:
        stem += "-small-machines"
        text = small_machines.markdown(results)
    elif "kubernetes" in results and "rounds" not in results:
        stem += "-kubernetes"
        text = kubernetes.markdown(results)
    else:
        plots = write_plots(results, directory, stem) if can_plot() else []
        if not can_plot():
            log_progress("no plots: matplotlib is not installed (pip install -e '.[bench]')")
        headline = ["## Kubernetes' load", "", *kubernetes.tables(results), ""] if "kubernetes" in results else []
        text = markdown(results, plots, headline)
    (directory / f"{stem}.json").write_text(json.dumps(results, indent=1) + "\n")
    (directory / f"{stem}.md").write_text(text)
    print(text)


def require_known(flag: str, given: str, known: Sequence[str]) -> None:
    """Raise CannotMeasure if a flag's comma-separated values are not all in ``known``."""
    if unknown := set(given.split(",")) - set(known):
        raise CannotMeasure(f"{flag}: unknown value {', '.join(sorted(unknown))}; choose from {', '.join(known)}")


def chosen_products(arguments: argparse.Namespace) -> list[Product]:
    """Return the products that the command line selects. Raises CannotMeasure."""
    require_known("--products", arguments.products, products.NAMES)
    return products.select_products(arguments.products, arguments.python, arguments.earlier)


def run(arguments: argparse.Namespace) -> int:
    try:
        require_known("--only", arguments.only, SCENARIOS)
        chosen = chosen_products(arguments)
    except CannotMeasure as error:
        log_progress(str(error))
        return 2
    results = empty_results(arguments, products.titles(chosen))
    try:
        measure(arguments, chosen, results)
    finally:  # an interrupted run still reports its partial results
        write_report(results, arguments.out)
    return 1 if failures(results) else 0


def run_k3s(arguments: argparse.Namespace) -> int:
    plan = k3s_rounds.Plan(*(getattr(arguments, name) for name in k3s_rounds.Plan._fields))
    faults = k3s_matrix.FaultPlan(*(getattr(arguments, name) for name in k3s_matrix.FaultPlan._fields))
    needed = {
        "costs": arguments.datastores if plan.rounds + plan.slow_rounds else (),
        "faults": [name for name in arguments.datastores if faults.rows(name)],
        "release": k3s_release.VERSIONS if plan.rounds else (),
    }
    parts = {part: needed[part] for part in arguments.only if needed[part]}
    try:
        if not parts:
            raise CannotMeasure("nothing to measure; check --only, --rounds, --faults, --roles and --datastores")
        if arguments.install_only and not arguments.disks:
            raise CannotMeasure("--install-only needs --disks, which keeps the installations")
        if not can_plot():
            log_progress("no plot: matplotlib is not installed (pip install -e '.[bench]')")
        arguments.out.mkdir(parents=True, exist_ok=True)
        datastores = [name for names in parts.values() for name in names]
        with installed_disks(arguments.disks, log_progress, datastores) as disks:
            disks_by_part = {part: {name: disks[name] for name in names} for part, names in parts.items()}
            return 0 if arguments.install_only else measure_k3s(plan, faults, disks_by_part, arguments.out)
    except k3s_rounds.FAILURES as error:
        log_progress(str(error))
        return 2


def measure_k3s(
    plan: k3s_rounds.Plan, faults: k3s_matrix.FaultPlan, disks: dict[str, dict[str, Path]], directory: Path
) -> int:
    """Measure the parts of the benchmark for which ``disks`` has images."""
    settings = {
        "costs": str(plan),
        "faults": f"faults of {faults.fault_seconds:g} s, observed until {faults.recovery_seconds:g} s after recovery",
        "release": f"{plan.seconds:g} s per load on each server beside the previous release",
    }
    results = result_header("; ".join(settings[part] for part in disks))
    results |= {"k3s": [], "faults": [], "release": [], "plan": plan._asdict(), "versions": k3s_rounds.versions()}
    stem = f"{file_stem(results)}-k3s"
    results["file_suffix"] = claim_suffix(directory, stem)
    stem += results["file_suffix"]

    def save(progress: str) -> None:
        (directory / f"{stem}.json").write_text(json.dumps(results, indent=1) + "\n")
        log_progress(progress)

    save(f"saving the results in {directory / stem}.json")
    try:
        if "costs" in disks:
            k3s_rounds.measure(plan, disks["costs"], results, save)
            k3s_idle.measure(plan, disks["costs"], results, save)
        if "faults" in disks:
            k3s_matrix.measure(faults, disks["faults"], directory / f"{stem}-logs", results, save)
        if "release" in disks:
            k3s_release.measure(plan, disks["release"], results, save)
    finally:
        write_report(results, directory)
    return 1 if results["failed"] else 0


def run_kubernetes(arguments: argparse.Namespace) -> int:
    try:
        chosen = chosen_products(arguments)
    except CannotMeasure as error:
        log_progress(str(error))
        return 2
    plan = kubernetes.Plan(arguments.writers, arguments.seconds, Objects(arguments.objects, arguments.bytes))
    results = result_header(f"{arguments.rounds} rounds of {plan}")
    results |= {"titles": products.titles(chosen), "kubernetes": {}}
    try:
        for number in range(arguments.rounds):
            for product in chosen[:: -1 if number % 2 else 1]:
                measure_kubernetes(product, plan, results)
    finally:
        write_report(results, arguments.out)
    return 1 if results["failed"] else 0


def run_overload(arguments: argparse.Namespace) -> int:
    plan = OverloadPlan(arguments.factor, arguments.seconds, arguments.deadline, arguments.bytes)
    try:
        print(overload_report(chosen_products(arguments), plan, arguments.rounds, log_progress))
    except FAILURES as error:
        log_progress(str(error))
        return 1
    return 0


def run_small_machines(arguments: argparse.Namespace) -> int:
    try:
        if arguments.rounds < 2:
            raise CannotMeasure("--rounds: at least 2 are needed, because the first half is the warm-up")
        chosen = chosen_products(arguments)
    except CannotMeasure as error:
        log_progress(str(error))
        return 2
    machine = small_machines.Machine(arguments.cores, arguments.sync_ms)
    plan = kubernetes.Plan(arguments.writers, arguments.seconds, Objects(arguments.objects, arguments.bytes))
    results = result_header(f"{machine}; {arguments.rounds} rounds of {plan}")
    results |= {"titles": products.titles(chosen), "small_machines": {}}

    def load(product: Product) -> None:
        measured = small_machines.measure(product, machine, plan, arguments.rounds, log_progress)
        results["small_machines"][product.name] = measured

    def hand_over() -> None:
        results["leader_priority"] = small_machines.measure_leader_priority(machine, plan)

    try:
        for product in chosen:
            run_recording_failure(product.name, "small machines", results, partial(load, product))
        if any(product.name == Dqlite.name for product in chosen):
            run_recording_failure(Dqlite.name, "leader priority", results, hand_over)
    finally:
        write_report(results, arguments.out)
    return 1 if small_machines.failures(results) else 0


def run_sql(arguments: argparse.Namespace) -> int:
    results = result_header(f"{arguments.rounds} rounds of {arguments.seconds:g} s per load, rows of 100 bytes")
    try:
        sql.measure(arguments.rounds, arguments.seconds, results, log_progress)
    finally:
        write_report(results, arguments.out)
    return 1 if results["failed"] else 0


def run_sql_peers(arguments: argparse.Namespace) -> int:
    results = result_header(f"{arguments.rounds} rounds of {arguments.seconds:g} s per load, rows of 100 bytes")
    plan = arguments.rounds, arguments.seconds, arguments.only, arguments.protocols, arguments.earlier
    try:
        run_recording_failure("SQL", "loads", results, partial(sql_peers.measure, *plan, results, log_progress))
    finally:
        write_report(results, arguments.out)
    return 1 if results["failed"] else 0


def run_http(arguments: argparse.Namespace) -> int:
    results = result_header(
        f"{arguments.rounds} rounds of {arguments.seconds:g} s per load, rows of 100 bytes, values of 256 bytes"
    )
    results["etcd_version"] = arguments.etcd
    try:
        run_recording_failure(
            "HTTP",
            "loads",
            results,
            partial(over_http.measure, arguments.rounds, arguments.seconds, results, log_progress),
        )
    finally:
        write_report(results, arguments.out)
    return 1 if results["failed"] else 0


def run_growth(arguments: argparse.Namespace) -> int:
    sizes = [int(size) for size in arguments.keys.split(",")]
    sizes += [growth.MILLION] if arguments.million else []
    try:
        steps = growth.select_steps(arguments.steps)
    except CannotMeasure as error:
        log_progress(str(error))
        return 2
    results = result_header("three members of each product, values of 256 bytes")
    results["etcd_version"] = arguments.etcd
    try:
        work = partial(growth.measure, sizes, arguments.megabytes, results, log_progress, steps)
        run_recording_failure("growth", "steps", results, work)
    finally:
        write_report(results, arguments.out)
    return 1 if results["failed"] else 0


def run_rewind(arguments: argparse.Namespace) -> int:
    size = rewind.ArchiveSize(arguments.megabytes << 20, arguments.files, arguments.writes)
    results = result_header(f"one server, SeaweedFS, up to {arguments.writes} writes per file")
    try:
        run_recording_failure("rewind", "archive", results, partial(rewind.measure, size, results, log_progress))
    finally:
        write_report(results, arguments.out)
    return 1 if results["failed"] else 0


def run_uplink(arguments: argparse.Namespace) -> int:
    print(uplink.HEADER)
    for upload in uplink.measure(arguments.rates, arguments.seconds, is_proxied=arguments.proxy):
        print(upload.row(), flush=True)
    return 0


def run_links(arguments: argparse.Namespace) -> int:
    results = result_header(f"{arguments.rounds} rounds of {arguments.seconds:g} s per load, values of 256 bytes")
    members = [int(count) for count in arguments.members.split(",")]
    apart_ms = [float(time_ms) for time_ms in arguments.round_trips.split(",")]
    work = partial(links.measure, members, apart_ms, arguments.rounds, arguments.seconds, results, log_progress)
    results["links"] = []
    try:
        run_recording_failure("links", "puts", results, work)
    finally:
        write_report(results, arguments.out)
    return 1 if results["failed"] else 0


def run_fast_paths(arguments: argparse.Namespace) -> int:
    results = result_header(f"one server, {arguments.rounds} rounds")
    names = arguments.only or list(PATCHES)
    work = partial(fast_paths.measure, names, arguments.rounds, arguments.scale, results, log_progress)
    try:
        run_recording_failure("fast paths", "workloads", results, work)
    finally:
        write_report(results, arguments.out)
    return 1 if results["failed"] else 0


def run_report(arguments: argparse.Namespace) -> int:
    runs = [json.loads(file.read_text()) for file in arguments.files]
    try:
        write_report(combine(runs) if len(runs) > 1 else runs[0], arguments.out)
    except CannotMeasure as error:
        log_progress(str(error))
        return 2
    return 0


def run_profile(arguments: argparse.Namespace) -> int:
    try:
        load = ProfiledLoad(arguments.kind, arguments.concurrency, arguments.seconds, arguments.follower)
        text = profile_report(Dqlite(), load, arguments.rows)
    except FAILURES as error:
        log_progress(f"no profile: {error}")
        return 1
    print(text)
    if arguments.out:
        arguments.out.write_text(text)
    return 0


def run_calls(arguments: argparse.Namespace) -> int:
    if arguments.check:
        return check_call_budget(arguments.way, with_batches=not arguments.no_batches)
    if arguments.no_batches:
        raise CannotMeasure("--no-batches needs --check")
    if arguments.record:
        with traced_cluster() as site:
            record_budget(site, arguments.repetitions)
    else:
        print(call_report(arguments.way, arguments.repetitions))
    return 0


def check_call_budget(only: str, *, with_batches: bool) -> int:
    """Compare all kinds of request, or ``only`` one, with their committed counts, and return the exit code."""
    budget = load_budget()
    with traced_cluster() as site:
        ways = (way for way in site.ways() if only in {"", way.name} and (with_batches or way.concurrent_requests == 1))
        checked = [find_rises(site, way, budget) for way in ways]
    rises = [rise for found in checked for rise in found]
    print("\n".join(rises) or f"{len(checked)} kinds of request are within their committed counts")
    return 1 if rises or not checked else 0


def add_product_arguments(subparser: argparse.ArgumentParser, default: str) -> None:
    subparser.add_argument("--products", default=default, help=f"any of {','.join(products.NAMES)}")
    subparser.add_argument(
        "--python",
        type=Path,
        action="append",
        default=[],
        help="another interpreter with the server's packages, also measured; may be repeated",
    )
    subparser.add_argument("--earlier", type=Path, help="a checkout of an earlier version, also measured")


def positive_number(text: str) -> float:
    if not 0 < float(text) < math.inf:
        raise argparse.ArgumentTypeError(f"{text} is not a positive number")
    return float(text)


def positive_integer(text: str) -> int:
    positive_number(text)
    return int(text)


def positive_integers(text: str) -> list[int]:
    return [positive_integer(word) for word in text.split(",")]


def non_negative_integer(text: str) -> int:
    return 0 if text == "0" else positive_integer(text)


def names_among(known: Sequence[str], text: str) -> list[str]:
    if unknown := set(text.split(",")) - set(known):
        raise argparse.ArgumentTypeError(f"unknown value {', '.join(sorted(unknown))}; choose from {', '.join(known)}")
    return list(dict.fromkeys(text.split(",")))


def add_k3s_arguments(subparser: argparse.ArgumentParser, results: Path) -> None:
    for flag, kind, text in (
        ("--rounds", non_negative_integer, "rounds on the normal disk"),
        ("--slow-rounds", non_negative_integer, "rounds on the slow disk"),
        ("--sync-ms", positive_number, "delay of each sync on the slow disk"),
        ("--compaction-seconds", positive_integer, "the API servers' compaction interval"),
        ("--idle-intervals", positive_integer, "length of each round's idle period, in compaction intervals"),
        ("--seconds", positive_number, "duration of each load on each server"),
        ("--fault-seconds", positive_number, "duration of each fault"),
        ("--recovery-seconds", positive_number, "time that the writers continue after all servers have recovered"),
    ):
        subparser.add_argument(flag, type=kind, help=f"{text} (default: %(default)s)")
    faults = k3s_matrix.FaultPlan()
    for flag, known, default in (
        ("--only", K3S_PARTS, "costs,faults"),
        ("--datastores", DATASTORES, "both"),
        ("--faults", faults.faults, "every fault"),
        ("--roles", faults.roles, "every role"),
    ):
        text = f"any of {', '.join(known)}, comma-separated (default: {default})"
        subparser.add_argument(flag, type=partial(names_among, known), help=text)
    subparser.set_defaults(command=run_k3s, only=("costs", "faults"), datastores=DATASTORES)
    subparser.set_defaults(**k3s_rounds.Plan()._asdict(), **faults._asdict())
    subparser.add_argument("--disks", type=Path, help="a directory that keeps the installations for later runs")
    subparser.add_argument("--install-only", action="store_true", help="fill --disks, and measure nothing")
    subparser.add_argument("--out", type=Path, default=results)


def add_overload_arguments(subparser: argparse.ArgumentParser) -> None:
    plan = OverloadPlan()
    subparser.set_defaults(command=run_overload)
    subparser.add_argument("--rounds", type=positive_integer, default=3)
    subparser.add_argument("--factor", type=positive_number, default=plan.factor, help="multiple of the capacity")
    subparser.add_argument("--seconds", type=positive_number, default=plan.seconds, help="duration of the overload")
    subparser.add_argument("--deadline", type=positive_number, default=plan.deadline_s, help="of a put, in seconds")
    subparser.add_argument("--bytes", type=positive_integer, default=plan.size_bytes, help="size of a value")
    add_product_arguments(subparser, "dqlite,etcd-newer")


def add_kubernetes_arguments(subparser: argparse.ArgumentParser, results: Path) -> None:
    objects = Objects()
    subparser.set_defaults(command=run_kubernetes)
    subparser.add_argument("--rounds", type=positive_integer, default=5)
    subparser.add_argument("--seconds", type=positive_number, default=4.0, help="duration of each load")
    subparser.add_argument("--writers", type=positive_integers, default=kubernetes.WRITERS, help="such as 1,16,64")
    subparser.add_argument("--objects", type=positive_integer, default=objects.number, help="number of objects")
    subparser.add_argument(
        "--bytes", type=positive_integer, default=objects.size_bytes, help="size of an object, at least 2000"
    )
    add_product_arguments(subparser, "dqlite,etcd-newer")
    subparser.add_argument("--out", type=Path, default=results)


def add_small_machine_arguments(subparser: argparse.ArgumentParser, results: Path) -> None:
    machine = small_machines.Machine()
    add_kubernetes_arguments(subparser, results)
    subparser.set_defaults(command=run_small_machines, rounds=6)
    subparser.add_argument("--cores", type=positive_number, default=machine.cores, help="CPU limit of each member")
    subparser.add_argument("--sync-ms", type=positive_number, default=machine.sync_ms, help="delay of each sync")


def add_profile_arguments(subparser: argparse.ArgumentParser) -> None:
    subparser.set_defaults(command=run_profile)
    subparser.add_argument("--kind", choices=(*KINDS, KUBERNETES), default="put")
    subparser.add_argument("--concurrency", type=int, default=64)
    subparser.add_argument("--seconds", type=positive_number, default=10.0)
    subparser.add_argument("--follower", action="store_true", help="sample a follower instead of the leader")
    subparser.add_argument("--rows", type=int, default=20)
    subparser.add_argument("--out", type=Path)


def add_run_arguments(subparser: argparse.ArgumentParser, results: Path) -> None:
    subparser.set_defaults(command=run)
    subparser.add_argument("--rounds", type=positive_integer, default=3)
    subparser.add_argument("--seconds", type=positive_number, default=3.0, help="duration of each load")
    subparser.add_argument("--concurrency", default="1,16,64,256")
    subparser.add_argument("--idle-seconds", type=float, default=8.0)
    subparser.add_argument("--kills", type=int, default=5, help="number of leader kills in the failover scenario")
    subparser.add_argument("--check-load", default="l", choices=["s", "m", "l", "xl"])
    add_product_arguments(subparser, ",".join(products.NAMES))
    subparser.add_argument("--only", default=",".join(SCENARIOS), help="scenarios, comma-separated")
    subparser.add_argument("--out", type=Path, default=results)


def add_etcd_argument(subparser: argparse.ArgumentParser) -> None:
    subparser.add_argument(
        "--etcd", choices=(OLDER_ETCD, NEWER_ETCD), default=NEWER_ETCD, help="the version of etcd to compare with"
    )


def add_growth_arguments(subparser: argparse.ArgumentParser, results: Path) -> None:
    subparser.set_defaults(command=run_growth)
    add_etcd_argument(subparser)
    subparser.add_argument("--steps", default="", help="prefixes of step titles, such as load,compaction")
    subparser.add_argument("--keys", default="10000,100000", help="numbers of keys, comma-separated")
    subparser.add_argument("--million", action="store_true", help="also measure 1,000,000 keys (half an hour)")
    subparser.add_argument("--megabytes", type=int, default=100, help="total size of the 1 MB values in the last steps")
    subparser.add_argument("--out", type=Path, default=results)


def add_sql_peers_arguments(subparser: argparse.ArgumentParser, results: Path) -> None:
    subparser.set_defaults(command=run_sql_peers)
    subparser.add_argument("--rounds", type=positive_integer, default=5)
    subparser.add_argument("--seconds", type=positive_number, default=1.5, help="duration of each load")
    subparser.add_argument("--only", nargs="+", choices=sql_peers.OPERATIONS, default=sql_peers.OPERATIONS)
    subparser.add_argument("--protocols", nargs="+", choices=sql_peers.PROTOCOLS, default=sql_peers.PROTOCOLS)
    subparser.add_argument(
        "--earlier", type=Path, nargs="+", default=[], help="checkouts of earlier versions to measure"
    )
    subparser.add_argument("--out", type=Path, default=results)


def add_rewind_arguments(subparser: argparse.ArgumentParser, results: Path) -> None:
    subparser.set_defaults(command=run_rewind)
    subparser.add_argument("--megabytes", type=int, default=1024, help="size of the cluster")
    subparser.add_argument("--files", type=int, default=1440, help="archive files, one for each minute")
    subparser.add_argument("--writes", type=int, default=240, help="writes in each minute")
    subparser.add_argument("--out", type=Path, default=results)


def add_uplink_arguments(subparser: argparse.ArgumentParser) -> None:
    subparser.set_defaults(command=run_uplink)
    subparser.add_argument("--rates", type=float, nargs="+", default=[2, 100], help="rates of the link, in Mbit/s")
    subparser.add_argument("--seconds", type=float, default=40, help="time that the data needs at the full rate")
    subparser.add_argument("--proxy", action="store_true", help="upload through an HTTP proxy")


def add_fast_path_arguments(subparser: argparse.ArgumentParser, results: Path) -> None:
    subparser.set_defaults(command=run_fast_paths)
    subparser.add_argument("--only", nargs="+", choices=list(PATCHES), help="fast paths to measure")
    subparser.add_argument("--rounds", type=positive_integer, default=21)
    subparser.add_argument("--scale", type=float, default=1.0, help="factor on the requests per sample")
    subparser.add_argument("--out", type=Path, default=results)


def add_links_arguments(subparser: argparse.ArgumentParser, results: Path) -> None:
    subparser.set_defaults(command=run_links)
    subparser.add_argument("--members", default="3,1,5,7", help="cluster sizes, comma-separated")
    subparser.add_argument("--round-trips", default="1,10,50,100", help="round-trip times in ms, comma-separated")
    subparser.add_argument("--rounds", type=positive_integer, default=3)
    subparser.add_argument("--seconds", type=positive_number, default=1.0, help="duration of each load")
    subparser.add_argument("--out", type=Path, default=results)


def build_parser() -> argparse.ArgumentParser:
    top = argparse.ArgumentParser(prog="python -m bench", description=__doc__)
    commands = top.add_subparsers(required=True)
    results = Path(__file__).parent / "results"
    add_k3s_arguments(commands.add_parser("k3s", help="compare real k3s with k3s on embedded etcd"), results)
    add_kubernetes_arguments(commands.add_parser("kubernetes", help="compare Kubernetes' load with etcd"), results)
    add_small_machine_arguments(commands.add_parser("small-machines", help="that load on weak members"), results)
    add_run_arguments(commands.add_parser("run", help="measure and write a report"), results)
    subparser = commands.add_parser("sql", help="compare SQL with plain sqlite3 and write a report")
    subparser.set_defaults(command=run_sql)
    subparser.add_argument("--rounds", type=positive_integer, default=5)
    subparser.add_argument("--seconds", type=positive_number, default=0.4, help="duration of each load")
    subparser.add_argument("--out", type=Path, default=results)
    add_sql_peers_arguments(commands.add_parser("sql-peers", help="compare SQL with Canonical's dqlite"), results)
    subparser = commands.add_parser("http", help="compare SQL over HTTP with etcd's puts")
    add_etcd_argument(subparser)
    subparser.set_defaults(command=run_http)
    subparser.add_argument("--rounds", type=positive_integer, default=5)
    subparser.add_argument("--seconds", type=positive_number, default=1.0, help="duration of each load")
    subparser.add_argument("--out", type=Path, default=results)
    subparser = commands.add_parser("growth", help="compare operations on many keys with etcd")
    add_growth_arguments(subparser, results)
    add_overload_arguments(commands.add_parser("overload", help="send more puts than a cluster can execute"))
    add_rewind_arguments(commands.add_parser("rewind", help="rewind a day from a bucket"), results)
    add_uplink_arguments(commands.add_parser("uplink", help="upload snapshots over a limited link"))
    add_links_arguments(commands.add_parser("links", help="measure puts by round-trip time and cluster size"), results)
    add_fast_path_arguments(commands.add_parser("fast-paths", help="measure each fast path"), results)
    subparser = commands.add_parser("report", help="regenerate a report from its JSON results")
    subparser.set_defaults(command=run_report)
    subparser.add_argument("files", type=Path, nargs="+", help="several results of `k3s` are combined")
    subparser.add_argument("--out", type=Path, default=results)
    add_profile_arguments(commands.add_parser("profile", help="sample the leader under load (needs py-spy)"))
    subparser = commands.add_parser("calls", help="count the calls between a request and its response")
    subparser.set_defaults(command=run_calls)
    subparser.add_argument("--way", default="", help="list or check the calls of one request path, such as put")
    subparser.add_argument("--repetitions", type=int, default=REPETITIONS)
    subparser.add_argument("--no-batches", action="store_true", help="check only the counts that need no idle cores")
    budget = subparser.add_mutually_exclusive_group()
    budget.add_argument("--check", action="store_true", help="fail if a count is 5 %% above call_budget.csv")
    budget.add_argument("--record", action="store_true", help="write the counts of all paths to call_budget.csv")
    return top


def main() -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the servers, as after Ctrl-C
    arguments = build_parser().parse_args()
    sys.exit(arguments.command(arguments))


if __name__ == "__main__":
    main()
