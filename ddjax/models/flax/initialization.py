"""The initialization of a user's model as one traced program that suits every mesh."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.backend import unstable
from ddjax.types import PyTree


def trace_without_mesh(init: Callable[..., PyTree]) -> Callable[..., PyTree]:
    """Wrap an initialization so that it is traced once for each shape of its arguments, and without a mesh.

    Annotations such as `with_partitioning` name axes of their author's mesh, and have no effect without a mesh. Linen's
    forward pass, which only determines the shapes of the variables, is removed from the traced program.
    """

    # `is_double` only separates the entries of the cache, because a traced program has fixed dtypes.
    @functools.cache
    def trace(structure: Any, shapes: tuple, is_double: bool) -> tuple[Callable, Any]:
        with jax.sharding.use_abstract_mesh(jax.sharding.AbstractMesh((), ())):
            traced, variables = jax.make_jaxpr(init, return_shape=True)(*structure.unflatten(shapes))
        program = unstable.open_program(traced)
        program, _ = unstable.dce_jaxpr(program, [True] * len(program.outvars), instantiate=True)
        constants = [*map(_leave_mesh, unstable.list_constants(traced))]
        return functools.partial(unstable.eval_jaxpr, program, constants), jax.tree.structure(variables)

    @jax.jit
    def initialize(*arguments: PyTree) -> PyTree:
        leaves, structure = jax.tree.flatten(arguments)
        shapes = tuple(jax.ShapeDtypeStruct(leaf.shape, leaf.dtype) for leaf in leaves)
        run, variables = trace(structure, shapes, jax.enable_x64.value)
        return variables.unflatten(run(*leaves))

    return initialize


def _leave_mesh(constant: Any) -> Any:
    """Move an array that a constructor has computed on the ambient mesh to the host."""
    is_on_mesh = isinstance(constant, jax.Array) and not jax.typeof(constant).sharding.mesh.empty
    is_plain = not (unstable.is_tracer(constant) or jnp.issubdtype(jnp.result_type(constant), jax.dtypes.prng_key))
    return np.asarray(constant) if is_on_mesh and is_plain else constant
