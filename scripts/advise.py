"""Find the system that suits a project's limits on bytes and time."""

import sys

from ddjax_command import _run_command

if __name__ == "__main__":
    sys.exit(_run_command("advise"))
else:
    from ddjax.cli.advise import main as main
