"""Jitted functions that can be compiled ahead, and that share large constants, such as pretrained parameters."""

import concurrent.futures
import contextlib
import dataclasses
import hashlib
import itertools
from collections.abc import Callable
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import jax
from jax.sharding import Mesh

from ddjax.backend import sharding, unstable
from ddjax.backend.compiler_threads import can_compile_beside, submit_compilation
from ddjax.backend.fallbacks import report_fallback
from ddjax.backend.memo import compute_once, is_sharing
from ddjax.backend.mistakes import allow_rank_promotion
from ddjax.backend.plan import ExecutionPlan, current_plan, follow_plan
from ddjax.backend.unstable import (
    list_constants,
    open_program,
)
from ddjax.models.kernels.threefry import substitute_random_kernel
from ddjax.simulation.broadcasts import defer_broadcasts

_LARGE = 2**20  # bytes; smaller constants are left to JAX
# Copies of large constants on a mesh, shared by all programs that need them.
_copies: WeakValueDictionary[tuple[int, Mesh], jax.Array] = WeakValueDictionary()


@dataclasses.dataclass(eq=False)
class _FlatFunction:
    """Jitted function that takes arrays one by one, and its compilation in another thread, if it has one."""

    jitted: Any
    compilation: concurrent.futures.Future | None = None

    def await_compilation(self) -> None:
        """Wait for a compilation that has begun; the next call takes over one that is queued or has failed."""
        compilation = self.compilation
        if compilation and not compilation.cancel():
            concurrent.futures.wait([compilation])
        self.compilation = None


class _Variant(NamedTuple):
    """Program for arguments of certain shapes.

    Attributes:
      function: function of `copies` and of the leaves that are `used`.
      copies: the constants, if any of them is large.
      used: whether the results depend on each leaf of the arguments.
      results: structure of the results.
      expand: function from the results of `function` to the leaves of the results, if it defers broadcasts.
      is_prepared: whether `Program.precompile` has nothing left to do.
    """

    function: _FlatFunction
    copies: list[jax.Array]
    used: list[bool]
    results: Any
    expand: Callable[[Any], list[Any]] | None = None
    is_prepared: bool = False

    def select_inputs(self, leaves: list[Any]) -> list[Any]:
        return [*self.copies, *itertools.compress(leaves, self.used)]


class Program:
    """Compiled function like that of `jax.jit`, except that large arrays in its closure are passed as arguments.

    JAX passes them as arguments too, but each compiled function then has its own copies on the accelerators of a mesh.
    Here, all programs share one copy per accelerator. On a CPU, random numbers come from a kernel. If these
    optimizations or the compiler options fail, the function runs under plain `jax.jit`.

    Args:
      function: function of arrays.
      mesh: mesh on which the function runs.
      static_argnums: positions of the arguments that are not arrays.
      donate_argnums: positions of the arguments whose buffers the result may reuse.
      plan: the plan that the function reads while it is traced; by default, the current one.
      defers_broadcasts: whether the results may be NumPy arrays, which the host broadcasts (see `broadcasts.py`).
      **options: further options of `jax.jit`.
    """

    def __init__(
        self,
        function: Callable,
        mesh: Mesh,
        static_argnums: tuple[int, ...] = (),
        donate_argnums: tuple[int, ...] = (),
        plan: ExecutionPlan | None = None,
        defers_broadcasts: bool = False,
        **options: Any,
    ):
        self._plan = plan or current_plan(mesh)
        self._defers_broadcasts = defers_broadcasts
        self._jitted: Any = jax.jit(function, static_argnums=static_argnums)
        self._mesh = mesh
        self._static = static_argnums
        self._donated = donate_argnums
        self._options = options
        self._variants: dict[Any, _Variant | None] = {}  # `None` after a fallback
        plain = {name: value for name, value in options.items() if name != "compiler_options"}
        self._plain = jax.jit(function, static_argnums=static_argnums, donate_argnums=donate_argnums, **plain)

    def _flatten(self, arguments: tuple) -> tuple[Any, list[Any]]:
        """Return the key of the variant for these arguments, and their arrays."""
        arrays = [argument for number, argument in enumerate(arguments) if number not in self._static]
        leaves, structure = jax.tree.flatten(arrays)
        static = [arguments[number] for number in self._static]
        return (structure, _describe_precision(), *static, *map(_describe_array, leaves)), leaves

    def _invoke(self, method: str, arguments: tuple) -> Any:
        with allow_rank_promotion(), follow_plan(self._plan):
            return self._invoke_with_fallback(method, arguments)

    def _invoke_with_fallback(self, method: str, arguments: tuple) -> Any:
        """Call or lower the optimized function or, if only that works, the plain one."""
        key, leaves = self._flatten(arguments)
        # An error in tracing belongs to the function itself.
        traced = None if key in self._variants else self._jitted.trace(*arguments)
        try:
            if traced:
                self._variants[key] = self._rewrite(traced, arguments)
            if variant := self._variants[key]:
                variant.function.await_compilation()
                result = getattr(variant.function.jitted, method)(*variant.select_inputs(leaves))
                if variant.expand and method == "__call__":
                    return jax.tree.unflatten(variant.results, variant.expand(result))
                return result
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

    def _rewrite(self, traced: Any, arguments: tuple) -> _Variant:
        program = open_program(traced)
        constants = list_constants(traced)
        structure = jax.tree.structure(traced.out_info)
        used = [True] * len(program.invars)
        expand = None
        if self._defers_broadcasts:
            program, expand = defer_broadcasts(program)
        # Without the rest of their states, two algorithms can share the evaluation of equal models.
        if not self._donated and unstable.dce_jaxpr.find():
            program, used = unstable.dce_jaxpr(program, [True] * len(program.outvars))
        if self._plan.hardware.has_kernels and not self._mesh.is_multi_process:
            program = substitute_random_kernel(program, sharded=self._mesh.size > 1)
        is_large = any(constant.nbytes >= _LARGE for constant in constants)
        copies = [self._copy(constant) for constant in constants] if is_large else []
        num_copies = len(copies)

        def run(*inputs: Any) -> Any:
            results = unstable.eval_jaxpr(program, inputs[:num_copies] or constants, *inputs[num_copies:])
            return results if expand else jax.tree.unflatten(structure, results)

        run.__name__ = traced.fun_name
        donated = [num_copies + position for position in self._locate_donated_leaves(arguments)]
        function = _FlatFunction(jax.jit(run, donate_argnums=donated, **self._options))
        return _Variant(function, copies, used, structure, expand)

    def _locate_donated_leaves(self, arguments: tuple) -> list[int]:
        numbers = [number for number in range(len(arguments)) if number not in self._static]
        owners = [number for number in numbers for _ in jax.tree.leaves(arguments[number])]
        return [position for position, owner in enumerate(owners) if owner in self._donated]

    def precompile(self, *arguments: Any) -> None:
        """Lower the function for these arrays or shapes, and let another thread compile it if a core is idle.

        This never raises an error, because the call that needs the program raises it again.
        """
        key, leaves = self._flatten(arguments)
        if key in self._variants and getattr(self._variants[key], "is_prepared", True):
            return
        is_parallel = can_compile_beside(self._mesh)
        may_share = is_sharing() and not self._donated
        if not (is_parallel or may_share):
            return
        with contextlib.suppress(Exception):
            lowered = self.lower(*arguments)
            if not (variant := self._variants[key]):
                return
            function = variant.function
            if may_share and not variant.copies:  # a shared function would keep its large constants in memory
                function = self._find_equal(variant, lowered, leaves)
            if is_parallel and function is variant.function:
                function.compilation = submit_compilation(lowered, self._mesh, is_loop=bool(self._donated))
            self._variants[key] = variant._replace(function=function, is_prepared=True)

    def _find_equal(self, variant: _Variant, lowered: jax.stages.Lowered, leaves: list[Any]) -> _FlatFunction:
        """Return the function of another program of the sweep that has the same lowered text, or else the given one."""
        inputs = variant.select_inputs(leaves)
        text = lowered.as_text()
        signature = text.partition("@main(")[2].partition("\n")[0]
        # The text shows neither callbacks, nor which arguments JAX has dropped or added.
        if "callback" in text or signature.count("%arg") != len(inputs):
            return variant.function
        digest = hashlib.sha256(text.encode()).digest()
        context = self._mesh, repr(self._options), _describe_precision()
        functions: WeakValueDictionary[tuple, _FlatFunction] = compute_once(_FlatFunction, WeakValueDictionary)
        structure = None if variant.expand else variant.results
        key = digest, context, structure, *map(_describe_array, inputs)
        return functions.setdefault(key, variant.function)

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


def _describe_precision() -> tuple[bool, str | None]:
    return jax.enable_x64.value, jax.default_matmul_precision.value


def _describe_array(leaf: Any) -> Any:
    return (leaf.shape, leaf.dtype, getattr(leaf, "weak_type", False)) if hasattr(leaf, "shape") else type(leaf)
