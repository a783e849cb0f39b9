"""Simulations that an accelerator keeps without their data, so that later runs need not trace or compile them again."""

from ddjax.experiments.sweep_runs import SweepRun
from ddjax.simulation.simulation import Simulation, count_constant_bytes, drop_data

_MOST_BYTES = 2**27  # of all constants in a cache
_CACHED_PROGRAMS = 32  # per process
_FEWEST_CACHED_PROGRAMS = 8  # per accelerator


def count_cached_programs(accelerators: int) -> int:
    """Return how many programs each accelerator of a process with so many accelerators keeps."""
    return max(_FEWEST_CACHED_PROGRAMS, _CACHED_PROGRAMS // accelerators)


class ProgramCache:
    """The simulations of the last `capacity` programs, as far as their constants are small."""

    def __init__(self, capacity: int):
        self._capacity = capacity
        self._entries: dict[tuple, tuple[tuple, Simulation, int]] = {}  # program → family, simulation and bytes

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, program: tuple) -> bool:
        return program in self._entries

    def find(self, run: SweepRun) -> Simulation | None:
        """Return the simulation that a run can most likely reuse."""
        entries = self._entries
        if entry := entries.get(run.program):
            return entry[1]
        related = [simulation for family, simulation, _ in entries.values() if family == _identify_family(run)]
        return related[-1] if related else None

    def add(self, run: SweepRun, simulation: Simulation) -> None:
        """Keep the simulation of a run, and drop the oldest ones that exceed a limit."""
        size = count_constant_bytes(simulation)
        if size > _MOST_BYTES:
            return
        program = run.program
        entries = {key: entry for key, entry in self._entries.items() if key != program}
        entries[program] = _identify_family(run), drop_data(simulation), size
        while len(entries) > self._capacity or sum(size for *_, size in entries.values()) > _MOST_BYTES:
            del entries[next(iter(entries))]
        self._entries = entries  # replaced as a whole, because other threads read it

    def clear(self) -> None:
        """Drop all simulations."""
        self._entries = {}


def _identify_family(run: SweepRun) -> tuple:
    return run.settings.algorithm, run.settings.models, run.settings.devices
