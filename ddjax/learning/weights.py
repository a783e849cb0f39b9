"""Learners whose devices start from given weights."""

from collections.abc import Collection, Mapping
from typing import Any

import jax
import jax.numpy as jnp

from ddjax.errors import InputError
from ddjax.learning.layers import mark_last_layer
from ddjax.learning.wrappers import with_initial_parameters
from ddjax.models.parameters import by_name, from_names
from ddjax.text import format_count
from ddjax.types import Learner, Problem, PyTree


def with_weights(learner: Learner, weights: Mapping[str, Any], problem: Problem) -> Learner:
    """Let devices start from given weights instead of random ones.

    If the weights are for a different number of outputs, or lack the last layer, the last layer is initialized
    randomly. Entries of `weights` that match no parameter of the model are ignored.

    Args:
      learner: the learner.
      weights: mapping from parameter name to array, from `models.parameters.load_weights` or `models.by_name`.
      problem: problem with the shape of the inputs.

    Raises:
      InputError: the weights lack a layer other than the last, or their shapes do not match the model's.

    Examples:
      >>> weights = ddjax.models.by_name(learner.init(jax.random.key(1)).params)
      >>> device = with_weights(learner, weights, problem).init(jax.random.key(0))
      >>> bool((device.params["out"]["bias"] == weights["out.bias"]).all())
      True
    """
    random, _ = find_unmatched_weights(learner, weights, problem)
    return with_some_weights(learner, {name: array for name, array in weights.items() if name not in random})


def with_some_weights(learner: Learner, weights: Mapping[str, Any]) -> Learner:
    """Let devices start from `weights`, which must have the right shapes, and initialize the other parameters."""
    like = jax.eval_shape(learner.init, jax.random.key(0)).params
    random = by_name(like).keys() - weights.keys()

    def draw(key: jax.Array) -> PyTree:
        drawn = by_name(learner.init(key).params) if random else {}
        leaves = {
            name: drawn[name] if name in random else jnp.asarray(weights[name], leaf.dtype)
            for name, leaf in by_name(like).items()
        }
        return from_names(leaves, like)

    return with_initial_parameters(learner, draw)


def find_unmatched_weights(
    learner: Learner, weights: Mapping[str, Any], problem: Problem
) -> tuple[list[str], list[str]]:
    """Return two lists of names: the parameters that `with_weights` initializes randomly, and the unused weights.

    Raise `InputError` in the same cases as `with_weights`.
    """
    params = jax.eval_shape(learner.init, jax.random.key(0)).params
    shapes = {name: leaf.shape for name, leaf in by_name(params).items()}
    used = {id(weights[name]) for name in shapes.keys() & weights.keys()}  # a tied weight has several names
    unused = sorted(name for name, array in weights.items() if id(array) not in used)
    unfit = [name for name, shape in shapes.items() if name not in weights or weights[name].shape != shape]
    if not unfit:
        return [], unused
    if not learner.task.has_decisions:  # with several outputs, no layer is the last one
        raise InputError(f"the weights lack {_format_first_names(unfit)}, or have other shapes for them")
    last = [name for name, marked in by_name(mark_last_layer(learner, problem)).items() if marked]
    if missing := shapes.keys() - weights.keys() - {*last}:
        raise InputError(
            f"the weights lack {_format_first_names(missing)}"
            + (f"; they have {_format_first_names(unused)}" if unused else "")
        )
    example = jax.ShapeDtypeStruct((1, *problem.x.shape[1:]), problem.x.dtype)
    outputs = learner.task.width or jax.eval_shape(learner.outputs, params, example).shape[-1]
    for name in unfit:
        if name in weights and not (
            name in last and _differ_only_in_outputs(outputs, shapes[name], weights[name].shape)
        ):
            raise InputError(f"{name} has the shape {[*weights[name].shape]}, but {[*shapes[name]]} in the model")
    if len(last) == len(shapes):
        raise InputError(
            f"the model has a single layer, for which there are no weights with {format_count(outputs, 'output')}"
        )
    return last, unused


def _differ_only_in_outputs(outputs: int, shape: tuple[int, ...], stored: tuple[int, ...]) -> bool:
    """Return whether `shape` and `stored` differ along exactly one axis, on which `shape` has the size `outputs`."""
    differing = [size for size, former in zip(shape, stored, strict=False) if size != former]
    return len(shape) == len(stored) and differing == [outputs]


def _format_first_names(names: Collection[str]) -> str:
    """Join the first three names in alphabetical order with commas, and say how many more there are."""
    listed = sorted(names)
    return ", ".join(listed[:3]) + (f" and {len(listed) - 3} more" if len(listed) > 3 else "")
