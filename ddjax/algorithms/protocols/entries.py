"""The registry entry of a user's protocol."""

import functools
import inspect
from collections.abc import Callable, Mapping
from types import SimpleNamespace
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ddjax.algorithms.consensus.rule import call_with_parameters
from ddjax.algorithms.protocols.algorithm import build_protocol
from ddjax.algorithms.protocols.operations import ProtocolOperations, Setup
from ddjax.algorithms.registry import ATTACKABLE, WITH_SERVER, AlgorithmEntry
from ddjax.algorithms.weaknesses import warn_of_few_bits
from ddjax.backend.mistakes import explain_mistakes, locate_function, restore_rank_promotion
from ddjax.errors import InputError, unknown_name_error
from ddjax.learning import Population
from ddjax.learning.prediction import GroupModels, predict_groups
from ddjax.learning.reference_phase import check_reference_training
from ddjax.mixing import Compressor
from ddjax.mixing.registry import ON_GRAPH
from ddjax.networks import check_network
from ddjax.stacked import tree_shapes
from ddjax.types import Algorithm, Device, Problem

_CHOICES = {"reference": ("devices", "server", "none"), "predicts": ("devices", "server")}
_REFUSED = {
    "clock": "the simulated time does not know the order of its operations",
    "epsilon": "the privacy accountant does not know what it computes from private examples",
    "audit": "the attacker does not know what its messages mean",
}
_NEW_PARAMETERS = "to change the models, write net.devices = [group._replace(params=…) for group in net.devices]"
_ADVICE = {
    "'tuple' object does not support item assignment|can't set attribute": _NEW_PARAMETERS,
    r"\.train\(\) takes": "a protocol's net.train takes no targets; call net.distill with them",
    "TracerBool": "Python cannot branch on an array in compiled code; use jnp.where, or the `mask` of an operation",
    "SimpleNamespace' object has no": "state has only round, devices and what the decorator's `state` returns",
    "ProtocolOperations' object has no": "help(ddjax.protocol) says what net offers",
}


class State(NamedTuple):
    """State of a user's protocol; `server_model` is empty or has one stacked `Device`, like a group of one."""

    round: jax.Array
    devices: tuple[Device, ...]
    server_model: tuple[Device, ...]
    variables: dict[str, Any]


class Protocol(NamedTuple):
    """A protocol's function, and the arguments of `ddjax.protocol`."""

    function: Callable
    state: Callable | None
    graph: bool
    reference: str
    reference_labels: bool
    server_model: str
    predicts: str
    sends_probabilities: bool


def make_protocol_entry(protocol: Protocol, title: str) -> AlgorithmEntry:
    """Make the entry of a protocol, whose parameters get the settings of the same names."""
    function = protocol.function
    parameters = [*inspect.signature(function).parameters.values()] if inspect.isfunction(function) else []
    if len(parameters) < 2 or any(item.kind in (item.VAR_KEYWORD, item.VAR_POSITIONAL) for item in parameters):
        raise InputError("a protocol must be a function (state, net, …) that names all its parameters")
    for name, choices in _CHOICES.items():
        if (value := getattr(protocol, name)) not in choices:
            raise unknown_name_error(f"value of {name}", str(value), choices)
    if protocol.state and not callable(protocol.state):
        raise InputError("the state of a protocol is a function (net) → dictionary of initial values")
    if not isinstance(protocol.server_model, str) or (protocol.predicts == "server" and not protocol.server_model):
        raise InputError('give the decorator a default name, as in server_model="mlp"; a run takes your own model')
    settings = {item.name: item.name for item in parameters[2:]} | {"_compressor": "compressor"}
    traits = {"protocol"}
    if protocol.reference != "none":
        settings["_reference_batch_size"] = "reference_batch_size"
    if protocol.reference == "server":
        traits.add("reference_at_server")
    if protocol.reference_labels:
        traits.add("reference_labels")
    if protocol.server_model:
        settings["_server"] = "server_model"
    fewest_bits = 2 if protocol.sends_probabilities else 4
    return AlgorithmEntry(
        function.__name__,
        functools.partial(_build_algorithm, protocol),
        uses=(*ATTACKABLE, *ON_GRAPH) if protocol.graph else WITH_SERVER,
        settings=settings,
        weights=lambda mixer, settings: "row",
        sends="soft_decisions" if protocol.sends_probabilities else "logits",
        offers="",
        traits=traits,
        refuses=_REFUSED,
        defaults={"server_model": protocol.server_model} if protocol.server_model else {},
        title=title,
        warnings=(_warn_of_silence, functools.partial(warn_of_few_bits, bits=fewest_bits)),
    )


def _build_algorithm(
    protocol: Protocol,
    population: Population,
    /,
    *,
    _compressor: Compressor | None = None,
    _reference_batch_size: int = 0,
    _server: Population | None = None,
    **parameters: Any,
) -> Algorithm:
    function = protocol.function
    place = locate_function(function)
    is_at_server = protocol.reference == "server"
    setup = Setup(population, _compressor, _reference_batch_size, protocol.graph, _server, is_at_server)

    def start(net: ProtocolOperations) -> State:
        variables = call_with_parameters(protocol.state, parameters, net) if protocol.state else {}
        if not isinstance(variables, Mapping) or variables.keys() & {"round", "devices"}:
            raise InputError(f"{place}: `state` must return a dictionary with other keys than round and devices")
        server_model = _server.init(net.key()) if _server else ()
        return State(jnp.int32(0), net.devices, server_model, jax.tree.map(jnp.array, dict(variables)))

    def step(state: State, net: ProtocolOperations) -> dict[str, Any]:
        rates = {name: parameters[name](state.round) for name in parameters.keys() & {"learning_rate"}}
        visible = SimpleNamespace(**state.variables, round=state.round, devices=state.devices)
        with explain_mistakes(*_ADVICE.items()), restore_rank_promotion(function):
            changes = function(visible, net, **parameters | rates)
        for name, value in state.variables.items():
            if getattr(visible, name) is not value:
                raise InputError(f"{place}: an assignment to state.{name} has no effect; return dict({name}=…)")
        if not (changes is None or (isinstance(changes, Mapping) and changes.keys() <= state.variables.keys())):
            raise InputError(f"{place}: return only variables of `state`, which declares {[*state.variables]}")
        if not isinstance(net.devices, tuple | list) or not all(isinstance(group, Device) for group in net.devices):
            raise InputError(f"{place}: {_NEW_PARAMETERS}")
        net.devices = _cast_like(f"{place}: net.devices", tuple(net.devices), state.devices)
        cast = {name: _cast_like(f"{place}: {name}", x, state.variables[name]) for name, x in (changes or {}).items()}
        return {"variables": state.variables | cast}

    def check(problem: Problem) -> None:
        if _reference_batch_size:
            check_reference_training(problem, function.__name__, _reference_batch_size, classes=False)
        if protocol.graph:
            check_network(problem.network, "row")

    algorithm = build_protocol(setup, step, start, ("server_model", "variables"), check)
    if not (_server and protocol.predicts == "server"):
        return algorithm

    def get_server_model(state: Any) -> Any:
        return jax.tree.map(lambda leaf: leaf[0], state.server_model[0])

    def predict(state: Any, x: jax.Array) -> jax.Array:
        group = _server.groups[0]._replace(size=population.size)
        return predict_groups([GroupModels(group, get_server_model(state), is_shared=True)], x)

    return algorithm._replace(predict=predict, extras={**algorithm.extras, "_server_model": get_server_model})


def _cast_like(name: str, new: Any, old: Any) -> Any:
    """Return the new value of a variable with its earlier dtypes; raise `InputError` if that would lose anything."""
    new = jax.tree.map(jnp.asarray, new)

    def fits(new: jax.Array, old: jax.Array) -> bool:
        return new.shape == old.shape and (new.dtype == old.dtype or jnp.issubdtype(old.dtype, jnp.floating))

    structure: Any = jax.tree.structure(old)
    if structure != jax.tree.structure(new) or not jax.tree.all(jax.tree.map(fits, new, old)):
        before, after = (jax.tree.map(lambda x: f"{x.dtype}{[*x.shape]}", tree_shapes(tree)) for tree in (old, new))
        raise InputError(f"{name} must stay {before!s:.100}, but got {after!s:.100}")
    return jax.tree.map(lambda new, old: new.astype(old.dtype), new, old)


def _warn_of_silence(run: Any) -> str:
    if any(run.simulation.message_bytes) or run.settings.devices == 1:
        return ""
    return f"{run.settings.algorithm} sends no message; an exchange such as x.mean(0) counts only as net.upload(x)"
