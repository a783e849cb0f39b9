"""JAX's random numbers from a CPU kernel, which gives the same bits and spares the compiler a loop for each draw.

The draws are exchanged in a traced program, so users' code sees ordinary keys and nothing changes within JAX.
"""

import functools
import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.backend import unstable
from ddjax.backend.unstable import (
    TESTED_VERSIONS,
    Jaxpr,
    JaxprEqn,
    is_program,
    map_equations,
)
from ddjax.models.kernels.compilation import load_kernels

_GENERATOR = "threefry2x32"
_REPLICATED = 4096  # random numbers that every shard may compute; XLA cannot divide a kernel's work among shards


def substitute_random_kernel(program: Any, sharded: bool) -> Any:
    """Return a jaxpr for CPUs that draws with the kernel, or `program` itself if the kernel is not available.

    `sharded` says whether XLA divides the program among several shards.
    """
    # The primitives for random numbers change between patch releases.
    if jax.__version__ not in TESTED_VERSIONS:
        return program

    @functools.cache  # a function that is called in several places is then still lowered once
    def rewrite(inner: Jaxpr, sharded: bool) -> Jaxpr:
        return map_equations(lambda equation: rewrite_equation(equation, sharded), inner)

    def rewrite_parameter(value: Any, sharded: bool) -> Any:
        if type(value) is tuple:
            return tuple(rewrite_parameter(item, sharded) for item in value)
        return rewrite(value, sharded) if is_program(value) else value

    def rewrite_equation(equation: JaxprEqn, sharded: bool) -> JaxprEqn:
        if _is_supported(equation, sharded):
            return equation.replace(primitive=_define_substitute(equation.primitive))
        sharded = sharded and equation.primitive.name != "shard_map"
        params = {name: rewrite_parameter(value, sharded) for name, value in equation.params.items()}
        return equation if params == equation.params else equation.replace(params=params)

    return rewrite(program, sharded)


def _is_supported(equation: Any, sharded: bool) -> bool:
    if equation.primitive.name not in ("random_bits", "random_fold_in", "random_split"):
        return False
    with equation.ctx.manager:
        is_partitionable = jax.threefry_partitionable.value
    size = equation.outvars[0].aval.size
    is_single = all(operand.aval.size == 1 for operand in equation.invars)
    return (
        str(equation.invars[0].aval.dtype) == "key<fry>"
        and is_partitionable
        and len(equation.outvars) == 1
        and equation.params.get("out_sharding") is None
        and (0 < size <= _REPLICATED and is_single if sharded else 0 < size < 2**32)
        and not load_kernels("threefry")
    )


def _draw(
    name: str, keys: jax.Array, counters: Any = 0, *, shape: tuple[int, ...] = (), bit_width: int = 64, **_: Any
) -> jax.Array:
    """Compute `bits`, `split` or `fold_in`: the first two hash the counters 0, 1, …, and the last hashes its data."""
    leading = np.broadcast_shapes(keys.shape, np.shape(counters))
    keys, counters = (x if np.size(x) == 1 else jnp.broadcast_to(x, leading) for x in (keys, counters))
    result = jax.ShapeDtypeStruct((math.prod(leading), math.prod(shape), 2 if bit_width == 64 else 1), np.uint32)
    operands = jax.random.key_data(keys).reshape(-1, 2), jnp.asarray(counters, np.uint32).ravel()
    words = jax.ffi.ffi_call("ddjax_threefry", result)(*operands).reshape(*leading, *shape, -1)
    if name != "random_bits":
        return jax.random.wrap_key_data(words, impl=_GENERATOR)
    words = words.astype(f"uint{bit_width}")
    return words[..., 0] << 32 | words[..., 1] if bit_width == 64 else words[..., 0]


@functools.cache
def _define_substitute(draw: Any) -> Any:
    """Define a primitive that behaves like JAX's primitive `draw`, but is lowered to a call of the kernel."""

    def map_draw(operands: Any, axes: Any, **params: Any) -> tuple[Any, Any]:
        results = jax.vmap(functools.partial(draw.bind, **params), tuple(axes))(*operands)
        return results, [0] if draw.multiple_results else 0

    substitute = unstable.Primitive(f"ddjax_{draw.name}")
    substitute.multiple_results = draw.multiple_results
    substitute.def_impl(draw.bind)
    substitute.def_effectful_abstract_eval(draw.abstract_eval)
    mlir = unstable.mlir.load()
    mlir.register_lowering(substitute, mlir.lower_fun(functools.partial(_draw, draw.name), multiple_results=False))
    unstable.batching.load().primitive_batchers[substitute] = map_draw
    return substitute
