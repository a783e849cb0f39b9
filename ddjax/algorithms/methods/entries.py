"""The registry entry of a method, which follows from the signature of its function and from a trace of it."""

import dataclasses
import functools
import inspect
import re
from collections.abc import Callable, Collection
from typing import Any

import jax

from ddjax.algorithms.methods.algorithm import OPERATIONS, Method, build_method, run_dry
from ddjax.algorithms.methods.oracle import Sampling
from ddjax.algorithms.registry import AVERAGING, TRAINING, AlgorithmEntry
from ddjax.errors import InputError, unknown_name_error
from ddjax.mixing.registry import ON_GRAPH
from ddjax.networks.checks import STOCHASTIC
from ddjax.registry import bound_objects

_RATES = ("learning_rate", "learning_rate_schedule", "learning_rate_warmup")
_OF_GRADIENTS = tuple(name for name in TRAINING if name not in (*_RATES, "optimizer", "local_steps", "local_epochs"))
_REFUSED = {
    "clock": "the simulated time does not know the order of its operations",
    "epsilon": "the privacy accountant does not know how many gradients it takes",
    "audit": "the attacker does not know what its messages mean",
}
_TRIAL_SIZE, _MOST_TRIALS = 840, 6  # parameters of the model with which a method is traced first; it has many divisors
_TRIAL_EXAMPLES = 120


def make_method_entry(
    function: Callable,
    state: str | Callable = "",
    fixed_graph: bool = False,
    stochastic: str = "doubly",
    operations: Collection[str] | None = None,
    contracts: bool = False,
    **attributes: Any,
) -> AlgorithmEntry:
    """Make the entry of a method, whose parameters get the settings of the same names.

    `Method` describes the arguments. Without `operations`, each run learns them by tracing the method.
    """
    parameters = [*inspect.signature(function).parameters.values()] if inspect.isfunction(function) else []
    if len(parameters) < 2 or any(item.kind in (item.VAR_KEYWORD, item.VAR_POSITIONAL) for item in parameters):
        raise InputError("a method must be a function (s, net, step_size, …) that names all its parameters")
    if not (isinstance(state, str) or inspect.isfunction(state)):
        raise InputError(f'state takes names, as in "g h", or a function (x, net) → dict; got {state!r}')
    if stochastic not in STOCHASTIC:
        raise unknown_name_error("kind of stochastic matrix", stochastic, STOCHASTIC)
    settings = {item.name: item.name for item in parameters[2:]}
    candidates = [name for name in settings if name in ("step_size", "learning_rate")]
    step_size = next(iter(candidates + [item.name for item in parameters[2:3] if item.default is item.empty]), "")
    method = Method(function, state, fixed_graph, stochastic, step_size, contracts=contracts)
    # The softmax temperature only affects the measured disagreement, so a method may take that name.
    uses = [name for name in _OF_GRADIENTS if name != "temperature" or name not in settings]
    entry = AVERAGING(
        function.__name__,
        _bind_method(method),
        settings=settings | ({step_size: "learning_rate"} if step_size else {}),
        uses=(*uses, *_RATES * bool(step_size)),
        mixes="",
        offers="parameters",
        weights=lambda mixer, settings: stochastic,
        traits={"method", "penalizes"},
        refuses=_REFUSED,
        warnings=(_warn_of_silence,),
        family="optimization methods",
        specialize=functools.partial(_trace_entry, method) if operations is None else None,
        **attributes,
    )
    return entry if operations is None else _add_operations(entry, method, frozenset(operations))


@functools.lru_cache(maxsize=256)
def _bind_method(method: Method) -> Callable:
    """Return the same function for the same method, so that its runs can share their programs."""
    return functools.partial(build_method, method)


def _add_operations(entry: AlgorithmEntry, method: Method, operations: frozenset[str]) -> AlgorithmEntry:
    settings = {"_compressor": "compressor"} if "compress" in operations else {}
    settings |= {"_l1_penalty": "l1_penalty"} if "prox" in operations else {}
    settings |= {"_participation": "client_fraction"} if "participants" in operations else {}
    return dataclasses.replace(
        entry,
        build=_bind_method(method._replace(operations=operations)),
        settings={**entry.settings, **settings},
        uses=(*entry.uses, *ON_GRAPH * ("mix" in operations), *["participation"] * ("participants" in operations)),
    )


def _trace_entry(method: Method, entry: AlgorithmEntry, settings: Any) -> AlgorithmEntry:
    """Return the entry with the settings of the operations that the method calls in a run."""
    values = {argument: getattr(settings, name) for argument, name in entry.settings.items()}
    # Runs that differ only in floats share a trace, unless the method branches on one. Formulas are floats, too.
    floats = tuple(name for name, x in values.items() if type(x) not in (bool, int, str) or name == method.step_size)
    static = tuple(item for item in values.items() if item[0] not in floats)
    code = tuple(named[2:] for named in bound_objects(settings.algorithm))
    is_random = settings.batch_size or settings.gradient_noise or settings.augment
    sampling = Sampling(_TRIAL_EXAMPLES, settings.batch_size, not is_random)
    trace = functools.partial(_trace_operations, method, code, settings.devices, sampling)
    operations = trace(static, floats)
    if operations is None:
        operations = trace(tuple(values.items()), ())
    return _add_operations(entry, method, frozenset(OPERATIONS) if operations is None else operations)


@functools.lru_cache(maxsize=256)
def _trace_operations(
    method: Method, code: tuple, devices: int, sampling: Sampling, static: tuple, floats: tuple[str, ...]
) -> frozenset[str] | None:
    """Return the operations that a method calls; `None` if it fails, which is reported when the run is built.

    Runs are planned before their models exist. If a method needs a certain size, its error names that size. The
    digests `code` are part of the cache's key, because a notebook may redefine a function that the method calls.
    """
    sizes = [_TRIAL_SIZE]
    runs = []

    def run(size: int, traced: dict[str, Any]) -> None:
        runs.append(run_dry(method, (devices, size), sampling, None, dict(static) | traced).used)

    for size in sizes:  # the list grows
        try:
            jax.eval_shape(functools.partial(run, size), dict.fromkeys(floats, 1.0))
            return frozenset(runs[-1])
        except (TypeError, ValueError, InputError) as error:
            numbers = dict.fromkeys(map(int, re.findall(r"(?<=[(\[, ])[1-9]\d*(?=[)\],])", str(error))))
            sizes += [number for number in numbers if number not in sizes][: _MOST_TRIALS - len(sizes)]
        except Exception:  # of any type, from the user's code
            break
    return None


def _warn_of_silence(run: Any) -> str:
    name, messages = run.settings.algorithm, run.simulation.message_bytes
    if not any(messages) and run.settings.devices > 1:
        return f"{name} sends no message; an exchange such as x.mean(0) counts only as net.average(x)"
    is_idle = "topology" in run.resolved.used and not messages.peer
    return f"{name} does not call net.mix, so the graph has no effect" * is_idle
