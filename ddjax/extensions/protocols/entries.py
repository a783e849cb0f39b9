"""The registry entry of a user's protocol."""

import contextlib
import functools
import inspect
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ddjax.algorithms.consensus.rule import call_with_parameters
from ddjax.algorithms.registry import MIXING, TRAINING, WITH_SERVER, AlgorithmEntry
from ddjax.algorithms.variables import Variables, check_changes
from ddjax.algorithms.weaknesses import warn_of_few_bits
from ddjax.backend.mistakes import (
    explain_mistakes,
    find_users_frames,
    locate_function,
    quote_line,
    restore_rank_promotion,
)
from ddjax.calls import read_signature
from ddjax.errors import InputError, unknown_name_error
from ddjax.extensions.protocols.algorithm import build_protocol
from ddjax.extensions.protocols.operations import ProtocolOperations, cast_like
from ddjax.extensions.protocols.setup import Setup
from ddjax.learning import Population
from ddjax.learning.prediction import GroupModels, predict_groups
from ddjax.learning.reference_phase import check_reference_training
from ddjax.mixing import Compressor, check_mixing
from ddjax.mixing.layers import is_plain_mean
from ddjax.types import Algorithm, Device, Mixer, MixerState, Problem

_CHOICES = {
    "reference": ("devices", "server", "none"),
    "predicts": ("devices", "server"),
    "server_inputs": ("examples", "features"),
}
_REFUSED = {"audit": "the attacker does not know what its messages mean"}
_NEW_PARAMETERS = "to change the models, write net.devices = [group._replace(params=…) for group in net.devices]"
_ADVICE = {
    "'tuple' object does not support item assignment|can't set attribute": _NEW_PARAMETERS,
    r"\.train\(\) takes": "a protocol's net.train takes no targets; call net.distill with them",
    "TracerBool": "Python cannot branch on an array in compiled code; use jnp.where, or the `mask` of an operation",
    "DryRun' object has no": "help(ddjax.protocol) says what net offers",
}


class State(NamedTuple):
    """State of a user's protocol.

    Attributes:
      round: `[]` number of rounds done.
      devices: a stacked `Device` for each architecture.
      server_model: empty, or one stacked `Device`, like a group of one.
      variables: the user's variables.
      memory: the state of each call of a mixer, and of each message with error feedback.
      second_model: empty, or one stacked `Device` with each device's second model.
    """

    round: jax.Array
    devices: tuple[Device, ...]
    server_model: tuple[Device, ...]
    variables: dict[str, Any]
    memory: tuple[MixerState, ...] = ()
    second_model: tuple[Device, ...] = ()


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
    second_model: str
    server_inputs: str
    common_start: bool


def make_protocol_entry(protocol: Protocol, title: str) -> AlgorithmEntry:
    """Make the entry of a protocol, whose parameters get the settings of the same names."""
    function = protocol.function
    parameters = [*read_signature(function).parameters.values()] if inspect.isfunction(function) else []
    if len(parameters) < 2 or any(item.kind in (item.VAR_KEYWORD, item.VAR_POSITIONAL) for item in parameters):
        raise InputError("a protocol must be a function (state, net, …) that names all its parameters")
    for name, choices in _CHOICES.items():
        if (value := getattr(protocol, name)) not in choices:
            raise unknown_name_error(f"value of {name}", str(value), choices)
    if protocol.state and not callable(protocol.state):
        raise InputError("the state of a protocol is a function (net) → dictionary of initial values")
    models = {"server_model": protocol.server_model, "second_model": protocol.second_model}
    needs_server = protocol.predicts == "server" or protocol.server_inputs == "features"
    if not all(isinstance(name, str) for name in models.values()) or (needs_server and not protocol.server_model):
        raise InputError('give the decorator a default name, as in server_model="mlp"; a run takes your own model')
    if protocol.predicts == "server" and protocol.server_inputs == "features":
        raise InputError('a model of features cannot predict from examples; leave out predicts="server"')
    settings = {item.name: item.name for item in parameters[2:]} | {"_compressor": "compressor"}
    traits = {"protocol", "staged"}
    if protocol.reference != "none":
        settings["_reference_batch_size"] = "reference_batch_size"
    if protocol.reference == "server":
        traits.add("reference_at_server")
    if protocol.reference_labels:
        traits.add("reference_labels")
    if protocol.server_model:
        settings["_server"] = "server_model"
    if protocol.second_model:
        settings["_second"] = "second_model"
    if protocol.server_inputs == "features":
        traits.add("server_on_features")
    traits.add("server_predicts" if protocol.predicts == "server" else "mean_model")
    if protocol.graph:
        traits.add("reads_inboxes")
    fewest_bits = 2 if protocol.sends_probabilities else 4
    quantity = "soft_decisions" if protocol.sends_probabilities else "parameters"
    return AlgorithmEntry(
        function.__name__,
        functools.partial(_build_algorithm, protocol),
        uses=(*TRAINING, *MIXING) if protocol.graph else WITH_SERVER,
        settings=settings,
        mixes=quantity if protocol.graph else "",
        weights=lambda mixer, settings: _require_stochasticity(mixer),
        sends="soft_decisions" if protocol.sends_probabilities else "logits",
        offers="",
        traits=traits,
        refuses=_REFUSED,
        defaults={setting: name for setting, name in models.items() if name},
        title=title,
        warnings=(functools.partial(_warn_of_few_bits, bits=fewest_bits),),
    )


def _require_stochasticity(mixer: Mixer | None) -> str:
    return "row" if not mixer or is_plain_mean(mixer) else mixer.weights


def _warn_of_few_bits(run: Any, bits: int) -> str:
    has_error_feedback = jax.tree.leaves(run.simulation.shapes.state.memory)
    return "" if has_error_feedback else warn_of_few_bits(run, bits)


@contextlib.contextmanager
def _name_users_line() -> Iterator[None]:
    """Begin the refusal of an operation with the line that has called it."""
    try:
        yield
    except InputError as error:
        if (frames := find_users_frames(error)) and ", line " not in str(error):
            frame, line = frames[-1]
            error.args = (f"{quote_line(frame.f_code.co_filename, line)}: {error}",)
        raise


def _build_algorithm(
    protocol: Protocol,
    population: Population,
    mixer: Mixer | None = None,
    /,
    *,
    _compressor: Compressor | None = None,
    _reference_batch_size: int = 0,
    _server: Population | None = None,
    _second: Population | None = None,
    **parameters: Any,
) -> Algorithm:
    function = protocol.function
    place = locate_function(function)
    setup = Setup(
        population,
        _compressor,
        _reference_batch_size,
        protocol.graph,
        _server,
        is_reference_at_server=protocol.reference == "server",
        mixer=mixer,
        common_start=protocol.common_start,
        needs_checks=True,
        second=_second,
        is_server_on_features=protocol.server_inputs == "features",
    )

    def blame(text: str) -> InputError:
        return InputError(f"{place}: {text}")

    def start(net: ProtocolOperations) -> State:
        variables = call_with_parameters(protocol.state, parameters, net) if protocol.state else {}
        if not isinstance(variables, Mapping) or variables.keys() & {"round", "devices"}:
            raise blame("`state` must return a dictionary with other keys than round and devices")
        variables = jax.tree.map(jnp.array, dict(variables))
        return State(jnp.int32(0), net.devices, net._ledger.params, variables, second_model=net._second)

    def step(state: State, net: ProtocolOperations) -> dict[str, Any]:
        rates = {name: parameters[name](state.round) for name in parameters.keys() & {"learning_rate"}}
        visible = Variables(state.variables | {"round": state.round, "devices": state.devices})
        with explain_mistakes(*_ADVICE.items()), _name_users_line(), restore_rank_promotion(function):
            changes = check_changes(function(visible, net, **parameters | rates), visible, state.variables, blame)
        if not isinstance(net.devices, tuple | list) or not all(isinstance(group, Device) for group in net.devices):
            raise blame(_NEW_PARAMETERS)
        cast = {name: cast_like(f"{place}: {name}", x, state.variables[name]) for name, x in changes.items()}
        if protocol.predicts == "server" and net._ledger.params is state.server_model:
            raise blame("the server's model predicts, but never learns; use server=True, or set net.server_params")
        if protocol.predicts == "devices" and net.devices is state.devices:
            raise blame('the devices predict, but never learn; call net.train(), or declare predicts="server"')
        net.devices = cast_like(f"{place}: net.devices", tuple(net.devices), state.devices)
        return {"variables": state.variables | cast}

    def check(problem: Problem) -> None:
        if _reference_batch_size:
            check_reference_training(problem, function.__name__, _reference_batch_size, classes=False)
        if mixer:
            check_mixing(mixer, problem.network, _require_stochasticity(mixer))

    algorithm = build_protocol(setup, step, start, ("server_model", "variables"), check)
    if not (_server and protocol.predicts == "server"):
        return algorithm

    def get_server_model(state: Any) -> Any:
        return jax.tree.map(lambda leaf: leaf[0], state.server_model[0])

    def predict(state: Any, x: jax.Array) -> jax.Array:
        group = _server.groups[0]._replace(size=population.size)
        return predict_groups([GroupModels(group, get_server_model(state), is_shared=True)], x)

    return algorithm._replace(predict=predict, server_model=get_server_model)
