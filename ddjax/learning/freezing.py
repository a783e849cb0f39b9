"""Parameters that an algorithm does not train, such as the matrices `A` of FFA-LoRA."""

import contextvars
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from ddjax.stacked import fill_missing
from ddjax.types import Device, Learner, PyTree, StepInfo

# A context variable reaches the innermost learner through all wrappers, including those of users.
_select_trained: contextvars.ContextVar[Callable[[PyTree], PyTree] | None] = contextvars.ContextVar(
    "select_trained", default=None
)


def with_frozen_parameters(learner: Learner, select: Callable[[PyTree], PyTree]) -> Learner:
    """Wrap a learner so that it changes only the parameters that `select` does not replace by `None`.

    The others are constants of the loss, so they count in no norm of DP-SGD, SAM or Optax.
    """

    def gradient(*arguments: Any, **options: Any) -> tuple[PyTree, StepInfo]:
        with _select_trained.set(select):
            gradients, info = learner.gradient(*arguments, **options)
        return fill_missing(select(gradients), jax.tree.map(jnp.zeros_like, gradients)), info  # without DP-SGD's noise

    def update(device: Device, gradient: PyTree) -> Device:
        trained = learner.update(device, gradient)
        return trained._replace(params=fill_missing(select(trained.params), device.params))

    return learner._replace(gradient=gradient, update=update)


def has_frozen_parameters() -> bool:
    """Return whether the gradient that is being traced belongs to a learner from `with_frozen_parameters`."""
    return _select_trained.get() is not None


def stop_frozen_gradients(params: PyTree) -> PyTree:
    """Make the frozen parameters among `params` constants for differentiation."""
    select = _select_trained.get()
    return fill_missing(select(params), jax.lax.stop_gradient(params)) if select else params
