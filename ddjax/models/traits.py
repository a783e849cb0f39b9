"""Reads from the layers of a user's model what determines its execution and its inputs."""

import functools
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from flax import nnx

from ddjax.models.converted import LIBRARIES
from ddjax.models.flax.split import make_abstract_module
from ddjax.models.source import Source


class ModelTraits(NamedTuple):
    """Properties of a user's model that determine how it is executed, and which inputs it gets.

    Attributes:
      convolutional: whether the model has convolutions.
      embedding_rows: number of rows of its largest embedding; 0 if it has none.
      has_trained_weights: whether the model comes with weights that are not PyTorch's random initialization.
      reads_signals: whether its convolutions and poolings all slide along one axis, as those of `Conv1d` do.
    """

    convolutional: bool = False
    embedding_rows: int = 0
    has_trained_weights: bool = False
    reads_signals: bool = False


def find_traits(source: Source) -> ModelTraits:
    """Read the traits from the model's layers; Linen has layers only for inputs, and a pair of functions has none."""
    traits = _inspect_source(source) if source.library in (*LIBRARIES, "nnx") else ModelTraits()
    if not (behavior := source.behavior) or traits != ModelTraits():
        return traits
    return ModelTraits(bool(behavior.kernels), behavior.embedding_rows, False, slide_along_one_axis(behavior.kernels))


@functools.lru_cache(maxsize=64)
def _inspect_source(source: Source) -> ModelTraits:
    if source.library in LIBRARIES:
        return LIBRARIES[source.library].inspect(source)
    model = make_abstract_module(functools.partial(source.call_constructor, source.guess_channels(), 10))
    layers = [layer for _, layer in nnx.iter_modules(model)]
    rows = max((layer.num_embeddings for layer in layers if isinstance(layer, nnx.Embed)), default=0)
    kernels = [layer.kernel_size for layer in layers if isinstance(layer, nnx.Conv)]
    return ModelTraits(bool(kernels), rows, reads_signals=slide_along_one_axis(kernels))


def slide_along_one_axis(kernels: Sequence[Any]) -> bool:
    """Return whether kernels of these sizes are all one-dimensional, or all extend along the same single axis."""
    sizes = [np.atleast_1d(kernel) for kernel in kernels]
    axes = {axis - len(size) for size in sizes for axis in np.flatnonzero(size > 1)}
    return len(axes) == 1 or {*map(len, sizes)} == {1}
