"""The arguments `s` and `net` of a consensus rule, and a dry run that shows what a rule does with them."""

import dataclasses
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.algorithms.consensus.rule import ConsensusRule, call_with_parameters
from ddjax.backend import unstable
from ddjax.backend.eager import infer_shapes
from ddjax.backend.mistakes import locate_function, restore_rank_promotion
from ddjax.errors import InputError
from ddjax.types import working_dtype

Tables = dict[str, jax.Array]


class ConsensusOperations:
    """The argument `net` of a consensus rule, for `N` devices, `b` reference examples per round, and `K` outputs.

    Attributes:
      known: `[N, b, 1]` bool, the examples that each device holds; `[1, 1, 1]` if all devices hold all examples.
    """

    def __init__(self, rule: ConsensusRule, shape: tuple[int, ...], key: jax.Array):
        self.known = jnp.ones((1, 1, 1), bool)
        self._rule = rule
        self._shape = shape
        self._key = key
        self._trace = _identify_trace()
        self._calls: list[str] = []
        self._targets: Any = None

    def predict(self) -> jax.Array:
        """Compute the devices' current soft decisions `[N, b, K]` on the round's examples."""
        self._record("predict")
        return self._predict()

    def train(self, targets: jax.Array, mask: Any = None) -> jax.Array:
        """Take the local steps of the round; a rule calls this exactly once.

        Args:
          targets: `[N, b, K]` distillation targets. In classification, they are clipped to [0, 1].
          mask: `[b, 1]` or `[N, b, 1]` Booleans, or weights between 0 and 1. A device's distillation loss is the
            weighted sum over the examples, divided by the sum of the weights or by 1, whichever is larger.

        Returns:
          The soft decisions `[N, b, K]` from the forward pass of the last step.
        """
        self._record("train")
        self._targets = _broadcast(self._rule, "the targets", targets, self._shape).astype(working_dtype())
        is_constant = isinstance(mask, np.ndarray) and mask.shape == (self._shape[1], 1)
        if mask is None or (is_constant and (mask == 1).all()):  # such as `s.seen` with a uniform start
            return self._train(self._targets, None)
        weights = _broadcast(self._rule, "the mask", mask, (*self._shape[:2], 1))
        return self._train(self._targets, weights[..., 0].astype(working_dtype()))

    def mix(self, *arrays: jax.Array, when: Any = None) -> Any:
        """Combine each array `[N, b, …]` over the devices with the run's mixer, and count the bytes.

        Args:
          *arrays: what the devices send. Each array is compressed and aggregated on its own, over the same links.
          when: `[]` bool, whether the devices send in this round. If not, the arrays come back unchanged.

        Returns:
          The mixed array, or a tuple of them if there are several.
        """
        self._record("mix")
        rows = self._shape[:2]
        if not arrays or any(getattr(array, "shape", ())[:2] != rows for array in arrays):
            got = ", ".join(map(_describe, arrays)) or "nothing"
            raise _make_error(self._rule, f"net.mix takes arrays whose shapes begin with {[*rows]}, got {got}")
        if np.shape(when):
            raise _make_error(self._rule, f"`when` must be one Boolean for all devices, got {_describe(when)}")
        results = []
        for array in arrays:
            message = jnp.asarray(array, working_dtype()).reshape(*rows, -1)
            results.append(self._mix(message, when).reshape(array.shape))
        return results[0] if len(results) == 1 else tuple(results)

    def key(self) -> jax.Array:
        """Return a new random key."""
        self._record("key")
        return jax.random.fold_in(self._key, self._calls.count("key"))

    def _record(self, operation: str) -> None:
        if _identify_trace() != self._trace:
            problem = f"net.{operation} does not work within a JAX transformation, such as lax.cond or vmap"
            raise _make_error(self._rule, f"{problem}; use the arguments `when` and `mask`, or a Python loop")
        self._calls.append(operation)

    def _predict(self) -> jax.Array:
        raise NotImplementedError

    def _train(self, targets: jax.Array, weights: jax.Array | None) -> jax.Array:
        raise NotImplementedError

    def _mix(self, message: jax.Array, when: jax.Array | None) -> jax.Array:
        raise NotImplementedError

    def _apply(self, parameters: Mapping[str, Any], rows: Tables, round: jax.Array, seen: Any) -> Tables:
        """Call the rule on the round's `rows` of its tables, and return the rows that it changes."""
        rule = self._rule
        s = _Variables(rule, rows | {"round": round, "seen": seen}, self._calls)
        changes = call_with_parameters(rule.function, parameters, s, self)
        if (count := self._calls.count("train")) != 1:
            raise _make_error(rule, f"a rule must call net.train once, not {count} times")
        if changes is None and not rows:
            return {}
        if not (isinstance(changes, Mapping) and changes.keys() <= rows.keys()):
            expected = ", ".join(f"{name}=…" for name in rows)
            got = f"the keys {[*changes]}" if isinstance(changes, Mapping) else _describe(changes)
            raise _make_error(rule, f"return dict({expected}) for the tables that `state` declares; got {got}")
        new_rows = {}
        for name, value in changes.items():
            array = _broadcast(rule, f"the new {name}", value, rows[name].shape)
            if not np.can_cast(array.dtype, rows[name].dtype, "same_kind"):
                raise _make_error(rule, f"{name} starts as {rows[name].dtype}, so it cannot hold {array.dtype}")
            new_rows[name] = array.astype(rows[name].dtype)
        return new_rows


class _Variables:
    """The argument `s` of a rule, which appends to `reads` each name that the rule reads."""

    def __init__(self, rule: ConsensusRule, values: Mapping[str, Any], reads: list[str]):
        vars(self).update(_rule=rule, _values=values, _reads=reads)

    def __getattr__(self, name: str) -> Any:
        if name not in self._values:
            raise AttributeError(f"s has only {', '.join(self._values)}; declare a table {name} in `state`")
        self._reads.append(f"s.{name}")
        return self._values[name]

    def __setattr__(self, name: str, value: Any) -> None:
        raise _make_error(self._rule, f"s cannot be changed; return dict({name}=…)")


class _DryRun(ConsensusOperations):
    """Operations of devices that keep their soft `decisions`, and whose messages go through the function `mix`."""

    def __init__(self, rule: ConsensusRule, decisions: jax.Array, mix: Callable[[jax.Array], jax.Array]):
        super().__init__(rule, decisions.shape, jax.random.key(0))
        self._decisions = decisions
        self._combine = mix

    def _predict(self) -> jax.Array:
        return self._decisions

    def _train(self, targets: jax.Array, weights: jax.Array | None) -> jax.Array:
        return self._decisions

    def _mix(self, message: jax.Array, when: jax.Array | None) -> jax.Array:
        mixed = self._combine(message)
        return mixed if when is None else jnp.where(when, mixed, message)


@dataclasses.dataclass(frozen=True, kw_only=True)
class RuleOutline:
    """What a consensus rule does in a round.

    Attributes:
      widths: for each array that it sends, the number of values per device and example.
      predictions: number of calls of `net.predict`.
      mixes_first: whether it sends before the local steps.
      predicts_first: whether it computes soft decisions before the local steps.
      reads_seen: whether it reads `s.seen`.
    """

    widths: tuple[int, ...]
    predictions: int
    mixes_first: bool
    predicts_first: bool
    reads_seen: bool


def outline_rule(rule: ConsensusRule, parameters: Mapping[str, Any], shape: tuple[int, ...], count: int) -> RuleOutline:
    """Trace a rule on `count` rows of tables of the `shape` `[N, R, K]`; raise `InputError` for a mistake in it."""
    widths: list[int] = []
    calls: list[str] = []

    def note_width(message: jax.Array) -> jax.Array:
        widths.append(message.shape[-1])
        return message

    def run() -> None:
        uniform = jnp.ones(shape) / shape[-1]
        rows = {name: table[:, :count] for name, table in init_tables(rule, parameters, uniform).items()}
        net = _DryRun(rule, uniform[:, :count], note_width)
        net._apply(parameters, rows, jnp.zeros((), jnp.int32), jnp.zeros((count, 1), bool))
        calls.extend(net._calls)

    with restore_rank_promotion(rule.function):
        infer_shapes(run)
    first = calls[: calls.index("train")]
    return RuleOutline(
        widths=tuple(widths),
        predictions=calls.count("predict"),
        mixes_first="mix" in first,
        predicts_first="predict" in first,
        reads_seen="s.seen" in calls,
    )


def compute_targets(
    rule: ConsensusRule, parameters: Mapping[str, Any], state: Any, decisions: jax.Array, mix: Callable
) -> jax.Array:
    """Return the targets `[N, R, K]` of a round that draws all examples, given the soft `decisions` on them."""
    net = _DryRun(rule, decisions, mix)
    net._apply(parameters, state.tables, state.round, state.mark_seen(slice(None), decisions.shape[1]))
    return net._targets


def init_tables(rule: ConsensusRule, parameters: Mapping[str, Any], uniform: jax.Array) -> Tables:
    """Return the tables `[N, R, …]` of a rule before the first round, given uniform soft decisions `[N, R, K]`."""
    if isinstance(rule.state, str):
        values = dict.fromkeys(rule.state.replace(",", " ").split(), 0.0)
    else:
        values = call_with_parameters(rule.state, parameters, uniform)
    if not isinstance(values, Mapping) or values.keys() & {"round", "seen"}:
        raise _make_error(rule, "`state` must give a dictionary of tables, none of which is named round or seen")
    tables = {}
    for name, value in values.items():
        array = jnp.full_like(uniform, value) if isinstance(value, int | float) else value
        if getattr(array, "shape", ())[:2] != uniform.shape[:2]:
            rows = [*uniform.shape[:2]]
            raise _make_error(rule, f"the shape of the table {name} must begin with {rows}, got {_describe(value)}")
        # Each table needs a buffer of its own, because all are donated.
        tables[name] = jnp.array(array, jax.dtypes.canonicalize_dtype(array.dtype))
    return tables


def _identify_trace() -> Any:
    """Return what tells apart JAX's nested transformations; `None` if this version of JAX does not say."""
    get_state = unstable.get_opaque_trace_state.find()
    return get_state() if get_state else None


def _broadcast(rule: ConsensusRule, content: str, value: Any, shape: tuple[int, ...]) -> jax.Array:
    try:
        return jnp.broadcast_to(value, shape)
    except (TypeError, ValueError):
        raise _make_error(rule, f"{content} must fit the shape {[*shape]}, got {_describe(value)}") from None


def _describe(value: Any) -> str:
    if value is None:
        return "None"
    return str([*value.shape]) if hasattr(value, "shape") else f"a {type(value).__name__}"


def _make_error(rule: ConsensusRule, text: str) -> InputError:
    return InputError(f"consensus {rule.name} ({locate_function(rule.function)}): {text}")
