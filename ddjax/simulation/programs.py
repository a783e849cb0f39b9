"""Jitted functions that share large constants, such as the parameters of a pretrained model."""

from collections.abc import Callable
from typing import Any
from weakref import WeakValueDictionary

import jax
from jax.sharding import Mesh

from ddjax.backend import sharding

_LARGE = 2**20  # bytes; smaller constants stay in the program
# Copies of large constants on a mesh, shared by all programs that need them.
_copies: WeakValueDictionary[tuple[int, Mesh], jax.Array] = WeakValueDictionary()


class Program:
    """Compiled function like that of `jax.jit`, except that large arrays in its closure are passed as arguments.

    As a constant, such an array would be copied into every compiled function, and XLA would constant-fold it during
    compilation. As an argument, it is stored once per accelerator.

    Args:
      function: function of arrays.
      mesh: mesh on which the function runs.
      static_argnums: positions of the arguments that are not arrays.
      donate_argnums: positions of the arguments whose buffers the result may reuse.
      **options: further options of `jax.jit`.
    """

    def __init__(
        self,
        function: Callable,
        mesh: Mesh,
        static_argnums: tuple[int, ...] = (),
        donate_argnums: tuple[int, ...] = (),
        **options: Any,
    ):
        self._jitted: Any = jax.jit(function, static_argnums=static_argnums, donate_argnums=donate_argnums, **options)
        self._mesh, self._static = mesh, static_argnums
        self._kept: dict[int, tuple[Any, list[jax.Array]]] = {}

        def run(program: Any, structure: Any, constants: list[jax.Array], *arguments: Any) -> Any:
            results = jax.core.eval_jaxpr(program, constants, *jax.tree.leaves(arguments))
            return jax.tree.unflatten(structure, results)

        donated = tuple(3 + number - sum(s < number for s in static_argnums) for number in donate_argnums)
        self._with_constants: Any = jax.jit(run, static_argnums=(0, 1), donate_argnums=donated, **options)

    def _prepared(self, arguments: tuple) -> tuple[Any, tuple]:
        """Return the jitted function to call or lower, and its arguments, which include any large constants.

        Repeated calls are cheap, because JAX traces only once for each set of argument shapes.
        """
        traced = self._jitted.trace(*arguments)
        program = traced.jaxpr
        if not any(constant.nbytes >= _LARGE for constant in program.consts):
            return self._jitted, arguments
        if id(program) not in self._kept:
            self._kept[id(program)] = program, [self._copy(constant) for constant in program.consts]
        constants = self._kept[id(program)][1]
        structure = jax.tree.structure(traced.out_info)
        arrays = [argument for number, argument in enumerate(arguments) if number not in self._static]
        return self._with_constants, (program.jaxpr, structure, constants, *arrays)

    def _copy(self, constant: Any) -> jax.Array:
        """Put a constant on every accelerator, unless it is there already."""
        key = id(constant), self._mesh
        copy = _copies.get(key)
        if copy is None:
            copy = _copies[key] = sharding.place_on_mesh(constant, sharding.replicated_sharding(self._mesh))
        return copy

    def __call__(self, *arguments: Any) -> Any:
        """Call the compiled function."""
        function, arguments = self._prepared(arguments)
        return function(*arguments)

    def lower(self, *arguments: Any) -> jax.stages.Lowered:
        """Lower the function, as `jax.jit(f).lower` does; `arguments` may be arrays or only their shapes."""
        function, arguments = self._prepared(arguments)
        return function.lower(*arguments)
