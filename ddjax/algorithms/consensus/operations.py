"""The arguments `s` and `net` of a consensus rule, and its initial tables."""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.algorithms.consensus.gathering import SentArray
from ddjax.algorithms.consensus.rule import DATA, ConsensusRule, call_with_parameters
from ddjax.backend import unstable
from ddjax.backend.mistakes import locate_function
from ddjax.errors import InputError
from ddjax.stacked import expand_like
from ddjax.types import Problem, working_dtype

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
        self._arrays: list[SentArray] = []
        self._targets: Any = None
        self._weights: Any = None

    def predict(self, logits: bool = False) -> jax.Array:
        """Compute the devices' current soft decisions `[N, b, K]` on the round's examples.

        Args:
          logits: whether to return the models' outputs instead, before the temperature and the softmax.
        """
        self._record("predict")
        return self._predict(logits)

    def train(self, targets: jax.Array, mask: Any = None) -> jax.Array:
        """Take the local steps of the round; a rule calls this exactly once.

        Args:
          targets: `[N, b, K]` distillation targets. In classification, they are clipped to [0, 1].
          mask: `[b, 1]` or `[N, b, 1]` Booleans, or weights between 0 and 1. A device's distillation loss is the
            weighted sum over the examples, divided by the sum of the weights or by 1, whichever is larger. A target
            with the weight 0 does not matter, even if it is NaN.

        Returns:
          The soft decisions `[N, b, K]` from the forward pass of the last step.
        """
        self._record("train")
        self._targets = _broadcast(self._rule, "the targets", targets, self._shape).astype(working_dtype())
        is_constant = isinstance(mask, np.ndarray) and mask.shape == (self._shape[1], 1)
        if mask is not None and not (is_constant and (mask == 1).all()):  # such as `s.seen` with a uniform start
            weights = _broadcast(self._rule, "the mask", mask, (*self._shape[:2], 1))
            self._targets = jnp.where(weights == 0, 1 / self._shape[-1], self._targets)
            self._weights = weights[..., 0].astype(working_dtype())
        return self._train(self._targets, self._weights)

    def mix(self, *arrays: jax.Array, when: Any = None) -> Any:
        """Combine each array `[N, b, …]` over the devices with the run's mixer, and count the bytes.

        Args:
          *arrays: what the devices send. Each array is compressed and aggregated on its own, over the same links.
          when: `[]` bool, whether the devices send in this round. If not, the arrays come back unchanged.

        Returns:
          The mixed array, or a tuple of them if there are several.
        """
        self._record("mix")
        messages = self._flatten_rows("mix", arrays)
        if np.shape(when):
            raise _make_error(self._rule, f"`when` must be one Boolean for all devices, got {_describe(when)}")
        results = []
        for array, message in zip(arrays, messages, strict=True):
            self._arrays.append(SentArray(message.shape[-1]))
            results.append(self._mix(message, when).reshape(array.shape))
        return results[0] if len(results) == 1 else tuple(results)

    def gather(self, x: jax.Array, send: Any = None) -> tuple[jax.Array, jax.Array]:
        """Send an array `[N, b, …]`, count the bytes, and return the single messages in place of their mean.

        Args:
          x: what the devices send. Receivers get what the run's compressor makes of it.
          send: Booleans that mark the rows to send; only these cost bytes. All devices know a mask `[b, 1]`. A mask
            `[N, b, 1]` is each device's own choice, and adds one bit per example to a message.

        Returns:
          The values `[N, d, b, …]` that each device has, its own first, and their weights `[N, d, b, 1]` in the mixing
          matrix. `d` exceeds the largest number of neighbours. A row that was not sent or did not arrive has the value
          0 and the weight 0. At a server, the shapes are `[1, N, b, …]` and `[1, N, b, 1]`, and each device pays for an
          uncompressed answer of the size of `x`, without the rows that nobody sent.
        """
        self._record("gather")
        (message,) = self._flatten_rows("gather", [x])
        array = SentArray(message.shape[-1], is_gathered=True)
        if send is not None:
            is_own = np.ndim(send) == 3 and len(send) > 1
            array = dataclasses.replace(array, rows="own" if is_own else "shared")
            send = _broadcast(self._rule, "`send`", send, (*self._shape[:2], 1))
            if send.dtype != bool:
                raise _make_error(self._rule, f"`send` must hold Booleans, got {send.dtype}")
        self._arrays.append(array)
        values, weights = self._gather(message, send)
        return values.reshape(*values.shape[:2], *x.shape[1:]), weights

    def key(self) -> jax.Array:
        """Return a new random key."""
        self._record("key")
        return jax.random.fold_in(self._key, self._calls.count("key"))

    def _record(self, operation: str) -> None:
        if _identify_trace() != self._trace:
            problem = f"net.{operation} does not work within a JAX transformation, such as lax.cond or vmap"
            raise _make_error(self._rule, f"{problem}; use the arguments `when`, `send` and `mask`, or a Python loop")
        self._calls.append(operation)

    def _flatten_rows(self, operation: str, arrays: Sequence[jax.Array]) -> list[jax.Array]:
        """Return the arrays `[N, b, …]` that an operation sends as messages `[N, b, w]`."""
        rows = self._shape[:2]
        if not arrays or any(getattr(array, "shape", ())[:2] != rows for array in arrays):
            got = ", ".join(map(_describe, arrays)) or "nothing"
            raise _make_error(self._rule, f"net.{operation} takes arrays whose shapes begin with {[*rows]}, got {got}")
        return [jnp.asarray(array, working_dtype()).reshape(*rows, -1) for array in arrays]

    def _predict(self, logits: bool) -> jax.Array:
        raise NotImplementedError

    def _train(self, targets: jax.Array, weights: jax.Array | None) -> jax.Array:
        raise NotImplementedError

    def _mix(self, message: jax.Array, when: jax.Array | None) -> jax.Array:
        raise NotImplementedError

    def _gather(self, message: jax.Array, send: jax.Array | None) -> tuple[jax.Array, jax.Array]:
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


@dataclasses.dataclass(frozen=True, kw_only=True)
class _DeviceData:
    """The argument `data` of a rule's function `state`; `ddjax.consensus_rule` documents it."""

    x: jax.Array
    y: jax.Array
    mask: jax.Array
    reference: jax.Array


def _collect_data(rule: ConsensusRule, problem: Problem) -> _DeviceData:
    if problem.protection is not None:
        raise _make_error(
            rule, "its tables depend on private data, which voids differential privacy; leave out --epsilon"
        )
    rows = problem.private_indices
    mask = jnp.arange(rows.shape[1]) < problem.private_counts[:, None]

    def stack(pooled: jax.Array) -> jax.Array:
        examples = pooled[rows.ravel()]
        return jnp.where(expand_like(mask.ravel(), examples), examples, 0).reshape(*rows.shape, *examples.shape[1:])

    return _DeviceData(x=stack(problem.x), y=stack(problem.y), mask=mask, reference=problem.reference[:])


def init_tables(rule: ConsensusRule, parameters: Mapping[str, Any], uniform: jax.Array, problem: Problem) -> Tables:
    """Return the tables `[N, R, …]` of a rule before the first round, given uniform soft decisions `[N, R, K]`."""
    if isinstance(rule.state, str):
        values = dict.fromkeys(rule.state.replace(",", " ").split(), 0.0)
    else:
        data = {DATA: _collect_data(rule, problem)} if rule.reads_data else {}
        values = call_with_parameters(rule.state, {**parameters, **data}, uniform)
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
