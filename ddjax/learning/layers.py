"""Functions that find a model's last layer and its normalization layers."""

import re
from collections.abc import Collection
from typing import Any

import jax
from flax import nnx

from ddjax.backend.unstable import open_program
from ddjax.errors import unknown_name_error
from ddjax.learning.dataflow import find_last_layer
from ddjax.models.converted import ConvertedModule
from ddjax.models.parameters import by_name, from_names
from ddjax.models.views import OnView
from ddjax.types import Learner, Problem, PyTree

# Libraries define many classes of their own, such as LlamaRMSNorm or LayerNorm2d, which share no base class.
_NORMALIZATION = re.compile(r"(?<!weight)(?<!spectral)norm(ali[sz]ation)?(_?\dd)?$", re.IGNORECASE)
_LINEAR = {"Linear", "Conv", "_ConvNd"}  # their subclasses may be named like ConvNorm


def find_normalization_layers(module: nnx.Module, linen_layers: Any = ()) -> frozenset[str] | None:
    """Return the names of the layers whose class, or a base class, is named like `LayerNorm` or `BatchNorm2d`.

    `linen_layers` is `Behavior.layers`. It is `None` for a pair of functions `(init, apply)`, and so is the result.
    """
    if linen_layers is None:
        return None
    classes = {path: tuple(kind.__name__ for kind in type(layer).__mro__) for path, layer in nnx.iter_modules(module)}
    prefix = ("model",) if isinstance(module, OnView) else ()
    classes |= {(*prefix, name): kinds for name, kinds in linen_layers}
    for path, layer in nnx.iter_modules(module):
        if isinstance(layer, ConvertedModule):
            classes |= {(*path, name): kinds for name, kinds in layer.layer_classes.items()}
    return frozenset(
        ".".join(map(str, path))
        for path, kinds in classes.items()
        if any(map(str, path)) and any(map(_NORMALIZATION.search, kinds)) and _LINEAR.isdisjoint(kinds)
    )


def mark_last_layer(learner: Learner, problem: Problem, head: Collection[str] = ()) -> PyTree:
    """Mark the parameters that the model uses in its last matrix multiplication or after it.

    The multiplication is found by tracing the model to a jaxpr, so the names of the layers do not matter.

    Args:
      learner: learner of the model.
      problem: problem with the shape of the inputs.
      head: names of further layers or parameters to mark, such as `fc1` or `blocks.3`; either as a collection or as one
        string joined by `+`.

    Returns:
      A pytree with the structure of the parameters, whose leaves are true for the marked parameters.

    Raises:
      InputError: the model has no layer with one of the names in `head`.
    """
    example = jax.ShapeDtypeStruct((1, *problem.x.shape[1:]), jax.dtypes.canonicalize_dtype(problem.x.dtype))
    params = jax.eval_shape(learner.init, jax.random.key(0)).params
    names = [*by_name(params)]
    marked = find_last_layer(open_program(jax.make_jaxpr(learner.outputs)(params, example)), names)
    for layer in filter(None, head.split("+")) if isinstance(head, str) else head:
        if not (members := [name for name in names if f"{name}.".startswith(f"{layer}.")]):
            raise unknown_name_error("layer of the head", layer, {name.rpartition(".")[0] or name for name in names})
        marked += members
    return from_names({name: name in marked for name in names}, params)
