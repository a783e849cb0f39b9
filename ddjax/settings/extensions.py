"""Users' Python files that register their own algorithms, models and other components."""

import ast
import contextlib
import hashlib
import importlib.util
import itertools
import sys
import threading
import traceback
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from ddjax.errors import InputError
from ddjax.models.modules import NetworkEntry, add_networks
from ddjax.registry import Entry, NamedObject, record_registrations
from ddjax.settings.parameters import ADDED_SETTINGS
from ddjax.text import install_hint

# Held while files are included, and until a run has looked up the names that they register.
INCLUDING = threading.RLock()


class _Included(NamedTuple):
    """File that has been executed: the digest that its source had then, its components, and its global names."""

    digest: str
    components: list[NamedObject]
    namespace: Mapping[str, Any]


class PinnedFile(str):
    """Path of an included file; a run keeps the components as imported, so later edits of the file do not affect it.

    Attributes:
      digest: digest of the source that was executed.
      components: what the file has registered.
      namespace: the global names of the executed file.
    """

    digest: str
    components: list[NamedObject]
    namespace: Mapping[str, Any]

    def __reduce__(self) -> tuple:
        """Pickle only the path, because another process has to include the file itself."""
        return str, (str(self),)


_included: dict[Path, _Included] = {}


def include_files(paths: Iterable[str]) -> None:
    """Import users' Python files, so that settings can name the components that they register.

    A model that such a file defines is registered under the name of its class or function. The file can import other
    modules from its own folder. The file is executed once, and again only after the file or one of these modules has
    been edited. If an earlier call registered a component of the same name from another file, the new component
    replaces it.

    Raises:
      InputError: a file does not exist, or its import fails. A failed import leaves no registrations behind.
    """
    pin_files(paths)


def pin_files(paths: Iterable[str]) -> tuple[PinnedFile, ...]:
    """Include files, as `include_files` does, and return their paths with the digests of the executed sources."""
    pinned, files = [], {}
    with INCLUDING:
        for text in paths:
            if not isinstance(text, PinnedFile):
                file = _include_file(text)
                files[Path(text).name, file.digest] = file
                text = PinnedFile(text)
                text.digest, text.components, text.namespace = file
            pinned.append(text)
        components = [named for file in files.values() for named in file.components]
        counts = Counter((named.registry, named.entry.name) for named in components)
        for registry, entry, *_ in components:
            if isinstance(entry, NetworkEntry):  # refused only if it is used, because it may be a helper of both files
                entry.source.ambiguous = counts[registry, entry.name] > 1
            elif counts[registry, entry.name] > 1:
                raise InputError(f"{registry.kind} {entry.name!r} is already registered; choose another name")
    return tuple(pinned)


def list_included_objects(paths: Iterable[str]) -> list[Mapping[str, Any]]:
    """Include files, and return name → object for the global names of each."""
    return [file.namespace for file in pin_files(paths)]


def list_included_components(paths: Iterable[str]) -> list[NamedObject]:
    """Include files, and return the components that they register."""
    return [named for file in pin_files(paths) for named in file.components]


def is_included(entry: Entry) -> bool:
    """Return whether `entry` was registered by an included file."""
    return any(named.entry is entry for file in _included.values() for named in file.components)


def _include_file(text: str) -> _Included:
    """Execute a file, or register its components again if a file with this name and content has been executed."""
    try:
        path = Path(text).expanduser().resolve()
        is_file = path.is_file()
    except OSError, RuntimeError, ValueError:
        is_file = False
    if not is_file:
        raise InputError(f"include {text!r}: there is no such file" + _add_lookup_folder(text))
    digest = _source_digest(path)
    for place, file in _included.items():
        if (place.name, file.digest) == (path.name, digest):  # it may be a copy, as in the folder of a run
            for registry, entry, *_ in file.components:
                registry._added[entry.name] = entry
            return file
    name = f"ddjax_include_{path.stem}_{_short_hash(bytes(path))}"
    spec = importlib.util.spec_from_file_location(name, path)
    if spec is None or path.suffix != ".py":
        raise InputError(f"include {text!r} is not a Python file; name a .py file")
    if path in _included:
        _forget_file(path)
    module = sys.modules[name] = importlib.util.module_from_spec(spec)  # dataclasses look up their module there
    settings = dict(ADDED_SETTINGS)
    replaceable = [named.entry for file in _included.values() for named in file.components]
    try:
        with record_registrations(replaceable) as components, _prepend_import_path(path.parent):
            # Python's cached bytecode misses an edit that keeps the file's size and falls within the same second.
            exec(compile(path.read_bytes(), path, "exec"), vars(module))
            add_networks(module)
    except (Exception, SystemExit) as error:
        del sys.modules[name]
        ADDED_SETTINGS.clear()
        ADDED_SETTINGS.update(settings)
        raise InputError(f"include {text!r} fails: {_locate_error(error, path)}") from error
    _included[path] = _Included(_source_digest(path), components, vars(module))
    return _included[path]


def _forget_file(path: Path) -> None:
    """Remove the components of an edited file, and the modules that it imported from its folder."""
    for registry, entry, *_ in _included.pop(path).components:
        if registry._added.get(entry.name) is entry:
            del registry._added[entry.name]
    files = {str(file) for file in _find_local_imports(path)}
    for name, module in [*sys.modules.items()]:
        if name != "__main__" and (file := getattr(module, "__dict__", {}).get("__file__")) in files:
            del sys.modules[name]
            with contextlib.suppress(OSError):
                Path(importlib.util.cache_from_source(file)).unlink()
    importlib.invalidate_caches()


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
        namesakes = [name for name in sys.modules if name.partition(".")[0] in names]
        for name in [name for name in namesakes if _import_roots(name) & folders]:
            del sys.modules[name]  # such as `helpers` from the folder of another file
    sys.path.insert(0, str(folder))
    try:
        yield
    finally:
        sys.path.remove(str(folder))
        if str(folder) not in sys.path:
            sys.path.append(str(folder))


def _import_roots(name: str) -> set[Path]:
    """Return the folder that contains the imported module `name` or, if it is in a package, its top-level package.

    A package without `__init__.py` consists of all folders of its name on `sys.path`, and so may have several roots.
    """
    module = sys.modules.get(name.partition(".")[0])
    places = [*getattr(module, "__path__", ())] or [getattr(module, "__file__", None)]
    return {Path(place).parent for place in places if place}


def include_digests(paths: Iterable[str]) -> str:
    """Return the names of Python files with digests of their contents, as in `mine.py:3f2a…`, to identify a run.

    If a file imports modules from its folder, a digest of those modules is appended, as in `mine.py:3f2a…+91bc…`.

    Raises:
      InputError: a file cannot be included.
    """
    return ",".join(f"{Path(file).name}:{file.digest}" for file in pin_files(paths))


def read_sources(paths: Iterable[str]) -> dict[str, bytes]:
    """Return name → content of Python files, and of the modules that they import from their folders."""
    files: dict[str, bytes] = {}
    for path in (Path(text).expanduser().resolve() for text in paths):
        for file in [path, *_find_local_imports(path)]:
            name = file.relative_to(path.parent).as_posix()
            files[name] = file.read_bytes()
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
    modules = {path}
    todo = [path]
    while todo:
        module = todo.pop()
        try:
            tree = ast.parse(module.read_bytes())
        except SyntaxError, ValueError:  # a module that is imported later, if at all
            continue
        for folder, name in _imported_names(tree, path.parent, module):
            first, *parts = name.split(".")
            is_installed = first == "ddjax" or (first in sys.modules and not _import_roots(first) & homes)
            if folder == path.parent and is_installed:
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
