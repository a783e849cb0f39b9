"""What the traced program of an algorithm says about its DP-SGD steps: their number, and the use of their losses.

Each call of the local training has its own noise, and leaves a mark in the trace. A call that runs more than once for
one trace, as in a loop or under `jax.vmap`, would repeat its noise, and is refused.
"""

import re
from typing import Any

import jax
import numpy as np
from jax.ad_checkpoint import checkpoint_name

from ddjax.backend.unstable import Jaxpr, dce_jaxpr, list_inner_programs
from ddjax.errors import InputError

_MARK = re.compile(r"private call (\d+): (\d+) steps of the devices (\d+):(\d+)")
_RUN_ONCE = "name", "cond", "jit", "closed_call", "remat2"
_UNCOVERED = "the privacy guarantee epsilon does not hold for this algorithm, because"
_REPEATED_NOISE = f"{_UNCOVERED} it trains {{}}, which can repeat the noise; train directly, in a Python loop"


def mark_private_steps(results: Any, losses: jax.Array, call: int, steps: int, devices: range) -> tuple[Any, jax.Array]:
    """Return the `results` and the `losses` `[M]` of a call, in which the `devices` may have taken `steps` steps."""
    name = f"private call {call}: {steps} steps of the devices {devices.start}:{devices.stop}"
    # Because of the barrier, no transformation can keep the results and drop the mark.
    return jax.lax.optimization_barrier((results, checkpoint_name(losses, name)))


def check_losses_unused(program: Jaxpr) -> None:
    """Raise `InputError` if the results of a program depend on its last input, the `probe` of `seal_problem`."""
    _, is_used = dce_jaxpr(program, [True] * len(program.outvars))
    if is_used[-1]:
        raise InputError(f"{_UNCOVERED} it uses training losses, which have no noise; pass them only to `Info`")


def count_private_steps(program: Jaxpr, devices: int) -> int:
    """Return the most DP-SGD steps that one of the `devices` can take in a traced function.

    Raises:
      InputError: the function would add the same noise twice.
    """
    return int(np.max(_find_calls(program, devices)[1]))


def _find_calls(program: Jaxpr, devices: int) -> tuple[set[int], Any]:
    """Return the numbers of the calls in a program, and the most steps `[N]` of each device, or 0 without calls."""
    calls: set[int] = set()
    steps: Any = 0
    for equation in program.eqns:
        kind = equation.primitive.name
        parts = [_find_calls(body, devices) for body in list_inner_programs(equation.params)]
        if kind == "name" and (mark := _MARK.fullmatch(equation.params["name"])):
            if len(getattr(equation.invars[0].aval, "shape", ())) > 1:
                raise InputError(_REPEATED_NOISE.format("under jax.vmap"))
            call, length, start, stop = map(int, mark.groups())
            parts = [({call}, np.pad(np.full(stop - start, length), (start, devices - stop)))]
        if kind == "cond":  # only one branch runs
            numbers, counts = zip(*parts, strict=True)
            parts = [(set().union(*numbers), np.max(np.broadcast_arrays(*counts), 0))]
        for inner_calls, inner_steps in parts:
            if inner_calls and kind not in _RUN_ONCE and equation.params.get("length") != 1:
                raise InputError(_REPEATED_NOISE.format(f"inside JAX's {kind}"))
            if inner_calls & calls:
                raise InputError(_REPEATED_NOISE.format("twice through a function that JAX traces once, as under jit"))
            calls |= inner_calls
            steps = steps + inner_steps
    return calls, steps
