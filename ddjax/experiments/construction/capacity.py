"""Memory checks, which reject a run before it starts if it would not fit into memory."""

import dataclasses
import math
from typing import Any

import jax
import numpy as np

from ddjax.backend import host
from ddjax.backend.accelerators import free_accelerator_memory, has_unknown_memory, runs_on_host
from ddjax.backend.eager import abstract_key
from ddjax.backend.plan import UNDERESTIMATE, current_plan
from ddjax.backend.processes import max_over_processes
from ddjax.backend.unstable import list_constants
from ddjax.data import Dataset, find_dataset
from ddjax.data.references import choose_reference_size
from ddjax.errors import InputError
from ddjax.experiments.construction import factory, inputs
from ddjax.experiments.construction.inputs import DeviceGroup
from ddjax.networks import Topology
from ddjax.settings.record import Record
from ddjax.simulation import Simulation, memory
from ddjax.text import format_bytes
from ddjax.types import Problem

# A smaller dataset is generated within seconds, so the later check in `check_and_describe_memory` comes early enough.
_MANY_BYTES = 2**28
_SMALLER_RUN = "fewer devices, fewer examples, a smaller model or a smaller reference set, or more accelerators"
_SMALLER_ROUND = "a smaller --device_chunk or --micro_batch, fewer devices, a smaller model, or more accelerators"


class TooLargeError(InputError):
    """Refusal of a run that does not fit into memory."""


def is_out_of_memory(error: Exception) -> bool:
    """Return whether ddjax has refused a run for its size, or an accelerator could not allocate an array."""
    is_exhausted = "RESOURCE_EXHAUSTED" in str(error) and isinstance(error, jax.errors.JaxRuntimeError | ValueError)
    return is_exhausted or isinstance(error, TooLargeError)


def check_and_describe_memory(simulation: Simulation) -> str:
    """Describe a run's memory needs in one line; raise `InputError` if the run does not fit at its peak.

    Call this before the run's state is allocated. The peak is first estimated from array shapes, but this estimate is
    too rough to justify rejecting a run. If that estimate comes near the available memory, the run is compiled, and the
    compiler's memory analysis decides.
    """
    least, peak = memory.estimate_run_memory(simulation)
    free = _available_memory(simulation)
    if has_unknown_memory(simulation.mesh.local_devices[0]):
        available = "the GPU's allocator reports no limit, so ddjax cannot check whether the run fits"
    else:
        place = "free on this machine" if runs_on_host() else "free on an accelerator"
        check_fits(least, free, place, suggest_smaller_run(simulation))
        if UNDERESTIMATE * peak > free:
            peak = least + max(count_compiled_temporaries(simulation, program) for program in ("advance", "measure"))
            check_fits(peak, free, place, _SMALLER_ROUND)
        available = f"{format_bytes(free)} is {place}"
    return f"{format_bytes(least)} for data and state, up to {format_bytes(peak)} during a round; {available}"


def suggest_smaller_run(simulation: Simulation) -> str:
    """Name the settings that shrink the largest part of a run's data and state."""
    problem = simulation.problem
    rows = len(problem.private_counts), len(problem.reference)
    state = simulation.shapes.state
    tables = _tree_bytes([leaf for leaf in jax.tree.leaves(state) if leaf.ndim > 2 and leaf.shape[:2] == rows])
    parts = {
        "a smaller --reference_size, because each device keeps a soft decision for each example": tables,
        "smaller --models, because parameters and their copies take the most": _tree_bytes(state) - tables,
        "fewer --examples_per_device, because the data take the most": _tree_bytes(problem),
    }
    return f"fewer devices, more accelerators, or {max(parts, key=parts.__getitem__)}"


def _group_by_memory(simulation: Simulation) -> list[list[jax.Device]]:
    """Group the run's JAX devices in this process: all CPU devices share one memory, and an accelerator has its own."""
    shards = simulation.mesh.local_devices
    return [shards] if runs_on_host(simulation.mesh) else [[shard] for shard in shards]


def _available_memory(simulation: Simulation) -> float:
    """Return the bytes that the run can use: the free memory plus the memory that its data and constants occupy.

    With several accelerators or processes, the smallest of their values is returned.
    """
    arrays = jax.tree.leaves((simulation.problem, list_constants(simulation.traced)))
    parts = [part for array in arrays if isinstance(array, jax.Array) for part in array.addressable_shards]

    def count_bytes(shards: list[jax.Device]) -> int:
        free = free_accelerator_memory(shards[0])
        placed = sum(part.data.nbytes for part in parts if part.device in shards)
        return placed + (memory.available_run_memory() if free is None else free)

    least = min(map(count_bytes, _group_by_memory(simulation)))
    return -max_over_processes(-least, simulation.mesh)


def count_compiled_temporaries(simulation: Simulation, program: str) -> int:
    """Compile the simulation's function `program`, and return the bytes that it needs in addition to its inputs."""
    try:
        sizes: Any = simulation.lower(program).compile().memory_analysis()
    except jax.errors.JaxRuntimeError as error:
        if "RESOURCE_EXHAUSTED" not in str(error):
            raise
        raise TooLargeError(
            f"the compiler cannot fit this run into an accelerator's memory; use {_SMALLER_ROUND}"
        ) from None
    per_shard = sizes.temp_size_in_bytes + sizes.output_size_in_bytes - sizes.alias_size_in_bytes
    return per_shard * len(_group_by_memory(simulation)[0])


def check_memory_before_loading(settings: Record, topology: Topology, groups: list[DeviceGroup]) -> None:
    """Reject a run that does not fit into host memory, before its dataset is generated.

    Only large synthetic datasets are checked, unless each of several processes generates a part. Host memory must hold
    both the dataset and the devices' copy of it. On a CPU, it must later hold the problem and the algorithm's state.

    Args:
      settings: settings of the run.
      topology: communication topology.
      groups: groups of devices.

    Raises:
      InputError: there is not enough memory.
    """
    if settings.loss_function or not find_dataset(settings.dataset).generated or jax.process_count() > 1:
        return
    minimal: Any = {"devices": 1, "examples_per_device": 1, "reference_size": 1, "validation_examples": 0}
    sample = inputs.load_device_dataset(dataclasses.replace(settings, **minimal))
    examples = inputs.training_examples(settings)
    if examples * sample.x_train[0].nbytes < _MANY_BYTES:
        return
    problem = _problem_shapes(settings, sample, examples, topology)
    needed = examples * sample.x_train[0].nbytes + _tree_bytes(problem.x)
    if not current_plan().hardware.memory:  # the state lives on the host
        values = factory.collect_hyperparameters(settings) | {"consensus_step_size": 1.0, "learning_rate": 1.0}
        groups = [groups[0]._replace(size=1)] if "pooled" in settings.entry.traits else groups
        algorithm = factory.build_algorithm(settings, problem, sample.outputs, groups, values)
        state = jax.eval_shape(algorithm.init, abstract_key(), problem)
        needed = max(needed, _tree_bytes((problem, state)))
    check_fits(needed, host.available_host_memory(), "free on this machine")


def _problem_shapes(settings: Record, sample: Dataset, examples: int, topology: Topology) -> Problem:
    """Return the array shapes of a problem with `examples` generated examples, each shaped as in `sample`."""
    devices = topology.network.devices
    reference = settings.reference_size or choose_reference_size(examples)
    private = settings.examples_per_device * devices or examples - reference - settings.validation_examples
    tests = settings.eval_examples or len(sample.x_test)
    counts = np.zeros(0, np.int32)

    def shape(like: np.ndarray, *leading: int) -> Any:
        return jax.ShapeDtypeStruct((*leading, *like.shape[1:]), like.dtype)

    return Problem(
        x=shape(sample.x_train, private),
        y=shape(sample.y_train, private),
        private_indices=shape(counts, devices, math.ceil(private / devices)),
        private_counts=shape(counts, devices),
        reference=shape(sample.x_train, reference),
        network=topology.network,
        x_test=shape(sample.x_test, tests),
        y_test=shape(sample.y_test, tests),
    )


def _tree_bytes(tree: object) -> int:
    return sum(math.prod(leaf.shape) * leaf.dtype.itemsize for leaf in jax.tree.leaves(tree))


def check_fits(needed: float, free: float, place: str, remedy: str = _SMALLER_RUN) -> None:
    """Raise `TooLargeError` if more bytes are `needed` than are `free` at a `place`."""
    if needed > free:
        raise TooLargeError(
            f"this run needs at least {format_bytes(needed)} of memory, but only {format_bytes(free)} is {place}; use "
            f"{remedy}"
        )
