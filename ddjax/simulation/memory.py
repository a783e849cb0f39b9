"""Estimate of the memory that a run needs, from shapes alone, before anything is compiled."""

import jax

from ddjax.backend import host
from ddjax.backend.accelerators import current_accelerator, free_accelerator_memory, runs_on_host
from ddjax.backend.footprint import peak_bytes
from ddjax.backend.unstable import list_constants, open_program
from ddjax.simulation.simulation import Simulation, open_core


def estimate_run_memory(simulation: Simulation) -> tuple[int, int]:
    """Estimate the minimum and the peak memory of a run, in bytes per accelerator (on a CPU, per host).

    The minimum consists of the problem's data and the algorithm's state, which are replicated or sharded over the
    accelerators, and of the constants of a round, such as frozen parameters. The peak adds the arrays that a round
    creates; see `footprint.peak_bytes`. The estimate is rough: a CPU process needs 0.5 to 1.1 times the estimated peak,
    plus 0.2 GB at startup, and the TPU compiler allocates 0.6 to 2.3 times the estimated peak.
    """
    shards = simulation.mesh.size
    local_shards = len(simulation.mesh.local_devices) if runs_on_host(simulation.mesh) else 1  # in one memory
    size = simulation.plan.count_bytes
    trees = [(simulation.problem, jax.tree.map(lambda leaf: leaf.sharding, simulation.problem))]
    trees += [(simulation.shapes.state, simulation.layout)]
    total: float = 3 * sum(map(size, jax.tree.leaves(simulation.shapes.totals)))  # zeros, and before and after a call
    total += sum(map(size, list_constants(simulation.traced)))
    for tree, layouts in trees:
        for leaf, layout in zip(jax.tree.leaves(tree), jax.tree.leaves(layouts), strict=True):
            total += size(leaf) / (1 if layout.is_fully_replicated else shards)
    derived = open_core(simulation).derived
    if peak_bytes not in derived:
        derived[peak_bytes] = peak_bytes(open_program(simulation.traced), shards, size)
    temporaries = derived[peak_bytes] / shards
    return int(local_shards * total), int(local_shards * (total + temporaries))


def available_run_memory() -> int:
    """Return the bytes available to a run: free memory of an accelerator, or else of the host."""
    free = free_accelerator_memory(current_accelerator())
    return host.available_host_memory() if free is None else free
