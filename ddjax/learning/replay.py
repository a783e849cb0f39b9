"""Forward passes whose activations are kept, so that a later gradient need not compute them again.

After `net.predict`, a single local step reuses the outputs of dense layers. They are small, and cost most of the pass:
without `replay.py`, rounds of `fresh_tracking` and `neighbors` take 10 to 25 % longer on one core (medians of nine
alternating pairs). With several steps, the first would need a program of its own. With augmentation, BatchNorm or
dropout, the whole pass is repeated.
"""

from collections.abc import Callable
from typing import Any

import jax

from ddjax.backend import unstable
from ddjax.types import PyTree


def call_with_activations(
    function: Callable, params: PyTree, x: jax.Array, recorded: list[jax.Array] | None = None
) -> tuple[Any, list[jax.Array]]:
    """Return `function(params, x)`, and the outputs of its dense layers.

    The `recorded` outputs of an earlier call with the same arguments replace the new ones, whose matrix
    multiplications XLA then removes. The derivatives stay the same. Images and sequences are too large to keep.
    """
    traced, shapes = jax.make_jaxpr(function, return_shape=True)(params, x)
    program: Any = unstable.open_program(traced)
    inputs = [*unstable.list_constants(traced), *jax.tree.leaves((params, x))]
    values = dict(zip([*program.constvars, *program.invars], inputs, strict=True))
    activations: list[jax.Array] = []
    for equation in program.eqns:
        results = unstable.evaluate_equation(program, equation, values)
        for variable, result in zip(equation.outvars, results, strict=True):
            if _multiplies_matrices(equation) and result.ndim == 2 and len(x) in result.shape:
                result = _substitute(result, recorded[len(activations)]) if recorded else result
                activations.append(result)
            values[variable] = result
    outputs = [out.val if unstable.is_literal(out) else values[out] for out in program.outvars]
    return jax.tree.unflatten(jax.tree.structure(shapes), outputs), activations


def _multiplies_matrices(equation: Any) -> bool:
    inner = (step for program in unstable.list_inner_programs(equation.params) for step in program.eqns)
    return equation.primitive.name == "dot_general" or any(map(_multiplies_matrices, inner))


@jax.custom_jvp
def _substitute(computed: jax.Array, recorded: jax.Array) -> jax.Array:
    return recorded


_substitute.defjvp(lambda values, tangents: (values[1], tangents[0]))
