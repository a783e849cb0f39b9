"""Analysis of a model's traced program (a jaxpr), independent of the model's library and of its layer names."""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from ddjax.backend.unstable import Jaxpr, is_literal

_PRODUCTS = {"dot_general", "conv_general_dilated"}
_REARRANGING = {"reshape", "squeeze", "transpose", "broadcast_in_dim", "convert_element_type", "copy", "slice"}
_AVERAGING = {"add", "mul", "div", "reduce_sum", "concatenate"}


class _Operation(NamedTuple):
    """Operation of a program; values are identified by hashable keys, and a literal number has the key `None`."""

    name: str
    operands: list[Any]
    results: list[Any]


def _inline_calls(program: Jaxpr, inputs: Sequence[Any], outputs: list[Any], scope: tuple = ()) -> Iterator[_Operation]:
    """Yield the operations of a program and of the functions that it calls; add its results' keys to `outputs`."""
    keys = dict(zip(program.invars, inputs, strict=True))

    def key(variable: Any) -> Any:
        return None if is_literal(variable) else keys.get(variable, (scope, variable))

    for place, step in enumerate(program.eqns):
        called = step.params.get("call_jaxpr", step.params.get("jaxpr"))
        operands = [*map(key, step.invars)]
        if called is None or step.primitive.name == "scan" or len(called.invars) != len(operands):
            yield _Operation(step.primitive.name, operands, [*map(key, step.outvars)])
        else:
            results: list[Any] = []
            yield from _inline_calls(called, operands, results, (*scope, place))
            keys.update(zip(step.outvars, results, strict=True))
    outputs += map(key, program.outvars)


def find_last_layer(program: Jaxpr, names: Sequence[str]) -> list[str]:
    """Return the names of the parameters that a model uses in its last matrix multiplication or after it.

    If the outputs combine several branches, the last multiplication of each branch counts.

    `program` is the model's jaxpr, whose inputs are `(*parameters, x)` and whose first result is the model's output.
    `names` are the names of these parameters.
    """
    outputs: list[Any] = []
    operations = [*_inline_calls(program, [*names, 0], outputs)]
    shapes = {name: variable.aval.shape for name, variable in zip(names, program.invars, strict=False)}  # type: ignore[attr-defined]
    matrices = {name for name, shape in shapes.items() if sum(size > 1 for size in shape) > 1}
    # A value either depends on the inputs, or is computed from parameters alone, like a normalized weight.
    activations = {0}
    sources = {name: {name} for name in names}
    for _, operands, results in operations:
        if activations.intersection(operands):
            activations.update(results)
        elif parameters := set().union(*(sources.get(operand, ()) for operand in operands)):
            sources.update(dict.fromkeys(results, parameters))
    layer = set[str]()
    reached = {outputs[0]}
    for name, operands, results in reversed(operations):
        if reached.intersection(results) and activations.intersection(operands):
            parameters = set().union(*(sources.get(operand, ()) for operand in operands))
            layer |= parameters
            if not (parameters & matrices or (parameters and name in _PRODUCTS)):
                reached.update(operands)
    return [name for name in names if name in layer]


def returns_probabilities(program: Jaxpr) -> bool:
    """Return whether a program's first result is the output of a softmax, or a single column from a sigmoid."""
    outputs: list[Any] = []
    operations = _inline_calls(program, range(len(program.invars)), outputs)
    producers = {result: operation for operation in operations for result in operation.results}
    single = program.outvars[0].aval.shape[1:] in ((), (1,))  # type: ignore[attr-defined]

    def origin(value: Any) -> _Operation:
        operation = producers.get(value, _Operation("", [], []))
        return origin(operation.operands[0]) if operation.name in _REARRANGING else operation

    def is_sum_of_exponentials(value: Any) -> bool:
        total = origin(value)
        return total.name == "reduce_sum" and origin(total.operands[0]).name == "exp"

    def is_probability(value: Any, depth: int = 0) -> bool:
        name, operands, _ = origin(value)
        if name == "logistic":
            return single
        if name == "div" and origin(operands[0]).name == "exp" and is_sum_of_exponentials(operands[1]):
            return True
        if name == "exp" and (difference := origin(operands[0])).name == "sub":  # of a log-softmax
            logarithm = origin(difference.operands[1])
            return logarithm.name == "log" and is_sum_of_exponentials(logarithm.operands[0])
        parts = [operand for operand in operands if operand is not None and origin(operand).operands]
        return name in _AVERAGING and depth < 16 and bool(parts) and all(is_probability(p, depth + 1) for p in parts)

    return is_probability(outputs[0])


def only_compares_inputs(program: Jaxpr) -> bool:
    """Return whether a program uses its last input but one only in tests for equality, as `jax.nn.one_hot` does."""
    outputs: list[Any] = []
    computed = {len(program.invars) - 2}
    is_compared = False
    for name, operands, results in _inline_calls(program, range(len(program.invars)), outputs):
        if computed.isdisjoint(operands):
            continue
        if name in ("eq", "ne"):
            is_compared = True
        else:
            computed.update(results)
    return is_compared and computed.isdisjoint(outputs)
