"""Command names for console output, spelled the way the user started ddjax: as `ddjax train`, or through a script."""

import os
import re
import shlex
import sys
from pathlib import Path

_ROOT = Path(__file__).parents[2]  # in a clone, the folder with scripts/
_MODULE = "python -m ddjax"


def quote(text: str) -> str:
    """Quote an argument for the system's shell; on Windows, that may be cmd.exe or PowerShell."""
    if os.name != "nt":
        return shlex.quote(text)
    if re.fullmatch(r"[\w+=:./\\-]+", text):
        return text
    # Quotes are doubled, and so are the backslashes that precede a quote.
    return '"' + re.sub(r'\\*("|$)', lambda match: 2 * match[0], text) + '"'


def _is_script() -> bool:
    return Path(sys.argv[0]).resolve().parent == _ROOT / "scripts"


def command_invocation(name: str) -> str:
    """Return what the user would type to run a command, judging by how this process was started.

    Args:
      name: name of the command, such as `plots`.

    Returns:
      `ddjax plots`, `python -m ddjax plots` or `python scripts/plots.py`.
    """
    if _is_script():
        return f"python {quote(str(Path(sys.argv[0]).with_name(f'{name}.py')))}"
    module = sys.argv[0].startswith(_MODULE) or Path(sys.argv[0]).parts[-2:] == ("ddjax", "__main__.py")
    return f"{_MODULE if module else 'ddjax'} {name}"


def message_prefix(name: str) -> str:
    """Return the prefix of a command's warnings, such as `ddjax plots`, `python -m ddjax plots` or `plots.py`."""
    return f"{name}.py" if _is_script() else command_invocation(name)


def current_command_line() -> str:
    """Return the command line of this process, so that the user can repeat it."""
    start, *arguments = sys.argv
    start = start if start.startswith(("ddjax ", _MODULE)) else f"python {quote(start)}"
    return " ".join([start, *map(quote, arguments)])
