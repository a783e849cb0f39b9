"""Models that see only part of the features."""

import math
from collections.abc import Callable, Sequence

import jax
import numpy as np
from flax import nnx

from ddjax.errors import InputError


class OnView(nnx.Module):
    """Model that sees only a range of columns: columns of a table, or pixel columns of images."""

    applies_dense_once = True  # see `Dense`

    def __init__(self, make: Callable[[nnx.Rngs], nnx.Module], begin: int, end: int, rngs: nnx.Rngs):
        self.model = make(rngs)
        self.begin = begin
        self.end = end

    def __call__(self, x: jax.Array) -> jax.Array:
        """Map inputs `[B, …]` with all columns to outputs `[B, K]`."""
        return self.model(self.select(x))

    def select(self, x: jax.Array) -> jax.Array:
        """Return the columns of the inputs `[B, …]` that the model sees."""
        return jax.lax.slice_in_dim(x, self.begin, self.end, axis=_view_axis(x.shape[1:]) + 1)


def label_view(model: str, view: Sequence[int]) -> str:
    """Return the name of a model with the number of its view, as in `mlp (view 2)`; stored runs use it as a key."""
    return f"{model} (view {view[0] + 1})"


def view_range(input_shape: tuple[int, ...], number: int, views: int, *bounds: int) -> tuple[int, int]:
    """Return the range of input columns in the view with the index `number`, as a start and an exclusive end.

    A view is the part of the input that a model sees. The columns are split into `views` disjoint views, numbered from
    0, which together cover all columns. The widths of any two views differ by at most one column, unless `bounds`
    gives the range, as for the features of one of several encoders.

    Raises:
      InputError: there are more views than columns.

    Examples:
      >>> from ddjax.models import view_range
      >>> [view_range((28, 28), number, 3) for number in range(3)]
      [(0, 10), (10, 19), (19, 28)]
    """
    if bounds:
        return bounds[0], bounds[1]
    columns = input_shape[_view_axis(input_shape)]
    if views > columns:
        raise InputError(f"{views} feature views need at least as many columns, but there are only {columns}")
    part = np.array_split(np.arange(columns), views)[number]
    return int(part[0]), int(part[-1]) + 1


def view_shape(input_shape: tuple[int, ...], number: int, views: int, *bounds: int) -> tuple[int, ...]:
    """Return the shape of an example after it is cut to the range of columns that `view_range` gives."""
    begin, end = view_range(input_shape, number, views, *bounds)
    axis = _view_axis(input_shape)
    return (*input_shape[:axis], end - begin, *input_shape[axis + 1 :])


def measure_view_share(input_shape: tuple[int, ...], view: tuple[int, ...]) -> float:
    """Return the fraction of an input's numbers that a view holds."""
    return math.prod(view_shape(input_shape, *view)) / math.prod(input_shape)


def _view_axis(input_shape: tuple[int, ...]) -> int:
    return 0 if len(input_shape) == 1 else 1
