"""The interfaces of JAX that ddjax uses although JAX does not promise to keep them.

These are `jax.core`, `jax.experimental`, `jax.extend`, `jax.interpreters` and `jax._src`, and the classes of traced
programs (jaxprs). Each interface is looked up when it is used, so its removal affects only the feature that needs it.
"""

import dataclasses
import pkgutil
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

import jax

from ddjax.errors import InputError

if TYPE_CHECKING:
    from jax.extend.core import Jaxpr, JaxprEqn, Var
else:
    Jaxpr = JaxprEqn = Var = Any

TESTED_VERSIONS = ("0.12.2",)


def flax_import_error(error: Exception) -> ImportError:
    """Make the error for a Flax that cannot be imported; the command `ddjax` recognizes it by its `name`."""
    remedy = f'pip install --upgrade flax "jax<={TESTED_VERSIONS[-1]}"'
    return ImportError(f"Flax cannot be imported with JAX {jax.__version__} ({error}); run: {remedy}", name="flax")


@dataclasses.dataclass(frozen=True)
class Interface:
    """Function, class or module of JAX.

    Attributes:
      path: its full name.
      feature: what ddjax needs it for, in the words of an error message.
    """

    path: str
    feature: str

    def find(self) -> Any:
        """Return the object, or `None` if the installed JAX lacks it."""
        try:
            return pkgutil.resolve_name(self.path)
        except ImportError, AttributeError:
            return None

    def load(self) -> Any:
        """Return the object; raise `InputError` if the installed JAX lacks it."""
        interface = self.find()
        if interface is None:
            raise InputError(
                f"{self.feature} needs {self.path.replace(':', '.')}, which JAX {jax.__version__} lacks; install "
                f"jax=={TESTED_VERSIONS[-1]}, with which ddjax was tested"
            )
        return interface

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        """Call the object."""
        return self.load()(*arguments, **keywords)


eval_jaxpr = Interface("jax.core:eval_jaxpr", "rewriting a model's program")
eval_context = Interface("jax.core:eval_context", "make_run_function")
jaxpr_as_fun = Interface("jax.extend.core:jaxpr_as_fun", "counting messages without training")
dce_jaxpr = Interface("jax.interpreters.partial_eval:dce_jaxpr", "a Linen model")
get_opaque_trace_state = Interface("jax.extend.core:get_opaque_trace_state", "ddjax.method or DP-SGD")
get_topology_desc = Interface("jax.experimental.topologies:get_topology_desc", "--target")

_PROCESSES = "a run in several processes"
process_allgather = Interface("jax.experimental.multihost_utils:process_allgather", _PROCESSES)
broadcast_one_to_all = Interface("jax.experimental.multihost_utils:broadcast_one_to_all", _PROCESSES)
reset_cache = Interface("jax.experimental.compilation_cache.compilation_cache:reset_cache", _PROCESSES)

_CACHE = "repairing the compilation cache"
compress_executable = Interface("jax._src.compilation_cache:compress_executable", _CACHE)
decompress_executable = Interface("jax._src.compilation_cache:decompress_executable", _CACHE)

_KERNEL = "a kernel for CPUs"
Primitive = Interface("jax.extend.core:Primitive", _KERNEL)
ad = Interface("jax.interpreters.ad", _KERNEL)
batching = Interface("jax.interpreters.batching", _KERNEL)
mlir = Interface("jax.interpreters.mlir", _KERNEL)


def is_tracer(value: Any) -> bool:
    """Return whether a value is being traced; every run asks this, so it must not depend on where the class lies."""
    return any(base.__name__ == "Tracer" for base in type(value).__mro__)


def is_literal(operand: Any) -> bool:
    """Return whether the operand of an equation is a number, as opposed to a variable."""
    return hasattr(operand, "val")


def is_program(value: Any) -> bool:
    """Return whether a value is a jaxpr."""
    return hasattr(value, "eqns")


def open_program(traced: Any) -> Jaxpr:
    """Return the jaxpr of a result of `jax.make_jaxpr` or `jax.jit(f).trace`."""
    return traced if is_program(traced) else traced.jaxpr


def list_constants(traced: Any) -> list[Any]:
    """Return the arrays that a result of `jax.make_jaxpr` or `jax.jit(f).trace` closes over."""
    return list(open_program(traced).consts)


def list_inner_programs(params: Mapping[str, Any]) -> list[Jaxpr]:
    """Return the jaxprs among the parameters of an equation, such as the body of a loop."""
    values = [value for param in params.values() for value in (param if isinstance(param, tuple | list) else [param])]
    return [value for value in values if is_program(value)]


def count_scan_constants(equation: JaxprEqn) -> int:
    """Return how many of the first operands of a `scan` are the same in all iterations."""
    return len(equation.params["ft_in"].unpack()[0])


def evaluate_equation(program: Any, equation: JaxprEqn, values: Mapping[Any, Any]) -> list[Any]:
    """Compute the results of one equation of a jaxpr from the `values` of its variables."""
    operands = [*dict.fromkeys(operand for operand in equation.invars if not is_literal(operand))]
    step = program.replace(constvars=[], invars=operands, outvars=equation.outvars, eqns=[equation])
    return eval_jaxpr(step, [], *map(values.__getitem__, operands))


def replace_results(program: Any, results: list[Any]) -> Jaxpr:
    """Return a jaxpr that returns these of its variables."""
    return program.replace(outvars=results, debug_info=program.debug_info.with_unknown_names())


def walk_equations(program: Jaxpr) -> Iterator[JaxprEqn]:
    """Yield each equation of a jaxpr, followed by those of the jaxprs among its parameters."""
    for equation in program.eqns:
        yield equation
        for inner in list_inner_programs(equation.params):
            yield from walk_equations(inner)


def map_equations(function: Callable[[JaxprEqn], JaxprEqn], program: Jaxpr) -> Jaxpr:
    """Return a jaxpr with `function` applied to each equation, or `program` itself if none changes."""
    equations = [function(equation) for equation in program.eqns]
    return program if equations == program.eqns else program.replace(eqns=equations)
