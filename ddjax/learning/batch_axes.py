"""Which axes of a model's outputs list examples, as the shapes for two sizes of a batch show."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax

from ddjax.backend import sharding
from ddjax.backend.unstable import Jaxpr, list_inner_programs, open_program
from ddjax.models.flax.examination import TRACED_BATCH
from ddjax.types import PyTree

LARGER_BATCH = 11  # another prime
_BATCH_MULTIPLE = 64  # so that neither micro-batches nor kernels pad a batch


class OutputShapes(NamedTuple):
    """Shapes and dtypes of a model's outputs for `TRACED_BATCH` and for `LARGER_BATCH` examples."""

    small: PyTree
    large: PyTree

    @classmethod
    def trace(cls, model: Callable[[PyTree, Any], PyTree], params: PyTree, x: Any) -> OutputShapes:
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


def pools_examples(function: Callable[..., PyTree], *examples: Any) -> bool:
    """Return whether the result for one example may depend on the others, as with the statistics of a batch.

    `function` takes arrays like `examples` `[B, …]`. It is traced for two sizes of a batch, and pools examples if one
    of its operations turns an array that is proportional to the batch into one that is not.
    """

    def trace(factor: int) -> Jaxpr:
        size = factor * _BATCH_MULTIPLE * sharding.shard_count()
        shapes = jax.tree.map(lambda array: jax.ShapeDtypeStruct((size, *array.shape[1:]), array.dtype), examples)
        return open_program(jax.make_jaxpr(function)(*shapes))

    return _pools_batch(trace(1), trace(2))


def _pools_batch(single: Jaxpr, double: Jaxpr) -> bool:
    """Compare the programs of a function for a batch, and for a batch of twice the size."""

    def doubles(small: Any, large: Any) -> bool:
        return 2 * small.aval.size == large.aval.size

    if [step.primitive for step in single.eqns] != [step.primitive for step in double.eqns]:
        return True
    for small, large in zip(single.eqns, double.eqns, strict=True):
        reads_batch = any(map(doubles, small.invars, large.invars, strict=False))
        if reads_batch and not all(map(doubles, small.outvars, large.outvars, strict=False)):
            return True
        if any(map(_pools_batch, list_inner_programs(small.params), list_inner_programs(large.params), strict=False)):
            return True
    return False
