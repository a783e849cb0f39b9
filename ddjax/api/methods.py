"""The decorator `ddjax.method`."""

import dataclasses
import inspect
import math
from collections.abc import Callable
from functools import partial
from typing import Any

from ddjax.algorithms import ALGORITHMS, AlgorithmEntry
from ddjax.algorithms.methods.entries import make_method_entry
from ddjax.errors import InputError
from ddjax.experiments.options.fields import Field, Role, builtin_fields
from ddjax.experiments.options.parameters import ADDED_SETTINGS
from ddjax.experiments.options.settings import Settings
from ddjax.registry import Parameter, record_registrations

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
    dimension: int | None = None,
) -> Any:
    """Turn a function `(s, net, step_size, …) → dict`, which computes one round on flat arrays, into an algorithm.

    `s.x` `[N, P]` holds the trainable parameters of all `N` devices, `s.round` counts from 0, and the other attributes
    of `s` are the variables of `state`. The function returns the variables that change; it may return the server's
    model `[P]` as `x`. `net` has the `Operations`, such as `grad`, `mix`, `upload` and `compress`. JAX compiles the
    function, so it must use `jax.numpy`, and `net.cond` in place of `if`.

    `step_size` is the round's `learning_rate`; a third parameter without a default may have any name. Each further
    parameter becomes a keyword and a flag, with the type of its default, or a float without one. It belongs to this
    method alone; a run is refused if it needs a setting of the same name, such as `batch_size`. Running statistics, as
    in BatchNorm, stay on their devices. A method takes the setting `participation` if it uses `net.participants`. It
    refuses lost messages, attacks, privacy and simulated time.

    Args:
      function: the method, if the decorator has no arguments.
      state: names of variables `[N, P]` that start at zero, as in `"g h"`, or a function `(x, net) → dict` that returns
        initial values of any shape. Its operations count as a part of the first round. Integers and Booleans keep their
        dtype, unless the method returns floats for them.
      fixed_graph: whether to refuse graphs that change between rounds.
      stochastic: which sums of the mixing matrix must be 1: `doubly`, `row` or `column`.
      title: name in tables and figures; by default, the name of the function.
      dimension: number `P` of the model's parameters, for a method that needs a certain number, as in
        `s.x.reshape(-1, 3, 4)`. Before a model exists, ddjax traces the method with this `P`, by default with 840, to
        learn which settings it takes.

    Returns:
      An `AlgorithmEntry` for the setting `algorithm`. It is also registered under the name of the function.

    Raises:
      InputError: the function has another signature, or a parameter has the name of an option or a column of sweeps.

    Examples:
      >>> @ddjax.method
      ... def gradient_descent(s, net, step_size):
      ...     return {"x": s.x - step_size * net.average(net.grad(s.x))}
      >>> gradient_descent.settings
      {'step_size': 'learning_rate'}
    """
    if function is None:
        return partial(
            method, state=state, fixed_graph=fixed_graph, stochastic=stochastic, title=title, dimension=dimension
        )
    entry = make_method_entry(function, state, fixed_graph, stochastic, dimension=dimension, title=title)
    entry = _declare_parameters(entry, function)
    with record_registrations([former for former in ALGORITHMS.entries() if "method" in former.traits]):
        ALGORITHMS.add(entry)
    return entry


def _declare_parameters(entry: AlgorithmEntry, function: Callable) -> AlgorithmEntry:
    """Return the entry of a method with the parameters and the defaults from the signature of its function."""
    defaults = {}
    parameters = {}
    for argument, item in [*inspect.signature(function).parameters.items()][2:]:
        name = entry.settings[argument]
        default = None if item.default is item.empty else item.default
        if name in _SHARED:
            if default not in (None, builtin_fields(Settings)[name].default):
                _check_shared_default(entry.name, name, default)
                defaults[name] = default
        elif name in ADDED_SETTINGS and default is None:
            continue  # the setting supplies the default
        elif name in ADDED_SETTINGS and default == ADDED_SETTINGS[name].default:
            # A copy keeps the method's default, even if `add_setting` is called again with another one.
            parameters[name] = _copy_setting(ADDED_SETTINGS[name])
        else:
            parameters[name] = Parameter(f"Parameter of {entry.name}.", default=default)
    return dataclasses.replace(entry, defaults=defaults, parameters=parameters)


def _check_shared_default(method_name: str, name: str, default: Any) -> None:
    """Refuse a method's default for a setting of ddjax, unless that setting's default of 0 leaves the choice open."""
    if name == "learning_rate" or getattr(Settings, name):
        raise InputError(
            f"{method_name}: this parameter gets the setting {name!r}, which has a default of its own; leave out "
            f"your default, and give {name}={default} when you run the method"
        )


def _copy_setting(field: Field) -> Parameter:
    """Return a parameter with the help, the bounds and the default of a setting."""
    minimum = -math.inf if field.minimum is None else field.minimum
    is_static = field.role is not Role.HYPERPARAMETER
    return Parameter(field.help, minimum, field.maximum, field.positive, is_static, field.default)
