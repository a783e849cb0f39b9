"""Write a folder for a new method."""

import sys

from ddjax_command import _run_command

if __name__ == "__main__":
    sys.exit(_run_command("new"))
else:
    from ddjax.cli.new import main as main
