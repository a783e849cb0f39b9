"""Which devices may read each entry of the arrays that a traced program computes.

The analysis follows `maps` through JAX's primitives, and computes only constants. Its result therefore holds in all
rounds and for all random draws. A primitive without a rule is assumed to combine all entries, except along the leading
axes that it treats as a batch.
"""

import contextlib
import dataclasses
import itertools
import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.backend.unstable import Jaxpr, JaxprEqn, is_literal, list_constants, list_inner_programs
from ddjax.extensions.message_check import maps
from ddjax.extensions.message_check.indexing import Selection, Value
from ddjax.extensions.message_check.maps import Map, Shape
from ddjax.extensions.message_check.terms import Term, Terms

# (0 or 1, a map of that factor) → the map with the axes of a product, followed by those over which it sums.
Arrange = Callable[[int, Map], Map]

_PASSING = {"optimization_barrier", "device_put", "sharding_constraint", "reshard"}  # operand `i` is result `i`
# Primitives of a backward pass → how many of their first operands can make the result differ from 0; `None` for all.
_LINEAR: dict[str, int | None] = {"select_and_scatter_add": 1}
_LINEAR |= dict.fromkeys(("neg", "add", "add_any", "sub", "reduce_sum", "reduce_window_sum", "cumsum", "scatter-add"))
_LINEAR |= dict.fromkeys(("pad", "slice", "split", "rev", "concatenate", "stack", "unstack", "dynamic_slice"))
_LINEAR |= dict.fromkeys(("dot_general", "conv_general_dilated"))


@dataclasses.dataclass(frozen=True)
class Follower:
    """Follows the values of a number of `devices` through equations.

    `examples` has the size of the pool of private examples, followed by that of the local test sets.
    """

    terms: Terms
    devices: int
    examples: Sequence[int]

    def read_constants(self, program: Jaxpr) -> dict[Any, Value]:
        """Return the values of the arrays that a program closes over."""
        constants = zip(program.constvars, list_constants(program), strict=True)
        return {x: Value(self.terms.make_constant(value)) for x, value in constants}

    def read(self, x: Any, values: dict[Any, Value]) -> Value:
        """Return the value of a literal, or of a variable among the `values`."""
        return Value(self.terms.make_constant(x.val)) if is_literal(x) else values[x]

    def follow(self, equation: JaxprEqn, operands: Sequence[Value]) -> list[Value]:
        """Return the values of the results of an equation."""
        if equation.primitive.name in _PASSING:
            return [*operands]
        programs = list_inner_programs(equation.params)
        if len(programs) == 1 and equation.primitive.name != "scan" and _has_signature(programs[0], equation):
            return self._call(programs[0], operands)
        terms = [x.term for x in operands]
        results = [self.terms.make_result(equation, terms, number) for number in range(len(equation.outvars))]
        operands = [x if all(x.term.shape) else Value(x.term) for x in operands]
        if not any(all(result.shape) for result in results):
            return [*map(Value, results)]
        if equation.primitive.name in _LINEAR and results[0].depth is None:
            self._follow_zeros(equation, terms, results)
        if all(x.readers is None for x in operands):
            return [*map(Value, results)]
        pairs = zip(results, self._find_readers(equation, operands), strict=True)
        return [Value(term, self._drop_zeros(readers, term)) for term, readers in pairs]

    def _follow_zeros(self, equation: JaxprEqn, operands: Sequence[Term], results: Sequence[Term]) -> None:
        """Note which entries of a linear function stay 0, as the gradients of the examples outside a mask do.

        Entries that can differ from 0 spread as secrets do, so the same rules apply.
        """
        variables: Any = equation.invars
        linear = [jnp.issubdtype(x.aval.dtype, jnp.inexact) for x in variables][: _LINEAR[equation.primitive.name]]
        lengths = self.devices, *self.examples
        spreading = [*map(Value, operands)]
        for place in itertools.compress(range(len(linear)), linear):
            is_nonzero = self.terms.find_zeros(operands[place])[..., 1:]
            axes = {axis: axis for axis, size in enumerate(is_nonzero.shape[:-1]) if size in lengths}
            is_nonzero = maps.compact(maps.move(is_nonzero, axes, is_nonzero.ndim - 1))
            spreading[place] = Value(operands[place], maps.keep(maps.make_map(0, np.inf, 0), is_nonzero))
        patterns = [x for x in _list_readers(spreading) if x is not None]
        if not any(map(maps.list_varying_axes, patterns)):
            return
        spreading = [x._replace(readers=_with_rank(x.readers, len(x.term.shape))) for x in spreading]
        if equation.primitive.name in ("dot_general", "conv_general_dilated"):  # one factor of 0 is enough
            sparse = max(range(2), key=lambda side: np.size(spreading[side].readers))
            spreading[1 - sparse] = Value(Term(operands[1 - sparse].shape))
        for result, spread in zip(results, self._find_readers(equation, spreading), strict=True):
            result.is_nonzero = (
                None if spread is None else _with_rank(spread, len(result.shape))[..., [maps.SECRET]] > 0
            )

    def _call(self, program: Jaxpr, operands: Sequence[Value]) -> list[Value]:
        values = self.read_constants(program) | dict(zip(program.invars, operands, strict=True))
        for equation in program.eqns:
            results = self.follow(equation, [self.read(x, values) for x in equation.invars])
            values.update(zip(equation.outvars, results, strict=True))
        return [self.read(x, values) for x in program.outvars]

    def _find_readers(self, equation: JaxprEqn, operands: Sequence[Value]) -> Iterable[Map]:
        name = equation.primitive.name
        params = equation.params
        first = operands[0]
        match name:
            case _ if name in maps.REARRANGING:
                return [maps.rearrange(name, params, first.readers, first.term.shape, _shape(equation.outvars[0]))]
            case "cond":
                branches = [self._call(program, operands[1:]) for program in params["branches"]]
                return [maps.merge(first.readers, *_list_readers(sides)) for sides in zip(*branches, strict=True)]
            case "while":
                return self._follow_while(params, operands)
            case "scan":
                return self._follow_scan(equation, operands)
            case "custom_linear_solve":
                ends = [*itertools.accumulate(params["const_lengths"])]
                return _list_readers(
                    self._call(params["jaxprs"].solve, [*operands[ends[1] : ends[2]], *operands[ends[3] :]])
                )
            case "gather" | "dynamic_slice":
                return [Selection(equation, operands, self.terms).read(self.devices, self.examples[:1])]
            case _ if name.startswith(("scatter", "dynamic_update_slice")):
                return [Selection(equation, operands, self.terms).write(self.devices)]
            case "concatenate" | "stack":
                return [self._follow_joining(equation, operands)]
            case "pad":
                return [maps.merge(self._follow_padding(equation, first), operands[1].readers)]
            case "slice" | "rev" | "tile" | "split" | "unstack":
                return [_follow_slicing(equation, first, number) for number in range(len(equation.outvars))]
            case "select_n" if len(operands) == 3:
                zeros = self.terms.find_zeros(first.term)
                rank = len(_shape(equation.outvars[0]))
                sides = [self._keep(x.readers, zeros[..., [side]], rank) for side, x in enumerate(operands[1:])]
                return [maps.merge(first.readers, *sides)]
            case "dot_general":
                return [self._follow_product(operands, *_arrange_matrices(equation))]
            case "conv_general_dilated":
                return [self._follow_product(operands, *_arrange_convolution(equation))]
        axes = _find_kept_axes(equation)
        ranks = [len(_shape(x)) for x in equation.outvars]
        owned = [x for x in _list_readers(operands) if x is not None]
        return [maps.merge(*(maps.move(x, axes if x.ndim > 1 else {}, rank) for x in owned)) for rank in ranks]

    def _drop_zeros(self, x: Map, term: Term) -> Map:
        """Make public the entries that are certain to be 0."""
        if term.is_nonzero is None and term.name not in ("mul", "and", "div", "select_n"):
            return _with_rank(x, len(term.shape))
        return self._keep(x, self.terms.find_zeros(term)[..., 1:], len(term.shape))

    def _keep(self, x: Map, is_kept: Map, rank: int) -> Map:
        """Apply `maps.keep` only along axes that may count devices, so that the map stays small."""
        if x is None:
            return None
        x, is_kept = (_with_rank(y, rank) for y in (x, is_kept))
        axes = {axis: axis for axis in range(rank) if x.shape[axis] > 1 or is_kept.shape[axis] == self.devices}
        return maps.keep(x, maps.move(is_kept, axes, rank))

    def _follow_product(self, operands: Sequence[Value], arrange: Arrange, rank: int) -> Map:
        """Follow a sum of products, whose result has `rank` axes."""
        parts = []
        for side, (x, factor) in enumerate(itertools.permutations(operands)):
            if x.readers is not None:
                readers = arrange(side, x.readers)
                is_kept = arrange(1 - side, self.terms.find_zeros(factor.term)[..., 1:])
                parts.append(self._keep(readers, is_kept, readers.ndim - 1))
        return maps.merge(*(maps.move(x, _first_axes(rank), rank) for x in parts if x is not None))

    def _follow_joining(self, equation: JaxprEqn, operands: Sequence[Value]) -> Map:
        is_stack = equation.primitive.name == "stack"
        axis = equation.params["axis" if is_stack else "dimension"]
        operands = [x for x in operands if all(x.term.shape)]
        parts = [_with_rank(maps.PUBLIC, len(x.term.shape)) if x.readers is None else x.readers for x in operands]
        parts = [np.expand_dims(x, axis) for x in parts] if is_stack else parts
        lengths = [1 if is_stack else x.term.shape[axis] for x in operands]
        varying = set().union(*map(maps.list_varying_axes, parts))
        joins_single_devices = not varying and sum(lengths) <= self.devices * math.gcd(*lengths)
        if axis in varying or sum(lengths) == self.devices or joins_single_devices:
            return maps.concatenate(parts, lengths, axis)
        return maps.merge(*parts)

    def _follow_padding(self, equation: JaxprEqn, operand: Value) -> Map:
        x = operand.readers
        lengths = zip(equation.params["padding_config"], operand.term.shape, _shape(equation.outvars[0]), strict=True)
        for axis, ((low, high, between), before, after) in enumerate(lengths):
            if x is not None and (low or high or between) and (x.shape[axis] > 1 or after == self.devices):
                sources, rest = np.divmod(np.arange(after) - low, between + 1)
                is_inside = (rest == 0) & (sources >= 0) & (sources < before)
                x = maps.select(x, axis, before, sources.clip(0, before - 1))
                x = maps.keep(x, maps.move(is_inside[:, None], {0: axis}, x.ndim - 1))
        return x

    def _follow_while(self, params: Any, operands: Sequence[Value]) -> list[Map]:
        tested = params["cond_nconsts"]
        end = tested + params["body_nconsts"]

        def run(carried: list[Map]) -> list[Map]:
            values = _make_unknown(operands[end:], carried)
            (condition,) = _list_readers(self._call(params["cond_jaxpr"], [*operands[:tested], *values]))
            results = self._call(params["body_jaxpr"], [*operands[tested:end], *values])
            if condition is None:
                return _list_readers(results)
            axes = _first_axes(condition.ndim - 1)  # under `vmap`, each row has its own condition
            return [maps.merge(x.readers, maps.move(condition, axes, len(x.term.shape))) for x in results]

        return follow_until_stable(run, _list_readers(operands[end:]))

    def _follow_scan(self, equation: JaxprEqn, operands: Sequence[Value]) -> list[Map]:
        """Follow all iterations at once or, if the loop may visit one device after another, one by one."""
        (body,) = list_inner_programs(equation.params)
        length = equation.params["length"]
        end = sum(_shape(x) == _shape(part) for x, part in zip(equation.invars, body.invars, strict=True))
        count = sum(_shape(x) == _shape(part) for x, part in zip(equation.outvars, body.outvars, strict=True))
        constants = operands[: end - count]
        carried = operands[end - count : end]
        sliced = operands[end:]
        owned = [x for x in _list_readers(sliced) if x is not None]
        if all(x.readers is None for x in constants) and not carried:
            rows = maps.merge(*(maps.move(x, {0: 0}, 1) for x in owned))
            if not maps.mark_mixed(rows).any():
                return [maps.move(rows, {0: 0}, len(_shape(x))) for x in equation.outvars]
        slices = [Value(Term(x.term.shape[1:]), None if x.readers is None else x.readers.max(0)) for x in sliced]

        def run(readers: list[Map]) -> list[Map]:
            return _list_readers(self._call(body, [*constants, *_make_unknown(carried, readers), *slices]))

        last = follow_until_stable(lambda readers: run(readers)[:count], _list_readers(carried))
        results = [*last, *(None if x is None else x[None] for x in run(last)[count:])]
        may_visit_devices = length <= self.devices or any(len(x) > 1 for x in owned)
        was_mixed = any(x is not None and maps.mark_mixed(x).all() for x in _list_readers(operands))
        if was_mixed or not (may_visit_devices and any(x is not None and maps.mark_unplaced(x).any() for x in results)):
            return results
        outputs: list[Any] = [None] * length
        for number in range(length)[:: -1 if equation.params["reverse"] else 1]:
            values = self._call(body, [*constants, *carried, *(self._take_row(x, number) for x in sliced)])
            carried = [*map(self._carry, values[:count])]
            outputs[number] = values[count:]
        return [*_list_readers(carried), *map(_stack_rows, zip(*outputs, strict=True))]

    def _take_row(self, x: Value, number: int) -> Value:
        length, *shape = x.term.shape
        is_constant = x.term.depth is not None
        term = self.terms.make_constant(self.terms.evaluate(x.term)[number]) if is_constant else Term(tuple(shape))
        return Value(term, None if x.readers is None else maps.select(x.readers, 0, length, [number])[0])

    def _carry(self, x: Value) -> Value:
        """Return a value for the next iteration, in which only a counter is still known."""
        is_counter = x.term.depth is not None and not x.term.shape
        return Value(
            self.terms.make_constant(self.terms.evaluate(x.term)) if is_counter else Term(x.term.shape), x.readers
        )


def follow_until_stable(run: Callable[[list[Map]], Sequence[Map]], carried: list[Map]) -> list[Map]:
    """Return the maps of the arrays that a loop carries; `run` gives those after one more iteration."""
    while True:  # an entry only loses readers, so this ends
        before = carried
        carried = [maps.merge(*pair) for pair in zip(before, run(before), strict=True)]
        if all(map(np.array_equal, before, carried, strict=True)):
            return carried


def _follow_slicing(equation: JaxprEqn, operand: Value, result: int) -> Map:
    params = equation.params
    x = operand.readers
    for axis in maps.list_varying_axes(x):
        length = operand.term.shape[axis]
        positions: Any = None
        match equation.primitive.name:
            case "slice":
                step = params["strides"][axis] if params["strides"] else 1
                positions = range(params["start_indices"][axis], params["limit_indices"][axis], step)
            case "rev" if axis in params["dimensions"]:
                positions = range(length)[::-1]
            case "tile":
                positions = np.arange(length * params["reps"][axis]) % length
            case "split" if axis == params["axis"]:
                positions = sum(params["sizes"][:result]) + np.arange(params["sizes"][result])
            case "unstack" if axis == params["axis"]:
                positions = [result]
        if positions is not None:
            x = maps.select(x, axis, length, positions) if len(positions) else x.max(axis, keepdims=True)
    return x.squeeze(params["axis"]) if equation.primitive.name == "unstack" else x


def _arrange_matrices(equation: JaxprEqn) -> tuple[Arrange, int]:
    contracted, batched = equation.params["dimension_numbers"]
    rank = len(_shape(equation.outvars[0]))
    free = itertools.count(len(batched[0]))
    places = []
    for x, summed, batch in zip(equation.invars, contracted, batched, strict=True):
        common = dict(zip(batch, itertools.count())) | dict(zip(summed, itertools.count(rank)))
        places.append({axis: common[axis] if axis in common else next(free) for axis in range(len(_shape(x)))})
    return lambda side, x: maps.move(x, places[side], rank + len(contracted[0])), rank


def _arrange_convolution(equation: JaxprEqn) -> tuple[Arrange, int]:
    """Treat a convolution as a product over channels, of which `vmap` gives each device a group."""
    params = equation.params
    input_axes, kernel_axes, (batch, channels, *_) = params["dimension_numbers"]
    rank = len(input_axes)

    def arrange(side: int, x: Map) -> Map:
        if side:
            return maps.move(x, {kernel_axes[0]: channels, kernel_axes[1]: rank}, rank + 1)
        examples, features = (_shape(equation.invars[0])[axis] for axis in input_axes[:2])
        by_batch = params["batch_group_count"]
        by_feature = params["feature_group_count"]
        x = maps.move(x, {input_axes[0]: 0, input_axes[1]: 1}, 2)
        x = maps.reshape(x, (examples, features), (by_batch, examples // by_batch, by_feature, features // by_feature))
        return maps.move(x, {0 if by_batch > 1 else 2: channels, 1: batch, 3: rank}, rank + 1)

    return arrange, rank


def _find_kept_axes(equation: JaxprEqn) -> dict[int, int]:
    """Return axis of the operands → axis of the results, for the axes along which no entries are combined."""
    name = equation.primitive.name
    params = equation.params
    rank = max(len(_shape(x)) for x in equation.invars)
    if windows := params.get("window_dimensions"):
        is_plain = [size == 1 and padding == (0, 0) for size, padding in zip(windows, params["padding"], strict=True)]
        return {axis: axis for axis in range(rank) if is_plain[axis] and params["window_strides"][axis] == 1}
    if name.startswith(("reduce", "arg")) and (removed := params.get("axes", params.get("dimensions"))) is not None:
        return {axis: place for place, axis in enumerate(axis for axis in range(rank) if axis not in removed)}
    if name.startswith(("cum", "sort", "top_k", "approx_top_k")):
        along = next(params[key] for key in ("axis", "dimension", "reduction_dimension") if key in params)
        return {axis: axis for axis in range(rank) if axis != along % rank}
    return _first_axes(next((count for count in range(rank, 0, -1) if _works_without_axes(equation, count)), 0))


def _works_without_axes(equation: JaxprEqn, count: int) -> bool:
    """Return whether a primitive also applies to arrays without their first `count` axes, which are thus a batch."""
    with contextlib.suppress(Exception):  # each primitive refuses in its own way
        operands: Any = equation.invars
        rows = [jax.typeof(jax.ShapeDtypeStruct(_shape(x)[count:], x.aval.dtype)) for x in operands]
        results, _ = equation.primitive.abstract_eval(*rows, **equation.params)
        pairs = zip(results if equation.primitive.multiple_results else [results], equation.outvars, strict=True)
        has_axes = all(len(_shape(x)) >= count for x in equation.outvars)
        return has_axes and all(row.shape == _shape(x)[count:] for row, x in pairs)
    return False


def _has_signature(program: Jaxpr, equation: JaxprEqn) -> bool:
    """Return whether an equation simply calls a program, unlike a reduction with its function of two numbers."""
    inner, outer = ([*map(_shape, (*x.invars, *x.outvars))] for x in (program, equation))
    return inner == outer and not equation.primitive.name.startswith(("reduce", "scatter", "cond"))


def _stack_rows(rows: Sequence[Value]) -> Map:
    parts = [_with_rank(maps.PUBLIC if x.readers is None else x.readers, len(x.term.shape) + 1) for x in rows]
    return maps.concatenate(parts, [1] * len(parts), 0)


def _make_unknown(values: Sequence[Value], readers: Sequence[Map]) -> list[Value]:
    return [Value(Term(x.term.shape), allowed) for x, allowed in zip(values, readers, strict=True)]


def _list_readers(values: Iterable[Value]) -> list[Map]:
    return [x.readers for x in values]


def _with_rank(x: Map, rank: int) -> Map:
    """Give the map of a single number the axes of the array to which it is broadcast."""
    return x if x is None or x.ndim > rank else x.reshape((1,) * (rank + 1 - x.ndim) + x.shape)


def _first_axes(count: int) -> dict[int, int]:
    return {axis: axis for axis in range(count)}


def _shape(variable: Any) -> Shape:
    return getattr(variable.aval, "shape", ())
