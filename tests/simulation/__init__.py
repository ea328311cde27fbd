"""The cluster simulator: whole clusters under all faults at once, reproducible from a seed.

Run it with ``python -m tests.simulation``.
"""
