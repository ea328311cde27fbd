"""Runs a series of seeds on one control plane."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from harness import released
from harness.mixed_versions import CURRENT_SERVER, released_server
from tests.scenarios.accidents.scenario import Hazard, Scenario
from tests.scenarios.accidents.site import UPGRADE_PATH, running_site

RELEASES = {"0.7.0": released.SEVENTH}
INSTALLED_BEFORE_UPGRADE = 3


class Result(NamedTuple):
    violations: list[str]
    hazards: set[Hazard]


def run_seeds(
    seeds: Sequence[int], folder: Path, *, minutes: float = 60.0, upgraded: bool = False, release: str | None = None
) -> dict[int, list[str]]:
    """Return the violations of each seed that began within ``minutes`` of the first. Raises NotBuilt.

    Each seed's result is printed at once, and its transcript is written into ``folder``. A table of hazards follows.
    """
    product, results = released_server(RELEASES[release]) if release else CURRENT_SERVER, {}
    with running_site(product, UPGRADE_PATH[0 if upgraded else -1], folder) as site:
        installed = {}
        if upgraded:
            for seed in seeds[:INSTALLED_BEFORE_UPGRADE]:
                installed[seed] = Scenario(site, seed)
                installed[seed].install()
            site.upgrade()
        end_s = time.monotonic() + 60 * minutes
        for seed in seeds:
            scenario = installed.get(seed) or Scenario(site, seed)
            print(f"{time.strftime('%H:%M:%S')} seed {seed}: {scenario.plan}", flush=True)
            violations = list(_violations(scenario))
            results[seed] = Result(violations, scenario.hazards)
            transcript = folder / f"seed-{seed}.log"
            transcript.write_text("\n".join([str(scenario.plan), *scenario.log, *violations, ""]))
            if violations:
                print(f"FAILED seed {seed}: see {transcript}", *violations[:8], sep="\n    ", flush=True)
            scenario.app.remove()
            if time.monotonic() > end_s or not scenario.is_installed:  # a later installation would fail too
                break
    _print_hazards(results)
    return {seed: result.violations for seed, result in results.items()}


def _print_hazards(results: dict[int, Result]) -> None:
    print(f"{'hazard':55}seeds  failed")
    for hazard in Hazard:
        seeds = [seed for seed, result in results.items() if hazard in result.hazards]
        failed = [seed for seed in seeds if results[seed].violations]
        print(f"{hazard:55}{len(seeds):5}  {len(failed):6} ", *failed)


def broken_rules(violations: list[str]) -> set[str]:
    return {violation.partition(":")[0] for violation in violations}


def _violations(scenario: Scenario) -> Iterator[str]:
    try:
        if not scenario.is_installed:
            scenario.install()
        yield from scenario.run()
    except AssertionError as error:
        yield str(error)
    yield from dict.fromkeys(scenario.versions.violations)
