"""Models that see only part of the features."""

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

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


class FeatureView(NamedTuple):
    """The part of an input's columns that a model sees; the default is the whole input.

    Attributes:
      number: position of this view, from 0.
      views: number of disjoint views, which together cover all columns. Their widths differ by at most one column.
      bounds: the first column and the end, if they are given instead, as for the features of one of several encoders.

    Examples:
      >>> from ddjax.models import FeatureView
      >>> [FeatureView(number, 3).find_range((28, 28)) for number in range(3)]
      [(0, 10), (10, 19), (19, 28)]
    """

    number: int = 0
    views: int = 1
    bounds: tuple[int, ...] = ()

    @classmethod
    def from_numbers(cls, numbers: Sequence[int]) -> FeatureView:
        """Undo `to_numbers`."""
        number, views, *bounds = numbers
        return cls(number, views, tuple(bounds))

    def to_numbers(self) -> tuple[int, ...]:
        """Return the view as files store it."""
        return self.number, self.views, *self.bounds

    @property
    def is_whole(self) -> bool:
        """Whether the model sees all columns."""
        return self.views == 1

    def label(self, model: str) -> str:
        """Return the name of a model with this view, as in `mlp (view 2)`; stored runs use it as a key."""
        return f"{model} (view {self.number + 1})"

    def find_range(self, input_shape: tuple[int, ...]) -> tuple[int, int]:
        """Return the first column and the exclusive end; raise `InputError` if there are more views than columns."""
        if self.bounds:
            return self.bounds[0], self.bounds[1]
        columns = input_shape[_view_axis(input_shape)]
        if self.views > columns:
            raise InputError(f"{self.views} feature views need at least as many columns, but there are only {columns}")
        part = np.array_split(np.arange(columns), self.views)[self.number]
        return int(part[0]), int(part[-1]) + 1

    def cut_shape(self, input_shape: tuple[int, ...]) -> tuple[int, ...]:
        """Return the shape of the part of an example that the model sees."""
        begin, end = self.find_range(input_shape)
        axis = _view_axis(input_shape)
        return (*input_shape[:axis], end - begin, *input_shape[axis + 1 :])

    def measure_share(self, input_shape: tuple[int, ...]) -> float:
        """Return the fraction of an input's numbers that the model sees."""
        return math.prod(self.cut_shape(input_shape)) / math.prod(input_shape)


WHOLE_INPUT = FeatureView()


def _view_axis(input_shape: tuple[int, ...]) -> int:
    return 0 if len(input_shape) == 1 else 1
