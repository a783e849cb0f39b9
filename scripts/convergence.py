"""Measure convergence and compare it with theory."""

import sys

from ddjax_command import _run_command

if __name__ == "__main__":
    sys.exit(_run_command("convergence"))
else:
    from ddjax.cli.convergence import main as main
