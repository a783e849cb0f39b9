"""A numeric trial that decides where the trace of a dry run has lost track of the owners.

It evaluates that same trace with random constants for all messages, changes the private values of half of the devices,
and looks whether anything changes for the other half. The halves follow the bits of the devices' numbers, so that any
two devices are separated in some attempt. Likewise, it changes the rows that a mask has not sent.
"""

import collections
import contextlib
import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.algorithms.messages.dataflow import STAND_IN, Graph, Mark, count_rows
from ddjax.algorithms.messages.owners import Owners
from ddjax.backend import unstable
from ddjax.backend.mistakes import locate_equation
from ddjax.backend.unstable import JaxprEqn, Var

_FEWEST_ATTEMPTS = 6
_ROUNDS = 3  # of an attempt, if the arrays depend on earlier rounds
_LARGEST_COUNTER = 1000
_LARGE_CHANGE = 1e4  # which exceeds thresholds
_TOLERANCE = 1e-5  # relative to the largest entry of a row; on a GPU, the order of a sum may vary

Values = dict[Var, Any]


@contextlib.contextmanager
def _evaluate_at_once() -> Iterator[None]:
    """Compute values even if the caller is tracing or debugging."""
    with unstable.eval_context(), jax.disable_jit(False), jax.debug_nans(False):
        yield


class Trial:
    """Evaluations of the `watched` arrays of a `graph`, in which the `frozen` arrays are random constants.

    `owners` is what the trace has found, and `devices` is their number.
    """

    def __init__(
        self, graph: Graph, owners: Mapping[Var, Owners | None], devices: int, watched: list[Var], frozen: list[Var]
    ):
        self._graph = graph
        self._owners = owners
        self._devices = devices
        self._program = unstable.open_program(graph.traced)
        self._constants = dict(zip(self._program.constvars, unstable.list_constants(graph.traced), strict=True))
        needed = graph.find_ancestors(watched)
        self._equations = [equation for equation in graph.equations if needed.intersection(equation.outvars)]
        self._loops = [(result, x) for result, x in graph.list_loops() if x in needed]
        self._holders = {x: first + np.arange(count_rows(x)) for x, _, first, _ in graph.roles["local"]}
        self._holders |= {x: np.arange(count_rows(x)) % devices for x in graph.find_arrays("examples")}
        traced_constants = [x for x, value in self._constants.items() if unstable.is_tracer(value)]
        replaced = [equation.outvars[0] for equation in self._equations if self._is_replaced(equation)]
        drawn = *self._program.invars, *traced_constants, *replaced, *frozen
        self._drawn = [x for x in dict.fromkeys(drawn) if x in needed]
        self._run = self._compile(watched)

    @_evaluate_at_once()
    def find_leak(self, marks: Sequence[Mark]) -> JaxprEqn | None:
        """Return the equation through which a device's values reach another's rows of the `marks`, or `None`."""
        for attempt in range(max(_FEWEST_ATTEMPTS, self._count_bits())):
            half = self._choose_half(attempt)
            for changes, mark in itertools.product(self._compare(self._run, attempt), marks):
                rows = half[mark.first :][: count_rows(mark.array)]
                by_half, by_rest = (changed.reshape(len(rows), -1).any(1) for changed in changes[mark.array])
                if (by_half & ~rows).any() or (by_rest & rows).any():
                    return self._find_culprit(mark, attempt)
        return None

    @_evaluate_at_once()
    def find_use_of_unsent(self, messages: Sequence[tuple[Mark, Var]], results: Sequence[Var]) -> Var | None:
        """Return the first of the `results` that follows rows outside the masks of the `messages`, or `None`."""
        for attempt in range(_FEWEST_ATTEMPTS):
            generator = np.random.default_rng(attempt)
            plain = {x: _draw(x, generator, attempt) for x in self._drawn}
            before = self._run(plain, {})
            is_sent: Values = collections.defaultdict(bool)
            for mark, mask in messages:
                is_sent[mark.array] |= _spread_mask(np.asarray(before[mask]), mark, self._devices)
            changed = {x: np.where(is_sent[x], plain[x], _draw(x, generator, attempt)) for x in is_sent if x in plain}
            after = self._run(plain | changed, {})
            for x in (x for x in results if _mark_changes(before[x], after[x]).any()):
                return x
        return None

    def _find_culprit(self, mark: Mark, attempt: int) -> JaxprEqn:
        """Return the user's first equation with an entry that both halves change, or else where the trace got lost."""
        way = self._graph.find_ancestors([mark.array])
        lost = {x: equation for equation in self._equations for x in equation.outvars if x in way and self._is_lost(x)}
        changes = [*self._compare(self._compile([*lost]), attempt)][-1]
        mixing = [equation for x, equation in lost.items() if np.logical_and(*changes[x]).any()]
        return next(filter(locate_equation, [*mixing, *lost.values()]), mark.equation)

    def _is_lost(self, x: Var) -> bool:
        owners = self._owners.get(x)
        return bool(owners and owners.is_undecided)

    def _is_replaced(self, equation: JaxprEqn) -> bool:
        """Return whether the result is a message, a seed, or a public condition such as `round % 100 == 99`."""
        name = equation.primitive.name
        if name == "random_seed" or (name == "name" and equation.params["name"] == STAND_IN):
            return True
        result: Any = equation.outvars[0]
        wraps_index = name == "lt" and np.array_equal(getattr(equation.invars[1], "val", 1), 0)
        return not (result.aval.shape or wraps_index or self._owners.get(result)) and result.aval.dtype == bool

    def _count_bits(self) -> int:
        return (self._devices - 1).bit_length()

    def _choose_half(self, attempt: int) -> np.ndarray:
        return (np.arange(self._devices) >> attempt % self._count_bits()) % 2 == 1

    def _compile(self, watched: list[Var]) -> Callable[[Values, Values], Values]:
        """Return `(drawn values, values of the last round) → values` of the `watched` arrays and of the next round."""
        results = [*watched, *(result for result, _ in self._loops)]

        @jax.jit
        def evaluate(drawn: list[Any], earlier: list[Any], is_first: jax.Array) -> list[Any]:
            replaced = dict(zip(self._drawn, drawn, strict=True))
            fed = {x: value for (_, x), value in zip(self._loops, earlier, strict=True)}
            values = self._constants | replaced
            for equation in self._equations:
                if not replaced.keys() >= {*equation.outvars}:
                    computed = unstable.evaluate_equation(self._program, equation, values)
                    values |= {x: replaced.get(x, value) for x, value in zip(equation.outvars, computed, strict=True)}
                for x in fed.keys() & {*equation.outvars}:
                    values[x] = _feed_back(values[x], fed[x], is_first)
            return [values[x] for x in results]

        def run(drawn: Values, last: Values) -> Values:
            generator = np.random.default_rng(0)
            earlier = [last[result] if last else _draw(result, generator, 0) for result, _ in self._loops]
            return dict(zip(results, evaluate([*map(drawn.get, self._drawn)], earlier, not last), strict=True))

        return run

    def _compare(self, run: Callable[[Values, Values], Values], attempt: int) -> Iterator[dict[Var, list[np.ndarray]]]:
        """Yield for each round which entries of the arrays follow a change of one half, and of the other half."""
        generator = np.random.default_rng(attempt)
        half = self._choose_half(attempt)
        plain = {x: _draw(x, generator, attempt) for x in self._drawn}
        plain |= {x: self._deal_examples(x) for x in self._graph.find_arrays("indices")}
        private = [x for x in self._drawn if x in self._holders and isinstance(plain[x], np.ndarray)]
        scale = _LARGE_CHANGE if attempt % 3 == 2 else 1
        changed = {x: _draw(x, generator, attempt, scale) for x in private}
        inputs = [plain]
        for devices in half, ~half:
            inputs.append(plain | {x: _choose_rows(devices[self._holders[x]], changed[x], plain[x]) for x in private})
        results: list[Values] = [{}, {}, {}]
        for _ in range(_ROUNDS if self._loops else 1):
            results = [*map(run, inputs, results, strict=False)]
            yield {x: [_mark_changes(value, after[x]) for after in results[1:]] for x, value in results[0].items()}

    def _deal_examples(self, indices: Any) -> np.ndarray:
        """Return indices by which device `n` holds the examples `n`, `n + N`, and so on."""
        examples = max(count_rows(x) for x in self._graph.find_arrays("examples"))
        turns = np.arange(indices.aval.shape[1]) % max(examples // self._devices, 1)
        return (np.arange(self._devices)[:, None] + self._devices * turns).astype(indices.aval.dtype)


def _draw(x: Any, generator: np.random.Generator, attempt: int, scale: float = 1) -> Any:
    """Draw a value that suits most uses of an array, such as a count, a label or the argument of a logarithm."""
    shape, dtype = x.aval.shape, x.aval.dtype
    if jnp.issubdtype(dtype, jax.dtypes.prng_key):
        return jnp.broadcast_to(jax.random.key(generator.integers(2**31)), shape)
    if jnp.issubdtype(dtype, jnp.inexact):
        numbers = scale * generator.standard_normal(shape, np.float32)
        return np.asarray(numbers if attempt % 2 else abs(numbers), dtype)
    if jnp.issubdtype(dtype, jnp.integer):
        return np.asarray(generator.integers(1, 3 if shape else _LARGEST_COUNTER, shape), dtype)
    return np.asarray(attempt == 0) if attempt < 2 and not shape else np.asarray(generator.random(shape) < 0.5)


def _spread_mask(mask: np.ndarray, message: Mark, devices: int) -> np.ndarray:
    """Return which entries of a message its mask sends; all do if the message is a copy of another shape."""
    array: Any = message.array
    shape = array.aval.shape
    if mask.ndim > 1 and mask.shape[-1] == 1:
        mask = mask[..., 0]
    if mask.shape[:1] == (devices,):
        mask = mask[message.first :][: count_rows(array)]
    with contextlib.suppress(ValueError):
        return np.broadcast_to(mask.reshape(mask.shape + (1,) * (len(shape) - mask.ndim)), shape)
    return np.ones(shape, bool)


def _choose_rows(is_chosen: np.ndarray, chosen: np.ndarray, rest: np.ndarray) -> np.ndarray:
    return np.where(is_chosen.reshape(chosen.shape[:1] + (1,) * (chosen.ndim - 1)), chosen, rest)


def _feed_back(initial: jax.Array, earlier: jax.Array, is_first: jax.Array) -> jax.Array:
    """Return the input of a round or of a loop; floats keep a part of what enters the loop from outside."""
    if jnp.issubdtype(initial.dtype, jnp.inexact):
        earlier = (initial + earlier) / 2
    return jnp.where(is_first, initial, earlier.astype(initial.dtype))


def _mark_changes(before: jax.Array, after: jax.Array) -> np.ndarray:
    is_key = jnp.issubdtype(before.dtype, jax.dtypes.prng_key)
    first, second = (np.asarray(jax.random.key_data(x) if is_key else x) for x in (before, after))
    if not jnp.issubdtype(first.dtype, jnp.inexact):
        return first != second
    first, second = (np.asarray(x, np.promote_types(x.dtype, np.float32)) for x in (first, second))
    sizes = np.nan_to_num(abs(first), posinf=0).max(tuple(range(1, first.ndim)), keepdims=True, initial=0)
    return ~np.isclose(first, second, 0, _TOLERANCE * sizes, equal_nan=True)
