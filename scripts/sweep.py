"""Run every combination of values in comma-separated flags, and write one table of results."""

import sys

from ddjax_command import _run_command

if __name__ == "__main__":
    sys.exit(_run_command("sweep"))
else:
    from ddjax.cli.sweep import main as main
