"""The `Algorithm` that executes a method."""

from collections.abc import Callable, Mapping
from types import SimpleNamespace
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ddjax.algorithms.methods.operations import COUNTS, DryRun, Ledger, Operations
from ddjax.backend.eager import infer_shapes, mute_debugging
from ddjax.backend.mistakes import explain_mistakes, locate_function
from ddjax.errors import InputError
from ddjax.learning import Population, round_keys, single_group
from ddjax.learning.gradients import compute_gradients
from ddjax.mixing.compression import Compressor, require_contraction
from ddjax.networks import Faulty, check_network
from ddjax.stacked import fill_missing, flatten_stacked, subtract, unflatten_stacked
from ddjax.types import Algorithm, Device, Info, Problem, PyTree, Traffic, working_dtype

OPERATIONS = frozenset({"compress", "mix", "prox"})  # those that have settings
_ADVICE = {
    "TracerBool": "Python cannot branch on an array in compiled code; write net.cond(condition, lambda: a, lambda: b), "
    "which counts the costs of only one branch",
    "TracerInteger": "Python cannot loop over this number in compiled code; write net.repeat(times, function, x)",
    "SimpleNamespace' object has no": "s has only x, round and the variables in the decorator's argument `state`",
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
        names = self.state.replace(",", " ").split() if isinstance(self.state, str) else ()
        values = self.state(x, net) if callable(self.state) else dict.fromkeys(names, jnp.zeros_like(x))
        if not isinstance(values, Mapping) or {"x", "round"} & {*values}:
            raise self.blame("`state` must give names other than x and round, or a dictionary with such keys")
        return {name: jnp.asarray(value, x.dtype) for name, value in values.items()}

    def step(self, variables: dict, round: jax.Array, net: Operations, parameters: dict) -> dict[str, jax.Array]:
        """Return the variables after a round."""
        if callable(rate := parameters.get(self.step_size)):
            parameters = parameters | {self.step_size: rate(round)}
        s = SimpleNamespace(**variables, round=round)
        changes = self.function(s, net, **parameters)
        if not isinstance(changes, Mapping):
            raise self.blame("a method must return the variables that change, as in dict(x=…)")
        for name in vars(s).keys() - {"round", *changes}:
            if getattr(s, name) is not variables.get(name):
                raise self.blame(f"an assignment to s.{name} has no effect; return it, as in dict({name}=…)")
        for name, value in changes.items():
            if name not in variables:
                raise self.blame(f"the method returns {name!r}, but its `state` has no such variable")
            if jnp.shape(value) != (shape := variables[name].shape):
                hint = "; net.broadcast sends an array of the server to the devices" * (jnp.shape(value) == shape[1:])
                raise self.blame(f"{name} must keep the shape {[*shape]}, but got {[*jnp.shape(value)]}{hint}")
            if jnp.iscomplexobj(value):
                raise self.blame(f"{name} must be real, but it is complex")
        return variables | {name: jnp.asarray(value, working_dtype()) for name, value in changes.items()}

    def blame(self, text: str) -> InputError:
        """Return an error that names the place of the method."""
        return InputError(f"{locate_function(self.function)}: {text}")


class State(NamedTuple):
    """State of a method between rounds.

    Attributes:
      round: `[]` number of rounds done.
      devices: the stacked models, whose trainable parameters are the variable `x`.
      variables: the other variables, by name.
      counts: each of the `COUNTS` so far, per device.
    """

    round: jax.Array
    devices: tuple[Device, ...]
    variables: dict[str, jax.Array]
    counts: dict[str, jax.Array]


def build_method(
    method: Method,
    population: Population,
    /,
    *,
    _compressor: Compressor | None = None,
    _l1_penalty: Any = 0.0,
    **parameters: Any,
) -> Algorithm:
    """Make the algorithm of a method; `parameters` are the arguments of its function, with a schedule as step size."""
    name, size, l1_penalty = method.function.__name__, population.size, _l1_penalty
    compressor = require_contraction(_compressor) if method.contracts else _compressor
    trained = single_group(population, name).learner.trained

    def insert(x: jax.Array, params: PyTree) -> PyTree:
        return fill_missing(unflatten_stacked(x, trained(params)), params)

    def inspect() -> tuple[DryRun, dict[str, Any]]:
        shape = size, sum(leaf.size // size for leaf in jax.tree.leaves(trained(population.parameters)))
        return run_dry(method, shape, compressor, parameters)

    def init(key: jax.Array, problem: Problem) -> State:
        variables = {name: jnp.zeros(leaf.shape, leaf.dtype) for name, leaf in inspect()[1].items()}
        counts = {name: jnp.int32(0) for name in COUNTS}
        return State(jnp.int32(0), population.init(key, common=True), variables, counts)

    def round(key: jax.Array, state: State, problem: Problem) -> tuple[State, Info]:
        def differentiate(x: jax.Array, params: PyTree, draw: jax.Array, full: bool) -> tuple:
            gradients, loss = compute_gradients(population, keys.train, insert(x, params), problem, draw, full)
            return flatten_stacked(trained(gradients)), loss, fill_missing(trained(params), subtract(params, gradients))

        keys, (devices,) = round_keys(key), state.devices
        network, x = problem.network.at_round(keys.graph, state.round), flatten_stacked(trained(devices.params))
        counts, messages = dict.fromkeys(COUNTS, jnp.int32(0)), dict.fromkeys(inspect()[0].sizes, jnp.int32(0))
        ledger = Ledger(keys.mix, counts, messages, jnp.zeros(size), devices.params)
        net = Operations(ledger, x.shape, differentiate, network.received.product, compressor, l1_penalty)
        variables = state.variables
        if callable(method.state):  # within the first round, so that its gradients and messages are counted
            variables = net.cond(state.round == 0, lambda: method.start(x, net), lambda: state.variables)
        variables = method.step(variables | {"x": x}, state.round, net, parameters)
        _, counts, messages, loss, params = net._ledger
        links = {"peer": network.sent.links(), "up": jnp.ones(size, jnp.int32), "down": jnp.ones(size, jnp.int32)}
        sent = _as_traffic({kind: number * links[kind[0]] for kind, number in messages.items()})
        steps = jnp.full(size, counts["minibatch_gradients"] + counts["full_gradients"])
        devices = devices._replace(params=insert(variables.pop("x"), params))
        state = State(state.round + 1, (devices,), variables, jax.tree.map(jnp.add, state.counts, counts))
        return state, Info(loss, jnp.zeros(size), steps, sent)

    def check(problem: Problem) -> None:
        population.check(problem)
        with explain_mistakes(*_ADVICE.items()):
            used = inspect()[0].used
        for operation in sorted(used.difference(method.operations)):
            raise method.blame(f"whether a method calls net.{operation} must not depend on the size of the model")
        for setting, value, operation in ("compressor", compressor, "compress"), ("l1_penalty", l1_penalty, "prox"):
            if operation not in used and value:
                raise InputError(f"--{setting} has no effect, because {name} does not call net.{operation}")
        if isinstance(problem.network, Faulty):
            raise InputError(f"{name} needs all devices and all links in every round")
        if "mix" in used:
            check_network(problem.network, method.stochastic, fixed=name * method.fixed_graph)

    def predict(state: State, x: jax.Array) -> jax.Array:
        return population.predict(state.devices, x)

    return Algorithm(init, round, predict, lambda problem: _as_traffic(inspect()[0].sizes), check)


def run_dry(
    method: Method, shape: tuple[int, int], compressor: Compressor | None, parameters: dict[str, Any]
) -> tuple[DryRun, dict[str, Any]]:
    """Trace a method without a model; return its operations, and the shapes of its variables besides `x`."""
    runs = []

    def run() -> dict[str, jax.Array]:
        runs.append(net := DryRun(x := jnp.zeros(shape), compressor))
        variables = method.start(x, net)
        method.step(jax.tree.map(jnp.copy, variables) | {"x": x}, jnp.int32(0), net, parameters)
        net.finish()
        return variables

    with mute_debugging():
        shapes = infer_shapes(run)
    return runs[-1], shapes


def _as_traffic(values: Mapping[tuple[str, str], Any]) -> Traffic:
    return Traffic(*({kind: x for (way, kind), x in values.items() if way == name} for name in Traffic._fields))
