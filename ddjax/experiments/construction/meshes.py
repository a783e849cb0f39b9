"""The accelerators, or the cores of a CPU, among which a run divides its devices."""

from collections.abc import Callable

import jax
import numpy as np
from jax.sharding import Mesh

from ddjax.backend import sharding
from ddjax.backend.accelerators import runs_on_host
from ddjax.backend.plan import current_plan
from ddjax.experiments.construction.timing import count_device_flops
from ddjax.learning import Population
from ddjax.learning.population import find_training_chunk
from ddjax.settings.checks import count_senders
from ddjax.settings.record import Record
from ddjax.types import Problem

# Operations per round that repay a core's exchanges with the others: about one step of 40 linear models on MNIST.
_FLOPS_PER_CORE = 2e7
_FLOPS_PER_PARAMETER = 16  # the time for sending and averaging a parameter, which dominates for embeddings


def choose_mesh(mesh: Mesh | None, settings: Record, is_pooled: bool) -> Mesh:
    """Return the given `mesh` or all accelerators, but on a CPU at most one host device per simulated device."""
    if settings.debug:
        return sharding.make_device_mesh(jax.local_devices()[:1])
    mesh = mesh or sharding.make_device_mesh()
    if not _is_one_cpu(mesh):
        return mesh
    return _keep_first(mesh, 1 if is_pooled else settings.devices)


def fit_mesh_to_work(
    mesh: Mesh, settings: Record, problem: Problem, build_population: Callable[[], Population]
) -> Mesh:
    """Drop the host devices that a round cannot keep busy, unless the user has chosen their number."""
    if mesh.size == 1 or not _is_one_cpu(mesh) or settings.host_devices:
        return mesh
    return _keep_first(mesh, count_useful_cores(settings, problem, build_population))


def count_training_devices(settings: Record) -> int:
    """Return the number of devices whose local training a round computes."""
    samples_clients = settings.sampled_fraction < 1 or "concurrency" in settings.used
    return count_senders(settings) if samples_clients else settings.devices


def is_faster_in_sequence(settings: Record, problem: Problem, build_population: Callable[[], Population]) -> bool:
    """Return whether the devices' numbers of steps differ so much that a CPU should train one device at a time."""
    if not (current_plan().hardware.has_cheap_loops and settings.local_epochs and settings.batch_size):
        return False
    steps = np.ceil(np.asarray(problem.private_counts) / settings.batch_size)
    population = build_population()
    saving = 0.0
    for group, parameters in zip(population.groups, population.parameter_counts(), strict=True):
        group_steps, steps = np.split(steps, [group.size])
        chunk = min(find_training_chunk(population, group) or group.size, count_training_devices(settings))
        saving += estimate_sequential_saving(group_steps.tolist(), chunk, parameters, settings.batch_size)
    return saving > 0


def estimate_sequential_saving(steps: list[float], chunk: int, parameters: int, batch_size: int) -> float:
    """Estimate the microseconds that a CPU saves if devices with these numbers of `steps` train one at a time.

    Under `vmap`, each device computes as many steps as the largest one of its chunk. Alone, it pays about 6 µs per step
    for launching operations. The constants are fitted to linear models and MLPs.
    """
    chunks = [steps[start : start + chunk] for start in range(0, len(steps), chunk)]
    wasted_steps = sum(len(part) * max(part) for part in chunks) - sum(steps)
    step_time = 2.5 + parameters * (batch_size + 16) / 4000
    return wasted_steps * step_time - 6 * (sum(steps) - sum(map(max, chunks)))


def count_useful_cores(settings: Record, problem: Problem, build_population: Callable[[], Population]) -> int:
    """Return the largest number of cores that a round keeps busy."""
    clients = count_training_devices(settings)
    if clients == settings.devices:
        return clients
    population = build_population()
    step_flops, *_ = count_device_flops(settings, problem, population)
    steps = population.steps_per_round(np.asarray(problem.private_counts))
    flops = np.mean(steps * step_flops) + _FLOPS_PER_PARAMETER * max(population.parameter_counts())
    return int(np.clip(clients * flops / _FLOPS_PER_CORE, 1, clients))


def _is_one_cpu(mesh: Mesh) -> bool:
    return runs_on_host(mesh) and not mesh.is_multi_process


def _keep_first(mesh: Mesh, count: int) -> Mesh:
    return sharding.make_device_mesh(list(mesh.devices.flat)[:count])  # the kernels use the remaining cores
