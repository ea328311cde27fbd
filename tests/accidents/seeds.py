"""Runs a series of seeds on one control plane."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

from harness import released
from harness.mixed_versions import CURRENT_SERVER, released_server
from tests.accidents.scenario import Scenario
from tests.accidents.site import UPGRADE_PATH, running_site

RELEASES = {"0.5.0": released.FIFTH}
INSTALLED_BEFORE_UPGRADE = 3


def run_seeds(
    seeds: range, folder: Path, *, minutes: float = 60.0, upgraded: bool = False, release: str | None = None
) -> dict[int, list[str]]:
    """Return the violations of each seed that began within ``minutes`` of the first. Raises NotBuilt.

    Each seed's result is printed at once, and its transcript is written into ``folder``.
    """
    product, results = released_server(RELEASES[release]) if release else CURRENT_SERVER, {}
    with running_site(product, UPGRADE_PATH[0 if upgraded else -1], folder) as site:
        installed = {}
        if upgraded:
            for seed in seeds[:INSTALLED_BEFORE_UPGRADE]:
                installed[seed] = Scenario(site, seed, has_periods=not release)
                installed[seed].install()
            site.upgrade()
        end_s = time.monotonic() + 60 * minutes
        for seed in seeds:
            scenario = installed.get(seed) or Scenario(site, seed, has_periods=not release)
            print(f"{time.strftime('%H:%M:%S')} seed {seed}: {scenario.plan}", flush=True)
            results[seed] = list(_violations(scenario, is_installed=seed in installed))
            transcript = folder / f"seed-{seed}.log"
            transcript.write_text("\n".join([str(scenario.plan), *scenario.log, *results[seed], ""]))
            if results[seed]:
                print(f"FAILED seed {seed}: see {transcript}", *results[seed][:8], sep="\n    ", flush=True)
            scenario.app.remove()
            if time.monotonic() > end_s:
                break
    return results


def broken_rules(violations: list[str]) -> set[str]:
    return {violation.partition(":")[0] for violation in violations}


def _violations(scenario: Scenario, *, is_installed: bool) -> Iterator[str]:
    try:
        if not is_installed:
            scenario.install()
        yield from scenario.run()
    except AssertionError as error:
        yield str(error)
