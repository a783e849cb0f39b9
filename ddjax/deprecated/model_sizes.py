"""Support for methods that need a certain number of parameters, but were written before the argument `dimension`."""

import re
import warnings
from collections.abc import Callable
from typing import TypeVar

_MOST_TRIALS = 6
_NUMBER_IN_SHAPE = re.compile(r"(?<=[(\[, ])[1-9]\d*(?=[)\],])")
Result = TypeVar("Result")


def retry_with_sizes_in_errors(trace: Callable[[int], Result], first_size: int, function: Callable) -> Result | None:
    """Trace the method `function` at the sizes that its errors mention, as commit 294d11f4 did; `None` if all fail.

    The names of stored runs depend on the result, so the search must not change.
    """
    sizes = [first_size]
    for size in sizes:  # the list grows
        try:
            result = trace(size)
        except (TypeError, ValueError) as error:  # including `InputError`
            numbers = dict.fromkeys(map(int, _NUMBER_IN_SHAPE.findall(str(error))))
            sizes += [number for number in numbers if number not in sizes][: _MOST_TRIALS - len(sizes)]
        except Exception:  # of any type, from the user's code
            break
        else:
            warnings.warn_explicit(
                f"{function.__name__} works only for some sizes of the model; give its number of parameters P as "
                "@ddjax.method(dimension=P)",
                DeprecationWarning,
                function.__code__.co_filename,
                function.__code__.co_firstlineno,
                function.__module__,
            )
            return result
    return None
