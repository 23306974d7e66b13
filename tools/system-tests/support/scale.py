"""Scales the length of tests to the selected mode: the gate, `--full` or `--soak-cases`."""

GATE, FULL, SOAK = "gate", "full", "soak"

# The gate runs several clusters at once, so a process can wait for a CPU much longer than on an idle machine.
GATE_LATENCY_FACTOR = 4

# conftest.py sets the mode before any test module is imported.
mode = GATE


def scaled(full, *, gate=None, soak=None):
    """Returns the value for the current mode. A mode without a value of its own uses `full`."""
    value = {GATE: gate, SOAK: soak}.get(mode)
    return full if value is None else value


def latency_bound(seconds):
    """Returns an upper bound on a latency. Tests that use it must have the marker `timed`."""
    return scaled(seconds, gate=seconds * GATE_LATENCY_FACTOR)
