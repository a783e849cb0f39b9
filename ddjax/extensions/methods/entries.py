"""The registry entry of a method, which follows from the signature of its function and from a trace of it."""

import dataclasses
import functools
import inspect
import numbers
from collections.abc import Callable, Collection
from typing import Any

import jax

from ddjax.algorithms.registry import AVERAGING, TRAINING, AlgorithmEntry
from ddjax.calls import read_signature
from ddjax.errors import InputError, unknown_name_error
from ddjax.extensions.methods.algorithm import OPERATIONS, Method, build_method, run_dry
from ddjax.extensions.methods.oracle import Sampling
from ddjax.mixing.registry import ON_GRAPH
from ddjax.networks.checks import STOCHASTIC
from ddjax.registry import bound_objects

_RATES = ("learning_rate", "learning_rate_schedule", "learning_rate_warmup")
_OF_GRADIENTS = tuple(name for name in TRAINING if name not in (*_RATES, "optimizer", "local_steps", "local_epochs"))
_REFUSED = {
    "clock": "the simulated time does not know the order of its operations; write it as a ddjax.protocol",
    "epsilon": "the privacy accountant does not know how many gradients it takes; write it as a ddjax.protocol",
    "audit": "the attacker does not know what its messages mean",
}
# Runs are planned before their models and data exist, so a method is first traced with these sizes.
_TRIAL_DIMENSION = 840  # which has many divisors
_TRIAL_EXAMPLES = 120


def make_method_entry(
    function: Callable,
    state: str | Callable = "",
    fixed_graph: bool = False,
    stochastic: str = "doubly",
    operations: Collection[str] | None = None,
    contracts: bool = False,
    dimension: int | None = None,
    warnings: tuple[Callable[[Any], str], ...] = (),
    **attributes: Any,
) -> AlgorithmEntry:
    """Make the entry of a method, whose parameters get the settings of the same names.

    `Method` describes the arguments. Without `operations`, each run learns them by tracing the method with a model of
    `dimension` parameters.
    """
    parameters = [*read_signature(function).parameters.values()] if inspect.isfunction(function) else []
    if len(parameters) < 2 or any(item.kind in (item.VAR_KEYWORD, item.VAR_POSITIONAL) for item in parameters):
        raise InputError("a method must be a function (s, net, step_size, …) that names all its parameters")
    if not (isinstance(state, str) or inspect.isfunction(state)):
        raise InputError(f'state takes names, as in "g h", or a function (x, net) → dict; got {state!r}')
    if stochastic not in STOCHASTIC:
        raise unknown_name_error("kind of stochastic matrix", stochastic, STOCHASTIC)
    if dimension is not None and not (isinstance(dimension, numbers.Integral) and dimension > 0):
        raise InputError(f"dimension takes the number of the model's parameters, a positive integer; got {dimension!r}")
    settings = {item.name: item.name for item in parameters[2:]}
    step_size = _find_step_size(parameters[2:])
    method = Method(function, state, fixed_graph, stochastic, step_size, contracts=contracts)
    uses = [name for name in _OF_GRADIENTS if name != "temperature"]
    if step_size:
        settings[step_size] = "learning_rate"
        uses += _RATES
    entry = AVERAGING(
        function.__name__,
        _bind_method(method),
        settings=settings,
        uses=tuple(uses),
        mixes="",
        offers="parameters",
        weights=lambda mixer, settings: stochastic,
        traits={"method", "penalizes"},
        refuses=_REFUSED,
        warnings=(_warn_of_idle_graph, *warnings),
        family="optimization methods",
        specialize=functools.partial(_trace_entry, method, dimension) if operations is None else None,
        **attributes,
    )
    return entry if operations is None else _add_operations(entry, method, frozenset(operations))


def _find_step_size(parameters: list[inspect.Parameter]) -> str:
    """Return which of the parameters after `s` and `net` gets the learning rate; empty if none does."""
    for parameter in parameters:
        if parameter.name in ("step_size", "learning_rate"):
            return parameter.name
    if parameters and parameters[0].default is inspect.Parameter.empty:
        return parameters[0].name
    return ""


@functools.lru_cache(maxsize=256)
def _bind_method(method: Method) -> Callable:
    """Return the same function for the same method, so that its runs can share their programs."""
    return functools.partial(build_method, method)


def _add_operations(entry: AlgorithmEntry, method: Method, operations: frozenset[str]) -> AlgorithmEntry:
    """Return an entry that also takes the settings of these operations."""
    settings = dict(entry.settings)
    uses = list(entry.uses)
    if "compress" in operations:
        settings["_compressor"] = "compressor"
    if "prox" in operations:
        settings["_l1_penalty"] = "l1_penalty"
    if "mix" in operations:
        uses += ON_GRAPH
    if "participants" in operations:
        settings["_participation"] = "participation"
    build = _bind_method(method._replace(operations=operations))
    return dataclasses.replace(entry, build=build, settings=settings, uses=tuple(uses))


def _trace_entry(method: Method, dimension: int | None, entry: AlgorithmEntry, settings: Any) -> AlgorithmEntry:
    """Return the entry with the settings of the operations that the method calls in a run."""
    values = {argument: getattr(settings, name) for argument, name in entry.settings.items()}
    # Runs that differ only in floats share a trace, unless the method branches on one. Formulas are floats, too.
    floats = tuple(name for name, x in values.items() if type(x) not in (bool, int, str) or name == method.step_size)
    static = tuple((name, x) for name, x in values.items() if name not in floats)
    digests = tuple(named[2:] for named in bound_objects(settings.algorithm))
    is_random = settings.batch_size or settings.gradient_noise or settings.augment
    sampling = Sampling(_TRIAL_EXAMPLES, settings.batch_size, not is_random)
    trace = functools.partial(_trace_operations, method, digests, settings.devices, dimension, sampling)
    operations = trace(static, floats)
    if operations is None:  # the method may branch on a float
        operations = trace(tuple(values.items()), ())
    if operations is not None:
        return _add_operations(entry, method, operations)
    # The run accepts all settings, so that it reports the method's own error when it is built.
    entry = _add_operations(entry, method, frozenset(OPERATIONS))
    return dataclasses.replace(entry, build=functools.partial(entry.build, _has_dimension=True)) if dimension else entry


@functools.lru_cache(maxsize=256)
def _trace_operations(
    method: Method,
    digests: tuple,
    devices: int,
    dimension: int | None,
    sampling: Sampling,
    static: tuple,
    floats: tuple[str, ...],
) -> frozenset[str] | None:
    """Return the operations that a method calls on a model of `dimension` parameters; `None` if the method fails.

    The `digests` of its code are part of the cache's key, because a notebook may redefine a function that it calls.
    """
    shape = devices, int(dimension or _TRIAL_DIMENSION)
    outlines = []

    def run(traced: dict[str, Any]) -> None:
        outlines.append(run_dry(method, shape, sampling, None, dict(static) | traced, checks=False))

    try:
        jax.eval_shape(run, dict.fromkeys(floats, 1.0))
    except Exception:  # of any type, from the user's code
        return None
    return outlines[-1].used


def _warn_of_idle_graph(run: Any) -> str:
    settings = run.record.without_implied()
    has_given_graph = any(getattr(settings, key) != getattr(type(settings), key) for key in ON_GRAPH)
    if "topology" in run.record.used and has_given_graph and not run.simulation.message_bytes.peer:
        return f"{run.record.algorithm} does not call net.mix, so the graph has no effect"
    return ""
