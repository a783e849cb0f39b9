"""Function signatures, and the recorded calls by which stored runs recognize their components.

A hash of the component itself would depend on how ddjax's functions name their variables.
"""

import dataclasses
import functools
import inspect
from annotationlib import Format
from collections.abc import Callable, Mapping
from typing import Any


def read_signature(function: Callable, *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return the signature of a function, even if its annotations name classes that only a type checker imports."""
    return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)  # noqa: TID251


@dataclasses.dataclass(frozen=True)
class Call:
    """The `name` of a function of ddjax, its `arguments` other than defaults, and what it has `built`.

    All calls are equal, so that they do not tell equal components apart.
    """

    name: str = dataclasses.field(compare=False)
    arguments: Mapping[str, Any] = dataclasses.field(compare=False, repr=False)
    built: Any = dataclasses.field(default=None, compare=False, repr=False)

    @classmethod
    def of(cls, function: Callable, /, *arguments: Any, **keywords: Any) -> Call:
        """Describe a call, whether it gives its arguments by position or by name."""
        signature = read_signature(function)
        bound = signature.bind(*arguments, **keywords).arguments
        chosen = {name: x for name, x in bound.items() if not _is_default(x, signature.parameters[name].default)}
        return cls(function.__name__, chosen)


def record_call[**Arguments, Component](factory: Callable[Arguments, Component]) -> Callable[Arguments, Component]:
    """Let a function note its call in the field `call` of the named tuple that it returns."""

    @functools.wraps(factory)
    def build(*arguments: Arguments.args, **keywords: Arguments.kwargs) -> Component:
        built: Any = factory(*arguments, **keywords)
        return built._replace(call=dataclasses.replace(Call.of(factory, *arguments, **keywords), built=built))

    return build


def _is_default(value: Any, default: Any) -> bool:
    return value is default or (isinstance(value, str | int | float) and value == default)
