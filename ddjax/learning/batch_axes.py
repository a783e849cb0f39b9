"""Which axes of a model's outputs list examples, as the shapes for two sizes of a batch show."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax

from ddjax.models.flax.examination import TRACED_BATCH
from ddjax.types import PyTree

LARGER_BATCH = 11  # another prime


class OutputShapes(NamedTuple):
    """Shapes and dtypes of a model's outputs for `TRACED_BATCH` and for `LARGER_BATCH` examples."""

    small: PyTree
    large: PyTree

    @classmethod
    def trace(cls, model: Callable[[PyTree, Any], PyTree], params: PyTree, x: Any) -> "OutputShapes":
        """Trace `model(params, inputs)` for inputs like `x` `[M, …]`."""
        batches = (jax.ShapeDtypeStruct((size, *x.shape[1:]), x.dtype) for size in (TRACED_BATCH, LARGER_BATCH))
        return cls(*(jax.eval_shape(model, params, batch) for batch in batches))

    @property
    def has_rows(self) -> PyTree:
        """For each array, whether its first axis lists the examples, and no other axis does."""
        return jax.tree.map(_has_rows, self.small, self.large)

    @property
    def is_separable(self) -> bool:
        """Whether each array has a row per example or a fixed shape, unlike the similarities `[B, B]` of all pairs."""
        return jax.tree.all(jax.tree.map(lambda a, b: _has_rows(a, b) or a.shape == b.shape, self.small, self.large))

    def resize(self, size: int) -> PyTree:
        """Return the shapes and dtypes of separable outputs for `size` examples."""
        return self.map_rows(lambda leaf: leaf.update(shape=(size, *leaf.shape[1:])), self.small)

    def map_rows(self, function: Callable[[Any], Any], outputs: PyTree) -> PyTree:
        """Apply `function` to the arrays of `outputs` that have a row per example."""
        return jax.tree.map(lambda has_rows, leaf: function(leaf) if has_rows else leaf, self.has_rows, outputs)


def _has_rows(small: Any, large: Any) -> bool:
    return small.shape[:1] == (TRACED_BATCH,) and large.shape == (LARGER_BATCH, *small.shape[1:])


def crop_outputs(outputs: PyTree, shapes: PyTree) -> PyTree:
    """Return the outputs for the first examples of a batch, which have these `shapes`."""
    return jax.tree.map(lambda leaf, like: leaf[tuple(map(slice, like.shape))], outputs, shapes)
