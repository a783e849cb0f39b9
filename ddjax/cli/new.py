"""Create a project folder for a new algorithm, with tests and experiments, ready to publish with a paper.

ddjax new NAME
"""

import dataclasses
import os
import sys
from collections.abc import Sequence
from pathlib import Path

from ddjax.backend.commands import command_invocation, quote
from ddjax.cli.flags import run_with_flags
from ddjax.cli.scaffolding import Template, create_project
from ddjax.errors import InputError
from ddjax.settings.fields import setting
from ddjax.settings.parameters import setting_fields
from ddjax.settings.request import GivenSettings

# A working project, and the name and title of its algorithm.
_TEMPLATE = Path(__file__).with_name("template")
_NAME = "proximal_dsgd"
_TITLE = "Proximal D-SGD"


@dataclasses.dataclass(frozen=True)
class NewSettings:
    """Settings of a new project."""

    output_dir: str = setting("", "Folder in which the project's folder is created; default: here.", section="Output")


def _run_new(command_line: GivenSettings) -> None:
    """Create the project that the command line names, and list what its author has left to do."""
    path = Path(os.path.expanduser(" ".join(command_line.arguments)))
    parent = command_line.take(NewSettings).output_dir
    if not path.name.strip():
        raise InputError(f"usage: {command_invocation('new')} NAME")
    folder, todos = create_project(Path(os.path.expanduser(parent), path), Template(_TEMPLATE, _NAME, _TITLE))
    start = f"{command_invocation('train')} --include={folder.name}.py --algorithm={folder.name} --local_steps=4"
    print(f"{folder} contains a working algorithm, its tests and its experiments. Try it:\n")
    print(f"  cd {quote(str(folder))}\n  {start}\n")
    print("README.md lists the other commands. These TODO comments mark what is left to do:\n")
    width = max(map(len, todos))
    for location, text in todos.items():
        print(f"  {location:{width}}  {text}")


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command with the arguments of the process, or with `argv`, and return its exit code."""
    summary = (
        f"Create a project for a new algorithm, to publish with a paper:\n\n  {command_invocation('new')} Skip-SGD\n\n"
        "The project has the algorithm as a file for --include, tests, a comparison with baselines, and a README."
    )
    return run_with_flags(_run_new, setting_fields(NewSettings), summary, argv, arguments="NAME")


if __name__ == "__main__":
    sys.exit(main())
