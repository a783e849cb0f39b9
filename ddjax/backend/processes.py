"""Collective operations by which the processes of a multi-process run agree on a value.

Every process must make the same calls, in the same order. If the `mesh` of a run lies within one process, as in a
sweep, no other process takes part; without a mesh, all do.
"""

from collections.abc import Callable

import jax
import numpy as np
from jax.sharding import Mesh

from ddjax.backend import unstable
from ddjax.errors import InputError


def spans_processes(mesh: Mesh | None = None) -> bool:
    """Return whether several processes share a run."""
    return mesh.is_multi_process if mesh else jax.process_count() > 1


def max_over_processes(number: float, mesh: Mesh | None = None) -> float:
    """Return the maximum of `number` over all processes, rounded to float32 in a multi-process run."""
    if not spans_processes(mesh):
        return number
    return float(unstable.process_allgather(np.float32(number)).max())


def broadcast_from_first_process(function: Callable[[], str], mesh: Mesh | None = None) -> str:
    """Call a function in process 0 only; return its answer, or raise its `InputError`, in every process."""
    if not spans_processes(mesh):
        return function()
    answer = ""
    if jax.process_index() == 0:
        try:
            answer = f"+{function()}"
        except InputError as error:
            answer = f"-{error}"
    encoded = np.frombuffer(answer.encode(), np.uint8)
    buffer = np.zeros(int(unstable.broadcast_one_to_all(np.int32(len(encoded)))), np.uint8)
    buffer[: len(encoded)] = encoded
    message = bytes(np.asarray(unstable.broadcast_one_to_all(buffer))).decode()
    if message[0] == "-":
        raise InputError(message[1:])
    return message[1:]
