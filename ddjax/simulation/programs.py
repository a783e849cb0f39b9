"""Jitted functions that share large constants, such as the parameters of a pretrained model."""

from collections.abc import Callable
from typing import Any
from weakref import WeakValueDictionary

import jax
from jax.sharding import Mesh

from ddjax.backend import sharding, unstable
from ddjax.backend.fallbacks import report_fallback
from ddjax.backend.unstable import (
    list_constants,
    open_program,
)
from ddjax.models.kernels.threefry import substitute_random_kernel

_LARGE = 2**20  # bytes; smaller constants stay in the program
# Copies of large constants on a mesh, shared by all programs that need them.
_copies: WeakValueDictionary[tuple[int, Mesh], jax.Array] = WeakValueDictionary()


class Program:
    """Compiled function like that of `jax.jit`, except that large arrays in its closure are passed as arguments.

    As a constant, such an array would be copied into every compiled function, and XLA would constant-fold it during
    compilation. As an argument, it is stored once per accelerator. On a CPU, random numbers come from a kernel. If
    these optimizations or the compiler options fail, the function runs under plain `jax.jit`.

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
        self._jitted: Any = jax.jit(function, static_argnums=static_argnums)
        self._mesh, self._static, self._options = mesh, static_argnums, options
        self._donated = tuple(1 + number - sum(s < number for s in static_argnums) for number in donate_argnums)
        self._variants: dict[Any, tuple[Any, list[jax.Array]] | None] = {}  # `None` after a fallback
        plain = {name: value for name, value in options.items() if name != "compiler_options"}
        self._plain = jax.jit(function, static_argnums=static_argnums, donate_argnums=donate_argnums, **plain)

    def _invoke(self, method: str, arguments: tuple) -> Any:
        """Call or lower the optimized function or, if only that works, the plain one."""
        arrays = [argument for number, argument in enumerate(arguments) if number not in self._static]
        leaves, structure = jax.tree.flatten(arrays)
        context = jax.enable_x64.value, jax.default_matmul_precision.value
        key = structure, context, *(arguments[number] for number in self._static), *map(_describe_array, leaves)
        # An error in tracing belongs to the function itself.
        traced = None if key in self._variants else self._jitted.trace(*arguments)
        try:
            if traced:
                self._variants[key] = self._rewrite(traced)
            if variant := self._variants[key]:
                return getattr(variant[0], method)(variant[1], *arrays)
        except Exception as error:
            if "RESOURCE_EXHAUSTED" in str(error):
                raise
            try:
                result = getattr(self._plain, method)(*arguments)
            except Exception:
                raise error from None
            self._variants[key] = None
            report_fallback("the optimization of traced programs", error)
            return result
        return getattr(self._plain, method)(*arguments)

    def _rewrite(self, traced: Any) -> tuple[Any, list[jax.Array]]:
        program = open_program(traced)
        constants = list_constants(traced)
        structure = jax.tree.structure(traced.out_info)
        if sharding.mesh_platform(self._mesh) == "cpu" and not self._mesh.is_multi_process:
            program = substitute_random_kernel(program, sharded=self._mesh.size > 1)

        def run(copies: list[jax.Array], *arguments: Any) -> Any:
            results = unstable.eval_jaxpr(program, copies or constants, *jax.tree.leaves(arguments))
            return jax.tree.unflatten(structure, results)

        run.__name__ = traced.fun_name
        is_large = any(constant.nbytes >= _LARGE for constant in constants)
        copies = [self._copy(constant) for constant in constants] if is_large else []
        return jax.jit(run, donate_argnums=self._donated, **self._options), copies

    def _copy(self, constant: Any) -> jax.Array:
        """Put a constant on every accelerator, unless it is there already."""
        key = id(constant), self._mesh
        copy = _copies.get(key)
        if copy is None:
            copy = _copies[key] = sharding.place_on_mesh(constant, sharding.replicated_sharding(self._mesh))
        return copy

    def __call__(self, *arguments: Any) -> Any:
        """Call the compiled function."""
        return self._invoke("__call__", arguments)

    def lower(self, *arguments: Any) -> jax.stages.Lowered:
        """Lower the function, as `jax.jit(f).lower` does; `arguments` may be arrays or only their shapes."""
        return self._invoke("lower", arguments)


def _describe_array(leaf: Any) -> Any:
    return (leaf.shape, leaf.dtype, getattr(leaf, "weak_type", False)) if hasattr(leaf, "shape") else type(leaf)
