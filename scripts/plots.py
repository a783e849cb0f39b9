"""Draw the learning curves of several runs in one figure, or the network of one run."""

import sys

from ddjax_command import _run_command

if __name__ == "__main__":
    sys.exit(_run_command("plots"))
else:
    from ddjax.cli.plots import main as main
