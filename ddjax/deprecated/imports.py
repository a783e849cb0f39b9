"""An import hook that keeps names from earlier releases importable; each use warns and gives the current name."""

import importlib
import os
import pkgutil
import sys
import types
import warnings
from collections.abc import Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from typing import Any

from ddjax.deprecated.moved import PACKAGES
from ddjax.deprecated.names import FORMS, MODULES, NAMES

_MEMBERS = {*NAMES, *FORMS}
# Modules that lack some of their former members, without the prefix `ddjax.`.
_OWNERS = {old.rpartition(".")[0] for old in (*MODULES, *PACKAGES, *_MEMBERS)}


def _find_next_module(old: str) -> str:
    """Return the next name of a module that has moved, alone or with its package; empty for any other name."""
    if old in MODULES:
        return MODULES[old]
    for package, new_package in PACKAGES.items():
        if old == package or old.startswith(f"{package}."):
            new = new_package + old.removeprefix(package)
            path = Path(__file__).parents[1].joinpath(*new.split("."))
            return new if path.is_dir() or path.with_suffix(".py").is_file() else ""
    return ""


def present_name(old: str) -> str:
    """Return the current name of the module or member `old`, which may have been renamed several times.

    Both names are dotted paths without the prefix `ddjax.`.
    """
    module, _, name = old.rpartition(".")
    new_module = _find_next_module(module)
    new = NAMES.get(old) or _find_next_module(old) or (new_module and f"{new_module}.{name}")
    return present_name(new) if new else old


def _resolve(old: str) -> Any:
    """Return the object that the deprecated name `old` now stands for, and emit a `DeprecationWarning`.

    The warning points at the user's code, two stack frames up.
    """
    module, _, name = old.rpartition(".")
    missing = AttributeError(f"module {f'ddjax.{module}'.rstrip('.')!r} has no attribute {name!r}")
    if old in FORMS:
        new, make = FORMS[old]
        value = make(sys.modules["ddjax"])
    elif (new := present_name(old)) == old:
        raise missing
    else:
        try:
            value = pkgutil.resolve_name(f"ddjax.{new}")
        except AttributeError:
            raise missing from None
    warnings.warn(f"ddjax.{old} is now ddjax.{new}", DeprecationWarning, stacklevel=3)
    return value


class _Module(types.ModuleType):
    """Module type on which the deprecated names of moved or renamed members can still be accessed."""

    def __getattr__(self, name: str) -> Any:
        # A listing has the exact names even if the disk ignores letter case.
        unloaded_submodule = any(f"{name}.py" in os.listdir(folder) for folder in vars(self).get("__path__", ()))
        if name.startswith("__") or unloaded_submodule:
            raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")
        old = f"{self.__name__}.{name}".removeprefix("ddjax.")
        return importlib.import_module(f"ddjax.{old}") if _find_next_module(old) else _resolve(old)

    def __reduce__(self) -> tuple:
        """Pickle the module by its name, as cloudpickle does with modules of the ordinary type."""
        return importlib.import_module, (self.__name__,)


class _CallableModule(_Module):
    """Callable module whose name belonged to a function in ddjax 0.1; a call is forwarded to that function."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return _resolve(self.__name__.removeprefix("ddjax."))(*args, **kwargs)


class _ConvergenceModule(_Module):
    """`ddjax.convergence`, which acts as today's function, and keeps the members of the module of ddjax 0.1."""

    def __init__(self, name: str):
        self.__wrapped__ = importlib.import_module("ddjax.api.studies").convergence
        super().__init__(name, self.__wrapped__.__doc__)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.__wrapped__(*args, **kwargs)


class _SourceLoader(SourceFileLoader):
    """Loader for a module that still exists; it keeps the deprecated names of the module's members accessible."""

    def create_module(self, spec: ModuleSpec) -> types.ModuleType:
        return (_CallableModule if spec.name.removeprefix("ddjax.") in _MEMBERS else _Module)(spec.name)


class _AliasLoader(Loader):
    """Loader that makes a moved module importable under its old name."""

    def create_module(self, spec: ModuleSpec) -> types.ModuleType:
        old = spec.name.removeprefix("ddjax.")
        if old == "convergence":
            return _ConvergenceModule(spec.name)
        kind = _CallableModule if old in _MEMBERS else _Module
        return kind(spec.name, f"Deprecated name of `ddjax.{present_name(old)}`.")

    def exec_module(self, module: types.ModuleType) -> None:
        pass

    def get_code(self, name: str) -> types.CodeType:
        """Return code that runs the moved module, so that `python -m` still works with the module's old name."""
        new = f"ddjax.{present_name(name.removeprefix('ddjax.'))}"
        return compile(f"import runpy; runpy.run_module({new!r}, run_name='__main__', alter_sys=True)", name, "exec")


class _Finder(MetaPathFinder):
    def find_spec(self, name: str, path: Sequence[str] | None, target: Any = None) -> ModuleSpec | None:
        if not name.startswith("ddjax."):
            return None
        short = name.removeprefix("ddjax.")
        if _find_next_module(short):
            is_package = short in PACKAGES or any(old.startswith(f"{short}.") for old in MODULES)
            return ModuleSpec(name, _AliasLoader(), is_package=is_package)
        spec = PathFinder.find_spec(name, path) if short in _OWNERS or short in _MEMBERS else None
        if spec and spec.origin and type(spec.loader) is SourceFileLoader:
            spec.loader = _SourceLoader(name, spec.origin)
        return spec


def install() -> None:
    """Install the import hook for deprecated names; call this before any other module of ddjax is imported."""
    sys.meta_path.insert(0, _Finder())
    sys.modules["ddjax"].__class__ = _Module
