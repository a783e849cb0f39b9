"""Creates the project folder of a new algorithm from a template."""

import importlib.util
import keyword
import re
import unicodedata
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from ddjax.algorithms import ALGORITHMS
from ddjax.errors import InputError
from ddjax.version import __version__

_DDJAX = f"ddjax=={__version__}  # install it from its clone first"
if ".dev" in __version__:  # no package index has it
    _DDJAX = f"# TODO: name a release of ddjax; {__version__} is not one, so install it from its clone"
_EXTRA_FILES = {".gitignore": "__pycache__/\nruns/\n", "requirements.txt": f"{_DDJAX}\npytest\n"}
# Packages that ddjax imports if they are installed. A file with such a name would shadow them.
_OPTIONAL = ("datasets", "distributed", "soundfile", "tensorboard", "tensorflow", "torch", "transformers")


class Template(NamedTuple):
    """Runnable example project that is copied, with its algorithm renamed, to start the project of a new algorithm.

    Attributes:
      folder: folder with the files of the project.
      name: name of its algorithm in code and in file names, such as `proximal_dsgd`.
      title: name of its algorithm in prose, such as `Proximal D-SGD`.
    """

    folder: Path
    name: str
    title: str


def create_project(path: Path, template: Template) -> tuple[Path, dict[str, str]]:
    """Copy a template into a new folder, and rename its algorithm.

    Args:
      path: parent folder and title of the new algorithm, as in `papers/Skip-SGD`.
      template: project to copy.

    Returns:
      The new folder, such as `papers/skip_sgd`, and a mapping from `FILE:LINE` to the text of each TODO comment.

    Raises:
      InputError: the title does not yield a valid and unused name, or the folder exists.
    """
    title = " ".join(unicodedata.normalize("NFKC", path.name).split())
    paths = [file for file in sorted(template.folder.iterdir()) if file.is_file()]
    originals = {file.name: file.read_text(encoding="utf-8") for file in paths}
    code = "".join(text for file, text in originals.items() if file.endswith(".py"))
    name = _algorithm_name(title, {*re.findall(r"\w+", code)} - {template.name})
    files = {
        file.replace(template.name, name): text.replace(template.name, name).replace(template.title, title)
        for file, text in (originals | _EXTRA_FILES).items()
    }
    folder = path.with_name(name)
    try:
        folder.mkdir(parents=True)
    except FileExistsError:
        raise InputError(f"{str(folder)!r} exists; choose another name or location") from None
    for file, text in files.items():
        (folder / file).write_text(text, encoding="utf-8")
    return folder, dict(_find_todos(files))


def _algorithm_name(title: str, reserved: set[str]) -> str:
    """Turn an algorithm's title into a Python name, such as `skip_sgd` for `Skip-SGD`; `reserved` names are refused.

    Raises:
      InputError: the title yields no valid name, or the name is taken.
    """
    name = re.sub(r"[\s-]+", "_", title).lower()
    if not (name.isidentifier() and name[0] != "_" and name.replace("_", "a").isalnum()):
        raise InputError(f"name {title!r} must begin with a letter, and have only letters, digits, spaces and hyphens")
    if name in ALGORITHMS:
        raise InputError(f"{name!r} is an algorithm of ddjax; choose another name")
    module = importlib.util.find_spec(name)
    if (module and module.origin) or name in (*keyword.kwlist, *_OPTIONAL, *reserved):
        raise InputError(
            f"{name!r} already has a meaning in Python or in the code of the template; choose another name"
        )
    return name


def _find_todos(files: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield the location and the text of each TODO comment."""
    for file, text in files.items():
        for number, line in enumerate(text.splitlines(), 1):
            if mark := re.search(r'TODO: ([^"]+)', line):
                yield f"{file}:{number}", mark[1]
