"""Users' own algorithms, models and other components: Python files that register them, and Python objects."""

import ast
import contextlib
import hashlib
import importlib.util
import itertools
import sys
import traceback
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from ddjax.errors import InputError
from ddjax.experiments.options.fields import ADDED_SETTINGS
from ddjax.models.modules import add_networks
from ddjax.phrases import install_hint
from ddjax.registry import Entry, Registry, atomic_registration

_included: dict[Path, ModuleType] = {}


def include_files(paths: Iterable[str]) -> None:
    """Import users' Python files, each once per process, so that settings can name the components that they register.

    A model that such a file defines is registered under the name of its class or function. The file can import other
    modules from its own folder.

    Raises:
      InputError: a file does not exist, or its import fails. A failed import leaves no registrations behind.
    """
    for text in paths:
        try:
            path = Path(text).expanduser().resolve()
            is_file = path.is_file()
        except (OSError, RuntimeError, ValueError):
            is_file = False
        if not is_file:
            raise InputError(f"include {text!r}: there is no such file" + _add_lookup_folder(text))
        if path in _included or _is_copy(path):
            continue
        name = f"ddjax_include_{path.stem}_{len(_included)}"
        spec = importlib.util.spec_from_file_location(name, path)
        if spec is None or spec.loader is None:
            raise InputError(f"include {text!r} is not a Python file; name a .py file")
        module = importlib.util.module_from_spec(spec)
        sys.modules[name] = module  # dataclasses look up their module there
        settings = dict(ADDED_SETTINGS)
        try:
            with atomic_registration(), _prepend_import_path(path.parent):
                spec.loader.exec_module(module)
                add_networks(module)
        except (Exception, SystemExit) as error:
            del sys.modules[name]
            ADDED_SETTINGS.clear()
            ADDED_SETTINGS.update(settings)
            raise InputError(f"include {text!r} fails: {_locate_error(error, path)}") from error
        _included[path] = module
        vars(module)["__digest__"] = _source_digest(path)


def _is_copy(path: Path) -> bool:
    """Return whether a file with this name and content was included from another folder, such as a run's folder."""
    digest = _source_digest(path)
    return any(path.name == file.name and digest == vars(module)["__digest__"] for file, module in _included.items())


def _add_lookup_folder(text: str) -> str:
    """Return ` in FOLDER`, with the working directory, for an error message about the relative path `text`.

    The result is empty for an absolute path. The hint helps if a flag file was written for another working directory.
    """
    return "" if text.startswith(("/", "~")) else f" in {str(Path().absolute())!r}"


@contextlib.contextmanager
def _prepend_import_path(folder: Path) -> Iterator[None]:
    """Put a folder first on `sys.path` in the `with` block, and last afterwards, so that deferred imports work."""
    if folders := {path.parent for path in _included} - {folder}:
        names = {path.stem for path in folder.iterdir()}
        for name in [name for name in sys.modules if name.partition(".")[0] in names and _import_root(name) in folders]:
            del sys.modules[name]  # such as `helpers` from the folder of another file
    sys.path.insert(0, str(folder))
    try:
        yield
    finally:
        sys.path.remove(str(folder))
        if str(folder) not in sys.path:
            sys.path.append(str(folder))


def _import_root(name: str) -> Path | None:
    """Return the folder that contains the imported module `name` or, if it is in a package, its top-level package."""
    module = sys.modules.get(name.partition(".")[0])
    places = [*getattr(module, "__path__", ()), getattr(module, "__file__", None)]
    return Path(places[0]).parent if places[0] else None


def include_digests(paths: Iterable[str]) -> str:
    """Return the names of Python files with digests of their contents, as in `mine.py:3f2a…`, to identify a run.

    If a file imports modules from its folder, a digest of those modules is appended, as in `mine.py:3f2a…+91bc…`.

    Raises:
      InputError: a file cannot be included.
    """
    paths = [*paths]
    include_files(paths)
    return ",".join(f"{Path(text).name}:{_source_digest(Path(text).expanduser().resolve())}" for text in paths)


class NamedObject(NamedTuple):
    """Python object, such as a model class or a DataFrame, that is registered under a name for use in settings.

    Attributes:
      registry: registry in which the object is listed, such as that of models or of datasets.
      entry: registry entry that holds the object's name and builds the object.
      digest: hash of the object's content or code; it tells apart runs that use different objects of the same name.
    """

    registry: Registry
    entry: Entry
    digest: str


_objects: list[NamedObject] = []


@contextlib.contextmanager
def registered_objects(objects: Sequence[NamedObject]) -> Iterator[None]:
    """Register Python objects for the duration of a `with` block, so that settings can refer to them by name."""
    with contextlib.ExitStack() as stack:
        for named in objects:
            stack.enter_context(named.registry.lend(named.entry))
            _objects.append(named)
            stack.callback(_objects.pop)
        yield


def object_digests(values: Mapping[str, Any]) -> str:
    """Return the names and digests of the Python objects that settings refer to, as in `Net:3f2a…,arrays:91bc…`."""
    settings = (
        "dataset",
        "reference_dataset",
        "extra_test",
        "models",
        "proxy",
        "optimizer",
        "server_optimizer",
        "topology",
    )
    texts = (values[name] for name in settings)
    names = {part.partition(":")[0] for text in texts for part in text.split("+")}
    return ",".join(sorted({f"{named.entry.name}:{named.digest}" for named in _objects if named.entry.name in names}))


def read_sources(paths: Iterable[str]) -> dict[str, bytes]:
    """Return name → content of Python files, and of the modules that they import from their folders."""
    files: dict[str, bytes] = {}
    for path in (Path(text).expanduser().resolve() for text in paths):
        files |= {str(file.relative_to(path.parent)): file.read_bytes() for file in [path, *_find_local_imports(path)]}
    return files


def _source_digest(path: Path) -> str:
    modules = _find_local_imports(path)
    imports = "".join(_short_hash(module.read_bytes()) for module in modules)
    return _short_hash(path.read_bytes()) + (f"+{_short_hash(imports.encode())}" if modules else "")


def _short_hash(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:12]


def _find_local_imports(path: Path) -> list[Path]:
    """Find the modules that a file imports from its folder, directly or by way of other modules there."""
    if path.parent.name == "site-packages":  # installed packages, whose versions a run records
        return []
    homes = {path.parent, *(file.parent for file in _included)}
    modules, todo = {path}, [path]
    while todo:
        module = todo.pop()
        try:
            tree = ast.parse(module.read_bytes())
        except (SyntaxError, ValueError):  # a module that is imported later, if at all
            continue
        for folder, name in _imported_names(tree, path.parent, module):
            first, *parts = name.split(".")
            if folder == path.parent and (
                first == "ddjax" or (first in sys.modules and _import_root(first) not in homes)
            ):
                continue
            for stem in itertools.accumulate(parts, Path.joinpath, initial=folder / first):
                new = {file for file in (stem.with_suffix(".py"), stem / "__init__.py") if file.is_file()} - modules
                modules |= new
                todo += new
    return sorted(modules - {path})


def _imported_names(tree: ast.AST, folder: Path, module: Path) -> Iterator[tuple[Path, str]]:
    """Yield each name that a module imports, with the folder in which to look for a file of that name."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from ((folder, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            start = module.parents[node.level - 1] if node.level else folder
            yield from ((start, f"{node.module or ''}.{alias.name}".lstrip(".")) for alias in node.names)


def _locate_error(error: BaseException, path: Path) -> str:
    """Return an error's message with the line that caused it, in the included file or a module in the same folder."""
    places = [(frame.filename, frame.lineno) for frame in traceback.extract_tb(error.__traceback__)]
    if isinstance(error, SyntaxError) and error.filename:
        places.append((error.filename, error.lineno))
    files = {path, *_find_local_imports(path)}
    lines = [(Path(file), line) for file, line in places if Path(file) in files]
    text = " ".join((error.msg if isinstance(error, SyntaxError) else str(error)).split())
    kind = "" if isinstance(error, InputError) else f"{type(error).__name__}: "
    if isinstance(error, ModuleNotFoundError) and error.name == "torch":
        text += f"; to install it, {install_hint('torch')}"
    if not lines:
        return f"{kind}{text}"
    file, line = lines[-1]
    return f"{kind}{text} ({'' if file == path else f'{file.relative_to(path.parent)}, '}line {line})"
