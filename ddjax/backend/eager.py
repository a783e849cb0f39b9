"""Eager execution (without compilation), in which a user's functions receive concrete arrays instead of tracers."""

import contextlib
from collections.abc import Callable
from typing import Any

import jax

from ddjax.backend.muting import mute
from ddjax.stacked import traced_shapes, tree_shapes


def is_eager() -> bool:
    """Return whether compilation is switched off, as by `jax.disable_jit`."""
    return bool(jax.config.values["jax_disable_jit"])


def mute_debugging() -> contextlib.AbstractContextManager[None]:
    """Suppress `print` and `breakpoint` inside this `with` block, for extra calls of user code such as shape checks."""
    return mute("stdout", "breakpointhook")


def abstract_key() -> Any:
    """Return the shape and the dtype of a key of JAX's current default generator."""
    return jax.eval_shape(lambda: jax.random.key(0))  # a cached trace would outlive a change of the generator


def infer_shapes(function: Callable, *arguments: Any) -> Any:
    """Return the shapes of a function's results; the function is traced, or called if compilation is switched off."""
    if not is_eager():
        return jax.eval_shape(function, *traced_shapes(arguments))
    with mute_debugging():
        return tree_shapes(function(*arguments))


def call_on_values_first(function: Callable, *arguments: Any) -> Any:
    """Call a function that is being differentiated, so that a user can still inspect its arguments.

    If compilation is switched off, the function is called twice. The first call receives concrete values, for
    debugging. The second call is differentiated, and its `print` and `breakpoint` calls are suppressed.
    """
    if not is_eager():
        return function(*arguments)
    function(*jax.lax.stop_gradient(arguments))
    with mute_debugging():
        return function(*arguments)
