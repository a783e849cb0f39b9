"""Predict with the trained models of a run."""

import sys

from ddjax_command import _run_command

if __name__ == "__main__":
    sys.exit(_run_command("predict"))
else:
    from ddjax.cli.predict import main as main
