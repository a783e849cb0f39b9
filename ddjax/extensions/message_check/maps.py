"""Compact maps that say which devices may read each entry of an array.

A map has the axes of its array, and a last axis of channels. Along an axis, it has one entry for each block of equal
length, and usually only one; the map of stacked parameters `[N, P]` has the shape `[N, 1, 4]`. The channels are:

- the lowest number of a device that may read the entry, and the negative of the highest;
- whether the entry depends on values that the server has not received;
- whether it is computed from the row numbers of a device's own examples.

Whatever is computed from two entries thus gets the maximum of their channels. A public array has `None` as its map.
If an index is unknown before the run, the device that it selects has a number of its own, a multiple of `SYMBOL`.
"""

import functools
import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

Map = Any  # a NumPy array, or `None`
Shape = tuple[int, ...]
LOWEST, NEGATIVE_HIGHEST, SECRET, INDEX = range(4)
PUBLIC = np.array([-np.inf, -np.inf, 0, 0])
SYMBOL = 2**26


def make_map(lowest: Any, highest: Any, rank: int, is_secret: bool = True, is_index: bool = False) -> Map:
    """Return the map of an array with `rank` axes, whose rows only the devices `lowest` to `highest` may read."""
    rows = np.stack(np.broadcast_arrays(np.atleast_1d(lowest), -highest, is_secret, is_index), -1).astype(float)
    return compact(move(rows, {0: 0} if rank else {}, rank))


def mark_mixed(x: Map) -> np.ndarray:
    """Return which entries of a map no device may read."""
    return x[..., LOWEST] > -x[..., NEGATIVE_HIGHEST]


def mark_unplaced(x: Map) -> np.ndarray:
    """Return which entries of a map are mixed, or belong to a device that an unknown index selects."""
    return mark_mixed(x) | (x[..., LOWEST] > SYMBOL / 2)


def list_varying_axes(x: Map) -> set[int]:
    """Return the axes of the array along which its map changes."""
    return {axis for axis, size in enumerate(x.shape[:-1]) if size > 1}


def compact(x: Map) -> Map:
    """Keep one entry along each axis on which all are equal."""
    for axis in list_varying_axes(x):
        first = x.take([0], axis)
        if (x == first).all():
            x = first
    return x


def expand(x: Map, axis: int, size: int) -> Map:
    """Repeat the entries along an axis until it has `size` of them."""
    return x if x.shape[axis] == size else x.repeat(size // x.shape[axis], axis)


def align(*maps: Map) -> list[Map]:
    """Divide the maps of arrays of one shape, or of single numbers, into blocks that broadcast against each other."""
    rank = max(x.ndim for x in maps)
    aligned = [x.reshape((1,) * (rank - x.ndim) + x.shape) for x in maps]
    for axis in range(rank - 1):
        size = math.lcm(*(x.shape[axis] for x in aligned))
        aligned = [x if x.shape[axis] == 1 else expand(x, axis, size) for x in aligned]
    return aligned


def merge(*maps: Map) -> Map:
    """Return the map of an elementwise function; it is one of the `maps` if possible, which saves memory."""
    distinct = [*{id(x): x for x in maps if x is not None}.values()]
    if len(distinct) < 2:
        return distinct[0] if distinct else None
    merged = functools.reduce(np.maximum, align(*distinct))
    merged[mark_mixed(merged), :SECRET] = np.inf  # all mixed entries are alike, so that loops reach a fixed point
    merged = compact(merged)
    return next((x for x in distinct if np.array_equal(x, merged)), merged)


def keep(x: Map, is_kept: np.ndarray) -> Map:
    """Make the entries of a map public, except where the map `is_kept` with one channel is true."""
    if x is None or is_kept.all():
        return x
    is_kept, x = align(is_kept, x)
    return compact(np.where(is_kept, x, PUBLIC)) if is_kept.any() else None


def shift(x: Map, offsets: np.ndarray) -> Map:
    """Add the `offsets`, a map with one channel, to the numbers of the devices."""
    x, offsets = align(x, offsets)
    return x + offsets * np.array([1, -1, 0, 0])


def move(x: Map, axes: Mapping[int, int], rank: int) -> Map:
    """Move some `axes` to new places in an array with `rank` axes, and combine all entries along the others."""
    dropped = tuple(axis for axis in range(x.ndim - 1) if axis not in axes)
    if list_varying_axes(x).intersection(dropped):
        x = x.max(dropped, keepdims=True)
    sizes = {place: x.shape[axis] for axis, place in axes.items()}
    order = *sorted(axes, key=axes.__getitem__), *dropped, x.ndim - 1
    return x.transpose(order).reshape(*(sizes.get(place, 1) for place in range(rank)), x.shape[-1])


def number_axis(size: int, axis: int, rank: int) -> np.ndarray:
    """Return a map with one channel that counts from 0 along an axis."""
    return move(np.arange(size)[:, None], {0: axis}, rank)


def select(x: Map, axis: int, length: int, positions: Any) -> Map:
    """Return the map of the entries at these `positions` of an axis with `length` entries."""
    if x.shape[axis] == 1:
        return x
    return compact(x.take(np.asarray(positions) // (length // x.shape[axis]), axis))


def reshape(x: Map, before: Shape, after: Shape) -> Map:
    """Return the map of an array whose shape changes."""
    # Along each of these axes, the map changes after `block` consecutive entries, and repeats after a `period`.
    periods = {axis: math.prod(before[axis:]) for axis in sorted(list_varying_axes(x))}
    spans = [(period // x.shape[axis], period) for axis, period in periods.items()]
    flat = np.zeros((1,) * len(after), int)
    for axis, length in enumerate(after):
        stride = math.prod(after[axis + 1 :])
        blocks = [block for block, period in spans if stride % period and block % (stride * length)]
        step = math.gcd(length, *(1 if block % stride else block // stride for block in blocks))
        flat = flat + step * stride * number_axis(length // step, axis, len(after))[..., 0]
    places = [flat % period // block for block, period in spans]
    rows = x.reshape(*(x.shape[axis] for axis in periods), x.shape[-1])
    return compact(np.broadcast_to(rows[*places, :], (*flat.shape, x.shape[-1])))


def concatenate(parts: Sequence[Map], lengths: Sequence[int], axis: int) -> Map:
    """Join the maps of arrays with these `lengths` along an axis."""
    block = math.gcd(*(length // x.shape[axis] for x, length in zip(parts, lengths, strict=True)))
    sizes = [math.lcm(*sizes) for sizes in zip(*(x.shape for x in parts), strict=True)]
    expanded = []
    for x, length in zip(parts, lengths, strict=True):
        sizes[axis] = length // block
        for place, size in enumerate(sizes):
            x = expand(x, place, size)
        expanded.append(x)
    return compact(np.concatenate(expanded, axis))


def rearrange(name: str, params: Mapping[str, Any], x: Map, before: Shape, after: Shape) -> Map:
    """Follow a map through one of the primitives `REARRANGING`."""
    if name == "broadcast_in_dim":
        return move(x, dict(enumerate(params["broadcast_dimensions"])), len(after))
    if order := params.get("permutation") or (name == "reshape" and params["dimensions"]):
        x = move(x, {axis: place for place, axis in enumerate(order)}, len(before))
        before = tuple(before[axis] for axis in order)
    return x if before == after else reshape(x, before, after)


REARRANGING = {"broadcast_in_dim", "transpose", "reshape", "squeeze", "copy", "convert_element_type"}
