"""The decorators `ddjax.method`, `ddjax.consensus_rule` and `ddjax.protocol`."""

import dataclasses
import math
from collections.abc import Callable
from functools import partial
from typing import Any

from ddjax.algorithms import ALGORITHMS, CONSENSUS, AlgorithmEntry
from ddjax.algorithms.consensus.rule import STEP_SIZE, make_rule
from ddjax.calls import Call, read_signature
from ddjax.errors import InputError
from ddjax.extensions.message_check.rules import check_rule
from ddjax.extensions.methods.entries import make_method_entry
from ddjax.extensions.protocols.entries import Protocol, make_protocol_entry
from ddjax.registry import ConfiguredEntry, Parameter, note_definition, record_registrations
from ddjax.settings.fields import Field, Role, builtin_fields
from ddjax.settings.parameters import ADDED_SETTINGS
from ddjax.settings.record import DEFAULTS
from ddjax.settings.settings import Settings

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
    call = Call.of(method, function, state=state, fixed_graph=fixed_graph, stochastic=stochastic, dimension=dimension)
    return _register_algorithm(entry, function, call)


def protocol(
    function: Callable | None = None,
    *,
    state: Callable | None = None,
    graph: bool = False,
    reference: str = "devices",
    reference_labels: bool = False,
    server_model: str = "",
    server_inputs: str = "examples",
    second_model: str = "",
    predicts: str = "devices",
    sends_probabilities: bool = False,
    common_start: bool = True,
    title: str = "",
) -> Any:
    """Turn a function `(state, net, …) → dict`, which computes one round of any algorithm, into an algorithm.

    `net` has the `ProtocolOperations`: `train`, `predict` and `distill` for the models, and `upload`, `broadcast`,
    `average`, `gather`, `answer` and `mix` for messages, which they compress and count. `state` has `round`, the
    `devices` at the start of the round, and your variables. The function returns the variables that change, even for a
    device that misses the round. Each further parameter becomes a keyword and a flag, as in `ddjax.method`.

    With `epsilon`, a protocol is refused if private examples reach a message, a model or a variable in any other way
    than through the noisy steps of `net.train`. With `clock`, the operations of `net` take simulated time in the order
    of their calls; the server's work and your own computations with JAX take none.

    Args:
      function: the protocol, if the decorator has no arguments.
      state: `(net) → dict`, which returns the initial variables: any pytrees. It may name parameters of the
        protocol after `net`.
      graph: whether devices have neighbours, to which `net.mix` and `net.gather` send; `net.mix` uses the run's mixer.
      reference: who holds the reference set: the `devices`, only the `server`, or `none`.
      reference_labels: whether the protocol sees the labels of the reference set, which its reports then say.
      server_model: default of the setting `server_model`, if the server has a model.
      server_inputs: whether the server's model takes `examples`, or the `features` of the devices' models.
      second_model: default of the setting `second_model`, if each device has a second model. It has the run's optimizer
        and its own state of it, and is neither evaluated nor saved.
      predicts: whether the models of the `devices` or the model of the `server` are evaluated and saved.
      sends_probabilities: whether devices send only soft decisions, so that attackers forge probabilities.
      common_start: whether all models of one architecture start equal, as averaging their parameters requires.
      title: name in tables and figures; by default, the name of the function.

    Returns:
      An `AlgorithmEntry` for the setting `algorithm`. It is also registered under the name of the function.

    Raises:
      InputError: the function has another signature, or an argument has an unknown value.

    Examples:
      >>> @ddjax.protocol
      ... def mean_teacher(state, net, epochs=1):
      ...     net.train()
      ...     net.distill(net.average(net.predict()), epochs=epochs)
      >>> [*mean_teacher.parameters]
      ['epochs']
    """
    options: dict[str, Any] = {
        "state": state,
        "graph": graph,
        "reference": reference,
        "reference_labels": reference_labels,
        "server_model": server_model,
        "server_inputs": server_inputs,
        "second_model": second_model,
        "predicts": predicts,
        "sends_probabilities": sends_probabilities,
        "common_start": common_start,
    }
    if function is None:
        return partial(protocol, **options, title=title)
    entry = make_protocol_entry(Protocol(function, **options), title)
    return _register_algorithm(entry, function, Call.of(protocol, function, **options))


def _register_algorithm(entry: AlgorithmEntry, function: Callable, call: Call) -> AlgorithmEntry:
    """Register a method or a protocol with the parameters of its function; it may replace an earlier one."""
    entry = _declare_parameters(entry, function)
    vars(entry.build)["call"] = call
    with record_registrations([former for former in ALGORITHMS.additions() if former.traits & {"method", "protocol"}]):
        ALGORITHMS.add(entry)
    note_definition(entry, function)
    return entry


def consensus_rule(
    function: Callable | None = None,
    *,
    state: str | Callable = "",
    draw: Callable | None = None,
    tracks_mean: bool = False,
    handles_unknown: bool = False,
    sends_probabilities: bool = False,
    title: str = "",
) -> Any:
    """Turn a function `(s, net, …) → dict`, which computes one round of `distillation`, into a consensus rule.

    A round has `b` of the `R` reference examples. `s` holds these rows `[N, b, …]` of the rule's tables, and the
    function returns the new rows of the tables that change. `s.round` counts from 0. `s.seen` `[b, 1]` marks the
    examples that were drawn before; it is `[N, b, 1]` if devices can miss rounds. `net` has the `ConsensusOperations`
    `predict`, `train`, `distill`, `mix`, `gather`, `answer` and `key`. JAX compiles the function, so it must use
    `jax.numpy`.

    Each further parameter becomes a keyword and a flag, as in `ddjax.method`. A parameter `consensus_step_size` gets
    the round's value of that setting. The functions `state` and `draw` may name these parameters after their own.

    Args:
      function: the rule, if the decorator has no arguments.
      state: names of tables `[N, R, K]` that start at zero, as in `"c d"`, or a function `(uniform) → dict` that
        returns initial tables `[N, R, …]`. `uniform` `[N, R, K]` is `1 / K`, or 0 in regression. The function may
        also name `data`, which has the private examples `x` and `y` `[N, n, …]`, the `mask` `[N, n]` of those that are
        no padding, and the `reference` set `[R, …]`. A run with differential privacy refuses such a rule.
      draw: `(key, round, size, count) → [count]`, the distinct indices of the round's examples, which are taken modulo
        `size`. Here, `size` is `R`, and `count` is `b`. By default, the examples are drawn at random.
      tracks_mean: whether the rule relies on mixing to preserve the mean over devices. If so, a run refuses mixers
        that do not, and warns of directed graphs that mix slowly.
      handles_unknown: whether the rule heeds `net.known`; otherwise, a run refuses `reference_known` below 1.
      sends_probabilities: whether every array that the rule sends is an estimate of soft decisions. If so, the arrays
        are compressed as those of the built-in rules, which need fewer bits, and attackers forge them directly.
        Otherwise, attackers falsify their predictions. With it, declare `tracks_mean` if the rule relies on the mean.
      title: name in tables and figures; by default, the name of the function.

    Returns:
      A value for the setting `consensus`. It is also registered under the name of the function.

    Raises:
      InputError: a function has another signature, or a parameter has the name of an option or a column of sweeps.

    Examples:
      >>> @ddjax.consensus_rule
      ... def half_way(s, net, trust=0.5):
      ...     mine = net.predict()
      ...     net.train(mine + trust * (net.mix(mine) - mine))
      >>> half_way.settings
      {'trust': 'trust'}
    """
    attributes: dict[str, Any] = {
        "state": state,
        "draw": draw,
        "tracks_mean": tracks_mean,
        "handles_unknown": handles_unknown,
        "sends_probabilities": sends_probabilities,
    }
    if function is None:
        return partial(consensus_rule, **attributes, title=title)
    rule = make_rule(function, **attributes, title=title, check_messages=check_rule)
    vars(rule.build)["call"] = Call.of(consensus_rule, function, **attributes)
    defaults = _read_defaults(rule, function)
    if (step_size := defaults.pop(STEP_SIZE, None)) is not None:
        raise InputError(
            f"{rule.name}: the default of {STEP_SIZE} follows from the graph; leave out your default, and give "
            f"{STEP_SIZE}={step_size} when you run the rule"
        )
    rule = dataclasses.replace(rule, parameters=_describe_parameters(rule.name, defaults))
    with record_registrations(CONSENSUS.additions()):
        CONSENSUS.add(rule)
    note_definition(rule, function)
    return rule


def _read_defaults(entry: ConfiguredEntry, function: Callable) -> dict[str, Any]:
    """Return setting → default, or `None` if there is none, for the parameters after `s` and `net`."""
    parameters = [*read_signature(function).parameters.values()][2:]
    return {entry.settings[item.name]: None if item.default is item.empty else item.default for item in parameters}


def _declare_parameters(entry: AlgorithmEntry, function: Callable) -> AlgorithmEntry:
    """Return the entry of a method with the parameters and the defaults from the signature of its function."""
    parameters = {}
    shared = dict(entry.defaults)
    for name, default in _read_defaults(entry, function).items():
        if name not in _SHARED:
            parameters[name] = default
        elif default not in (None, builtin_fields(Settings)[name].default):
            _check_shared_default(entry.name, name, default)
            shared[name] = default
    return dataclasses.replace(entry, defaults=shared, parameters=_describe_parameters(entry.name, parameters))


def _describe_parameters(owner: str, defaults: dict[str, Any]) -> dict[str, Parameter]:
    """Make a `Parameter` for each name in `defaults`, unless a setting of `add_setting` supplies its default."""
    parameters = {}
    for name, default in defaults.items():
        if name in ADDED_SETTINGS and default is None:
            continue
        if name in ADDED_SETTINGS and default == ADDED_SETTINGS[name].default:
            # A copy keeps the function's default, even if `add_setting` is called again with another one.
            parameters[name] = _copy_setting(ADDED_SETTINGS[name])
        else:
            parameters[name] = Parameter(f"Parameter of {owner}.", default=default)
    return parameters


def _check_shared_default(method_name: str, name: str, default: Any) -> None:
    """Refuse a method's default for a setting of ddjax, unless that setting's default of 0 leaves the choice open."""
    if name == "learning_rate" or DEFAULTS[name]:
        raise InputError(
            f"{method_name}: this parameter gets the setting {name!r}, which has a default of its own; leave out "
            f"your default, and give {name}={default} when you run the method"
        )


def _copy_setting(field: Field) -> Parameter:
    """Return a parameter with the help, the bounds and the default of a setting."""
    minimum = -math.inf if field.minimum is None else field.minimum
    is_static = field.role is not Role.HYPERPARAMETER
    return Parameter(field.help, minimum, field.maximum, field.positive, is_static, field.default)
