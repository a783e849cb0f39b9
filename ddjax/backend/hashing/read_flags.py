"""The absl flags that a user's code reads, as far as its bytecode shows them.

A user's absl flags are found in the bytecode. Recording the reads would need a patch of absl for the whole process, and
would miss cached functions.
"""

import contextlib
import dis
import importlib.util
import itertools
import sys
import types
from collections.abc import Collection, Iterator
from typing import Any, NamedTuple

from absl import flags

from ddjax.backend.hashing import identity, libraries


class ReadFlags(NamedTuple):
    """The flags that code reads.

    Attributes:
      digests: name → digest of the value.
      is_complete: whether the code names each flag where it reads it, unlike `helper(FLAGS)` and `FLAGS[name]`.
    """

    digests: dict[str, str]
    is_complete: bool


def find_read_flags(value: Any) -> ReadFlags:
    """Find the flags that the user's code in an object, or a helper of it, reads; the code must have been called."""
    reach = _reach_through_imports(value)
    names = {item.name for item in reach.objects if isinstance(item, flags.FlagHolder)}
    aliases = {name for item in reach.objects for name, x in getattr(item, "__dict__", {}).items() if x is flags.FLAGS}
    accesses = {name for function in _list_functions(reach.objects) for name in _list_accesses(function, aliases)}
    names |= accesses
    is_argument = not accesses and any(item is flags.FLAGS for item in reach.objects)
    is_complete = not (is_argument or "" in accesses)
    if not is_complete:
        names |= reach.names
    digests = {
        name: identity.digest_read_attributes(flags.FLAGS[name].value, reach.names)
        for name in sorted(names)
        if name in flags.FLAGS
    }
    return ReadFlags(digests, is_complete)


def _reach_through_imports(value: Any) -> identity.Reach:
    """Traverse an object, and those members of the modules imported inside its functions that the code names."""
    modules: list[types.ModuleType] = []
    while True:
        reach = identity.find_reachable([value, *modules])
        imported = {module for function in _list_functions(reach.objects) for module in _list_imports(function)}
        if imported <= {*modules}:
            return reach
        modules += imported.difference(modules)


def _list_functions(objects: Collection[Any]) -> list[types.FunctionType]:
    functions = [item for item in objects if isinstance(item, types.FunctionType)]
    return [function for function in functions if not libraries.is_library_file(function.__code__.co_filename)]


def _list_steps(function: types.FunctionType) -> list[dis.Instruction]:
    steps = (step for code in libraries.walk_code(function.__code__) for step in dis.get_instructions(code))
    return [step for step in steps if step.opname != "EXTENDED_ARG"]


def _list_imports(function: types.FunctionType) -> Iterator[types.ModuleType]:
    """Yield the user's modules that the body of a function has imported."""
    steps = _list_steps(function)
    for level, step in zip(steps, steps[2:], strict=False):  # the names to import lie between the two
        if step.opname != "IMPORT_NAME":
            continue
        with contextlib.suppress(ImportError, KeyError, TypeError):  # for an import that was never executed
            name = importlib.util.resolve_name(
                "." * level.argval + step.argval, function.__globals__.get("__package__")
            )
            module = sys.modules[name]
            if not libraries.is_library(module):
                yield module


def _list_accesses(function: types.FunctionType, attributes: Collection[str]) -> Iterator[str]:
    """Yield `name` for each `FLAGS.name` and `FLAGS["name"]`, and an empty text for each other use of `FLAGS`.

    `attributes` are the names under which objects and modules hold `FLAGS`.
    """
    variables = function.__globals__ | identity.list_arguments(function)
    aliases = {"FLAGS", *attributes, *(name for name, x in variables.items() if x is flags.FLAGS)}
    has_namesake = variables.get("FLAGS", flags.FLAGS) is not flags.FLAGS  # such as the arguments of argparse
    for step, successor in itertools.pairwise(_list_steps(function)):
        if has_namesake and step.opname in ("LOAD_GLOBAL", "LOAD_DEREF") and step.argval == "FLAGS":
            continue
        if not aliases.intersection(_list_operands(step)):
            continue
        if step.opname == "IMPORT_FROM" and aliases.isdisjoint(_list_operands(successor)):  # under another name
            yield ""
        elif "LOAD_" in step.opname and step.opname != "LOAD_CONST":
            is_named = successor.opname in ("LOAD_ATTR", "LOAD_METHOD", "LOAD_CONST")
            is_flag = is_named and isinstance(successor.argval, str) and successor.argval in flags.FLAGS
            yield successor.argval if is_flag else ""


def _list_operands(step: dis.Instruction) -> list[str]:
    operands = step.argval if isinstance(step.argval, tuple) else (step.argval,)  # Python fuses two loads into one
    return [operand for operand in operands if isinstance(operand, str)]
