"""The maps of `x[i]` and of `x.at[i].set(…)`, with constant indices and with indices that only the run computes."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from ddjax.backend.unstable import JaxprEqn
from ddjax.extensions.message_check import maps
from ddjax.extensions.message_check.maps import Map, Shape
from ddjax.extensions.message_check.terms import Term, Terms, find_inverted


class Value(NamedTuple):
    """What is known about an array: its `term`, and the map of its `readers`."""

    term: Term
    readers: Map = None


class _Start(NamedTuple):
    """Entry `component` of the last axis of an `array` of indices, whose other `axes` have these places in the part."""

    array: Value
    component: int
    axes: Mapping[int, int]


class Selection:
    """The part of an array that an equation reads or writes.

    Args:
      equation: a `gather`, a `scatter`, a `dynamic_slice` or a `dynamic_update_slice`.
      operands: its operands.
      terms: the terms of its program.
    """

    def __init__(self, equation: JaxprEqn, operands: Sequence[Value], terms: Terms):
        self._terms = terms
        self._array = operands[0]
        self._whole = operands[0].term.shape
        name = equation.primitive.name
        self._update = None if name in ("gather", "dynamic_slice") else operands[2 if "scatter" in name else 1]
        result: Any = equation.outvars[0]
        self._part: Shape = self._update.term.shape if self._update else result.aval.shape
        # Axis of the array → the axis of the part that runs along it, and the index of its first entry.
        self._windows: dict[int, int] = {axis: axis for axis in range(len(self._whole))}
        if name.startswith("dynamic"):
            indices = operands[len(operands) - len(self._whole) :]
            self._starts = {axis: _Start(index, 0, {}) for axis, index in enumerate(indices)}
        else:
            self._read_dimensions(operands[1], *equation.params["dimension_numbers"])
        self._starts = {axis: start for axis, start in self._starts.items() if not self._is_whole(axis)}

    def _read_dimensions(
        self, index: Value, windows: Shape, collapsed: Shape, indexed: Shape, batched: Shape, batches: Shape
    ) -> None:
        places = dict(enumerate(axis for axis in range(len(self._part)) if axis not in windows))
        sliced = [axis for axis in range(len(self._whole)) if axis not in (*collapsed, *batched)]
        self._windows = dict(zip(sliced, windows, strict=True))
        self._windows |= {axis: places[batch] for axis, batch in zip(batched, batches, strict=True)}
        self._starts = {axis: _Start(index, component, places) for component, axis in enumerate(indexed)}

    def read(self, devices: int, pool: Sequence[int]) -> Map:
        """Return the map of the part; on an axis with the size of the `pool`, example `n` belongs to device `n`."""
        x = self._array.readers
        if x is None:
            return self._find_index_readers()
        coordinates = []
        offsets = np.zeros(1)
        for axis, length in enumerate(self._whole):
            start = self._starts.get(axis)
            readers = start and start.array.readers
            if x.shape[axis] == 1:
                positions = np.zeros(1)
            elif start and readers is not None and length in pool and readers[..., maps.INDEX].all():
                x = maps.select(x, axis, length, range(length := devices))
                positions = self._move_to_part(start, readers[..., :1]).clip(0, None)
            else:
                positions = self._find_coordinates(axis, x.shape[axis], needs_symbols=False)
                if np.isinf(positions).any():
                    positions = self._find_coordinates(axis, x.shape[axis], needs_symbols=True)
                length = x.shape[axis] if self._is_whole(axis) else length
            if positions.max() > maps.SYMBOL / 2:
                x, offset = self._select_any_row(x, axis, length, positions)
                offsets = np.add(*maps.align(offsets, offset))
                positions = np.zeros(1)
            coordinates.append(positions.clip(0, length - 1).astype(int) * x.shape[axis] // length)
        origin = np.zeros((1,) * (len(self._part) + 1), int)
        origin, *places = (places[..., 0] for places in maps.align(origin, *coordinates))
        part = x[None][origin, *places]
        return maps.merge(maps.compact(maps.shift(part, offsets)), self._find_index_readers())

    def _select_any_row(self, x: Map, axis: int, length: int, positions: Map) -> tuple[Map, Map]:
        """Return the map of an unknown row, relative to an offset; row `r` of device `r` stays with that device."""
        combined = x.max(axis, keepdims=True)
        if x.shape[axis] < length or not maps.mark_mixed(combined).any() or np.isinf(positions).any():
            return combined, np.zeros(1)
        rank = len(self._whole)
        rows = maps.number_axis(length, axis, rank)
        start = self._starts[axis]
        if x[..., maps.LOWEST].max() > maps.SYMBOL / 2 and (order := find_inverted(start.array.term)):
            # `x[order][order.argsort()]` restores the order.
            rows = maps.move(self._terms.find_positions(order, needs_symbols=True), {0: axis}, rank)
            positions = (positions - positions.min()) / maps.SYMBOL
        return maps.shift(x, -rows).max(axis, keepdims=True), positions

    def write(self, devices: int) -> Map:
        """Return the map of the array with the new part; its earlier entries keep counting."""
        assert self._update
        part = maps.merge(self._update.readers, self._find_index_readers())
        if part is None:
            return self._array.readers
        rank = len(self._whole)
        unresolved = maps.list_varying_axes(part)
        sizes = [1] * rank
        coordinates = [np.zeros(1)] * rank
        offsets = np.zeros(1)
        for axis, length in enumerate(self._whole):
            if self._is_whole(axis):
                sizes[axis] = length = part.shape[self._windows[axis]]
            positions = self._find_coordinates(axis, length, needs_symbols=False)
            if np.isfinite(positions).all():
                # A map that told all coordinates of the parameters apart would be larger than they are.
                is_shared = unresolved & maps.list_varying_axes(positions)
                if is_shared or length == devices or axis == 0 or self._varies(axis):
                    sizes[axis] = length
                    coordinates[axis] = positions.clip(0, length - 1)
                    unresolved -= is_shared
            elif maps.mark_unplaced(part).any():
                relative = maps.shift(part, -self._find_coordinates(axis, length, needs_symbols=True))
                if np.abs(relative[..., :2]).max(where=np.isfinite(relative[..., :2]), initial=0) < maps.SYMBOL / 2:
                    part = maps.compact(relative)
                    offsets = np.add(*maps.align(offsets, maps.number_axis(length, axis, rank)))
        part, *coordinates = maps.align(part, *coordinates)
        _, *places = np.broadcast_arrays(part[..., 0], *(x[..., 0].astype(int) for x in coordinates))
        written = np.tile(maps.PUBLIC, (*sizes, 1))
        np.maximum.at(written, tuple(places), part)
        return maps.merge(self._array.readers, maps.compact(maps.shift(written, offsets)))

    def _varies(self, axis: int) -> bool:
        return self._array.readers is not None and self._array.readers.shape[axis] > 1

    def _is_whole(self, axis: int) -> bool:
        return axis in self._windows and self._part[self._windows[axis]] == self._whole[axis]

    def _find_coordinates(self, axis: int, blocks: int, needs_symbols: bool) -> Map:
        """Return where each entry of the part lies on an axis of the array; a whole axis is counted in `blocks`."""
        rank = len(self._part)
        if self._is_whole(axis):
            return maps.number_axis(blocks, self._windows[axis], rank)
        window = self._windows.get(axis)
        size = 1 if window is None else self._part[window]
        steps = np.zeros(1) if window is None else maps.number_axis(size, window, rank)
        if not (start := self._starts.get(axis)):
            return steps
        first = self._terms.find_positions(start.array.term, needs_symbols)
        if shape := start.array.term.shape:
            first = maps.select(first, len(shape) - 1, shape[-1], [start.component])
        first = self._move_to_part(start, first)
        clamped = np.where(first > maps.SYMBOL / 2, first, first.clip(0, self._whole[axis] - size))
        return np.add(*maps.align(clamped, steps))

    def _find_index_readers(self) -> Map:
        starts = [start for start in self._starts.values() if start.array.readers is not None]
        readers = maps.merge(*(self._move_to_part(start, start.array.readers) for start in starts))
        return None if readers is None else np.minimum(readers, [np.inf, np.inf, 1, 0])  # the part is no index

    def _move_to_part(self, start: _Start, x: Map) -> Map:
        return maps.move(x, start.axes, len(self._part))
