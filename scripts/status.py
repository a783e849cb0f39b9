"""List the finished, failed and unfinished runs of a sweep."""

import sys

from ddjax_command import _run_command

if __name__ == "__main__":
    sys.exit(_run_command("status"))
else:
    from ddjax.cli.status import main as main
