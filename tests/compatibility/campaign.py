"""Runs inputs on the releases and on the candidate, and collects the breaks."""

from __future__ import annotations

from collections import Counter
from functools import partial

from tests.compatibility.exceptions import exception_for
from tests.compatibility.manuals import record_blocks
from tests.compatibility.shell_inputs import Script, generate_csv, generate_script
from tests.compatibility.sql_programs import generate_blocks
from tests.compatibility.transcripts import divergences
from tests.compatibility.versions import CANDIDATE
from tests.session.interleaving.adapter_grammar import ADAPTERS
from tests.session.interleaving.comparison import INTERFACES, program_of

# For each kind of input, the recorder's method and the generator.
KINDS = {
    "csv": ("script", generate_csv),
    "script": ("script", generate_script),
    "blocks": ("adapter", generate_blocks),
    **{name: ("adapter", partial(program_of, interface=name)) for name in ADAPTERS},
    **{name: ("interleaved", partial(program_of, interface=name)) for name in INTERFACES},
}


def kinds_of(seed):
    """Return the kinds of a seed's inputs. The long programs take turns."""
    return "csv", "script", "blocks", ADAPTERS[seed % len(ADAPTERS)], INTERFACES[seed % len(INTERFACES)]


class Campaign:
    def __init__(self):
        self.breaks = []  # the names of the inputs; the details are printed at once
        self.inputs, self.successes, self.exceptions = Counter(), Counter(), Counter()

    def run_seed(self, record, seed, kinds):
        for kind in kinds:
            method, generate = KINDS[kind]
            given = generate(seed)
            try:
                transcripts = record(method, given)
            except RuntimeError as error:
                error.add_note(f"The input was {seed}:{kind}.")
                raise
            self.compare(kind, seed, transcripts, given if isinstance(given, Script) else given.connections)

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

    def gaps(self):
        """Return the kinds of input that prove nothing, because no action has succeeded on both sides."""
        return [kind for kind in self.inputs if not self.successes[kind]]

    def summary(self):
        lines = [f"{kind}: {count} inputs, {self.successes[kind]} equal results" for kind, count in self.inputs.items()]
        lines += [f"exception, {count} times: {subject}" for subject, count in self.exceptions.items()]
        lines += [f"nothing was compared: {kind}" for kind in self.gaps()]
        return "\n".join([*lines, f"breaks: {' '.join(dict.fromkeys(self.breaks)) or 'none'}"])
