"""Measure the time and memory of a simulation, or predict them for other accelerators."""

import sys

from ddjax_command import _run_command

if __name__ == "__main__":
    sys.exit(_run_command("benchmark"))
else:
    from ddjax.cli.benchmark import main as main
