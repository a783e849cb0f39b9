"""Rounding and precision that must be the same on every accelerator."""

import contextlib
from collections.abc import Callable
from typing import Any

import jax


def round_to_dtype(x: jax.Array, dtype: Any) -> jax.Array:
    """Cast to a narrower type; unlike with `astype`, XLA cannot cancel the rounding against a later cast back."""
    return jax.lax.optimization_barrier(x.astype(dtype))


def with_full_precision(function: Callable) -> Callable:
    """Wrap a function so that it multiplies matrices in their own type, whatever precision training uses."""

    def call(*arguments: Any, **keywords: Any) -> Any:
        with jax.default_matmul_precision("highest"):
            return function(*arguments, **keywords)

    return call


def prefer_float64_hardware() -> contextlib.AbstractContextManager:
    """Let the `with` block compute on the CPU if the accelerators are TPUs, which only emulate a part of float64."""
    return jax.default_device("cpu") if jax.default_backend() == "tpu" else contextlib.nullcontext()
