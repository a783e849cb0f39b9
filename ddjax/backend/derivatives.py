"""Support for derivatives of whole runs with respect to their hyperparameters."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp

from ddjax.backend.purposes import is_tracing_for
from ddjax.backend.unstable import is_literal, list_constants, list_inner_programs, open_program
from ddjax.types import PyTree

_TINY = 1e-20  # below it, the slope of an inverse root can overflow in float32
# Primitives whose results jump, with the words for them in a warning.
_JUMPS = {
    **dict.fromkeys(("round", "floor", "ceil"), "rounding"),
    **dict.fromkeys(("argmax", "argmin", "top_k", "bitcast_convert_type"), "a choice of the largest or smallest"),
    "sign": "signs or thresholds",
}


@jax.custom_jvp
def _borrow_derivative(value: PyTree, surrogate: PyTree) -> PyTree:
    return value


_borrow_derivative.defjvp(lambda primals, tangents: (_borrow_derivative(*primals), tangents[1]))


def allow_forward_mode(function: Any) -> Callable:
    """Return a `jax.custom_vjp` or, in the derivative of a run, its plain function, which supports forward mode."""
    return function.__wrapped__ if is_tracing_for("differentiation") else function


def round_straight_through(round: Callable[[jax.Array], jax.Array], x: jax.Array) -> jax.Array:
    """Return `round(x)`; in the derivative of a run, this fine rounding counts as the identity."""
    if not is_tracing_for("differentiation"):
        return round(x)
    return _borrow_derivative(round(jax.lax.stop_gradient(x)), x)


def call_with_safe_roots(function: Callable, *arguments: PyTree) -> PyTree:
    """Return `function(*arguments)`; in the derivative of a run, the function's roots have the slope 0 at 0.

    Norms and adaptive optimizers take roots, whose infinite slope at 0 would make every derivative NaN.
    """
    if not is_tracing_for("differentiation"):
        return function(*arguments)
    program, shapes = jax.make_jaxpr(function, return_shape=True)(*arguments)
    return jax.tree.unflatten(
        jax.tree.structure(shapes), _evaluate_with_safe_roots(program, jax.tree.leaves(arguments))
    )


def _evaluate_with_safe_roots(closed: Any, inputs: Sequence[Any]) -> list[Any]:
    program = open_program(closed)
    values = dict(zip((*program.constvars, *program.invars), (*list_constants(closed), *inputs), strict=True))

    def read(atom: Any) -> Any:
        return atom.val if is_literal(atom) else values[atom]

    for equation in program.eqns:
        name = equation.primitive.name
        operands = [*map(read, equation.invars)]
        apply = partial(equation.primitive.bind, **equation.params)
        if inner := equation.params.get("jaxpr" if name == "jit" else "call_jaxpr"):
            results: Any = _evaluate_with_safe_roots(inner, operands)
        elif name in ("sqrt", "rsqrt", "pow"):
            x, *exponent = operands
            x = jnp.where(x < 0, 0, x) if name == "sqrt" else x  # RAdam takes such roots in a branch that it discards
            is_zero = jnp.abs(x) < _TINY
            constant = apply(*jax.lax.stop_gradient((x, *exponent)))
            results = jnp.where(is_zero, constant, apply(jnp.where(is_zero, 1, x), *exponent))
        else:
            results = apply(*operands)
        values |= zip(equation.outvars, results if equation.primitive.multiple_results else [results], strict=True)
    return [*map(read, program.outvars)]


def find_jumps(step: Callable[[PyTree, PyTree], PyTree], state: PyTree, hyperparameters: PyTree) -> list[str]:
    """Name the discontinuous operations that repeated calls of `step` apply to what the hyperparameters influence.

    `step` maps a state and the hyperparameters to the next state. A comparison is found only if it chooses between
    constants; otherwise, it does not show whether a function jumps or only bends.
    """
    program = open_program(jax.make_jaxpr(step)(state, hyperparameters))
    jumps = set[str]()
    varying = [False] * len(program.outvars)
    while True:
        results = _follow_influence(program, varying + [True] * (len(program.invars) - len(varying)), jumps)
        if results == varying:
            return sorted(jumps)
        varying = results


def _follow_influence(program: Any, varying: Sequence[bool], jumps: set[str]) -> list[bool]:
    """Return which floating-point results of a jaxpr depend on its `varying` inputs, and collect the `jumps`."""
    influenced = {variable for variable, varies in zip(program.invars, varying, strict=True) if varies}

    def varies(atom: Any, kind: Any = jnp.floating) -> bool:
        return not is_literal(atom) and atom in influenced and jnp.issubdtype(atom.aval.dtype, kind)

    for equation in program.eqns:
        name = equation.primitive.name
        inputs = [*map(varies, equation.invars)]
        if equation.params.get("name") == "_where" and varies(equation.invars[0], jnp.bool) and not any(inputs):
            jumps.add(_JUMPS["sign"])
        if name == "stop_gradient" or not any(inputs):
            continue
        if name in _JUMPS:
            jumps.add(_JUMPS[name])
        for inner in list_inner_programs(equation.params):
            _follow_influence(inner, inputs if name == "jit" else [True] * len(inner.invars), jumps)
        influenced.update(equation.outvars)
    return [*map(varies, program.outvars)]
