"""Last layers (heads) that different architectures can share, because features are pooled to a common width."""

import dataclasses
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.backend.unstable import open_program
from ddjax.errors import InputError
from ddjax.learning.dataflow import find_last_layer
from ddjax.learning.features import exact_matmul, feature_width, pooling_matrix
from ddjax.learning.population import Population
from ddjax.learning.wrappers import with_update
from ddjax.models.parameters import by_name, from_names
from ddjax.types import Device, Learner, Problem, PyTree

Devices = tuple[Device, ...]

# Pooling to fewer features than this, by more than this factor, leaves a model too few to tell the classes apart.
_AMPLE_WIDTH, _LARGEST_POOL = 32, 8


class Head(NamedTuple):
    """Last layer on `d` pooled features: `outputs = features @ kernel + bias`, with `kernel [d, K]` and `bias [K]`.

    The bias is `None` unless the last layers of all models have a bias.
    """

    kernel: jax.Array
    bias: jax.Array | None


class _HeadAccess:
    """Access to the last layer of ONE device's model as a `Head` on pooled features.

    The features (the inputs of the last layer) are average-pooled to `width` numbers. Pooling is linear, so the model's
    own last layer can represent both the pooling and the head. The model thus keeps its architecture, and is stored and
    exported like any other.

    Args:
      learner: learner of the model.
      problem: problem with the shape of the inputs.
      width: `d`, at most the number of features of the model.
      algorithm: name of the algorithm, for error messages.

    Attributes:
      learner: a learner that trains the model as if it had a pooling layer before its last layer.
      bias: name of the last layer's bias; `None` if it has none.

    Raises:
      InputError: the last layer is not a plain dense layer, or it has as many inputs as outputs.
    """

    def __init__(self, learner: Learner, problem: Problem, width: int, algorithm: str):
        size = feature_width(learner, problem, algorithm)
        params = jax.eval_shape(learner.init, jax.random.key(0)).params
        example = jax.ShapeDtypeStruct((1, *problem.x.shape[1:]), jax.dtypes.canonicalize_dtype(problem.x.dtype))
        named = by_name(params)
        layer = find_last_layer(open_program(jax.make_jaxpr(learner.outputs)(params, example)), [*named])
        classes = jax.eval_shape(learner.outputs, params, example).shape[-1]
        *biases, self._kernel = sorted(layer, key=lambda name: named[name].ndim)
        if sorted(named[self._kernel].shape) != sorted((size, classes)) or [
            named[name].shape for name in biases
        ] not in ([], [(classes,)]):
            raise InputError(
                f"{algorithm} needs models that end with a plain dense layer, with one output per class, but the last "
                f"layer has the parameters {', '.join(layer)}"
            )
        self.bias = biases[0] if biases else None
        if classes == size:
            raise InputError(
                f"{algorithm} needs a last layer whose input and output sizes differ, but both are {size}; widen the "
                "model"
            )
        self._transposed = named[self._kernel].shape[0] != size
        self._pooling = None if size == width else pooling_matrix(size, width)

        def update(device: Device, gradient: PyTree) -> Device:
            return learner.update(device, self.write(gradient, self._read(gradient, np.transpose)))

        self.learner = learner if size == width else with_update(learner, update)

    def read(self, params: PyTree) -> Head:
        """Return the head that best approximates the last layer in `params`, by least squares."""
        return self._read(params, np.linalg.pinv)

    def _read(self, params: PyTree, invert: Callable[[Any], np.ndarray]) -> Head:
        named = by_name(params)
        kernel = named[self._kernel].T if self._transposed else named[self._kernel]
        if self._pooling is not None:
            kernel = exact_matmul(invert(self._pooling).astype(kernel.dtype), kernel)
        return Head(kernel, named[self.bias] if self.bias else None)

    def write(self, params: PyTree, head: Head) -> PyTree:
        """Replace the last layer in `params` by a head."""
        kernel = (
            head.kernel if self._pooling is None else exact_matmul(self._pooling.astype(head.kernel.dtype), head.kernel)
        )
        named = by_name(params) | {self._kernel: kernel.T if self._transposed else kernel}
        if self.bias:
            named[self.bias] = jnp.zeros_like(named[self.bias]) if head.bias is None else head.bias
        return from_names(named, params)


class Heads:
    """Access to the last layers (heads) of all devices, in a shape that is the same for all architectures.

    Each model's features (the inputs of its last layer) are average-pooled to the smallest feature dimension among the
    models. The benchmark library HtFLlib pools features in the same way, but to a width of 512.

    Attributes:
      width: `d`, the common number of features.
      has_bias: whether the heads have a bias, which is the case only if the last layer of every model has one.
      population: the given population, changed so that each last layer is trained on the pooled features.

    Raises:
      InputError: a last layer is not a plain dense layer, or has as many inputs as outputs, or one model has far
        fewer features than another.
    """

    def __init__(self, population: Population, problem: Problem, algorithm: str):
        widths = [feature_width(group.learner, problem, algorithm) for group in population.groups]
        self.width = min(widths)
        if self.width < min(_AMPLE_WIDTH, max(widths) / _LARGEST_POOL):
            raise InputError(
                f"{algorithm} would pool {max(widths):,} features to the {self.width} of the narrowest model, which "
                f"ruins the wide models; give that model a last hidden layer of at least {_AMPLE_WIDTH} units"
            )
        self._access = [_HeadAccess(group.learner, problem, self.width, algorithm) for group in population.groups]
        self.has_bias = all(access.bias for access in self._access)
        groups = [group._replace(learner=a.learner) for group, a in zip(population.groups, self._access, strict=True)]
        self.population = dataclasses.replace(population, groups=groups)

    def read(self, devices: Devices) -> Head:
        """Return the heads of all devices, stacked."""
        heads = [jax.vmap(access.read)(stacked.params) for access, stacked in zip(self._access, devices, strict=True)]
        heads = [head if self.has_bias else head._replace(bias=None) for head in heads]
        return jax.tree.map(lambda *parts: jnp.concatenate(parts), *heads)

    def write(self, devices: Devices, heads: Head) -> Devices:
        """Replace the last layer of each device by that device's head in the stacked `heads`.

        If `heads` is a single head without a device axis, all devices get this head.
        """
        written = []
        for access, stacked, (_, members) in zip(self._access, devices, self.population.members(), strict=True):
            common = heads.kernel.ndim == 2
            part = heads if common else jax.tree.map(lambda leaf, members=members: leaf[members], heads)
            params = jax.vmap(access.write, (0, None if common else 0))(stacked.params, part)
            written.append(stacked._replace(params=params))
        return tuple(written)
