"""The registry entry of a method, which follows from the code and the signature of its function."""

import inspect
from collections.abc import Callable
from functools import partial
from types import CodeType
from typing import Any

from ddjax.algorithms.methods.algorithm import Method, build_method
from ddjax.algorithms.registry import AVERAGING, TRAINING, AlgorithmEntry
from ddjax.errors import InputError, unknown_name_error
from ddjax.mixing.registry import ON_GRAPH
from ddjax.networks.checks import STOCHASTIC

_RATES = ("learning_rate", "learning_rate_schedule", "learning_rate_warmup")
_OF_GRADIENTS = tuple(name for name in TRAINING if name not in (*_RATES, "optimizer", "local_steps", "local_epochs"))
_REFUSED = {
    "clock": "the simulated time does not know the order of its operations",
    "epsilon": "the privacy accountant does not know how many gradients it takes",
    "audit": "the attacker does not know what its messages mean",
}


def make_method_entry(
    function: Callable,
    state: str | Callable = "",
    fixed_graph: bool = False,
    stochastic: str = "doubly",
    **attributes: Any,
) -> AlgorithmEntry:
    """Make the entry of a method, whose parameters get the settings of the same names; see `ddjax.method`."""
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
    operations = _collect_names([function, state]) & {"compress", "mix", "prox"}
    method = Method(function, state, fixed_graph, stochastic, step_size, tuple(sorted(operations)))
    settings |= {step_size: "learning_rate"} if step_size else {}
    settings |= {"compressor": "compressor"} if "compress" in operations else {}
    settings |= {"l1_penalty": "l1_penalty"} if "prox" in operations else {}
    return AVERAGING(
        function.__name__,
        partial(build_method, method),
        settings=settings,
        uses=(*_OF_GRADIENTS, *_RATES * bool(step_size), *ON_GRAPH * ("mix" in operations)),
        mixes="",
        offers="parameters",
        weights=lambda mixer, settings: stochastic,
        traits={"method", "penalizes"},
        refuses=_REFUSED,
        warnings=(_warn_of_silence,),
        family="optimization methods",
        **attributes,
    )


def _warn_of_silence(run: Any) -> str:
    text = f"{run.settings.algorithm} sends no message; an exchange such as x.mean(0) counts only as net.average(x)"
    return "" if any(run.simulation.message_bytes) or run.settings.devices == 1 else text


def _collect_names(functions: list[Any]) -> set[str]:
    """Return the attributes and global names in the code of functions, and of the functions that these name."""
    names: set[str] = set()
    for function in filter(inspect.isfunction, functions):  # both lists grow
        codes = [function.__code__]
        for code in codes:
            codes += [constant for constant in code.co_consts if isinstance(constant, CodeType)]
        mentioned = {name for code in codes for name in code.co_names}
        values = [*map(function.__globals__.get, mentioned), *inspect.getclosurevars(function).nonlocals.values()]
        functions += [value for value in values if inspect.isfunction(value) and value not in functions]
        names |= mentioned
    return names
