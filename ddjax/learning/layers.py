"""Functions that find a model's last layer and normalization layers, and that restrict training to some layers."""

import re
from collections.abc import Sequence

import jax
from flax import nnx
from jax.extend.core import Jaxpr

from ddjax.models.parameters import by_name, from_names
from ddjax.models.pytorch.graph import find_networks
from ddjax.types import Device, Learner, Problem, PyTree

# Libraries define many classes of their own, such as LlamaRMSNorm or LayerNorm2d, which share no base class.
_NORMALIZATION = re.compile(r"(?<!weight)(?<!spectral)norm(ali[sz]ation)?(_?\dd)?$", re.IGNORECASE)
_LINEAR = {"Linear", "Conv", "_ConvNd"}  # their subclasses may be named like ConvNorm


def find_normalization_layers(module: nnx.Module) -> frozenset[str]:
    """Return the names of the layers whose class, or a base class, is named like `LayerNorm` or `BatchNorm2d`."""
    classes = {path: tuple(kind.__name__ for kind in type(layer).__mro__) for path, layer in nnx.iter_modules(module)}
    for path, network in find_networks(module).items():
        classes |= {(*path, name): kinds for name, kinds in network.layers.items()}
    return frozenset(
        ".".join(map(str, path))
        for path, kinds in classes.items()
        if any(map(str, path)) and any(map(_NORMALIZATION.search, kinds)) and _LINEAR.isdisjoint(kinds)
    )


def mark_last_layer(learner: Learner, problem: Problem) -> PyTree:
    """Mark the parameters of the layer that computes the outputs.

    This is the layer whose parameters the model uses last. The layer is found by tracing the model to a jaxpr, so the
    names of the layers do not matter.

    Returns:
      A pytree with the structure of the parameters, whose leaves are true for that layer and false otherwise.
    """
    example = jax.ShapeDtypeStruct((1, *problem.x.shape[1:]), problem.x.dtype)
    params = jax.eval_shape(learner.init, jax.random.key(0)).params
    layer = find_last_layer(jax.make_jaxpr(learner.outputs)(params, example).jaxpr, [*by_name(params)])
    return from_names({name: name in layer for name in by_name(params)}, params)


def find_last_layer(program: Jaxpr, names: Sequence[str]) -> list[str]:
    """Return the names of the parameters of a model's last layer, which is the layer that the model uses last.

    `program` is the model's jaxpr, with the inputs `(*parameters, x)`. `names` are the names of these parameters.
    """
    last_use = {id(variable): place for place, step in enumerate(program.eqns) for variable in step.invars}
    _, last = max((last_use.get(id(variable), -1), number) for number, variable in enumerate(program.invars[:-1]))
    return [name for name in names if name.rpartition(".")[0] == names[last].rpartition(".")[0]]


def with_trainable_mask(learner: Learner, trains: PyTree) -> Learner:
    """Wrap a learner so that its optimizer changes only the parameters for which the mask `trains` is true."""

    def update(device: Device, gradient: PyTree) -> Device:
        new = learner.update(device, gradient)
        params = jax.tree.map(lambda marked, new, old: new if marked else old, trains, new.params, device.params)
        return new._replace(params=params)

    return learner._replace(update=update)
