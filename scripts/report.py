"""Write a report on one or several sweeps."""

import sys

from ddjax_command import _run_command

if __name__ == "__main__":
    sys.exit(_run_command("report"))
else:
    from ddjax.cli.report import main as main
