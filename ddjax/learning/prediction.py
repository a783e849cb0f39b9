"""The models with which devices predict, and how an evaluation finds them behind an algorithm's `predict`."""

import dataclasses
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ddjax.backend import sharding
from ddjax.backend.eager import mute_debugging
from ddjax.backend.purposes import is_tracing_for
from ddjax.learning.batch_axes import pools_examples
from ddjax.learning.group import Group
from ddjax.learning.losses import lift_masked_logits
from ddjax.learning.tasks import map_positions
from ddjax.types import Device


class GroupModels(NamedTuple):
    """Models of consecutive devices that have one architecture.

    Attributes:
      group: the group of these devices.
      devices: their stacked states or, if `is_shared`, one state without a device axis.
      is_shared: whether all devices of the group predict with one model, such as a server's.
    """

    group: Group
    devices: Device
    is_shared: bool = False

    @property
    def size(self) -> int:
        """Number of devices."""
        return self.group.size if self.is_shared else len(jax.tree.leaves(self.devices)[0])

    @property
    def is_single_layer(self) -> bool:
        """Whether a model is one layer, so that many models fit into one matrix multiplication."""
        has_two_arrays = len(jax.tree.leaves(self.devices.params)) <= 2
        return has_two_arrays and not self.group.learner.frozen and self.group.chunk != 1

    def predict(self, x: Any) -> jax.Array:
        """Compute the soft decisions of all devices on the same inputs, `[B, …] → [M, B, K]`."""
        return self._apply(self.group.learner.predict, x)

    def outputs(self, x: jax.Array) -> jax.Array:
        """Compute the logits or regression outputs of all devices on the same inputs, `[B, …] → [M, B, K]`."""
        learner = self.group.learner
        outputs = self._apply(lambda device, x: learner.outputs(device.params, x), x)
        return map_positions(learner.task, lift_masked_logits, outputs) if learner.task.has_logits else outputs

    def _apply(self, function: Callable[[Device, Any], jax.Array], x: Any) -> jax.Array:
        if self.is_shared:
            return jax.lax.broadcast(self._apply_shared(function, x), (self.size,))
        group = self.group
        if self.is_single_layer and is_tracing_for("evaluation"):
            group = group._replace(chunk=None)
        return group.map(lambda x, carry, device: (carry, function(device, x)), x, (), self.devices)[1]

    def _apply_shared(self, function: Callable[[Device, Any], jax.Array], x: Any) -> jax.Array:
        """Give each shard a copy of the model and a part of the examples, unless the model or a loss pools them."""
        is_divisible = is_tracing_for("evaluation") and sharding.spans_shards() and not self.group.learner.joint_scores
        if is_divisible and not pools_examples(partial(function, self.devices), x):
            return sharding.map_device_shards(function, self.devices, x)
        return function(sharding.replicate_stacked(self.devices), x)


class _Request:
    """Takes the place of inputs, to ask `predict_groups` for its models."""


@dataclasses.dataclass(frozen=True)
class _Answer:
    """Takes the place of predictions. It supports no operation, so it can only be passed on unchanged."""

    models: Sequence[GroupModels]


def predict_groups(models: Sequence[GroupModels], x: Any) -> Any:
    """Compute the soft decisions of the devices of all groups, `[B, …] → [N, B, K]`."""
    if isinstance(x, _Request):
        return _Answer(models)
    return jnp.concatenate([group.predict(x) for group in models])


def find_models(predict: Callable[[Any], Any]) -> Sequence[GroupModels] | None:
    """Return the models behind a function `x → [N, B, K]`, if it only passes `x` to them and returns their result.

    The result is `None` for any other function, such as one that lets neighbours vote.
    """
    try:
        with mute_debugging():
            answer = predict(_Request())
    except Exception:  # the function computes with inputs or predictions; a real fault recurs when it gets inputs
        return None
    return answer.models if isinstance(answer, _Answer) else None
