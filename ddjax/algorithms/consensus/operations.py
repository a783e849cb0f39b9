"""The arguments `s` and `net` of a consensus rule, and its initial tables.

The `mask` of a rule weighs the loss, but does not change batch statistics. In the first round, the paper's rule masks
all examples, and BatchNorm would have none left.
"""

import dataclasses
import numbers
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.algorithms.consensus.gathering import SentArray
from ddjax.algorithms.consensus.rule import DATA, ConsensusRule, call_with_parameters
from ddjax.algorithms.ledger import TraceGuard
from ddjax.algorithms.variables import Variables, check_changes
from ddjax.backend.mistakes import locate_function
from ddjax.errors import InputError
from ddjax.stacked import expand_like
from ddjax.types import Problem, working_dtype

Tables = dict[str, jax.Array]


class _Lesson(NamedTuple):
    """The arguments of `net.train` or `net.distill`: targets `[N, b, K]`, and weights `[N, b]` or `None`."""

    targets: jax.Array
    weights: jax.Array | None
    loss: Callable | None = None
    epochs: int = 0  # 0 stands for the local steps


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
        self._guard = TraceGuard("the argument `mask`, or a Python loop")
        self._calls: list[str] = []
        self._arrays: list[SentArray] = []
        self._lessons: list[_Lesson] = []
        self._reads_seen = False

    def predict(self, logits: bool = False) -> jax.Array:
        """Compute the devices' current soft decisions `[N, b, K]` on the round's examples.

        Args:
          logits: whether to return the models' outputs instead, before the temperature and the softmax.
        """
        self._record("predict_logits" if logits else "predict")
        return self._predict(logits)

    def train(self, targets: jax.Array | None = None, mask: Any = None) -> Any:
        """Take the local steps of the round; a rule calls this exactly once.

        Args:
          targets: `[N, b, K]` distillation targets. In classification, they are clipped to [0, 1]. Without targets,
            the steps use only private examples.
          mask: `[b, 1]` or `[N, b, 1]` Booleans, or weights between 0 and 1. A device's distillation loss is the
            weighted sum over the examples, divided by the sum of the weights or by 1, whichever is larger. A target
            with the weight 0 does not matter, even if it is NaN.

        Returns:
          The soft decisions `[N, b, K]` from the forward pass of the last step; `None` without targets.
        """
        if targets is None:
            if mask is not None:
                raise _make_error(self._rule, "net.train takes a mask only together with targets")
            self._record("train_privately")
            return self._train_privately()
        self._record("train")
        self._lessons.append(self._make_lesson(targets, mask))
        return self._train(self._lessons[-1])

    def distill(self, targets: jax.Array, loss: Callable | None = None, epochs: int = 1, mask: Any = None) -> None:
        """Train on the round's examples alone, in minibatches of the run's `batch_size`, as FedMD and DS-FL do.

        Args:
          targets: `[N, b, K]` targets of the loss.
          loss: `(logits [B, K], targets [B, K]) → [B]`, the loss of each example. The default is the cross-entropy at
            temperature 1, with the targets clipped to [0, 1]. In regression, it is the squared error.
          epochs: number of passes over the examples.
          mask: as in `train`. A device whose weights are all 0, or which misses the server, takes no step.
        """
        self._record("distill")
        if not (isinstance(epochs, numbers.Integral) and epochs > 0):
            raise _make_error(self._rule, f"epochs must be a positive Python integer, got {epochs!r:.40}")
        lesson = self._make_lesson(targets, mask)._replace(loss=loss, epochs=int(epochs))
        rows = lesson.targets[0]
        if loss and np.shape(losses := jax.eval_shape(loss, rows, rows)) != rows.shape[:1]:
            problem = f"the loss must give one number per example, {[len(rows)]}, got {_describe(losses)}"
            raise _make_error(self._rule, f"{problem}; reduce only the last axis")
        self._lessons.append(lesson)
        self._distill(lesson)

    def mix(self, x: jax.Array, *arrays: jax.Array, mask: Any = None) -> Any:
        """Combine each array `[N, b, …]` over the devices with the run's mixer, and count the bytes.

        Args:
          x: what the devices send. Integers and Booleans are sent exactly, with the bits of their type, unless the
            mixer sends sums of them.
          *arrays: further arrays, each of which is compressed and aggregated on its own, over the same links.
          mask: `[]` bool, whether the devices send in this round. If not, the arrays come back unchanged.

        Returns:
          The mixed array, or a tuple of them if there are several.
        """
        self._record("mix")
        arrays = x, *arrays
        messages = self._flatten_rows("mix", arrays)
        if np.shape(mask):
            raise _make_error(self._rule, f"the mask must be one Boolean for all devices, got {_describe(mask)}")
        results = []
        for array, message in zip(arrays, messages, strict=True):
            self._arrays.append(SentArray(message.shape[-1], message.dtype.name))
            results.append(self._mix(message.astype(working_dtype()), mask).reshape(array.shape))
        return results[0] if len(results) == 1 else tuple(results)

    def gather(self, x: jax.Array, mask: Any = None) -> tuple[jax.Array, jax.Array]:
        """Send an array `[N, b, …]`, count the bytes, and return the single messages in place of their mean.

        Args:
          x: what the devices send. Receivers get what the run's compressor makes of it. Integers and Booleans
            arrive exactly, and cost the bits of their type; integers arrive with at least 32 bits.
          mask: Booleans that mark the rows to send; only these cost bytes. All devices know a mask `[b, 1]`. A mask
            `[N, b, 1]` is each device's own choice, and adds one bit per example to a message. As in a protocol,
            these masks may also be `[1, b]` and `[N, b]`.

        Returns:
          The values `[N, d, b, …]` that each device has, its own first, and their weights `[N, d, b, 1]` in the mixing
          matrix. `d` exceeds the largest number of neighbours. A row that was not sent or did not arrive has the value
          0 and the weight 0. At a server, the shapes are `[1, N, b, …]` and `[1, N, b, 1]`. Unless the rule calls
          `answer`, each device then pays for as many floats as `x` has, without the rows that nobody sent.
        """
        self._record("gather")
        (message,) = self._flatten_rows("gather", [x])
        send = self._add_last_axis(mask)
        is_own = np.ndim(send) == 3 and len(send) > 1
        values, weights = self._gather(*self._note_rows(message, send, is_own))
        return _promote_short_dtype(values).reshape(*values.shape[:2], *x.shape[1:]), weights

    def answer(self, x: jax.Array, mask: Any = None) -> jax.Array:
        """Send the server's answer to `gather`, count the bytes, and return what the devices receive, `[N, b, …]`.

        Args:
          x: `[1, b, …]` for all devices, or `[N, b, …]`. It is compressed like the server's answer in `mix`, and whole
            numbers are sent as in `gather`.
          mask: as in `gather`, but the mask of a server may also be `[1, b, 1]`, and then costs its bits, too. The
            other rows are 0, as are all rows of a device that misses the answer.
        """
        self._record("answer")
        devices, count, _ = self._shape
        if np.shape(x)[:2] not in ((1, count), (devices, count)):
            shapes = f"[1, {count}] or [{devices}, {count}]"
            raise _make_error(self._rule, f"the shape of an answer must begin with {shapes}, got {_describe(x)}")
        x = jnp.broadcast_to(x, (devices, *x.shape[1:]))
        (message,) = self._flatten_rows("answer", [x])
        send = self._add_last_axis(mask)
        received = self._answer(*self._note_rows(message, send, np.ndim(send) == 3, is_answer=True))
        return _promote_short_dtype(received).reshape(x.shape)

    def key(self) -> jax.Array:
        """Return a new random key."""
        self._record("key")
        return jax.random.fold_in(self._key, self._calls.count("key"))

    def _record(self, operation: str) -> None:
        self._guard.check()
        self._calls.append(operation)

    def _make_lesson(self, targets: Any, mask: Any) -> _Lesson:
        targets = _broadcast(self._rule, "the targets", targets, self._shape).astype(working_dtype())
        is_constant = isinstance(mask, np.ndarray) and mask.shape == (self._shape[1], 1)
        if mask is None or (is_constant and (mask == 1).all()):  # such as `s.seen` with a uniform start
            return _Lesson(targets, None)
        weights = _broadcast(self._rule, "the mask", self._add_last_axis(mask), (*self._shape[:2], 1))
        targets = jnp.where(weights == 0, 1 / self._shape[-1], targets)
        return _Lesson(targets, weights[..., 0].astype(working_dtype()))

    def _add_last_axis(self, mask: Any) -> Any:
        """Return a mask of rows `[N, b]` or `[1, b]` with a last axis, and any other mask as it is."""
        devices, count, _ = self._shape
        return mask[..., None] if np.shape(mask) in ((devices, count), (1, count)) else mask

    def _note_rows(self, message: jax.Array, send: Any, is_own: bool, is_answer: bool = False) -> tuple[jax.Array, Any]:
        """Record a message of `gather` or `answer`, and return it with its mask `[N, b, 1]`, if it has one."""
        array = SentArray(message.shape[-1], message.dtype.name, is_gathered=True, is_answer=is_answer)
        if send is not None:
            array = dataclasses.replace(array, rows="own" if is_own else "shared")
            send = _broadcast(self._rule, "the mask", send, (*self._shape[:2], 1))
            if send.dtype != bool:
                raise _make_error(self._rule, f"the mask must hold Booleans, got {send.dtype}")
        self._arrays.append(array)
        return message, send

    def _flatten_rows(self, operation: str, arrays: Sequence[jax.Array]) -> list[jax.Array]:
        """Return the arrays `[N, b, …]` that an operation sends as messages `[N, b, w]`."""
        rows = self._shape[:2]
        if any(getattr(array, "shape", ())[:2] != rows for array in arrays):
            got = ", ".join(map(_describe, arrays))
            raise _make_error(self._rule, f"net.{operation} takes arrays whose shapes begin with {[*rows]}, got {got}")
        return [jnp.asarray(array).reshape(*rows, -1) for array in arrays]

    def _predict(self, logits: bool) -> jax.Array:
        raise NotImplementedError

    def _train(self, lesson: _Lesson) -> jax.Array:
        raise NotImplementedError

    def _train_privately(self) -> None:
        """Change the models, if there are any."""

    def _distill(self, lesson: _Lesson) -> None:
        """Change the models, if there are any."""

    def _answer(self, message: jax.Array, send: jax.Array | None) -> jax.Array:
        raise NotImplementedError

    def _mix(self, message: jax.Array, when: jax.Array | None) -> jax.Array:
        raise NotImplementedError

    def _gather(self, message: jax.Array, send: jax.Array | None) -> tuple[jax.Array, jax.Array]:
        raise NotImplementedError

    def _apply(self, parameters: Mapping[str, Any], rows: Tables, round: jax.Array, seen: Any) -> Tables:
        """Call the rule on the round's `rows` of its tables, and return the rows that it changes."""
        s = Variables(rows | {"round": round, "seen": seen})
        return self._accept_changes(self._rule.bind(parameters)(s, self), s, rows)

    def _accept_changes(self, changes: Any, s: Variables, rows: Tables) -> Tables:
        """Check what a call of the rule with the state `s` has done, and return the `rows` that it changes."""
        rule = self._rule
        if (count := self._calls.count("train") + self._calls.count("train_privately")) != 1:
            raise _make_error(rule, f"a rule must call net.train once, not {count} times")
        self._reads_seen = "seen" in s._read_names
        if changes is None and rows:
            raise _make_error(
                rule, f"return dict({', '.join(f'{name}=…' for name in rows)}) for the tables that change"
            )
        new_rows = {}
        for name, value in check_changes(changes, s, rows, partial(_make_error, rule)).items():
            array = _broadcast(rule, f"the new {name}", value, rows[name].shape)
            if not np.can_cast(array.dtype, rows[name].dtype, "same_kind"):
                raise _make_error(rule, f"{name} starts as {rows[name].dtype}, so it cannot hold {array.dtype}")
            new_rows[name] = array.astype(rows[name].dtype)
        return new_rows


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


def _promote_short_dtype(x: jax.Array) -> jax.Array:
    """Convert short numbers, whose differences and products would overflow silently."""
    if jnp.issubdtype(x.dtype, jnp.floating):
        return x.astype(working_dtype())
    return x.astype(jnp.int32) if jnp.issubdtype(x.dtype, jnp.integer) and x.dtype.itemsize < 4 else x


def _broadcast(rule: ConsensusRule, content: str, value: Any, shape: tuple[int, ...]) -> jax.Array:
    try:
        return jnp.broadcast_to(value, shape)
    except TypeError, ValueError:
        raise _make_error(rule, f"{content} must fit the shape {[*shape]}, got {_describe(value)}") from None


def _describe(value: Any) -> str:
    if value is None:
        return "None"
    return str([*value.shape]) if hasattr(value, "shape") else f"a {type(value).__name__}"


def _make_error(rule: ConsensusRule, text: str) -> InputError:
    return InputError(f"consensus {rule.name} ({locate_function(rule.function)}): {text}")
