"""Run Kubernetes' conformance tests on three installed k3s servers, and print one table."""

from __future__ import annotations

import argparse
import json
import re
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path

from harness import REPOSITORY
from harness.systemd.k3s import k3s_program
from tests.admin.installer.k3s_servers import K3S_NODES
from tests.interop.kubernetes.conformance import build, suite
from tests.interop.kubernetes.conformance.cluster import installed_cluster
from tests.interop.kubernetes.conformance.datastore import DQLITE_PY, ETCD, Members
from tests.interop.kubernetes.conformance.faults import Injector, schedule
from tests.interop.kubernetes.conformance.images import NETWORK_TOOLS
from tests.interop.kubernetes.conformance.results import Result, parse_report
from tests.interop.kubernetes.conformance.verdict import Health, Run, is_explained, problems, summary, with_repetitions
from tests.kit import requirements

TOOLS = NETWORK_TOOLS | {"go": "golang", "gcc": "gcc"}
REQUIREMENTS = (*K3S_NODES, requirements.ETCD, *(requirements.program(*tool) for tool in TOOLS.items()))
PROCESSES = 10  # most tests wait for pods and controllers
PROCESSES_WITH_FAULTS = 4  # spreads the tests over more faults
FIRST_PASS, REPETITION = "tests", "repeated"


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.interop.kubernetes.conformance", description=__doc__)
    add = parser.add_argument
    add("--faults", action="store_true", help="run the API machinery's tests while members and their disks fail")
    add("--etcd", dest="datastore", action="store_const", const=ETCD, default=DQLITE_PY, help="use embedded etcd")
    add("--focus", default="", metavar="REGEX", help="run only the tests whose names contain a match")
    add("--seed", type=int, default=1, metavar="N", help="the seed for the order of tests and faults (default: 1)")
    add("--list", action="store_true", help="print the names of the selected tests, and exit")
    options = parser.parse_args()
    try:
        options.focus = re.compile(options.focus)
    except re.error as error:
        parser.error(f"--focus is not a regular expression: {error}")
    return options


def log(text: str) -> None:
    print(time.strftime("%H:%M:%S"), text, flush=True)


def read_results(output: Path, name: str, tests: Sequence[str]) -> list[Result]:
    report = output / "suite" / f"{name}.json"
    return parse_report(json.loads(report.read_text()) if report.exists() else [], tests)


def inject_until_exit(ginkgo: subprocess.Popen[str], injector: Injector, seed: int, run: Run) -> None:
    """Inject faults while Ginkgo runs, and record them in ``run``."""
    deadline_s = time.monotonic() + suite.EXIT_TIMEOUT_S
    for planned in schedule(seed):
        with suppress(subprocess.TimeoutExpired):
            ginkgo.wait(planned.pause_s)
            return
        if time.monotonic() > deadline_s:
            raise TimeoutError("Ginkgo has outlasted its own timeout")
        run.faults.append(fault := injector.inject(planned))
        log(f"{fault.kind} of the {fault.role} {fault.member}: over after {fault.end_s - fault.start_s:.0f} s")


def run_tests(members: Members, tests: Sequence[str], seed: int, output: Path, run: Run) -> None:
    """Run the tests, repeat those that a fault has disrupted, and record the datastore's state in ``run``."""
    injector = Injector(members) if run.has_faults else None
    machine, first_term = members.machines[0], members.term()
    log(f"running {len(tests)} tests on {machine.name}; {members.leader().name} leads the datastore")
    processes = PROCESSES_WITH_FAULTS if injector else PROCESSES
    with suite.running(machine, tests, FIRST_PASS, processes=processes, seed=seed) as ginkgo:
        if injector:
            inject_until_exit(ginkgo, injector, seed, run)
        ginkgo.wait(suite.EXIT_TIMEOUT_S)
    if disrupted := [one.name for one in read_results(output, FIRST_PASS, tests) if is_explained(one, run.faults)]:
        log(f"repeating {len(disrupted)} tests without faults")
        with suite.running(machine, disrupted, REPETITION, processes=processes, seed=seed) as ginkgo:
            ginkgo.wait(suite.EXIT_TIMEOUT_S)
    run.health = Health(members.datastore.unit, members.restarts(), members.term() - first_term, *members.checksums())


def report(run: Run, tests: Sequence[str], output: Path) -> None:
    first, repeated = (read_results(output, name, tests) for name in (FIRST_PASS, REPETITION))
    run.results = with_repetitions(first, repeated, run.faults)
    (output / "results.json").write_text(json.dumps(asdict(run), indent=1))
    (output / "summary.md").write_text(summary(run))
    print(summary(run))
    log(f"results and logs: {output}")


def main() -> int:
    options = parse_arguments()
    if missing := [f"requires {one.name}: {reason}" for one in REQUIREMENTS if (reason := one.why_missing())]:
        print("\n".join(missing), file=sys.stderr)
        return 2
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    k3s_program(build=True)
    programs, prefix = build.programs(), "[sig-api-machinery]" if options.faults else ""
    tests = [
        name for name in suite.conformance_tests(programs) if name.startswith(prefix) and options.focus.search(name)
    ]
    if not tests:
        print(f"no test matches {options.focus.pattern}; --list without --focus prints the names", file=sys.stderr)
        return 2
    if options.list:
        print("\n".join(tests))
        return 0
    mode = f"{options.datastore.name}{'-faults' if options.faults else ''}-seed{options.seed}"
    output = REPOSITORY / "build/conformance" / f"{time.strftime('%Y%m%d-%H%M%S')}-{mode}"
    output.mkdir(parents=True)
    log(f"installing three servers; logs: {output}")
    run = Run(options.faults)
    try:
        with installed_cluster(options.datastore, programs, output, data_disks=options.faults) as members:
            run_tests(members, tests, options.seed, output, run)
    except KeyboardInterrupt:
        run.errors.append("the run was interrupted")
    except Exception as error:
        run.errors.append(f"the run ended with {error!r:.200}")
        raise
    finally:
        report(run, tests, output)
    return 1 if any(problems(run)) else 0


if __name__ == "__main__":
    sys.exit(main())
