"""List the public surface of a checkout: what users' programs and stored files rely on.

    python tests/testlib/public_surface.py CHECKOUT STORED     # writes STORED/surface.json

`STORED` holds a run `train/distillation` and a sweep `sweeps/systems` that this checkout wrote. The list has documented
functions and classes with their parameters, the names in registries, the flags of every command with their defaults,
and the columns and keys of written files. `test_released.py` compares the lists of released commits with today's code.
"""

import contextlib
import csv
import importlib
import inspect
import io
import json
import pkgutil
import re
import runpy
import sys
import types
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

COMMANDS = ("advise", "benchmark", "convergence", "features", "plots", "predict", "report", "sweep", "train")
WRITTEN = {"train.py": "train/distillation", "sweep.py": "sweeps/systems"}


def parameters(value: Any) -> list[str] | None:
    """List `name` or `name=default` of each parameter, with `*` before those that only a keyword can pass.

    For a registry, list its names; for a module, or a class without a signature, return `None`.
    """
    if isinstance(value, types.ModuleType):
        return None
    if not callable(value):
        constant = isinstance(value, str) or hasattr(value, "_fields") or not isinstance(value, Iterable)
        return None if constant else sorted(map(str, value))
    try:
        signature = inspect.signature(value)
    except ValueError:
        return None
    found = []
    for parameter in signature.parameters.values():
        if parameter.kind is parameter.KEYWORD_ONLY and "*" not in found:
            found.append("*")
        prefix = {parameter.VAR_POSITIONAL: "*", parameter.VAR_KEYWORD: "**"}.get(parameter.kind, "")
        plain = type(parameter.default) in (str, int, float, bool, tuple, type(None))
        plain &= " at 0x" not in repr(parameter.default)
        default = f"={parameter.default!r}" if plain else "=…"
        found.append(prefix + parameter.name + ("" if parameter.default is parameter.empty else default))
    return found


def members(module: types.ModuleType) -> Iterator[str]:
    """Names that a module exports: `__all__`, or else its own functions, classes and constants."""
    for name, value in vars(module).items():
        own = getattr(value, "__module__", module.__name__) == module.__name__ and (callable(value) or name.isupper())
        if name in getattr(module, "__all__", ()) or (own and not hasattr(module, "__all__") and name[0] != "_"):
            yield f"{module.__name__}.{name}"


def documented(checkout: Path) -> list[str]:
    """Names on the pages of the API reference, and the names that `ddjax` and the modules in its `__all__` export."""
    ddjax = importlib.import_module("ddjax")
    pages = "".join(page.read_text("utf-8") for page in checkout.glob("docs/reference/*.md"))
    names = {"ddjax", *members(ddjax), *re.findall(r"^::: (\S+)", pages, re.MULTILINE)}
    for name in list(names):
        if isinstance(module := pkgutil.resolve_name(name), types.ModuleType):
            names.update(members(module))
    return sorted(names)


def flags(command: str, scripts: Path) -> dict[str, str]:
    """Flag → default of a command, as `--helpfull` shows them."""
    text, before = io.StringIO(), sys.argv
    sys.argv = [f"{command}.py", "--helpfull"]
    script = runpy.run_path(str(scripts / f"{command}.py"), run_name="surface")
    try:
        with contextlib.redirect_stdout(text), contextlib.suppress(SystemExit):
            if "main" in script:
                script["main"](sys.argv)
            else:  # version 1
                runpy.run_path(str(scripts / f"{command}.py"), run_name="__main__")
    finally:
        sys.argv = before
    shown = re.findall(r"^  --(\w+).*\n((?:^ {6}.*\n?)+)", text.getvalue(), re.MULTILINE)
    found = {name: re.search(r"\(default ([^()]*)\)$", " ".join(about.split())) for name, about in shown}
    return {name: default[1] if default else "" for name, default in found.items()}


def written(folder: Path) -> dict[str, list[str]]:
    """File → the columns of a table, or the keys of a JSON object, for the files that a command wrote into a folder."""
    found = {}
    for path in sorted(folder.iterdir()):
        if path.suffix == ".csv":
            with path.open(newline="", encoding="utf-8") as file:
                found[path.name] = next(csv.reader(file))
        elif path.suffix == ".json":
            found[path.name] = list(json.loads(path.read_text("utf-8")))
    return found


def main(checkout: Path, stored: Path) -> None:
    """Write the list of a checkout as JSON."""
    sys.path[:0] = [str(checkout), str(checkout / "scripts")]
    surface = {
        "python": {name: parameters(pkgutil.resolve_name(name)) for name in documented(checkout)},
        "flags": {command: flags(command, checkout / "scripts") for command in COMMANDS},
        "files": {command: written(stored / folder) for command, folder in WRITTEN.items()},
    }
    sections = (
        f"{json.dumps(title)}: {{\n"
        + ",\n".join(f" {json.dumps(name)}: {json.dumps(value, ensure_ascii=False)}" for name, value in section.items())
        + "\n}"
        for title, section in surface.items()
    )
    (stored / "surface.json").write_text("{" + ",\n".join(sections) + "}\n", "utf-8")


if __name__ == "__main__":
    main(*(Path(argument).resolve() for argument in sys.argv[1:]))
