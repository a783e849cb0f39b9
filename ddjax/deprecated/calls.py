"""Decorators that let a function or a class still accept the parameters and attributes of earlier releases."""

import functools
import inspect
import operator
import sys
import warnings
from collections.abc import Callable
from types import FunctionType
from typing import Any, TypeVar, cast

from ddjax.deprecated.fields import FORMER

Decorated = TypeVar("Decorated", bound=Callable)

FEDMD = "fedmd is the algorithm of Li and Wang (2019); in ddjax 0.1, this name meant server_distillation"
FEDMD_MIXER = "fedmd has no mixer; for what 0.1 called fedmd, use distillation(…, consensus='neighbors')"


def _array(network: Any) -> Any:
    """Return the mixing matrices of a dense `network` as an array `[N, N]` or `[T, N, N]`, as in ddjax 0.1.

    Any other network is returned unchanged.
    """
    matrices = getattr(network, "matrices", network)
    return matrices.weights if isinstance(matrices, sys.modules["ddjax.networks"].Dense) else network


def _divergences(task: Any) -> dict[str, Callable]:
    """Return a dictionary from names to the divergence functions that `task` supports for comparing soft decisions."""
    names = ("squared_euclidean",) if task.metric == "mse" else sys.modules["ddjax.learning"].DIVERGENCES
    return {name: task.divergence(name) for name in names}


def _step(learner: Any) -> Callable:
    """Rebuild the deprecated `Learner.step`, which computes a gradient and applies it to a device's model.

    The returned function has the signature `(key, device, minibatch, reference, targets) → (Device, StepInfo)`.
    """

    def step(key: Any, device: Any, minibatch: Any, reference: Any = None, targets: Any = None) -> tuple[Any, Any]:
        gradient, info = learner.gradient(key, device.params, minibatch, reference, targets)
        return learner.update(device, gradient), info

    return step


# Class → former attribute → present attribute, and how to compute the former value.
_ATTRIBUTES: dict[str, dict[str, tuple[str, Callable[[Any], Any]]]] = {
    "Learner": {"step": ("gradient and update", _step)},
    "Problem": {
        "mixing_matrix": ("network", lambda problem: _array(problem.network)),
        "private": ("private_indices", operator.attrgetter("private_indices")),
        "sizes": ("private_counts", operator.attrgetter("private_counts")),
    },
    "Simulation": {
        "numbers": ("hyperparameters", operator.attrgetter("hyperparameters")),
        "on": ("with_problem", operator.attrgetter("with_problem")),
    },
    "Task": {"divergences": ("divergence(name)", _divergences)},
    "Topology": {
        "changes": ("network.changes", operator.attrgetter("network.changes")),
        "mixing_matrix": ("network", lambda topology: _array(topology.network)),
    },
}


def _attribute(old: str, new: str, get: Callable[[Any], Any]) -> property:
    """Make a property for the deprecated attribute `old`: it warns that `new` replaces it, and returns `get(self)`."""

    def warned(self: Any) -> Any:
        warnings.warn(f"{old} is now {new!r}", DeprecationWarning, stacklevel=2)
        return get(self)

    return property(warned, doc=f"Deprecated name of `{new}`.")


def renamed_parameters(**names: str) -> Callable[[Decorated], Decorated]:
    """Let a function also accept parameters by their former names.

    Args:
      **names: maps each former parameter name to its current name. For a parameter that was removed without
        replacement, the value is instead the message of the `TypeError` to raise.
    """

    def decorate(function: Decorated) -> Decorated:
        @functools.wraps(function)
        def accept(*args: Any, **kwargs: Any) -> Any:
            for old in names.keys() & kwargs.keys():
                if not names[old].isidentifier():
                    raise TypeError(names[old])
                message = f"the parameter {old!r} of {function.__qualname__} is now {names[old]!r}"
                warnings.warn(message.replace(".__new__", ""), DeprecationWarning, stacklevel=2)
                kwargs[names[old]] = kwargs.pop(old)
            return function(*args, **kwargs)

        vars(accept)["renamed_parameters"] = names
        vars(accept)["__signature__"] = inspect.signature(function)  # registries do not follow `__wrapped__`
        return cast(Decorated, accept)

    return decorate


def read_own_signature(function: Callable) -> inspect.Signature:
    """Return a function's signature, and not one that a user's `functools.wraps` has copied from another function."""
    inherited = getattr(getattr(function, "__wrapped__", None), "__signature__", None)
    if inherited and isinstance(function, FunctionType) and vars(function).get("__signature__") is inherited:
        bare = FunctionType(function.__code__, {}, None, function.__defaults__, function.__closure__)
        bare.__kwdefaults__ = function.__kwdefaults__
        return inspect.signature(bare)
    return inspect.signature(function, follow_wrapped=False)


def with_legacy_fields(**names: str) -> Callable[[Decorated], Decorated]:
    """Return a class decorator that keeps the deprecated attributes and fields of a class working.

    The deprecated names are looked up under the name of the class in `_ATTRIBUTES` and `fields.FORMER`.

    Args:
      **names: renamed parameters of the class's constructor, as in `renamed_parameters`.
    """

    def decorate(cls: Any) -> Any:
        attributes = dict(_ATTRIBUTES.get(cls.__name__, {}))
        former = FORMER.get(cls.__name__)
        for method in ("__new__", "_replace") if issubclass(cls, tuple) else ("__init__",):
            if names:
                setattr(cls, method, renamed_parameters(**names)(getattr(cls, method)))
            if former:
                setattr(cls, method, former.accepted(getattr(cls, method)))
        if former:
            attributes |= {name: (former.where, get) for name, get in former.getters()}
        for name, (new, get) in attributes.items():
            setattr(cls, name, _attribute(f"{cls.__name__}.{name}", new, get))
        return cls

    return decorate


def warns_of_former_fedmd(fedmd: Decorated) -> Decorated:
    """Decorate `fedmd` so that each call warns that this name meant `server_distillation` in ddjax 0.1."""

    @functools.wraps(fedmd)
    def make(*args: Any, **kwargs: Any) -> Any:
        warnings.warn(FEDMD, FutureWarning, stacklevel=3)
        return fedmd(*args, **kwargs)

    return cast(Decorated, make)


def accepts_initial_and_rounds(schedule: Decorated) -> Decorated:
    """Decorate `schedule` so that the deprecated call `schedule(spec, initial, rounds)` still returns step sizes."""

    @functools.wraps(schedule)
    def make(spec: str, *args: Any, **kwargs: Any) -> Any:
        if not (args or kwargs):
            return schedule(spec)
        message = "schedule(spec, initial, rounds) is now schedule(spec).step_sizes(initial, rounds)"
        warnings.warn(message, DeprecationWarning, stacklevel=2)
        return schedule(spec).step_sizes(*args, **kwargs)

    return cast(Decorated, make)


_MAKERS = ("MixerEntry", "ModelEntry")  # whose `build` is the function of 0.1; `build()` of other entries returns it


def call_entry(entry: Any, *args: Any, **kwargs: Any) -> Any:
    """Call a registry entry like a function, with a deprecation warning; in ddjax 0.1, entries were functions."""
    makes = type(entry).__name__ in _MAKERS
    message = f"a {type(entry).__name__} is no function; call `build{'' if makes else '()'}(…)` of {entry.name!r}"
    warnings.warn(message, DeprecationWarning, stacklevel=2)
    return (entry.build if makes else entry.build())(*args, **kwargs)


def assign_entry(registry: Any, name: str, build: Callable) -> None:
    """Support the deprecated `registry[name] = build` of ddjax 0.1, in which registries were dictionaries.

    This works only for the registries of mixers and of models; the others raise `TypeError`.
    """
    entry = type(registry.entries()[0])
    message = f"{registry.kind} {name!r}: register it by `add({entry.__name__}({name!r}, …))`"
    if entry.__name__ not in _MAKERS:
        raise TypeError(message)
    warnings.warn(message, DeprecationWarning, stacklevel=2)
    flags = {"compressor": "compressor", "step_size": "choco_step_size"}
    settings = {name: flags[name] for name in flags.keys() & inspect.signature(build).parameters}
    registry.add(entry(name, build, **({"settings": settings} if settings else {})))


def keep_later_attributes(before: Any, after: Any) -> Any:
    """Return the state `after`; if a released program has built it from a tuple's fields, add the other attributes."""
    if isinstance(after, tuple) and type(after) is type(before) and getattr(after, "__dict__", None) == {}:
        vars(after).update(vars(before))
    return after
