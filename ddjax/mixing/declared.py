"""The base class of the functions of mixers and compressors that declare what they do."""

import dataclasses
from collections.abc import Callable
from typing import Any


@dataclasses.dataclass(frozen=True, eq=False)
class DeclaredFunction:
    """A function whose subclass says what it does, so that a copy of its `Mixer` or `Compressor` says so, too.

    These named tuples cannot get further fields. The declaration must follow from `function`, because stored runs
    recognize the object by `function` alone.
    """

    function: Callable[..., Any]

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        """Call the function."""
        return self.function(*arguments, **keywords)


def strip_declaration(value: Any) -> Any:
    """Return the plain function of a `DeclaredFunction`, and any other value unchanged."""
    return value.function if isinstance(value, DeclaredFunction) else value
