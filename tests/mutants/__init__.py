"""The mutation gate: a catalogue of deliberate bugs, each of which some test must detect."""
