"""The decorator `ddjax.method`."""

import dataclasses
import inspect
from collections.abc import Callable
from functools import partial
from typing import Any

from ddjax.algorithms import ALGORITHMS, AlgorithmEntry
from ddjax.algorithms.methods.entries import make_method_entry
from ddjax.errors import InputError
from ddjax.experiments.options.added import add_method_parameter
from ddjax.experiments.options.fields import ADDED_SETTINGS, builtin_fields
from ddjax.experiments.options.settings import Settings
from ddjax.experiments.studies.settings import StudySettings
from ddjax.registry import record_registrations

# Settings of ddjax that a method may take, because they do nothing but reach an algorithm.
_SHARED = {"learning_rate", "local_steps", "momentum", "proximal_weight"}
_SHARED |= {"choco_step_size", "coin_probability", "memory_step_size"}


def method(
    function: Callable | None = None,
    *,
    state: str | Callable = "",
    fixed_graph: bool = False,
    stochastic: str = "doubly",
    title: str = "",
) -> Any:
    """Turn a function `(s, net, step_size, …) → dict`, which computes one round on flat arrays, into an algorithm.

    `s.x` `[N, P]` holds the trainable parameters of all `N` devices, `s.round` counts from 0, and the other attributes
    of `s` are the variables of `state`. The function returns the variables that change. `net` has the operations
    `grad`, `full_grad`, `mix`, `upload`, `broadcast`, `average`, `compress`, `prox`, `coin`, `key`, `cond` and
    `repeat`. JAX compiles the function, so it must use `jax.numpy`, and `net.cond` in place of `if`.

    `step_size` is the round's `learning_rate`; a third parameter without a default may have any name. Each further
    parameter becomes a keyword and a flag, with the type of its default, or a float without one. Running statistics, as
    in BatchNorm, stay on their devices. A method refuses partial participation, lost messages, attacks, privacy and
    simulated time.

    Args:
      function: the method, if the decorator has no arguments.
      state: names of variables `[N, P]` that start at zero, as in `"g h"`, or a function `(x, net) → dict` that returns
        initial values of any shape. Its operations count as a part of the first round.
      fixed_graph: whether to refuse graphs that change between rounds.
      stochastic: which sums of the mixing matrix must be 1: `doubly`, `row` or `column`.
      title: name in tables and figures; by default, the name of the function.

    Returns:
      An `AlgorithmEntry` for the setting `algorithm`. It is also registered under the name of the function.

    Raises:
      InputError: the function has another signature, or ddjax uses the name of a parameter for something else.

    Examples:
      >>> @ddjax.method
      ... def gradient_descent(s, net, step_size):
      ...     return {"x": s.x - step_size * net.average(net.grad(s.x))}
      >>> gradient_descent.settings
      {'step_size': 'learning_rate'}
    """
    if function is None:
        return partial(method, state=state, fixed_graph=fixed_graph, stochastic=stochastic, title=title)
    entry = make_method_entry(function, state, fixed_graph, stochastic, title=title)
    defaults: dict[str, Any] = {}
    for name, parameter in [*inspect.signature(function).parameters.items()][2:]:
        default = None if parameter.default is parameter.empty else parameter.default
        defaults |= _declare_parameter(entry, entry.settings[name], default)
    entry = dataclasses.replace(entry, defaults=defaults)
    with record_registrations([former for former in ALGORITHMS.entries() if "method" in former.traits]):
        ALGORITHMS.add(entry)
    return entry


def _declare_parameter(entry: AlgorithmEntry, name: str, default: Any) -> dict[str, Any]:
    """Make sure that a setting exists for a parameter, and return the parameter's part of `AlgorithmEntry.defaults`."""
    field = ADDED_SETTINGS.get(name) or (builtin_fields(Settings) | builtin_fields(StudySettings)).get(name)
    if field is None or field.default is None:
        add_method_parameter(name, default)
    elif name not in (*_SHARED, *ADDED_SETTINGS):
        raise InputError(f"{entry.name}: ddjax has a setting {name!r} with another meaning; rename your parameter")
    elif default == field.default:
        return {}
    elif default is not None and (field.default or name == "learning_rate"):
        raise InputError(
            f"{entry.name}: this parameter gets the setting {name!r}, which has a default of its own; leave out your "
            f"default, and give {name}={default} when you run the method"
        )
    return {} if default is None else {name: default}
