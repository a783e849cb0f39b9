"""ddjax's convolutions and poolings in place of XLA's, which are several times slower on CPUs.

Flax has no hook for pooling, and other libraries have none at all, so the operations are exchanged in a traced program.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from ddjax.backend import unstable
from ddjax.backend.fallbacks import report_fallback
from ddjax.backend.unstable import (
    JaxprEqn,
    is_program,
    list_constants,
    map_equations,
    open_program,
)
from ddjax.models.kernels import operations as kernels
from ddjax.models.windows import window_maxima, window_sums


def call_with_substitutes(function: Callable, convolve: Callable, *arguments: Any) -> Any:
    """Return `function(*arguments)`, computed with `convolve` for convolutions, and with ddjax's pooling."""
    traced, shapes = jax.make_jaxpr(function, return_shape=True)(*arguments)
    substitutes: dict[str, Callable] = {
        "conv_general_dilated": functools.partial(_convolve, convolve),
        "reduce_window_max": _max_pool,
        "reduce_window_sum": _sum_pool,
    }
    try:
        program = _rewrite(open_program(traced), substitutes)
        results = unstable.eval_jaxpr(program, list_constants(traced), *jax.tree.leaves(arguments))
    except Exception as error:  # of any type, from a version of JAX whose programs differ
        report_fallback("the exchange of convolutions and poolings", error)
        return function(*arguments)
    return jax.tree.unflatten(jax.tree.structure(shapes), results)


def _rewrite(value: Any, substitutes: dict[str, Callable]) -> Any:
    """Exchange the operations in a program, or in the programs among the parameters of an operation."""
    if type(value) is tuple:
        return tuple(_rewrite(item, substitutes) for item in value)
    if not is_program(value):
        return value
    return map_equations(lambda equation: _rewrite_equation(equation, substitutes), value)


def _rewrite_equation(equation: JaxprEqn, substitutes: dict[str, Callable]) -> JaxprEqn:
    """Return the equation with its substitute, or the same object if nothing in it changes."""
    substitute = substitutes.get(equation.primitive.name)
    if substitute is None:
        return _rewrite_inner_programs(equation, substitutes)
    operands: Any = [operand.aval for operand in equation.invars]
    dilates_inputs = max(equation.params.get("base_dilation", [1])) > 1
    if dilates_inputs or not jnp.issubdtype(operands[0].dtype, jnp.floating):
        return equation
    # Under `jit`, the whole substitute is one equation, which can take the place of the original one.
    (call,) = jax.make_jaxpr(jax.jit(functools.partial(substitute, **equation.params)))(*operands).eqns
    has_same_inputs = len(call.invars) == len(operands)
    has_same_results = [v.aval for v in call.outvars] == [v.aval for v in equation.outvars]
    if not (has_same_inputs and has_same_results):
        return equation
    return call.replace(invars=equation.invars, outvars=equation.outvars)


def _rewrite_inner_programs(equation: JaxprEqn, substitutes: dict[str, Callable]) -> JaxprEqn:
    """Exchange the operations inside an equation such as `scan` or `jit`."""
    params = {name: _rewrite(value, substitutes) for name, value in equation.params.items()}
    pairs = zip(params.values(), equation.params.values(), strict=True)
    is_changed = any(new is not old and new != old for new, old in pairs)
    return equation.replace(params=params) if is_changed else equation


def _convolve(convolve: Callable, lhs: jax.Array, rhs: jax.Array, **options: Any) -> jax.Array:
    """Convolve with the channels on the last axis."""
    (batch, channels, *axes), (outputs, inputs, *window), result = options["dimension_numbers"]
    last = lhs.ndim - 1
    inner = range(1, lhs.ndim - 1)
    layout = lax.ConvDimensionNumbers((0, last, *inner), (last, last - 1, *range(last - 1)), (0, last, *inner))
    names = "lhs_dilation", "rhs_dilation", "feature_group_count", "batch_group_count", "precision"
    y = convolve(
        lhs.transpose(batch, *axes, channels),
        rhs.transpose(*window, inputs, outputs),
        options["window_strides"],
        options["padding"],
        dimension_numbers=layout,
        **{name: options[name] for name in names},
    )
    return jnp.moveaxis(y, layout.out_spec, result)


def _max_pool(x: jax.Array, **options: Any) -> jax.Array:
    sizes = options["window_dimensions"]
    strides = options["window_strides"]
    padding = options["padding"]
    gaps = options["window_dilation"]

    def plain(x: jax.Array) -> jax.Array:
        x = lax.pad(x, jnp.asarray(-jnp.inf, x.dtype), [(low, high, 0) for low, high in padding])
        for axis in reversed(range(x.ndim)):  # the first of equal values gets the gradient, as in XLA
            if sizes[axis] * strides[axis] > 1:
                x = window_maxima(x, axis, sizes[axis], strides[axis], 0, gaps[axis], False)
        return x

    is_image = x.ndim == 4 and all((sizes[axis], strides[axis], padding[axis]) == (1, 1, (0, 0)) for axis in (0, 3))
    suits_kernel = is_image and max(gaps) <= 1 and min(map(min, padding)) >= 0
    if not suits_kernel:
        return plain(x)
    return kernels.max_pool(plain, x, sizes[1:3], strides[1:3], padding[1:3])


def _sum_pool(x: jax.Array, **options: Any) -> jax.Array:
    sizes = options["window_dimensions"]
    strides = options["window_strides"]
    padding = options["padding"]
    if max(options["window_dilation"]) > 1:
        return lax.reduce_window(x, 0.0, lax.add, sizes, strides, padding, window_dilation=options["window_dilation"])
    x = lax.pad(x, jnp.zeros((), x.dtype), [(low, high, 0) for low, high in padding])
    for axis in range(x.ndim):
        if sizes[axis] * strides[axis] > 1:
            x = window_sums(x, axis, sizes[axis], strides[axis], 0, False)
    return x
