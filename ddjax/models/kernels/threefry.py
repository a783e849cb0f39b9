"""JAX's random numbers from a CPU kernel, which gives the same bits and spares the compiler a loop for each draw.

The draws are exchanged in a traced program, so users' code sees ordinary keys and nothing changes within JAX.
"""

import functools
import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import ClosedJaxpr, Jaxpr, JaxprEqn, Primitive
from jax.extend.core.primitives import random_bits_p, random_fold_in_p, random_split_p
from jax.interpreters import batching, mlir

from ddjax.models.kernels.compilation import load_kernels

_GENERATOR = "threefry2x32"
_REPLICATED = 4096  # random numbers that every shard may compute; XLA cannot divide a kernel's work among shards


def substitute_random_kernel(program: Jaxpr, sharded: bool) -> Jaxpr:
    """Return a program for CPUs that draws with the kernel, or `program` itself if the kernel is not available.

    `sharded` says whether XLA divides the program among several shards.
    """

    @functools.cache  # a function that is called in several places is then still lowered once
    def rewrite(inner: Jaxpr | ClosedJaxpr, sharded: bool) -> Any:
        if isinstance(inner, ClosedJaxpr) and inner.jaxpr is not inner:
            new = rewrite(inner.jaxpr, sharded)
            return inner if new is inner.jaxpr else ClosedJaxpr(new, inner.consts)
        equations = [rewrite_equation(equation, sharded) for equation in inner.eqns]
        return inner if equations == inner.eqns else inner.replace(eqns=equations)

    def rewrite_parameter(value: Any, sharded: bool) -> Any:
        if type(value) is tuple:
            return tuple(rewrite_parameter(item, sharded) for item in value)
        return rewrite(value, sharded) if isinstance(value, Jaxpr | ClosedJaxpr) else value

    def rewrite_equation(equation: JaxprEqn, sharded: bool) -> JaxprEqn:
        if _is_supported(equation, sharded):
            return equation.replace(primitive=_draw_p, params={"draw": equation.primitive, **equation.params})
        sharded = sharded and equation.primitive.name != "shard_map"
        params = {name: rewrite_parameter(value, sharded) for name, value in equation.params.items()}
        return equation if params == equation.params else equation.replace(params=params)

    return rewrite(program, sharded)


def _is_supported(equation: Any, sharded: bool) -> bool:
    if equation.primitive not in (random_bits_p, random_fold_in_p, random_split_p):
        return False
    size, is_single = equation.outvars[0].aval.size, all(operand.aval.size == 1 for operand in equation.invars)
    return (
        str(equation.invars[0].aval.dtype) == "key<fry>"
        and equation.ctx.threefry_partitionable
        and (0 < size <= _REPLICATED and is_single if sharded else 0 < size < 2**32)
        and not load_kernels("threefry")
    )


def _draw(
    keys: jax.Array, counters: Any = 0, *, draw: Primitive, shape: tuple[int, ...] = (), bit_width: int = 64
) -> jax.Array:
    """Compute `bits`, `split` or `fold_in`: the first two hash the counters 0, 1, …, and the last hashes its data."""
    leading = np.broadcast_shapes(keys.shape, np.shape(counters))
    keys, counters = (x if np.size(x) == 1 else jnp.broadcast_to(x, leading) for x in (keys, counters))
    result = jax.ShapeDtypeStruct((math.prod(leading), math.prod(shape), 2 if bit_width == 64 else 1), np.uint32)
    operands = jax.random.key_data(keys).reshape(-1, 2), jnp.asarray(counters, np.uint32).ravel()
    words = jax.ffi.ffi_call("ddjax_threefry", result)(*operands).reshape(*leading, *shape, -1)
    if draw is not random_bits_p:
        return jax.random.wrap_key_data(words, impl=_GENERATOR)
    words = words.astype(f"uint{bit_width}")
    return words[..., 0] << 32 | words[..., 1] if bit_width == 64 else words[..., 0]


def _map(operands: Any, axes: Any, *, draw: Primitive, **params: Any) -> tuple[jax.Array, int]:
    return jax.vmap(functools.partial(draw.bind, **params), tuple(axes))(*operands), 0


_draw_p = Primitive("ddjax_random")
_draw_p.def_impl(lambda *operands, draw, **params: draw.bind(*operands, **params))
_draw_p.def_effectful_abstract_eval(lambda *operands, draw, **params: draw.abstract_eval(*operands, **params))
mlir.register_lowering(_draw_p, mlir.lower_fun(_draw, multiple_results=False))
batching.primitive_batchers[_draw_p] = _map
