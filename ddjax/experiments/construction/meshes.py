"""The accelerators, or the cores of a CPU, among which a run divides its devices."""

from collections.abc import Callable

import jax
import numpy as np
from jax.sharding import Mesh

from ddjax.backend import sharding
from ddjax.experiments.construction.timing import count_device_flops
from ddjax.experiments.options.resolution import ResolvedSettings, count_senders
from ddjax.experiments.options.settings import Settings
from ddjax.learning import Population
from ddjax.types import Problem

# Operations per round that repay a core's exchanges with the others: about one step of 40 linear models on MNIST.
_FLOPS_PER_CORE = 2e7
_FLOPS_PER_PARAMETER = 16  # the time for sending and averaging a parameter, which dominates for embeddings


def choose_mesh(mesh: Mesh | None, settings: Settings, is_pooled: bool) -> Mesh:
    """Return the given `mesh` or all accelerators, but on a CPU at most one host device per simulated device."""
    if settings.debug:
        return sharding.make_device_mesh(jax.local_devices()[:1])
    mesh = mesh or sharding.make_device_mesh()
    if not _is_one_cpu(mesh):
        return mesh
    return _keep_first(mesh, 1 if is_pooled else settings.devices)


def fit_mesh_to_clients(
    mesh: Mesh, resolved: ResolvedSettings, problem: Problem, build_population: Callable[[], Population]
) -> Mesh:
    """Drop the host devices that a server's few clients cannot keep busy, unless the user has chosen their number."""
    _, settings, used = resolved
    samples_clients = settings.client_fraction < 1 or "concurrency" in used
    if mesh.size == 1 or not _is_one_cpu(mesh) or settings.host_devices or not samples_clients:
        return mesh
    population = build_population()
    step_flops, *_ = count_device_flops(resolved, problem, population)
    steps = population.steps_per_round(np.asarray(problem.private_counts))
    flops = np.mean(steps * step_flops) + _FLOPS_PER_PARAMETER * max(population.parameter_counts())
    clients = count_senders(resolved)
    return _keep_first(mesh, int(np.clip(clients * flops / _FLOPS_PER_CORE, 1, clients)))


def _is_one_cpu(mesh: Mesh) -> bool:
    return sharding.mesh_platform(mesh) == "cpu" and not mesh.is_multi_process


def _keep_first(mesh: Mesh, count: int) -> Mesh:
    return sharding.make_device_mesh(list(mesh.devices.flat)[:count])  # the kernels use the remaining cores
