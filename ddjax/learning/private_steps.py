"""What the traced program of an algorithm says about its DP-SGD steps: their number, and the use of their losses."""

import collections
import re
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.ad_checkpoint import checkpoint_name

from ddjax.backend.unstable import Jaxpr, JaxprEqn, count_scan_constants, dce_jaxpr, is_literal, list_inner_programs
from ddjax.errors import InputError

_STEPS = re.compile(r"(\d+) private steps of the devices (\d+):(\d+)")
_LOSSES = "losses of private steps"
_UNKNOWN = -1  # length of a while loop
_UNCOVERED = "the privacy guarantee epsilon does not hold for this algorithm, because"


def mark_private_steps(key: jax.Array, losses: jax.Array, steps: int, devices: range) -> None:
    """Record in the trace that some of the `devices` have taken `steps` steps with `key`, and have `losses` `[M]`."""
    checkpoint_name(key, f"{steps} private steps of the devices {devices.start}:{devices.stop}")
    checkpoint_name(losses, _LOSSES)


def check_losses_unused(program: Jaxpr) -> None:
    """Raise `InputError` if the results of a program depend on its last input, the `probe` of `seal_problem`."""
    _, is_used = dce_jaxpr(program, [True] * len(program.outvars))
    if is_used[-1]:
        raise InputError(f"{_UNCOVERED} it uses training losses, which have no noise; pass them only to `Info`")


class _Value(NamedTuple):
    """A variable of a program: a hash of the expression that computes it, and the loops in which it changes."""

    expression: int
    loops: frozenset[int] = frozenset()


class _Training(NamedTuple):
    """One marked call: its key, its devices, and its steps in all iterations of the loops around it."""

    key: _Value
    devices: range
    steps: int


def count_private_steps(program: Jaxpr, devices: int, calls: int) -> int:
    """Return the most DP-SGD steps that one of the `devices` can take in some `calls` of a traced function.

    The first argument of the function is a key, which differs between the calls.

    Raises:
      InputError: the number is not known in advance, or two calls of the training would add the same noise.
    """
    steps = np.zeros(devices, int)
    users: dict[_Value, np.ndarray] = collections.defaultdict(lambda: np.zeros(devices, int))
    inputs = [_Value(number) for number in range(len(program.invars))]
    inputs[0] = _Value(0, frozenset([id(program)]))
    trainings: list[_Training] = []
    _follow(program, inputs, {id(program): calls}, trainings)
    for training in trainings:
        steps[training.devices] += training.steps
        users[training.key][training.devices] += 1
    if any(uses.max() > 1 for uses in users.values()):
        raise _repeated_noise_error()
    return int(steps.max())


def _repeated_noise_error() -> InputError:
    return InputError(f"{_UNCOVERED} it trains twice with one key, and so with the same noise; split the round's key")


def _follow(
    program: Jaxpr, inputs: Sequence[_Value], loops: dict[int, int], trainings: list[_Training]
) -> list[_Value]:
    """Add the marked calls of a program to `trainings`, and return its results; `loops` has each loop's length."""
    values = dict(zip(program.invars, inputs, strict=True))

    def read(variable: Any) -> _Value:
        if is_literal(variable):
            return _Value(hash(str(variable.val)))
        return values.get(variable, _Value(id(variable)))

    for equation in program.eqns:
        operands = [*map(read, equation.invars)]
        if equation.primitive.name == "name":
            trainings += _read_mark(equation, operands[0], loops)
        values.update(zip(equation.outvars, _apply(equation, operands, loops, trainings), strict=True))
    return [*map(read, program.outvars)]


def _read_mark(equation: JaxprEqn, operand: _Value, loops: dict[int, int]) -> Iterator[_Training]:
    name = equation.params["name"]
    if name == _LOSSES and len(getattr(equation.invars[0].aval, "shape", ())) > 1:
        raise InputError(f"{_UNCOVERED} it trains under jax.vmap; train in a loop, with a new key each time")
    if not (match := _STEPS.fullmatch(name)):
        return
    if _UNKNOWN in loops.values():
        raise InputError(f"{_UNCOVERED} it trains in a loop of unknown length; give the loop a fixed length")
    if any(length > 1 and loop not in operand.loops for loop, length in loops.items()):
        raise _repeated_noise_error()
    steps, start, stop = map(int, match.groups())
    yield _Training(operand, range(start, stop), steps * int(np.prod([*loops.values()])))


def _apply(
    equation: JaxprEqn, operands: list[_Value], loops: dict[int, int], trainings: list[_Training]
) -> list[_Value]:
    """Return the results of an equation, and follow the programs in it."""
    kind = equation.primitive.name
    bodies = list_inner_programs(equation.params)
    varying = frozenset[int]().union(*(operand.loops for operand in operands))
    expression = hash((kind, *operands, id(equation) if bodies else str(equation.params)))
    if kind == "cond":
        branches: list[list[_Training]] = [[] for _ in bodies]
        for body, calls in zip(bodies, branches, strict=True):
            _follow(body, operands[1:], loops, calls)
        trainings += _join_branches(branches)
    elif kind in ("scan", "while"):
        loop = id(equation)
        for body in bodies:
            inputs = [_Value(hash((expression, n)), varying | {loop}) for n in range(len(body.invars))]
            if kind == "scan":
                constants = count_scan_constants(equation)
                inputs[:constants] = operands[:constants]
            _follow(body, inputs, loops | {loop: equation.params.get("length", _UNKNOWN)}, trainings)
    elif (
        len(bodies) == 1 and len(bodies[0].invars) == len(operands) and len(bodies[0].outvars) == len(equation.outvars)
    ):
        return _follow(bodies[0], operands, loops, trainings)
    return [_Value(hash((expression, n)), varying) for n in range(len(equation.outvars))]


def _join_branches(branches: list[list[_Training]]) -> list[_Training]:
    """Return calls that cover each branch of a condition; only one branch runs, so they may share their keys."""
    longest: dict[tuple[_Value, range, int], _Training] = {}
    for branch in branches:
        seen = collections.Counter[tuple[_Value, range]]()
        for training in branch:
            seen[training.key, training.devices] += 1
            place = training.key, training.devices, seen[training.key, training.devices]
            longest[place] = max(longest.get(place, training), training, key=lambda call: call.steps)
    return [*longest.values()]
