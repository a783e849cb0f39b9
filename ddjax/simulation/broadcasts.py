"""Removal of the broadcasts with which a traced program ends, so that the host can do them instead.

An initial state consists mostly of zeros, and of copies of one model. Without their broadcasts, the initializations of
many algorithms and device counts are the same program, which a sweep then compiles once.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np

from ddjax.backend.unstable import Jaxpr, is_literal


def defer_broadcasts(program: Jaxpr) -> tuple[Jaxpr, Callable[[Sequence[Any]], list[Any]]]:
    """Return a jaxpr whose results are not broadcast, and the function from its results to those of `program`."""
    broadcasts = {
        equation.outvars[0]: equation for equation in program.eqns if equation.primitive.name == "broadcast_in_dim"
    }
    outputs: list[Any] = []
    positions: dict[Any, int] = {}

    def plan_result(variable: Any) -> Callable[[Sequence[Any]], Any]:
        if is_literal(variable):
            return lambda results: np.asarray(variable.val, variable.aval.dtype)
        if variable not in broadcasts:
            position = positions.setdefault(variable, len(outputs))
            if position == len(outputs):
                outputs.append(variable)
            return lambda results: np.asarray(results[position])
        equation = broadcasts[variable]
        find_operand = plan_result(equation.invars[0])
        shape = equation.params["shape"]
        new_axes = [axis for axis in range(len(shape)) if axis not in equation.params["broadcast_dimensions"]]
        return lambda results: np.broadcast_to(np.expand_dims(find_operand(results), new_axes), shape)

    if any(map(_is_key, program.outvars)):  # which NumPy cannot hold
        return program, list
    plans = [plan_result(variable) for variable in program.outvars]
    return program.replace(outvars=outputs), lambda results: [np.array(plan(results)) for plan in plans]


def _is_key(variable: Any) -> bool:
    return jax.dtypes.issubdtype(variable.aval.dtype, jax.dtypes.extended)
