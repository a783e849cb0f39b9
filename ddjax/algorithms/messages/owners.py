"""Which devices' private values each array of a traced program depends on.

The analysis follows the device axis through JAX's primitives. It reports a leak only if a primitive is certain to
combine the values of different devices, as a mean over that axis does. Where it cannot follow the axis, as through a
convolution, or where values decide the result, as in `x[i]`, the owners become unknown, and `trial` decides.
"""

import contextlib
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from ddjax.backend.unstable import Jaxpr, JaxprEqn, is_literal, list_inner_programs

_NOBODY = -1  # the owner of a public slice
_FIRST_EXAMPLE = 2**40  # in the pooled private data, each example counts as an owner of its own
_LONGEST_AXIS = 2**22


class Owners(NamedTuple):
    """The devices on whose private values an array depends; a public array has `None` instead.

    Attributes:
      axis: the axis along which the owner changes; `None` if one device owns the whole array.
      devices: the owner of each slice along that axis; `None` if the owners are unknown, or if there is a leak.
      is_secret: whether the array depends on values that the server has not received.
      has_leak: whether some entry depends on several devices.
      is_index: whether the array is computed from the indices of the devices' own examples.
    """

    axis: int | None
    devices: Any
    is_secret: bool = True
    has_leak: bool = False
    is_index: bool = False

    @classmethod
    def of_rows(cls, first: int, count: int) -> Owners:
        """Return the owners of an array whose rows belong to consecutive devices."""
        return cls(None, None).place(0, first + np.arange(count))

    @classmethod
    def of_examples(cls, count: int) -> Owners:
        """Return the owners of the pooled private examples."""
        return cls.of_rows(_FIRST_EXAMPLE, count)

    def place(self, axis: int | None, devices: Any = None) -> Owners:
        """Return the owners on another axis, and possibly with other `devices`."""
        devices = self.devices if devices is None else devices
        if (devices == devices[:1]).all():
            return self._replace(axis=None, devices=devices[:1] if len(devices) else np.array([_NOBODY]))
        return self._replace(axis=axis, devices=devices)

    def forget(self) -> Owners:
        """Return unknown owners."""
        return self._replace(axis=None, devices=None)

    def combine(self) -> Owners:
        """Return the owners of a result that combines all slices."""
        devices = np.unique(self.devices[self.devices != _NOBODY])
        return self.place(None, devices) if len(devices) == 1 else self.forget()._replace(has_leak=True)

    def select(self) -> Owners:
        """Return the owners of a result whose values decide which slices it combines; a server may combine all."""
        return self.forget() if self.is_secret else self.combine()

    @property
    def is_undecided(self) -> bool:
        """Whether the trace has lost track of the owners."""
        return self.devices is None and not self.has_leak

    def is_foreign(self, first: int, count: int) -> bool:
        """Return whether an array with rows for `count` devices from `first` on has anything of another device."""
        if self.devices is None:
            return self.has_leak
        return self.axis not in (0, None) or bool(((self.devices != first + np.arange(count)) & self._is_owned).any())

    @property
    def _is_owned(self) -> np.ndarray:
        return self.devices != _NOBODY


def merge_owners(*values: Any) -> Owners | None:
    """Return the owners of an elementwise function of arrays with these owners."""
    items = [value for value in values if isinstance(value, Owners)]
    if not items:
        return None
    unknown = Owners(None, None, any(item.is_secret for item in items), any(item.has_leak for item in items))
    unknown = unknown._replace(is_index=any(item.is_index for item in items))
    if any(item.devices is None for item in items):
        return unknown
    axes = {item.axis for item in items if item.axis is not None}
    if len(axes) > 1:  # a matrix of all pairs, of which a device may read only its diagonal entry
        return unknown._replace(has_leak=not unknown.is_secret)
    devices = items[0].devices
    for item in items[1:]:
        if ((devices != item.devices) & (devices != _NOBODY) & item._is_owned).any():
            return unknown._replace(has_leak=True)
        devices = np.where(devices == _NOBODY, item.devices, devices)
    return unknown.place(min(axes, default=None), devices)


def follow_until_stable(run: Callable[[list[Any]], Sequence[Any]], carried: list[Any]) -> list[Any]:
    """Return the owners of the values that a loop carries; `run` maps them to those after one more iteration."""
    while True:  # owners only grow, so this ends
        before = carried
        carried = [merge_owners(*pair) for pair in zip(before, run(before), strict=True)]
        if all(map(_are_equal, before, carried, strict=True)):
            return carried


def _are_equal(first: Any, second: Any) -> bool:
    if not (isinstance(first, Owners) and isinstance(second, Owners)):
        return first is second
    return first._replace(devices=None) == second._replace(devices=None) and np.array_equal(
        first.devices, second.devices
    )


def follow_equation(equation: JaxprEqn, values: dict[Any, Any]) -> list[Any]:
    """Return the owners of the results of an equation; `values` has those of the earlier variables."""
    name = equation.primitive.name
    inputs = [None if is_literal(x) else values.get(x) for x in equation.invars]
    count = len(equation.outvars)
    if list_inner_programs(equation.params) and not name.startswith(("scatter", "reduce")):
        return _follow_call(equation, inputs)
    if not any(isinstance(value, Owners) for value in inputs):
        return count * [None]
    if name == "mul" and not all(np.any(getattr(x, "val", 1)) for x in equation.invars):
        return [None]
    if name in ("concatenate", "stack"):
        return [_follow_joining(equation, inputs)]

    def follow_to(result: int) -> Owners | None:
        parts = []
        for operand, owners in enumerate(inputs):
            if isinstance(owners, Owners):
                parts.append(_move_axis(_Step(equation, inputs, operand, result), owners))
        return merge_owners(*parts)

    return [*map(follow_to, range(count))]


def _follow_program(program: Jaxpr, inputs: Sequence[Any]) -> list[Any]:
    values: dict[Any, Any] = dict(zip(program.invars, inputs, strict=True))
    for equation in program.eqns:
        values.update(zip(equation.outvars, follow_equation(equation, values), strict=True))
    return [None if is_literal(x) else values.get(x) for x in program.outvars]


def _follow_call(equation: JaxprEqn, inputs: list[Any]) -> list[Any]:
    """Follow the owners through a function, a branch or a loop."""
    name = equation.primitive.name
    programs = list_inner_programs(equation.params)
    if name == "cond":
        results = [_follow_program(program, inputs[1:]) for program in programs]
        return [merge_owners(inputs[0], *sides) for sides in zip(*results, strict=True)]
    if name == "while":
        body = equation.params["body_jaxpr"]
        split = equation.params["cond_nconsts"]
        results = _follow_loop(body, inputs[split:], len(body.outvars), 0)
        test = equation.params["cond_jaxpr"]
        (condition,) = _follow_program(test, [*inputs[:split], *results])
        if condition and _shape(test.outvars[0]):  # one for each row of a vmap
            condition = condition.forget()
        return [merge_owners(result, condition) for result in results]
    body = programs[0]
    if name == "scan":
        sliced = sum(_shape(x) != _shape(part) for x, part in zip(equation.invars, body.invars, strict=True))
        carried = sum(_shape(x) == _shape(part) for x, part in zip(equation.outvars, body.outvars, strict=True))
        return _follow_loop(body, inputs, carried, sliced)
    outer = [*map(_shape, (*equation.invars, *equation.outvars))]
    if outer == [*map(_shape, (*body.invars, *body.outvars))]:
        return _follow_program(body, inputs)
    return len(equation.outvars) * [merge_owners(*map(_forget, inputs))]


def _follow_loop(body: Jaxpr, inputs: list[Any], num_carried: int, num_sliced: int) -> list[Any]:
    """Follow a loop whose inputs are constants, carried values, and arrays of which each iteration gets a slice."""
    end = len(inputs) - num_sliced
    constants = inputs[: end - num_carried]
    slices = [*map(_forget, inputs[end:])]

    def run(carried: list[Any]) -> list[Any]:
        return _follow_program(body, [*constants, *carried, *slices])

    first = [merge_owners(value) for value in inputs[end - num_carried : end]]
    carried = follow_until_stable(lambda carried: run(carried)[:num_carried], first)
    return [*carried, *map(_forget, run(carried)[num_carried:])]


def _follow_joining(equation: JaxprEqn, inputs: list[Any]) -> Owners | None:
    """Follow `concatenate` or `stack`, which can put the rows of single devices together again."""
    is_stack = equation.primitive.name == "stack"
    axis = equation.params["axis" if is_stack else "dimension"]
    parts = [value if isinstance(value, Owners) else Owners(None, np.array([_NOBODY]), False) for value in inputs]
    if is_stack:
        parts = [part if part.axis is None else part.place(part.axis + (part.axis >= axis)) for part in parts]
    if any(part.devices is None or part.axis not in (axis, None) for part in parts):
        return merge_owners(*parts)
    lengths = [1 if is_stack else _shape(x)[axis] for x in equation.invars]
    devices = np.concatenate(
        [np.broadcast_to(part.devices, length) for part, length in zip(parts, lengths, strict=True)]
    )
    joined = Owners(None, None, any(part.is_secret for part in parts), is_index=any(part.is_index for part in parts))
    return joined.place(axis, devices)


class _Step(NamedTuple):
    """The way from one operand of an equation to one of its results; `inputs` has the owners of all operands."""

    equation: JaxprEqn
    inputs: list[Any]
    operand: int
    result: int

    @property
    def shapes(self) -> tuple[tuple[int, ...], tuple[int, ...]]:
        return _shape(self.equation.invars[self.operand]), _shape(self.equation.outvars[self.result])


def _move_axis(step: _Step, owners: Owners) -> Owners | None:
    """Return what one operand adds to the owners of a result."""
    name = step.equation.primitive.name
    params = step.equation.params
    before, after = step.shapes
    if name.startswith(("scatter", "dynamic_update_slice")):
        return _follow_update(step, owners)
    if (axis := owners.axis) is None:
        return owners
    if not math.prod(before) * math.prod(after):
        return None
    if name in _RULES:
        return _RULES[name](step, owners)
    if name.startswith(("reduce_", "arg", "squeeze")) and (removed := params.get("axes", params.get("dimensions"))):
        if axis not in removed:
            return owners.place(axis - sum(gone < axis for gone in removed))
        may_be_diagonal = name == "reduce_sum" and after[:1] == before[:1] == before[1:2]
        return owners.forget() if may_be_diagonal else owners.combine()
    if name == "rev":
        return owners.place(axis, owners.devices[::-1]) if axis in params["dimensions"] else owners
    if name.startswith(("cum", "sort", "top_k")):
        along = params.get("axis", params.get("dimension", -1)) % len(before)
        return owners.combine() if axis == along else owners
    keeps_axes = len(before) == len(after) and all(a in (1, b) for a, b in zip(before, after, strict=True))
    return owners if keeps_axes and _is_elementwise(step.equation) else owners.forget()


def _is_elementwise(equation: JaxprEqn) -> bool:
    """Return whether a primitive also maps single numbers to single numbers, unlike a Fourier transform or padding."""
    with contextlib.suppress(Exception):  # each primitive refuses in its own way
        operands: Any = equation.invars
        numbers = [jax.typeof(jax.ShapeDtypeStruct((), x.aval.dtype)) for x in operands]
        results, _ = equation.primitive.abstract_eval(*numbers, **equation.params)
        return not any(result.shape for result in (results if equation.primitive.multiple_results else [results]))
    return False


def _follow_reshape(step: _Step, owners: Owners) -> Owners:
    before, after = step.shapes
    run = int(np.gcd.reduce([len(owners.devices), *(np.flatnonzero(np.diff(owners.devices)) + 1)]))
    devices = owners.devices[::run]
    block = run * math.prod(before[(owners.axis or 0) + 1 :])  # consecutive entries that have one owner
    for axis, length in enumerate(after):
        stride = math.prod(after[axis + 1 :])
        fits = stride and not block % stride and not length * stride % (len(devices) * block)
        if fits and length <= _LONGEST_AXIS and step.equation.params.get("dimensions") is None:
            return owners.place(axis, devices[np.arange(length) * stride // block % len(devices)])
    return owners.forget()


def _follow_product(step: _Step, owners: Owners) -> Owners:
    contracted, batched = (pair[step.operand] for pair in step.equation.params["dimension_numbers"])
    before, after = step.shapes
    if owners.axis in contracted:  # the other matrix may be diagonal
        return owners.select()
    if owners.axis in batched:
        return owners.place(list(batched).index(owners.axis))
    free = [axis for axis in range(len(before)) if axis not in (*contracted, *batched)]
    first = len(after) - len(free) if step.operand else len(batched)
    return owners.place(first + free.index(owners.axis or 0))


def _follow_slice(step: _Step, owners: Owners) -> Owners:
    params = step.equation.params
    stride = params["strides"][owners.axis] if params["strides"] else 1
    rows = slice(params["start_indices"][owners.axis], params["limit_indices"][owners.axis], stride)
    return owners.place(owners.axis, owners.devices[rows])


def _follow_split(step: _Step, owners: Owners) -> Owners:
    params = step.equation.params
    if params["axis"] != owners.axis:
        return owners
    return owners.place(owners.axis, np.split(owners.devices, np.cumsum(params["sizes"]))[step.result])


def _follow_unstack(step: _Step, owners: Owners) -> Owners:
    axis = step.equation.params["axis"]
    if axis == owners.axis:
        return owners.place(None, owners.devices[step.result, None])
    return owners.place((owners.axis or 0) - (axis < owners.axis))


def _follow_dynamic_slice(step: _Step, owners: Owners) -> Owners:
    axis = owners.axis or 0
    length = step.shapes[1][axis]
    start: Any = step.equation.invars[1 + axis]
    if length == len(owners.devices):
        return owners
    return owners.place(axis, owners.devices[int(start.val) :][:length]) if is_literal(start) else owners.forget()


def _follow_gather(step: _Step, owners: Owners) -> Owners | None:
    numbers = step.equation.params["dimension_numbers"]
    before, after = step.shapes
    axis = owners.axis or 0
    batch_axes = [place for place in range(len(after)) if place not in numbers.offset_dims]
    if step.operand:  # the indices
        selects_from_indices = isinstance(step.inputs[0], Owners) and step.inputs[0].is_index
        owners = owners._replace(is_index=selects_from_indices)
        return owners.place(batch_axes[axis]) if axis < len(batch_axes) else owners.forget()
    if axis in numbers.operand_batching_dims:
        return owners.place(batch_axes[numbers.start_indices_batching_dims[numbers.operand_batching_dims.index(axis)]])
    if axis not in numbers.collapsed_slice_dims:
        whole_axes = [
            place
            for place in range(len(before))
            if place not in (*numbers.collapsed_slice_dims, *numbers.operand_batching_dims)
        ]
        place = numbers.offset_dims[whole_axes.index(axis)]
        return owners.place(place) if after[place] == before[axis] else owners.forget()
    if owners.devices[0] < _FIRST_EXAMPLE:
        return owners.forget()
    if not isinstance(indices := step.inputs[1], Owners):
        return owners.combine()
    return None if indices.is_index else owners.forget()  # a device's own indices select its own examples


def _follow_update(step: _Step, owners: Owners) -> Owners:
    """Follow `x.at[…]`, which keeps the owners of `x`; the owners of the new values may end anywhere."""
    return owners.forget() if step.operand else owners


_RULES: dict[str, Callable[[Any, Any], Owners | None]] = {
    "broadcast_in_dim": lambda step, owners: owners.place(step.equation.params["broadcast_dimensions"][owners.axis]),
    "transpose": lambda step, owners: owners.place(list(step.equation.params["permutation"]).index(owners.axis)),
    "reshape": _follow_reshape,
    "dot_general": _follow_product,
    "slice": _follow_slice,
    "split": _follow_split,
    "unstack": _follow_unstack,
    "dynamic_slice": _follow_dynamic_slice,
    "gather": _follow_gather,
}


def _forget(value: Any) -> Owners | None:
    return value.forget() if isinstance(value, Owners) else None


def _shape(variable: Any) -> tuple[int, ...]:
    return getattr(variable.aval, "shape", ())
