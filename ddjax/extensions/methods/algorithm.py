"""The `Algorithm` that executes a method."""

import functools
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.algorithms.fedavg import draw_clients
from ddjax.algorithms.ledger import Kind, Ledger, as_traffic, open_ledger
from ddjax.algorithms.variables import Variables, check_changes
from ddjax.backend.mistakes import explain_mistakes, locate_function, restore_rank_promotion
from ddjax.errors import InputError
from ddjax.extensions.message_check.dataflow import Graph, trace_dry_run
from ddjax.extensions.message_check.private_values import check_private_values
from ddjax.extensions.methods.dry_run import DryRun
from ddjax.extensions.methods.implicit import InferredBroadcast, find_broadcasts
from ddjax.extensions.methods.layout import Layout
from ddjax.extensions.methods.operations import Operations, Plan, promote_dtypes
from ddjax.extensions.methods.oracle import ModelOracle, Sampling, describe_sampling, insert_parameters
from ddjax.learning import Population, round_keys, single_group
from ddjax.learning.draws import count_from_fraction
from ddjax.mixing.compression import Compressor, require_contraction
from ddjax.mixing.messages import Message, list_sizes
from ddjax.models import by_name
from ddjax.networks import Faulty, check_network
from ddjax.networks.network import NetworkRound
from ddjax.stacked import flatten_stacked
from ddjax.types import Algorithm, Device, Info, Problem, Traffic, working_dtype

# The operations that have a setting → its name.
OPERATIONS = {"compress": "compressor", "mix": "topology", "prox": "l1_penalty", "participants": "participation"}
_IMPLICIT = " without net.broadcast"  # suffix of the kind of such a message
_ADVICE = {
    "TracerBool": "Python cannot branch on an array in compiled code; write net.cond(condition, lambda: a, lambda: b), "
    "which counts the costs of only one branch",
    "TracerInteger": "Python cannot loop over this number in compiled code; write net.repeat(times, function, x)",
    "DryRun' object has no": f"net has only {', '.join(name for name in vars(Operations) if name[0] != '_')}",
    "Tracer' object is not callable": "an array cannot be called; net.cond takes functions, such as lambda: x",
    "multiply sequence|'str'": "this value is a text or a list; a formula belongs into the call of ddjax.convergence",
}


class Method(NamedTuple):
    """A method's function and the arguments of its decorator.

    Attributes:
      function: `(s, net, **parameters) → dict`.
      state: as in `ddjax.method`, and so are `fixed_graph` and `stochastic`.
      step_size: name of the parameter that gets the learning rate; empty if there is none.
      operations: which of the `OPERATIONS` the method may call in a run, and thus which settings it takes.
      contracts: whether the method accumulates compression errors, so that its compressor must be contractive.
    """

    function: Callable[..., Mapping[str, Any]]
    state: str | Callable[..., Mapping[str, Any]]
    fixed_graph: bool
    stochastic: str
    step_size: str
    operations: frozenset[str] = frozenset()
    contracts: bool = False

    def start(self, x: jax.Array, net: Operations) -> dict[str, jax.Array]:
        """Return the variables besides `x` before the first round."""
        with net._enter("start"):
            if isinstance(self.state, str):
                values: Any = {name: jnp.zeros_like(x) for name in self.state.replace(",", " ").split()}
            else:
                values = self.state(x, net)
        if not isinstance(values, Mapping) or {"x", "round"} & {*values}:
            raise self.blame("`state` must give names other than x and round, or a dictionary with such keys")
        return {name: jnp.asarray(value) for name, value in values.items()}

    def step(self, variables: dict, round: jax.Array, net: Operations, parameters: dict) -> dict[str, jax.Array]:
        """Return the variables after a round, in which `x` may be the server's model `[P]`."""
        schedule = parameters.get(self.step_size)
        if callable(schedule):
            parameters = parameters | {self.step_size: schedule(round)}
        with net._enter("round"):
            variables = jax.tree.map(jnp.copy, variables)  # so that a dry run sees them as arrays of the round
            s = Variables(variables | {"round": round})
            changes = self.function(s, net, **parameters)
        if changes is None:
            raise self.blame("a method must return the variables that change, as in dict(x=…)")
        self._check_shapes(check_changes(changes, s, variables, self.blame), variables)
        results = variables | {name: jnp.asarray(value) for name, value in changes.items()}
        if isinstance(net, DryRun):
            net.flow.feed_back({name: results[name] for name in variables}, variables)
        return results

    def _check_shapes(self, changes: Mapping[str, Any], variables: dict) -> None:
        for name, value in changes.items():
            shape = variables[name].shape
            is_single_row = jnp.shape(value) == shape[1:]
            is_server_model = name == "x" and is_single_row
            if jnp.shape(value) != shape and not is_server_model:
                text = f"{name} must keep the shape {[*shape]}, but got {[*jnp.shape(value)]}"
                if is_single_row:
                    text += "; net.broadcast sends an array of the server to the devices"
                raise self.blame(text)
            if jnp.iscomplexobj(value):
                raise self.blame(f"{name} must be real, but it is complex")

    def blame(self, text: str) -> InputError:
        """Return an error that names the place of the method."""
        return InputError(f"{locate_function(self.function)}: {text}")


class State(NamedTuple):
    """State of a method between rounds.

    Attributes:
      round: `[]` number of rounds done.
      devices: the stacked models, whose trainable parameters are the variable `x`.
      variables: the other variables, by name.
      counts: the `communications` so far, and each device's `examples` as the two words `[N, 2]` of a wide integer.
    """

    round: jax.Array
    devices: tuple[Device, ...]
    variables: dict[str, jax.Array]
    counts: dict[str, jax.Array]


class Outline(NamedTuple):
    """What a dry run has found out about a method.

    Attributes:
      variables: shapes and dtypes of the variables besides `x`.
      used: which of the `OPERATIONS` it calls.
      messages: the record of each kind of message.
      plan: what its operations must know in advance.
      inferred: the broadcasts that are counted although the method does not call them.
      masks_links: whether it uses only some links, so that the receivers of a device get different numbers of messages.
    """

    variables: dict[str, Any]
    used: frozenset[str]
    messages: dict[Kind, Message]
    plan: Plan
    inferred: list[InferredBroadcast]
    masks_links: bool


def build_method(
    method: Method,
    population: Population,
    /,
    *,
    _compressor: Compressor | None = None,
    _l1_penalty: Any = 0.0,
    _participation: float = 1.0,
    _has_dimension: bool = False,
    **parameters: Any,
) -> Algorithm:
    """Make the algorithm of a method; `parameters` are the arguments of its function, with a schedule as step size."""
    name = method.function.__name__
    size = population.size
    num_participants = count_from_fraction(_participation, size)
    compressor = require_contraction(_compressor) if method.contracts else _compressor
    trained = single_group(population, name).learner.trained

    @functools.cache
    def find_layout() -> Layout:
        return Layout({name: leaf.shape[1:] for name, leaf in by_name(trained(population.parameters)).items()})

    @functools.cache
    def outline_for(sampling: Sampling) -> Outline:
        layout = find_layout()
        return run_dry(method, (size, layout.size), sampling, compressor, parameters, num_participants, layout)

    def inspect(problem: Problem) -> Outline:
        return outline_for(describe_sampling(population, problem))

    def init(key: jax.Array, problem: Problem) -> State:
        variables = {name: jnp.zeros(leaf.shape, leaf.dtype) for name, leaf in inspect(problem).variables.items()}
        counts = {"communications": jnp.int32(0), "examples": jnp.zeros((size, 2), jnp.uint32)}
        return State(jnp.int32(0), population.init(key, common=True), variables, counts)

    def round(key: jax.Array, state: State, problem: Problem) -> tuple[State, Info]:
        keys = round_keys(key)
        (devices,) = state.devices
        outline = inspect(problem)
        network = problem.network.at_round(keys.graph, state.round)
        x = flatten_stacked(trained(devices.params))
        unsent = {
            "peer": 0 * (network.sent.links() if outline.masks_links else network.sent.broadcasts()),
            "up": jnp.zeros(size, jnp.int32),
            "down": jnp.zeros(size, jnp.int32),
        }
        net = Operations(
            open_ledger(keys.mix, size, {kind: unsent[kind[0]] for kind in outline.messages}, devices.params),
            x.shape,
            ModelOracle(population, problem, keys.train),
            functools.partial(_select_links, network, method.stochastic == "column"),
            compressor,
            _l1_penalty,
            participants=draw_clients(keys.mix, size, num_participants),
            plan=outline.plan,
            layout=find_layout(),
        )
        variables = _start_in_first_round(method, state, x, net)
        variables = method.step(variables | {"x": x}, state.round, net, parameters)
        ledger = net._ledger
        x = jnp.broadcast_to(variables.pop("x"), x.shape).astype(x.dtype)
        counts = _add_counts(state.counts, ledger)
        devices = devices._replace(params=insert_parameters(population, x, ledger.params))
        info = Info(ledger.loss, jnp.zeros(size), ledger.gradients, as_traffic(ledger.messages))
        return State(state.round + 1, (devices,), _cast(variables, state.variables), counts), info

    def check(problem: Problem) -> None:
        population.check(problem)
        with explain_mistakes(*_ADVICE.items()):
            used = inspect(problem).used
        for operation in sorted(used.difference(method.operations)):
            raise method.blame(f"whether a method calls net.{operation} must not depend on the model or the data")
        requested = {"compress": compressor, "prox": _l1_penalty, "participants": _participation < 1}
        for operation, value in requested.items():
            if operation not in used and value:
                message = f"--{OPERATIONS[operation]} has no effect, because {name} does not use net.{operation}"
                has_failed_first = method.operations == set(OPERATIONS)  # as is assumed if the first trace has failed
                if has_failed_first and not _has_dimension:
                    message += f"; if it needs this model's size, give @ddjax.method(dimension={find_layout().size})"
                raise InputError(message)
        if isinstance(problem.network, Faulty):
            raise InputError(f"{name} needs all devices and all links in every round")
        if "mix" in used:
            check_network(problem.network, method.stochastic, fixed=name if method.fixed_graph else "")

    def predict(state: State, x: jax.Array) -> jax.Array:
        return population.predict(state.devices, x)

    def list_messages(problem: Problem) -> Traffic:
        return as_traffic(inspect(problem).messages)

    def message_bytes(problem: Problem) -> Traffic:
        return list_sizes(list_messages(problem))

    return Algorithm(init, round, predict, message_bytes, check, list_messages=list_messages, outline_method=inspect)


def _start_in_first_round(method: Method, state: State, x: jax.Array, net: Operations) -> dict[str, jax.Array]:
    """Return the variables with which a round begins.

    A function that initializes them runs within the first round, so that its gradients and messages are counted.
    """
    if not callable(method.state):
        return state.variables
    ledger = net._ledger

    def start() -> tuple[dict[str, jax.Array], Ledger]:
        variables = _cast(method.start(x, net), state.variables)
        return variables, net._ledger

    variables, net._ledger = jax.lax.cond(state.round == 0, start, lambda: (state.variables, ledger))
    return variables


def _add_counts(counts: dict[str, jax.Array], ledger: Ledger) -> dict[str, jax.Array]:
    """Return `State.counts` after a round. The examples take two words, because JAX may lack 64-bit integers."""
    high, low = counts["examples"].T
    new_low = low + ledger.examples.astype(jnp.uint32)
    communications = counts["communications"] + ledger.communications
    carry = new_low < low
    return {"communications": communications, "examples": jnp.stack([high + carry, new_low], 1)}


def run_dry(
    method: Method,
    shape: tuple[int, int],
    sampling: Sampling,
    compressor: Compressor | None,
    parameters: dict[str, Any],
    num_participants: int | None = None,
    layout: Layout | None = None,
    checks: bool = True,
) -> Outline:
    """Trace a method without a model; by default, all devices participate.

    The trace is repeated until its assumptions hold. A variable keeps its initial dtype, unless a round needs a wider
    one, `net.omega` may be read before the method names its compressor, and an array is compressed before it is sent.
    Without `checks`, nothing is computed, so JAX does not start; the outline then lacks the inferred broadcasts.
    """
    participants = slice(None) if num_participants in (None, shape[0]) else np.arange(num_participants or 0)
    nets: list[DryRun] = []
    dtypes: dict[str, Any] = {}
    named_compressors: frozenset[str] = frozenset()
    by_device: dict[Any, bool] = {}

    def run() -> tuple[dict[str, jax.Array], ...]:
        net = DryRun(shape, sampling, compressor, participants, named_compressors, layout, by_device)
        nets.append(net)
        x = jnp.zeros(shape)
        first = method.start(x, net)
        first = {name: value.astype(dtypes.get(name, _widen(value, value))) for name, value in first.items()}
        last = method.step(first | {"x": x}, net.flow.stand_in(None, jnp.int32(0)), net, parameters)
        net.flow.mark("kept" if last["x"].shape == shape else "served", last["x"])
        net.finish()
        return first, last

    while True:
        with restore_rank_promotion(method.function):
            program, (first, last) = trace_dry_run(run)
        net = nets[-1]
        dtypes |= {name: _widen(value, last[name]) for name, value in first.items()}
        has_right_dtypes = all(value.dtype == dtypes[name] for name, value in first.items())
        has_right_omega = not net.has_read_omega or net.list_named_compressors() <= named_compressors
        named_compressors |= net.list_named_compressors()
        has_right_senders = all(net.by_device[item.site] == item.is_by_device for item in net._compressed)
        by_device = net.by_device
        if has_right_dtypes and has_right_omega and has_right_senders:
            break

    inferred = _check_dataflow(method, net.flow.read(program, shape), shape) if program and checks else []
    plan = net._plan._replace(compressors=named_compressors, by_device=by_device)
    for scope, message in inferred:
        kind = "down", message.content + _IMPLICIT
        net.messages[kind] = message._replace(content=kind[1])
        plan.implicit.setdefault(scope, []).append(kind)
    return Outline(first, frozenset(net.used), net.messages, plan, inferred, net.masks_links)


def _check_dataflow(method: Method, graph: Graph, shape: tuple[int, int]) -> list[InferredBroadcast]:
    """Return the broadcasts that a method lacks; raise `InputError` if anything else travels without a message."""
    if shape[0] > 1:
        check_private_values(graph, shape[0], "net.average, net.upload or net.mix")
    if (inferred := find_broadcasts(graph, shape)) is None:
        raise method.blame(
            "masks or branches decide which arrays of the server the devices use, so their bytes cannot be counted; "
            "let the devices compute only with results of net.broadcast, and return the server's model as [P]"
        )
    return inferred


def _widen(first: Any, last: Any) -> Any:
    """Return the dtype of a variable that can hold both arrays."""
    dtype = promote_dtypes(first, last)
    return working_dtype() if jnp.issubdtype(dtype, jnp.inexact) else dtype


def _cast(variables: dict[str, jax.Array], like: dict[str, jax.Array]) -> dict[str, jax.Array]:
    return {name: value.astype(like[name].dtype) for name, value in variables.items()}


def _select_links(network: NetworkRound, by_sender: bool, mask: Any, senders: Any) -> tuple[Callable, jax.Array]:
    """Return the product with the mixing matrix among the devices of `mask`, and the links that `senders` use."""
    matrix = network.sent
    if mask is not None:
        receiving, sending = matrix.pairs()
        matrix = matrix.thinned(mask[receiving] & mask[sending], by_sender)
    return matrix.product, matrix.broadcasts(1 if senders is None else senders)
