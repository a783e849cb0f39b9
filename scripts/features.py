"""Compute features with a pretrained network."""

import sys

from ddjax_command import _run_command

if __name__ == "__main__":
    sys.exit(_run_command("features"))
else:
    from ddjax.cli.features import main as main
