"""Extraction of a model's features (the inputs of its last layer), and their pooling to a common dimension."""

import functools
from collections.abc import Callable
from typing import Any, cast

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.backend import unstable
from ddjax.backend.unstable import (
    list_constants,
    open_program,
)
from ddjax.errors import InputError
from ddjax.learning.dataflow import find_last_layer
from ddjax.models.parameters import by_name
from ddjax.types import Learner, Problem, PyTree

exact_matmul = functools.partial(jnp.matmul, precision=jax.lax.Precision.HIGHEST)


def call_with_features(
    model: Callable[[PyTree, jax.Array], tuple[jax.Array, PyTree]], params: PyTree, x: jax.Array
) -> tuple[tuple[jax.Array, PyTree], jax.Array | None]:
    """Call a model `(params, x [B, …]) → (outputs [B, K], anything)`, and also return its features `[B, D]`.

    The features are the inputs of the last layer. They are found by tracing the model to a jaxpr, so the model's
    library and the names of its layers do not matter. The features are `None` if the last layer is not dense.
    """
    traced, shapes = jax.make_jaxpr(model, return_shape=True)(params, x)
    program = open_program(traced)
    named = by_name(params)
    layer = find_last_layer(program, [*named])
    matrices = [name for name in layer if named[name].ndim > 1]
    if len(matrices) > 1:  # leave out the norm of a weight
        matrices = [name for name in matrices if min(named[name].shape[:2]) > 1]
    features = None
    if len(matrices) == 1:
        from_matrix = {id(program.invars[[*named].index(matrices[0])])}
        from_inputs = {id(program.invars[-1])}
        for step in program.eqns:
            operands = [variable for variable in step.invars if id(variable) in from_inputs]
            reads_matrix = not from_matrix.isdisjoint(map(id, step.invars))
            if operands and reads_matrix:  # a tied matrix is read earlier, too, so the last reading counts
                shape = cast(Any, operands[0].aval).shape
                size = named[matrices[0]].size
                classes = shapes[0].shape[-1]
                widths = [size // classes]
                if classes == 2:  # two classes may have one logit
                    widths.append(size)
                features = operands[0] if shape[:1] == x.shape[:1] and np.prod(shape[1:]) in widths else None
            if operands or reads_matrix:
                (from_inputs if operands else from_matrix).update(map(id, step.outvars))
    outvars = list(program.outvars)
    if features is not None:
        outvars.append(features)
    extended = program.replace(outvars=outvars)
    results = unstable.eval_jaxpr(extended, list_constants(traced), *jax.tree.leaves((params, x)))
    returned = jax.tree.unflatten(jax.tree.structure(shapes), results[: len(program.outvars)])
    return returned, None if features is None else results[-1].reshape(len(x), -1)


def pool_features(features: jax.Array, width: int) -> jax.Array:
    """Average neighbouring features, `[…, D] → […, width]`, as PyTorch's `AdaptiveAvgPool1d` does.

    Examples:
      >>> pool_features(jax.numpy.arange(6.0), 3).tolist()
      [0.5, 2.5, 4.5]
    """
    size = features.shape[-1]
    return features if size == width else exact_matmul(features, pooling_matrix(size, width).astype(features.dtype))


def pooling_matrix(size: int, width: int) -> np.ndarray:
    """Return the matrix `[size, width]` by which `pool_features` multiplies."""
    rows, columns = np.ogrid[:size, :width]
    inside = (columns * size // width <= rows) & (rows < -(-(columns + 1) * size // width))
    return inside / inside.sum(0)


def feature_width(learner: Learner, problem: Problem, algorithm: str) -> int:
    """Return the input dimension of the last layer of the learner's model.

    Raise `InputError` if that layer is not dense. `algorithm` is the name of the algorithm, for the error message.
    """
    example = jax.ShapeDtypeStruct((1, *problem.x.shape[1:]), problem.x.dtype)
    features = jax.eval_shape(lambda x: learner.features(learner.init(jax.random.key(0)).params, x), example)
    if features is None:
        raise InputError(f"{algorithm} needs models whose last layer is a trainable dense layer, such as nn.Linear")
    return features.shape[-1]
