"""Inputs that succeeded on an earlier release have the same results on the checkout."""

from __future__ import annotations

from collections import Counter

import pytest

from harness import released
from tests.compatibility import installations
from tests.compatibility.campaign import Campaign, kinds_of
from tests.compatibility.exceptions import COST_RULES, RULES, listed
from tests.compatibility.manuals import Manual
from tests.compatibility.transcripts import Observation
from tests.compatibility.versions import CANDIDATE, RELEASES, recording, sources

QUICK_SEEDS = (12, 13, 14, 18)  # they show the breaks of 0.5.0 and 0.6.0


def run_quick_seeds(candidate=None, kinds=None):
    campaign = Campaign()
    with recording(sources(candidate)) as record:
        for seed in QUICK_SEEDS:
            campaign.run_seed(record, seed, kinds or kinds_of(seed))
    print(campaign.summary())
    return campaign


@pytest.mark.process
def test_generated_inputs_keep_their_results():
    campaign = run_quick_seeds()
    assert (campaign.breaks, campaign.gaps()) == ([], [])


@pytest.mark.long
@pytest.mark.process
def test_the_comparison_finds_the_breaks_of_a_release():
    assert {name.partition(":")[2] for name in run_quick_seeds(released.FIFTH).breaks} >= {"csv", "blocks"}


@pytest.mark.long
@pytest.mark.process
def test_the_comparison_finds_merged_codes_repeated_queries_failing_blocks_and_expired_logins():
    kinds = "codes", "reports", "migrations", "logins"
    assert {name.partition(":")[2] for name in run_quick_seeds(released.SIXTH, kinds).breaks} == {*kinds}


@pytest.mark.long
@pytest.mark.process
@pytest.mark.requires(*installations.REQUIREMENTS)
@pytest.mark.parametrize("name", installations.PROCEDURES)
def test_an_operators_script_keeps_its_effects(name):
    campaign = Campaign()
    campaign.run_installations(names=[name])
    assert (campaign.breaks, campaign.gaps()) == ([], [])


def test_each_rule_has_a_row_in_the_manual_and_each_row_names_compared_releases():
    assert RULES.keys() | COST_RULES.keys() <= listed().keys()
    assert {release for releases in listed().values() for release in releases} <= RELEASES.keys()
    assert released.PREVIOUS in RELEASES.values()


def seen(error=0, result=None, *facts):
    return Observation("an action", error, result, facts=frozenset(facts))


VERSIONS = seen(0, "text", "independent", "versions", "two spellings", "TEXT")


@pytest.mark.parametrize(
    ("release", "old", "new", "is_break"),
    [
        ("0.4.0", [seen(0, "a")], [seen(0, "b")], True),
        ("0.4.0", [seen()], [seen(5)], True),
        ("0.4.0", [seen()], [], True),
        ("0.4.0", [seen(5), seen(0, "a")], [seen(5), seen(0, "b")], True),
        ("0.4.0", [seen(5), seen(0, "a")], [seen(), seen(0, "b")], False),
        ("0.4.0", [seen(1, "a", "exit code")], [seen(0, "a", "exit code")], True),
        ("0.4.0", [seen()], [VERSIONS], False),
        ("0.5.0", [seen()], [VERSIONS], True),
        ("0.4.0", [seen(0, "real", "independent"), seen(0, "a")], [VERSIONS, seen(0, "b")], True),
    ],
)
def test_a_divergence_is_a_break_unless_the_release_failed_or_it_is_listed(release, old, new, is_break):
    campaign = Campaign()
    campaign.compare("example", 1, {release: old, CANDIDATE: new})
    assert bool(campaign.breaks) == is_break


def costing(statements, round_trips, *facts):
    cost = Counter({"statements": statements, "round trips": round_trips})
    return Observation("an action", facts=frozenset(facts), cost=cost)


@pytest.mark.parametrize(
    ("release", "new", "is_break"),
    [
        ("0.6.0", [costing(19, 19), costing(10, 10)], False),
        ("0.6.0", [costing(20, 10), costing(10, 10)], True),
        ("0.6.0", [costing(10, 10), costing(10, 20)], True),
        ("0.6.0", [costing(30, 30, "changed table"), costing(10, 10)], True),
        ("0.5.0", [costing(30, 30, "changed table"), costing(10, 10)], False),
        ("0.5.0", [costing(30, 30, "changed table"), costing(15, 10)], True),
    ],
)
def test_an_input_must_cost_less_than_one_and_a_half_times_as_much_unless_that_is_listed(release, new, is_break):
    campaign = Campaign()
    campaign.compare("example", 1, {release: [costing(10, 10)] * 2, CANDIDATE: new})
    assert bool(campaign.breaks) == is_break


def test_a_counter_that_has_stopped_counting_is_a_gap():
    campaign = Campaign()
    campaign.compare("example", 1, {"0.6.0": [costing(10, 10)], CANDIDATE: [costing(0, 10)]})
    assert campaign.gaps() == [f"statements of {CANDIDATE}"]


@pytest.mark.extended
@pytest.mark.parametrize("commit", RELEASES.values())
def test_a_manual_supplies_procedures_and_the_flags_of_pages_that_cannot_run(commit, tmp_path):
    released.source(commit)  # reports a shallow clone
    manual = Manual(commit, tmp_path)
    assert manual.procedures("backup.md")
    assert not manual.procedures("installation.md")
    assert "--k3s" in manual.flags_by_command()["service install"]
