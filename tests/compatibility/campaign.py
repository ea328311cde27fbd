"""Runs inputs on the releases and on the candidate, and collects the breaks."""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import replace
from functools import partial

from harness import released
from tests.compatibility.costs import MEASURES
from tests.compatibility.exceptions import cost_exception_for, exception_for
from tests.compatibility.installations import PROCEDURES, record_procedure
from tests.compatibility.logins import generate_transaction
from tests.compatibility.manuals import record_blocks
from tests.compatibility.reports import generate_migrations, generate_probes, generate_reports
from tests.compatibility.shell_inputs import generate_codes, generate_csv, generate_script
from tests.compatibility.sql_programs import generate_blocks
from tests.compatibility.transcripts import divergences, excess_costs
from tests.compatibility.versions import CANDIDATE, RELEASES
from tests.session.interleaving.adapter_grammar import ADAPTERS
from tests.session.interleaving.comparison import INTERFACES, program_of

# For each kind of input, the recorder's method and the generator.
KINDS = {
    "csv": ("script", generate_csv),
    "codes": ("script", generate_codes),
    "script": ("script", generate_script),
    "blocks": ("adapter", generate_blocks),
    "reports": ("adapter", generate_reports),
    "migrations": ("adapter", generate_migrations),
    "probes": ("adapter", generate_probes),
    "logins": ("transaction", generate_transaction),
    **{name: ("adapter", partial(program_of, interface=name)) for name in ADAPTERS},
    **{name: ("interleaved", partial(program_of, interface=name)) for name in INTERFACES},
}


def kinds_of(seed):
    """Return the kinds of a seed's inputs. The long programs take turns."""
    long_kinds = ADAPTERS[seed % len(ADAPTERS)], INTERFACES[seed % len(INTERFACES)], *["logins"] * (seed % 4 == 0)
    return "csv", "codes", "script", "blocks", "reports", "migrations", "probes", *long_kinds


def _record_at_lowest_cost(record):
    """Run an input, and measure it again if it is expensive: on a busy machine, a fast path can add an attempt."""
    transcripts = record()
    new = transcripts[CANDIDATE]
    if any(old == new and excess_costs(list(zip(old, new, strict=True))) for old in transcripts.values()):
        again = record()[CANDIDATE]
        if again == new:
            new = [replace(one, cost=one.cost & other.cost) for one, other in zip(new, again, strict=True)]
    return {**transcripts, CANDIDATE: new}


class Campaign:
    def __init__(self):
        self.breaks = []  # the names of the inputs; the details are printed at once
        self.inputs, self.successes, self.exceptions = Counter(), Counter(), Counter()
        self.costs = defaultdict(Counter)  # by version, of the inputs whose costs were compared with all releases

    def run_seed(self, record, seed, kinds):
        for kind in kinds:
            method, generate = KINDS[kind]
            given = generate(seed)
            try:
                transcripts = _record_at_lowest_cost(partial(record, method, given))
            except RuntimeError as error:
                error.add_note(f"The input was {seed}:{kind}.")
                raise
            self.compare(kind, seed, transcripts, getattr(given, "connections", given))

    def run_flags(self, record, manuals):
        flags = {}
        for manual in manuals.values():
            for command, names in manual.flags_by_command().items():
                flags[command] = sorted({*names, *flags.get(command, ())})
        self.compare("flags", "manuals", record("flags", flags))

    def run_pages(self, sources, manuals, pattern):
        for release, manual in manuals.items():
            for name, blocks in manual.procedures(pattern).items():
                transcripts = {version: record_blocks(sources[version], blocks) for version in (release, CANDIDATE)}
                failures = [one for one in transcripts[release] if one.error]
                print(f"{release}, {name}: {len(blocks)} blocks, of which {len(failures)} fail there", flush=True)
                for failure in failures:
                    print(f"  {failure.action}\n  {failure}")
                self.compare("manual", name, transcripts)

    def run_installations(self, candidate=None, names=PROCEDURES):
        """Compare with the previous release alone, because the earlier ones lack the playbooks and JSON reports."""
        (release,) = (name for name, commit in RELEASES.items() if commit == released.PREVIOUS)
        for name in names:
            old = record_procedure(released.PREVIOUS, PROCEDURES[name])
            for failure in (one for one in old if one.error):
                raise RuntimeError(f"a command of the procedure {name} fails on {release}: {failure.action}: {failure}")
            self.compare("installation", name, {release: old, CANDIDATE: record_procedure(candidate, PROCEDURES[name])})

    def compare(self, kind, name, transcripts, description=""):
        """Compare the candidate's transcript with each of the others."""
        self.inputs[kind] += 1
        new = transcripts[CANDIDATE]
        for release in sorted(transcripts.keys() - {CANDIDATE}):
            old = transcripts[release]
            found = list(divergences(release, old, new))
            end = next((one.position for one in found if not one.has("independent")), None)
            self.successes[kind] += sum(a == b and not a.error for a, b in zip(old[:end], new, strict=False))
            for one in (one for one in found if one.is_break):
                if exception := exception_for(one):
                    self.exceptions[exception] += 1
                    continue
                self.breaks.append(f"{name}:{kind}")
                print(f"\nBREAK {name}:{kind} against {release}\n{description}")
                for earlier in () if one.has("independent") else old[: one.position]:
                    print(earlier.action, f"-> error {earlier.error}" * bool(earlier.error))
                print(f"{one.old.action}\n  {release}: {one.old}\n  {CANDIDATE}: {one.new}", flush=True)
            if not found:  # otherwise the versions have done different work
                self._compare_costs(f"{name}:{kind}", release, list(zip(old, new, strict=False)), description)
        if any(one.cost for one in new) and all(transcript == new for transcript in transcripts.values()):
            for version, transcript in transcripts.items():
                self.costs[version] += sum((one.cost for one in transcript), Counter())

    def _compare_costs(self, name, release, pairs, description):
        if not excess_costs(pairs):
            return
        exceptions = [cost_exception_for(release, new) for _, new in pairs]
        others = [pair for pair, exception in zip(pairs, exceptions, strict=True) if not exception]
        if not (excess := excess_costs(others)):
            self.exceptions.update({*exceptions} - {None})
            return
        self.breaks.append(name)
        print(f"\nBREAK {name} against {release}\n{description}")
        for old, new in pairs:
            costs = (f"{old.cost[measure]} -> {new.cost[measure]} {measure}" for measure in excess)
            print(f"{new.action:.200}: {', '.join(costs)}")
        for measure, (old_count, new_count) in excess.items():
            print(f"  {release}: {old_count} {measure}\n  {CANDIDATE}: {new_count} {measure}", flush=True)

    def gaps(self):
        """Return the kinds of input of which no action has succeeded on both sides, and the counters at zero."""
        uncounted = [f"{one} of {name}" for name, cost in self.costs.items() for one in MEASURES if not cost[one]]
        return [kind for kind in self.inputs if not self.successes[kind]] + uncounted

    def summary(self):
        lines = [f"{kind}: {count} inputs, {self.successes[kind]} equal results" for kind, count in self.inputs.items()]
        for version, cost in self.costs.items():
            lines.append(f"cost on {version}: {', '.join(f'{cost[measure]} {measure}' for measure in MEASURES)}")
        lines += [f"exception, {count} times: {subject}" for subject, count in self.exceptions.items()]
        lines += [f"nothing was compared: {kind}" for kind in self.gaps()]
        return "\n".join([*lines, f"breaks: {' '.join(dict.fromkeys(self.breaks)) or 'none'}"])
