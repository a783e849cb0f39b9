"""The names that the API reference documents. As a script, this file writes them for the tests of the next release."""

import annotationlib
import inspect
import pkgutil
import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
RELEASED = ROOT / "tests/released/reference_names.txt"
_AS_TEXT = annotationlib.Format.STRING


def list_reference_names(root=ROOT):
    """Return each object as `path`, each of its attributes as `path.name`, and each argument as `path(name)`."""
    pages = "".join(page.read_text("utf-8") for page in root.glob("docs/reference/*.md"))
    names = set()
    for path in re.findall(r"^::: (\S+)", pages, re.MULTILINE):
        documented = pkgutil.resolve_name(path)
        names.add(path)
        bases = [base for base in getattr(documented, "__mro__", ()) if base.__module__.startswith("ddjax")]
        for base in bases:
            attributes = *vars(base), *annotationlib.get_annotations(base, format=_AS_TEXT)
            names |= {f"{path}.{name}" for name in attributes if not name.startswith("_")}
        if callable(documented) and not (bases and issubclass(documented, BaseException | dict)):
            names |= {
                f"{path}({name})" for name in inspect.signature(documented, annotation_format=_AS_TEXT).parameters
            }
    return names


if __name__ == "__main__":
    RELEASED.write_text("".join(f"{name}\n" for name in sorted(list_reference_names())), "utf-8")
