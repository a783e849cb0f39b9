"""The state that a user's function reads, and the check of the changes that it returns."""

from collections.abc import Callable, Collection, Mapping
from typing import Any

from ddjax.errors import InputError


class Variables:
    """The first argument of a rule, a method or a protocol, whose attributes are the `values`."""

    def __init__(self, values: Mapping[str, Any]):
        self._values = values
        self._read_names: set[str] = set()

    def __getattr__(self, name: str) -> Any:
        """Return a value, and note that it was read."""
        if name.startswith("__") or name not in self._values:
            raise AttributeError(f"the state has only {', '.join(self._values)}; declare {name} in `state`")
        self._read_names.add(name)
        return self._values[name]


def check_changes(
    changes: Any, state: Variables, declared: Collection[str], blame: Callable[[str], InputError]
) -> Mapping[str, Any]:
    """Return a function's result as a dictionary; raise `blame(text)` unless it names only `declared` variables."""
    changes = {} if changes is None else changes
    if not isinstance(changes, Mapping) or not changes.keys() <= {*declared}:
        expected = f"dict({', '.join(f'{name}=…' for name in declared)})" if declared else "nothing"
        got = f"the keys {[*changes]}" if isinstance(changes, Mapping) else "no dictionary"
        raise blame(f"return {expected} for the variables that `state` declares; got {got}")
    for name in sorted(vars(state).keys() - {"_values", "_read_names", *changes}):
        raise blame(f"an assignment to the state's {name} has no effect; return it, as in dict({name}=…)")
    return changes
