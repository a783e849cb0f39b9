"""Parameters that an algorithm does not train, such as the matrices `A` of FFA-LoRA."""

import contextlib
import contextvars
from collections.abc import Callable

import jax

from ddjax.stacked import fill_missing
from ddjax.types import PyTree

# A context variable reaches the innermost learner through all wrappers, including those of users.
_select_trained: contextvars.ContextVar[Callable[[PyTree], PyTree] | None] = contextvars.ContextVar(
    "select_trained", default=None
)


def freezing(select: Callable[[PyTree], PyTree]) -> contextlib.AbstractContextManager[object]:
    """Inside this `with` block, the parameters that `select` replaces by `None` are constants of a learner's loss."""
    return _select_trained.set(select)


def has_frozen_parameters() -> bool:
    """Return whether the gradient that is being traced belongs to a learner from `with_frozen_parameters`."""
    return _select_trained.get() is not None


def stop_frozen_gradients(params: PyTree) -> PyTree:
    """Make the frozen parameters among `params` constants for differentiation."""
    select = _select_trained.get()
    return fill_missing(select(params), jax.lax.stop_gradient(params)) if select else params
