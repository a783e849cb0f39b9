"""Tells the code of libraries from a user's own code, and finds the names and versions by which the former counts.

The libraries are Python's standard library, ddjax and the installed packages.
"""

import contextlib
import functools
import hashlib
import importlib.metadata
import inspect
import os
import platform
import sys
import sysconfig
import types
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from ddjax.backend.mistakes import is_installed_file
from ddjax.version import __version__

_FOLDERS = (sysconfig.get_path("stdlib"), str(Path(__file__).parents[2]) + os.sep)


def is_library(value: Any) -> bool:
    """Return whether a module, a class or a function belongs to a library."""
    module = value if isinstance(value, types.ModuleType) else inspect.getmodule(value)
    if module is None or module.__name__ == "__main__":
        return False
    file = getattr(module, "__file__", None)
    return not file or is_library_file(file)


def is_library_file(file: str) -> bool:
    """Return whether a source file belongs to a library."""
    return file.startswith(_FOLDERS) or is_installed_file(file)


def find_package(name: str) -> str:
    """Return the top-level package of a qualified name; `python` for the standard library."""
    package = name.partition(".")[0]
    return "python" if package in sys.stdlib_module_names else package


@functools.cache
def find_version(package: str) -> str:
    """Return the version of a result of `find_package`.

    A package from a local folder or a repository can change under one number, so it also gets a hash of its files.
    """
    if package == "python":
        return platform.python_version()
    if package == "ddjax":
        return __version__
    try:
        distribution = importlib.metadata.distribution(package)
    except importlib.metadata.PackageNotFoundError, ValueError:  # it is installed under another name
        return str(getattr(sys.modules.get(package), "__version__", "unknown"))
    if not distribution.read_text("direct_url.json"):
        return distribution.version
    lines = (distribution.read_text("RECORD") or "").splitlines()
    sources = "".join(sorted(line for line in lines if ".py," in line))
    return f"{distribution.version}+{hashlib.sha256(sources.encode()).hexdigest()[:6]}"


def shorten_name(name: str) -> str:
    """Reduce `MODULE:QUALNAME` to `PACKAGE.QUALNAME`, which stays if a library moves its code; keep other names."""
    module, colon, qualified = name.partition(":")
    return f"{module.partition('.')[0]}.{qualified}" if colon else name


def is_defined(name: str) -> bool:
    """Return whether the module in `MODULE:QUALNAME` is loaded, and itself defines the outermost function or class."""
    module, _, qualified = name.partition(":")
    return getattr(_list_members(module).get(qualified.partition(".")[0]), "__module__", None) == module


def name_import(value: Any) -> str:
    """Return `MODULE:NAME` for a callable that can be imported from a library; otherwise an empty text."""
    with contextlib.suppress(Exception):  # of any type, for an attribute that the object lacks
        module = value.__module__
        name = value.__name__
        if _list_members(module).get(name) is value and is_library(sys.modules[module]):
            return f"{module}:{name}"
    return ""


def name_function(function: types.FunctionType) -> str:
    """Return `MODULE:QUALNAME` for a library's function, with a number if it has namesakes, as lambdas do."""
    code = function.__code__  # a wrapper copies the name and the module of the function that it wraps
    module = function.__globals__.get("__name__", "")
    name = f"{module}:{code.co_qualname}".replace(".<locals>", "")
    namesakes = [inner for inner in _list_module_code(module) if inner.co_qualname == code.co_qualname]
    return f"{name}#{namesakes.index(code)}" if code in namesakes[1:] else name


def walk_code(code: types.CodeType) -> Iterator[types.CodeType]:
    """Yield a code object, and those of the functions and classes that it defines."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from walk_code(constant)


@functools.cache
def _list_module_code(name: str) -> list[types.CodeType]:
    try:
        return [*walk_code(_list_members(name)["__spec__"].loader.get_code(name))]
    except KeyError, AttributeError, ImportError, OSError:
        return []


def _list_members(module: str) -> dict[str, Any]:
    return getattr(sys.modules.get(module), "__dict__", {})
