"""The programs of a process's last single run, which spare the next run in a loop the time of tracing.

`ddjax.train` keeps its last programs in a variable of its module. A loop of calls has no object that could hold them.
Runs with a user's objects are never kept, because their code can change between calls.
"""

import jax

from ddjax.experiments.construction.experiment import Experiment
from ddjax.registry import bound_objects
from ddjax.settings.fields import builtin_fields
from ddjax.settings.objects import bind_components
from ddjax.settings.record import Record
from ddjax.settings.settings import Settings
from ddjax.simulation.simulation import Simulation, count_constant_bytes, drop_data

_MOST_BYTES = 2**20  # of the constants that stay in memory


class LastPrograms:
    """One simulation without its data. It never has a user's code, which could change between two runs."""

    def __init__(self) -> None:
        self._entry: tuple[dict[str, object], Simulation] | None = None  # with the options of JAX

    def find(self, settings: Record) -> Simulation | None:
        """Return the simulation that a run may reuse if it would compile the same programs."""
        entry = self._entry
        if entry is None or entry[0] != jax.config.values or not _has_only_builtin_code(settings):
            return None
        return entry[1]

    def keep(self, experiment: Experiment) -> None:
        """Replace the simulation by that of an experiment, unless its programs may depend on files or a user's code."""
        simulation = experiment.simulation
        has_files = experiment.facts.get("pretrained") or experiment.record.weights
        if has_files or not _has_only_builtin_code(experiment.record):
            return
        if count_constant_bytes(simulation) <= _MOST_BYTES:
            self._entry = jax.config.values, drop_data(simulation)


def _has_only_builtin_code(settings: Record) -> bool:
    """Return whether a run has no object of the user's; data in memory count, too, because they must be freed."""
    objects = bound_objects(*vars(bind_components(settings)).values())
    # No setting names the default of another component, such as the compressor of CHOCO.
    registries = [field.registry for field in builtin_fields(Settings).values() if field.registry]
    replaces_builtin = any(entry.name in registry.own for registry in registries for entry in registry.additions())
    return not (objects or replaces_builtin or settings.include or settings.debug)
