"""Train a network of devices and write the measurements."""

import sys

from ddjax_command import _run_command

if __name__ == "__main__":
    sys.exit(_run_command("train"))
else:
    from ddjax.cli.train import main as main
