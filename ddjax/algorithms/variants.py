"""Hooks that turn FedAvg into a related algorithm, the types of their arguments, and checks of their results."""

import dataclasses
import inspect
import itertools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ddjax.backend.eager import is_eager
from ddjax.backend.mistakes import is_users_file, locate_function
from ddjax.backend.precision import with_full_precision
from ddjax.calls import read_signature
from ddjax.errors import InputError
from ddjax.stacked import add, fill_missing, subtract, weighted_sum, without_statistics
from ddjax.text import format_count
from ddjax.types import Problem, PyTree

_LOCAL_OPTIONS: tuple[str, ...] = ("start", "correct", "corrections", "term", "arrays", "step", "carried")
_LOCAL_OPTIONS += ("reference", "targets", "mask", "active")
_UNFLATTEN = "unflatten_stacked(x, uploads.updates) turns a vector into an update"
UNCOMPRESSED_KINDS = ("report", "shared arrays", "training loss")  # messages that hooks add to the parameters


class _ClientFields(NamedTuple):
    received: PyTree
    memory: PyTree
    examples: jax.Array
    mean_examples: jax.Array
    weights: jax.Array


class Clients(_ClientFields):
    """The `m` devices that the server has drawn for a round, before they take their local steps.

    Attributes:
      received: the parameters that they received, stacked.
      memory: the state that they kept from earlier rounds, such as control variates, stacked.
      examples: `[m]` their numbers of examples.
      mean_examples: `[]` the mean number of examples over all `N` devices.
      weights: `[m]` their weights in the server's average.
      ids: `[m]` their indices among all devices.
      shared: what the hook `share` has sent to all of them, without a device axis.
      compute_losses: `(stacked parameters) → [m]`, each client's mean loss on all of its training examples.
    """

    ids: jax.Array
    shared: PyTree
    compute_losses: Callable[[PyTree], jax.Array]


class Uploads:
    """What the server has received from the `m` clients of a round, after compression, attacks and clipping.

    With a robust aggregation rule, each client's parameters are replaced by the result of that rule.

    Attributes:
      model: the parameters that the server has sent in this round, without a device axis.
      parameters: the clients' parameters with their running statistics, stacked.
      server: the server's additional state, which the hook `init` has created.
      updates: each client's parameters minus `model`, stacked; zero for a client that did not answer. Running
        statistics, as in BatchNorm, are `None` here.
      ids: `[m]` the clients' indices among all devices.
      examples: `[m]` their numbers of examples.
      steps: `[m]` their numbers of local steps.
      answered: `[m]` bool, the clients whose message has arrived.
      weights: `[m]` their weights in FedAvg's average, which sum to 1; zero for a client that did not answer.
      reports: the additional arrays that the clients have sent through the hook `report`, stacked.
    """

    def __init__(self, model: PyTree, parameters: PyTree, server: PyTree, losses: jax.Array, **fields: Any):
        self.model = model
        self.parameters = parameters
        self.server = server
        self._losses = losses
        self._reads_losses = False
        self.updates = subtract(without_statistics(parameters), model)
        self.ids = fields["ids"]
        self.examples = fields["examples"]
        self.steps = fields["steps"]
        self.answered = fields["answered"]
        self.weights = fields["weights"]
        self.reports = fields["reports"]
        # For q-FedAvg, which weights the updates first: the robust rule, and the parameters to which it was applied.
        self._rule = fields.get("rule")
        self._individual = fields.get("individual", parameters)

    @property
    def losses(self) -> jax.Array:
        """`[m]` each client's mean loss over its local steps. If a hook reads this, each upload grows by one number."""
        losses = jnp.asarray(self._losses)  # which DP-SGD refuses
        self._reads_losses = True
        return losses


@dataclasses.dataclass(frozen=True)
class Weights:
    """Result of the hook `aggregate` that makes the server average the clients' parameters.

    Attributes:
      weights: `[m]` weight of each client. The server normalizes the weights, so they cannot scale its step.
      server: the server's new additional state; by default, the state stays as it is.
    """

    weights: jax.Array
    server: PyTree = None


@dataclasses.dataclass(frozen=True)
class Update:
    """Result of the hook `aggregate` that the server adds to `Uploads.model`.

    Attributes:
      update: change of the parameters, without a device axis. The server averages each running statistic that is `None`
        here, as it is in `Uploads.updates`.
      server: the server's new additional state; by default, the state stays as it is.
    """

    update: PyTree
    server: PyTree = None


@dataclasses.dataclass(frozen=True)
class Parameters:
    """Result of the hook `aggregate` that replaces the server's model.

    Attributes:
      parameters: the new parameters, without a device axis. The server averages each running statistic that is `None`.
      server: the server's new additional state; by default, the state stays as it is.
    """

    parameters: PyTree
    server: PyTree = None


class Variant(NamedTuple):
    """Hooks that turn `fedavg` into a related algorithm; the defaults give plain `fedavg`.

    In a round, the hooks run in the order `broadcast`, `share`, `local`, `finish`, `report`, `aggregate`, `remember`.
    Each of these hooks may declare two further parameters: `round` receives the number of rounds done, and `key`
    receives a random key. The hooks `finish` and `report` may also declare `carried`, which receives the values that a
    custom `step` returned last (see `local`).

    Attributes:
      init: `(key, params, problem) → (server, memory)`: the initial additional state of the server, and the initial
        state `[N, …]` of all devices.
      broadcast: `(params, server) →` the parameters that the server sends.
      local: `(Clients) →` a dictionary that changes local training. The functions in this dictionary act on one client
        at a time. The entry `correct` is a function `(key, gradient, params, correction) → gradient`, where
        `correction` is the client's row of the entry `corrections`. The entry `term` is a `LossTerm`, which gets the
        client's row of the entry `arrays`. The entry `step` is a function
        `(LocalStep, device, carried) → (device, carried)` that replaces the optimizer step on `device.params`. The
        entry `carried` holds the initial values that `step` carries from one step to the next. The entry `start` holds
        the stacked parameters from which clients start.
      finish: `(Clients, trained parameters, steps [m]) → (parameters to send, memory)`, called after local training.
      remember: `(server, parameters that it sent, average that it received, number of devices that replied) → server`,
        which updates the server's additional state.
      equal_weights: whether the average gives all devices the same weight.
      extra_numbers: number of scalars that each message contains besides the parameters.
      aggregate: `(Uploads) →` an instance of `Weights`, `Update` or `Parameters`, in place of FedAvg's average.
      report: `(Clients, trained parameters, steps [m]) →` further arrays `[m, …]` that the clients send, uncompressed.
      share: `(params, server) →` further arrays that the server sends to every client, uncompressed.
      personalize: `(params, server, memory) →` the stacked parameters `[N, …]` with which the devices predict; `None`
        if they all use the server's parameters.
      is_frozen: `(name of a parameter) → bool`, true for parameters that are neither trained nor sent.
    """

    init: Callable[[jax.Array, PyTree, Problem], tuple[PyTree, PyTree]] = lambda key, params, problem: ((), ())
    broadcast: Callable[..., PyTree] = lambda params, server: params
    local: Callable[..., dict[str, Any]] = lambda clients: {}
    finish: Callable[..., tuple] = lambda clients, params, steps: (params, clients.memory)
    remember: Callable[..., PyTree] = lambda server, sent, average, answers: server
    equal_weights: bool = False
    extra_numbers: int = 0
    aggregate: Callable[..., Any] | None = None
    report: Callable[..., PyTree] | None = None
    share: Callable[..., PyTree] | None = None
    personalize: Callable[[PyTree, PyTree, PyTree], PyTree] | None = None
    is_frozen: Callable[[str], bool] | None = None


class Hooks(NamedTuple):
    """Caller of a variant's hooks in one round; an invalid result raises an error with the hook's source location."""

    variant: Variant
    key: jax.Array | None = None
    round: jax.Array | None = None

    def call(self, name: str, *arguments: Any, **offered: Any) -> Any:
        """Call the hook `name`; also pass `key`, `round` and the keywords in `offered` if the hook declares them."""
        if (hook := getattr(self.variant, name)) is None:
            return ()
        if self.key is not None:
            offered |= {"key": jax.random.fold_in(self.key, Variant._fields.index(name)), "round": self.round}
        signature = read_signature(hook)
        further = [
            parameter.name
            for number, parameter in enumerate(signature.parameters.values())
            if number >= len(arguments) and parameter.name in offered and parameter.default in (None, parameter.empty)
        ]
        options = {parameter: offered[parameter] for parameter in further}
        try:
            signature.bind(*arguments, **options)
        except TypeError:
            optional = f", and then any of {', '.join(offered)}" if offered else ""
            raise self.refuse(
                name, f"must take {format_count(len(arguments), 'argument')}{optional}, but takes {signature}"
            ) from None
        before = _record_variables(hook)
        result = hook(*arguments, **options)
        changed = [variable for variable, value in _record_variables(hook).items() if before.get(variable) != value]
        if changed and name != "init":
            raise self.refuse(
                name,
                f"changes the Python variable `{changed[0]}`, but JAX calls it only while it compiles; use the "
                "parameter `round`, or the state that the hook init creates",
            )
        return result

    def refuse(self, name: str, text: str) -> InputError:
        """Make the `InputError` for an incorrectly written hook."""
        return InputError(f"{locate_function(getattr(self.variant, name))}: the hook {name} {text}")

    def check_like(self, name: str, content: str, result: PyTree, expected: PyTree) -> PyTree:
        """Check that a hook's `result` has the structure and the shapes of `expected`, and return it.

        `content` names the result in the error message.
        """
        actual = _list_shapes(result)
        required = _list_shapes(expected)
        if len({*map(jax.tree.structure, (result, expected))}) == 1 and actual == required:
            return result
        if not (wrong := [path for path in required if path in actual and actual[path] != required[path]]):
            raise self.refuse(name, f"must return {content} as {_outline(expected)}, but returned {_outline(result)}")
        raise self.refuse(
            name, f"must return {content}{wrong[0]} with the shape {required[wrong[0]]}, got {actual[wrong[0]]}"
        )

    def check_rows(self, name: str, content: str, result: PyTree, count: int) -> PyTree:
        """Check that each array in a hook's `result` has `count` rows, and return `result`.

        `content` names the result in the error message.
        """
        for path, shape in _list_shapes(result).items():
            if shape[:1] != [count]:
                raise self.refuse(
                    name,
                    f"must return {content}{path} with a row for each of {count} devices, got the shape "
                    f"{shape}; ddjax.stacked.replicate_tree(x, {count}) gives each device a copy",
                )
        return result

    def check_pair(self, name: str, content: str, result: Any) -> Any:
        """Check that a hook's `result` is a pair, and return it."""
        if not (isinstance(result, tuple | list) and len(result) == 2):
            raise self.refuse(name, f"must return the pair ({content}), but returned {_outline(result)}")
        return result

    def init(self, key: jax.Array, params: PyTree, problem: Problem, devices: int) -> tuple[PyTree, PyTree]:
        """Create the additional state of the server and of the devices."""
        server, memory = self.check_pair("init", "server, memory", self.call("init", key, params, problem))
        return server, self.check_rows("init", "memory", memory, devices)

    def local(self, clients: Clients) -> dict[str, Any]:
        """Return the options of local training."""
        options = self.call("local", clients)
        if not isinstance(options, dict) or options.keys() - {*_LOCAL_OPTIONS}:
            keys = ", ".join(_LOCAL_OPTIONS[:7])
            raise self.refuse(
                "local", f"must return a dictionary with keys among {keys}, but returned {_outline(options)}"
            )
        if "term" in options and callable(options["term"]):
            raise self.refuse("local", "must wrap the function of its term, as in ddjax.learning.LossTerm(function)")
        for name in options.keys() & {"corrections", "arrays", "carried"}:
            self.check_rows("local", name, options[name], len(clients.examples))
        if "start" in options:
            self.check_like("local", "start", options["start"], clients.received)
        return dict(options)

    def finish(self, clients: Clients, params: PyTree, steps: jax.Array, carried: PyTree) -> tuple[PyTree, ...]:
        """Return the parameters that the clients send, their memory, and their reports."""
        result = self.call("finish", clients, params, steps, carried=carried)
        sent, memory = self.check_pair("finish", "parameters to send, memory", result)
        return (
            self.check_like("finish", "parameters", complete_parameters(sent, params), params),
            self.check_like("finish", "memory", memory, clients.memory),
            self.check_rows(
                "report", "arrays", self.call("report", clients, params, steps, carried=carried), len(steps)
            ),
        )

    def ask_aggregate(self, uploads: Uploads) -> Weights | Update | Parameters:
        """Call the hook `aggregate`, and return its result as one of the three result types."""
        result = with_full_precision(self.call)("aggregate", uploads)
        if not isinstance(result, Weights | Update | Parameters):
            remedy = f"; {_UNFLATTEN}" if hasattr(result, "shape") else ""
            expected = "Weights(…), Update(…) or Parameters(…)"
            raise self.refuse("aggregate", f"must return {expected}, but returned {_outline(result)}{remedy}")
        return result

    def aggregate(self, uploads: Uploads) -> tuple[PyTree, PyTree]:
        """Return the server's new parameters and state."""
        result = self.ask_aggregate(uploads)
        weights = uploads.weights
        model, parameters, server = uploads.model, uploads.parameters, uploads.server
        if result.server is not None:
            server = self.check_like("aggregate", "server", result.server, server)
        if isinstance(result, Weights):
            weights = jnp.where(uploads.answered, self.check_like("aggregate", "weights", result.weights, weights), 0)
            params = weighted_sum(weights / jnp.where(weights.any(), weights.sum(), 1), parameters)
        else:
            content, values = (
                ("update", result.update) if isinstance(result, Update) else ("parameters", result.parameters)
            )
            if hasattr(values, "shape"):
                raise self.refuse("aggregate", f"must return the {content} as {_outline(model)}; {_UNFLATTEN}")
            self.check_like("aggregate", content, complete_parameters(values, model), model)
            params = add(model, values) if isinstance(result, Update) else values
            params = fill_missing(params, weighted_sum(weights, parameters))
        return jax.tree.map(
            lambda new, old: jnp.where(weights.any(), new, old).astype(old.dtype), params, model
        ), server


def complete_parameters(part: PyTree, tree: PyTree) -> PyTree:
    """Replace each `None` in `part` by the leaf of `tree`; return `part` unchanged if their structures differ."""
    outline = jax.tree.structure(part, is_leaf=lambda leaf: leaf is None)
    fits = jax.tree.structure(tree, is_leaf=lambda leaf: leaf is None) in [outline]
    return fill_missing(part, tree) if fits else part


def _list_shapes(tree: PyTree) -> dict[str, list[int]]:
    leaves = jax.tree_util.tree_leaves_with_path(tree)
    return {jax.tree_util.keystr(path): list(getattr(leaf, "shape", ())) for path, leaf in leaves}


def _outline(value: Any) -> str:
    """Describe a value in a few words."""
    if isinstance(value, dict):
        return f"a dictionary with the keys {', '.join(map(str, value))}"
    if hasattr(value, "shape"):
        return f"an array of the shape {list(value.shape)}"
    if isinstance(value, tuple | list):
        return f"a {type(value).__name__} of {len(value)} items"
    return "None" if value is None else f"a {type(value).__name__}"


def _record_variables(hook: Callable) -> dict[str, Any]:
    """Summarize the numbers and containers outside a user's function that it refers to, so that a change shows."""
    if is_eager() or not (
        inspect.isroutine(hook) and is_users_file(getattr(hook, "__code__", _outline.__code__).co_filename)
    ):
        return {}
    try:
        outside = inspect.getclosurevars(hook)
    except ValueError:  # a variable has no value yet
        return {}
    variables = {**outside.globals, **outside.nonlocals, **getattr(getattr(hook, "__self__", None), "__dict__", {})}

    def summarize(value: Any) -> Any:
        if isinstance(value, dict):
            items = list(value.values())
        elif isinstance(value, list | set):
            items = list(value)
        else:
            items = [value]
        return [repr(item) if isinstance(item, int | float | itertools.count) else id(item) for item in items]

    return {name: summarize(value) for name, value in variables.items()}
