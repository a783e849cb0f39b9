"""Which arrays of a traced program are only passed on, also through `jit`, `remat`, loops and branches."""

from typing import Any

from ddjax.backend.unstable import Jaxpr, JaxprEqn, count_scan_constants, is_literal, list_inner_programs

# Result `i` of these primitives has the values of operand `i`.
_PASSING = {"copy", "name", "stop_gradient", "optimization_barrier", "sharding_constraint", "device_put"}


def find_origins(program: Jaxpr) -> list[Any]:
    """Return for each result of a program the first variable with its values; results with one origin are equal."""
    origins: dict[Any, Any] = {}

    def look_up(x: Any) -> Any:
        return x if is_literal(x) else origins.get(x, x)

    for equation in program.eqns:
        for result, place in zip(equation.outvars, _list_forwarded(equation), strict=True):
            if place is not None:
                origins[result] = look_up(equation.invars[place])
    return [*map(look_up, program.outvars)]


def _list_forwarded(equation: JaxprEqn) -> list[int | None]:
    """Return for each result of an equation the position of the operand that it equals, or `None`."""
    name = equation.primitive.name
    count = len(equation.outvars)
    is_idle_cast = name == "convert_element_type" and equation.params["new_dtype"] == _aval(equation.invars[0]).dtype
    if name in _PASSING or is_idle_cast:
        return [*range(count)]
    programs = list_inner_programs(equation.params)
    if name == "scan":
        return _list_forwarded_by_scan(equation, *programs)
    if name == "cond":  # the first operand chooses the branch
        sides = zip(*map(_list_passed_inputs, programs), strict=True)
        return [first + 1 if first is not None and {*rest} <= {first} else None for first, *rest in sides]
    is_call = len(programs) == 1 and _list_types(programs[0]) == _list_types(equation)
    return _list_passed_inputs(programs[0]) if is_call and not name.startswith("reduce") else [None] * count


def _list_forwarded_by_scan(equation: JaxprEqn, body: Jaxpr) -> list[int | None]:
    """Accept a carry that stays in its place, and a stacked result that repeats a stacked operand."""
    constants = count_scan_constants(equation)
    places: list[int | None] = []
    for number, place in enumerate(_list_passed_inputs(body)):
        shape = _aval(equation.outvars[number]).shape
        is_carry = shape == _aval(body.outvars[number]).shape
        is_equal = place is not None and _aval(equation.invars[place]).shape == shape
        places.append(place if is_equal and (not is_carry or place == constants + number) else None)
    return places


def _list_passed_inputs(program: Jaxpr) -> list[int | None]:
    places = {id(x): place for place, x in enumerate(program.invars)}
    return [places.get(id(origin)) for origin in find_origins(program)]


def _list_types(part: Jaxpr | JaxprEqn) -> list[Any]:
    return [getattr(x.aval, "shape", None) for x in (*part.invars, *part.outvars)]


def _aval(x: Any) -> Any:
    return x.aval
