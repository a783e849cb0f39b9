"""Description of the execution strategies that were chosen for a run."""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax

from ddjax.backend.plan import follow_plan
from ddjax.models import MODELS, micro_batch_for
from ddjax.models.build import resolve_convolution
from ddjax.models.kernels.operations import explain_broken
from ddjax.networks import Cycle, Dense, Links
from ddjax.networks.complete import Complete
from ddjax.simulation import Simulation
from ddjax.text import format_count
from ddjax.types import PyTree

_MIXING_STRATEGIES = {
    "dense": "a dense matrix multiplication",
    "gather": "a sparse sum over neighbours",
    "shift": "a sparse sum of circular shifts",
    "mean": "a mean over all devices",
}
_CONVOLUTIONS = {
    "kernels": "compiled CPU kernels for convolutions",
    "products": "convolutions as matrix multiplications",
    "native": "native convolutions",
}


class ModelStrategy(NamedTuple):
    """Execution strategy for the devices that share a model architecture.

    Attributes:
      devices: number of devices that an accelerator trains at a time; `None` for as many as fit into its memory.
      examples: micro-batch size of the forward and backward passes; `None` for the whole minibatch.
      convolution: strategy for convolutions, a key of `models.CONVOLUTIONS`; `None` if the model has no convolution.
    """

    devices: int | None
    examples: int | None
    convolution: str | None


def model_strategy(
    simulation: Simulation, model: str, size: int, chunk: int | None, micro_batch: int, convolution: str
) -> ModelStrategy:
    """Return the execution strategy of a model's devices on the mesh of a simulation.

    Args:
      simulation: simulation that holds the mesh.
      model: name in `MODELS`.
      size: number of devices with this model.
      chunk: number of devices that are vectorized at a time, as in `Group`.
      micro_batch: requested micro-batch size; 0 chooses it automatically.
      convolution: requested strategy for convolutions; an empty string chooses it automatically.
    """
    with jax.set_mesh(simulation.mesh), follow_plan(simulation.plan):
        examples = micro_batch or micro_batch_for(model, convolution)
        convolution_strategy = resolve_convolution(convolution) if MODELS[model].convolutional else None
    devices = math.ceil(size / simulation.mesh.size)  # devices per accelerator
    devices_at_a_time = min(chunk or devices, devices) if chunk or not simulation.plan.memory else None
    return ModelStrategy(devices_at_a_time, examples or None, convolution_strategy)


def describe_strategies(
    simulation: Simulation, models: Sequence[tuple[str, ModelStrategy]], messages: PyTree
) -> dict[str, Any]:
    """Describe the chosen execution strategies in a JSON-serializable dictionary.

    Args:
      simulation: simulation of the run.
      models: model names with their execution strategies.
      messages: pytree of the messages that are mixed over the graph, as `[N, …]` arrays or their shapes; `None` if
        nothing is mixed.

    Returns:
      A dictionary with the keys `forms` (the strategy of each model), `product` (the strategy for multiplying by the
      mixing matrix) and `forms_picked` (a sentence that describes both).
    """
    product = None if messages is None else _mixing_strategy(simulation, messages)
    return {
        "forms": {name: form._asdict() for name, form in models},
        "product": product,
        "forms_picked": _format_strategies(simulation, models, product),
    }


def _mixing_strategy(simulation: Simulation, messages: PyTree) -> str | None:
    """Name the strategies for multiplying by `W`, joined by `+`; `None` with faults or a new graph in each round."""
    network = simulation.problem.network
    network = network.matrices if isinstance(network, Cycle) else network
    if isinstance(network, Complete):
        return "mean"
    if isinstance(network, Dense):
        with jax.set_mesh(simulation.mesh), follow_plan(simulation.plan):
            return network.picked
    if not isinstance(network, Links):
        return None
    with jax.set_mesh(simulation.mesh), follow_plan(simulation.plan):
        return "+".join(sorted({network.picked(leaf) for leaf in jax.tree.leaves(messages)}))


def _format_strategies(simulation: Simulation, models: Sequence[tuple[str, ModelStrategy]], product: str | None) -> str:
    mesh = simulation.mesh
    parts = []
    for name, form in dict.fromkeys(models):
        devices = "as many devices as fit in memory" if form.devices is None else format_count(form.devices, "device")
        examples = f", in micro-batches of {format_count(form.examples, 'example')}" if form.examples else ""
        convolutions = f", with {_CONVOLUTIONS[form.convolution]}" if form.convolution else ""
        if form.convolution == "products" and simulation.plan.hardware.has_kernels and (reason := explain_broken()):
            convolutions += f", because {reason}"
        parts.append(f"{name} trains {devices} at a time{examples}{convolutions}")
    if product:
        parts.append(f"mixing is {' or '.join(_MIXING_STRATEGIES[strategy] for strategy in product.split('+'))}")
    return f"for {mesh.size} × {mesh.devices.flat[0].device_kind}: " + "; ".join(parts)
