"""The absl flags that a user's code reads, as far as its bytecode shows them."""

import contextlib
import dis
import itertools
import types
from collections.abc import Collection, Iterator
from typing import Any

from absl import flags

from ddjax.experiments.options import identity, libraries


def digest_read_flags(value: Any) -> dict[str, str]:
    """Return name → digest of the value, for each flag that the user's code in an object, or a helper of it, reads."""
    reach = identity.find_reachable(value)
    names = {item.name for item in reach.objects if isinstance(item, flags.FlagHolder)}
    accesses = {name for code, aliases in _list_user_code(reach.objects) for name in _list_accesses(code, aliases)}
    names |= accesses
    is_argument = not accesses and any(item is flags.FLAGS for item in reach.objects)
    if is_argument or "" in accesses:  # as in `helper(FLAGS)` or `getattr(FLAGS, name)`
        names |= reach.names
    return {
        name: identity.digest_read_attributes(flags.FLAGS[name].value, reach.names)
        for name in sorted(names)
        if name in flags.FLAGS
    }


def _list_user_code(objects: Collection[Any]) -> Iterator[tuple[types.CodeType, set[str]]]:
    """Yield the code of the user's functions and of the modules that they import, with its names for `flags.FLAGS`."""
    attributes = {name for item in objects for name, x in getattr(item, "__dict__", {}).items() if x is flags.FLAGS}
    for function in objects:
        if not isinstance(function, types.FunctionType) or libraries.is_library_file(function.__code__.co_filename):
            continue
        variables = function.__globals__ | identity.list_arguments(function)
        aliases = {"FLAGS", *attributes, *(name for name, x in variables.items() if x is flags.FLAGS)}
        for code in libraries.walk_code(function.__code__):
            yield code, aliases
            for source in identity.read_imported_sources(code):
                with contextlib.suppress(SyntaxError, ValueError):  # a file of the package that is never imported
                    yield from ((inner, aliases) for inner in libraries.walk_code(compile(source, "", "exec")))


def _list_accesses(code: types.CodeType, aliases: Collection[str]) -> Iterator[str]:
    """Yield `name` for each `FLAGS.name` and `FLAGS["name"]`, and an empty text for each other use of `FLAGS`."""
    steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
    for step, successor in itertools.pairwise(steps):
        loaded = step.argval if isinstance(step.argval, tuple) else (step.argval,)  # Python fuses two loads into one
        if "LOAD_" not in step.opname or not any(name in aliases for name in loaded if isinstance(name, str)):
            continue
        is_named = successor.opname in ("LOAD_ATTR", "LOAD_METHOD", "LOAD_CONST") and isinstance(successor.argval, str)
        is_flag = is_named and successor.argval in flags.FLAGS  # and no method, such as `flag_values_dict`
        yield successor.argval if is_flag else ""
