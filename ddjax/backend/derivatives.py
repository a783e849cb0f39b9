"""Support for derivatives of whole runs with respect to their hyperparameters."""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import Literal, jaxprs_in_params

from ddjax.backend.strategies import is_tracing_for
from ddjax.types import PyTree

_NUDGE = 1e-12  # its square is far from underflow in float32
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


def call_away_from_zero(function: Callable, x: PyTree, *arguments: PyTree) -> PyTree:
    """Return `function(x, *arguments)`; the derivative of a run is taken slightly beside the zeros of `x`.

    Norms and adaptive optimizers take square roots. At 0, their infinite slope would make every derivative NaN.
    """
    if not is_tracing_for("differentiation"):
        return function(x, *arguments)
    nudged = jax.tree.map(lambda leaf: jnp.where(jnp.abs(leaf) < _NUDGE, leaf + 2 * _NUDGE, leaf), x)
    value = jax.lax.stop_gradient(function(*jax.lax.stop_gradient((x, *arguments))))
    return jax.tree.map(_borrow_derivative, value, function(nudged, *arguments))


def find_jumps(step: Callable[[PyTree, PyTree], PyTree], state: PyTree, hyperparameters: PyTree) -> list[str]:
    """Name the discontinuous operations that repeated calls of `step` apply to what the hyperparameters influence.

    `step` maps a state and the hyperparameters to the next state. A comparison is found only if it chooses between
    constants; otherwise, it does not show whether a function jumps or only bends.
    """
    program, jumps = jax.make_jaxpr(step)(state, hyperparameters).jaxpr, set[str]()
    varying = [False] * len(program.outvars)
    while True:
        results = _follow_influence(program, varying + [True] * (len(program.invars) - len(varying)), jumps)
        if results == varying:
            return sorted(jumps)
        varying = results


def _follow_influence(program: Any, varying: Sequence[bool], jumps: set[str]) -> list[bool]:
    """Return which floating-point results of a jaxpr depend on its `varying` inputs, and collect the `jumps`."""
    influenced = {variable for variable, varies in zip(program.invars, varying, strict=True) if varies}

    def varies(atom: Any, kind: type = jnp.floating) -> bool:
        return not isinstance(atom, Literal) and atom in influenced and jnp.issubdtype(atom.aval.dtype, kind)

    for equation in program.eqns:
        name, inputs = equation.primitive.name, [*map(varies, equation.invars)]
        if equation.params.get("name") == "_where" and varies(equation.invars[0], jnp.bool) and not any(inputs):
            jumps.add(_JUMPS["sign"])
        if name == "stop_gradient" or not any(inputs):
            continue
        if name in _JUMPS:
            jumps.add(_JUMPS[name])
        for inner in jaxprs_in_params(equation.params):
            _follow_influence(inner, inputs if name == "jit" else [True] * len(inner.invars), jumps)
        influenced.update(equation.outvars)
    return [*map(varies, program.outvars)]
