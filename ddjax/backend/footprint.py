"""Estimates of the memory and the operations that a JAX program needs, computed from array shapes alone."""

import math
from collections.abc import Callable, Iterator
from typing import Any

from ddjax.backend.unstable import Var, is_literal, is_program, list_inner_programs, walk_equations

KERNEL_PRIMITIVE = "ddjax_kernel"  # see `models.kernels.primitive`


def unpadded_bytes(shape: Any) -> int:
    """Return the size in bytes, without padding, of an array or a `jax.ShapeDtypeStruct`."""
    return math.prod(shape.shape) * shape.dtype.itemsize


def peak_bytes(jaxpr: Any, shards: int = 1, size: Callable[[Any], int] = unpadded_bytes) -> int:
    """Estimate the peak memory of a program in bytes, without its inputs, summed over all shards.

    Each array takes memory from the operation that creates it to the operation that last uses it. The arrays need less
    memory in practice, because the compiler fuses many operations and updates arrays in place. The estimate leaves out
    memory that the compiler itself needs.

    Args:
      jaxpr: the traced JAX program.
      shards: number of shards on which the code inside `shard_map` runs.
      size: function that counts the bytes of one array (see `ExecutionPlan.count_bytes`).
    """
    last: dict[Var, int] = {}
    for number, equation in enumerate(jaxpr.eqns):
        last |= {variable: number for variable in equation.invars if not is_literal(variable)}
    last |= {variable: len(jaxpr.eqns) for variable in jaxpr.outvars if not is_literal(variable)}
    ends = [0] * (len(jaxpr.eqns) + 1)
    alive = peak = 0
    for number, equation in enumerate(jaxpr.eqns):
        outputs = {variable: size(variable.aval) for variable in equation.outvars if variable in last}
        inner = max((peak_bytes(program, shards, size) for program in list_inner_programs(equation.params)), default=0)
        if equation.primitive.name == "shard_map":  # its program has the shapes of one shard
            inner *= shards
        peak = max(peak, alive + max(sum(outputs.values()), inner))
        alive += sum(outputs.values())
        for variable, num_bytes in outputs.items():
            ends[last[variable]] += num_bytes
        alive -= ends[number]
    return peak


def operation_count(jaxpr: Any) -> int:
    """Count the primitive operations in a jaxpr; the body of a loop counts once."""
    return sum(1 for _ in walk_equations(jaxpr))


def outline_program(jaxpr: Any) -> Iterator[tuple]:
    """Yield `(name, scan length, input shapes)` for each operation of a jaxpr, including nested operations.

    The length is `None` unless the operation is a scan. Input shapes are listed only for matrix multiplications,
    convolutions and the CPU kernels.
    """
    equation: Any
    for equation in walk_equations(jaxpr):
        name = equation.primitive.name
        costly = name in ("dot_general", "conv_general_dilated", KERNEL_PRIMITIVE)
        yield name, equation.params.get("length"), [variable.aval.shape for variable in equation.invars if costly]


def matmul_flops(jaxpr: Any) -> Iterator[float]:
    """Yield the FLOPs of each matrix multiplication and convolution, summed over the iterations of enclosing scans."""
    for equation in jaxpr.eqns:
        shapes = [variable.aval.shape for variable in equation.invars]
        params = equation.params
        outputs = equation.outvars[0].aval.size if equation.outvars else 0  # jax.debug.print has no result
        if equation.primitive.name == "dot_general":
            yield 2 * outputs * math.prod(shapes[0][axis] for axis in params["dimension_numbers"][0][0])
        elif equation.primitive.name == "conv_general_dilated":
            yield 2 * outputs * math.prod(shapes[1]) / shapes[1][params["dimension_numbers"].rhs_spec[0]]
        elif equation.primitive.name == KERNEL_PRIMITIVE and params["flops"]:
            yield params["flops"]
        for inner in params.values():
            if is_program(inner):
                yield from (params.get("length", 1) * operations for operations in matmul_flops(inner))
