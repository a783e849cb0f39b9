"""Rounding and precision that must be the same on every accelerator."""

import contextlib
from collections.abc import Callable
from typing import Any

import jax
from jax.sharding import Mesh

from ddjax.backend.accelerators import find_platform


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
    return contextlib.nullcontext() if supports_float64() else jax.default_device("cpu")


def supports_float64() -> bool:
    """Return whether JAX's backend computes in float64; a TPU only emulates a part of its operations."""
    return find_platform() != "tpu"


def matmul_precision(precision: str, mesh: Mesh | None = None) -> str:
    """Return JAX's name for the precision of matrix multiplications on `mesh`, or by default on the current mesh.

    On a GPU, `tf32` and `bfloat16` map to exact algorithms, such as "TF32_TF32_F32", because JAX's general names are
    unreliable there: "tensorfloat32" means float32 in some kernels, and "bfloat16" means TF32. A TPU multiplies in
    bfloat16 passes: one for `bfloat16`, three for `tf32`, and six for `float32`.

    Args:
      precision: `float32`, `tf32`, `bfloat16` or `float64`.
      mesh: the accelerators.
    """
    names = {"tf32": "tensorfloat32", "bfloat16": "bfloat16"}
    if find_platform(mesh) == "gpu":
        names = {"tf32": "TF32_TF32_F32", "bfloat16": "BF16_BF16_F32"}
    return names.get(precision, "highest")
