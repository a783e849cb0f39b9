"""Reuse of compiled programs between the runs of a test file, as a sweep does between its runs."""

import collections

from ddjax.experiments.construction import experiment
from ddjax.registry import bound_objects
from ddjax.simulation.simulation import open_core

_KEPT = 12  # each simulation holds some hundred memory maps


def reuse_programs(patch):
    """Let every new experiment take the programs of an earlier one that serves it, until `patch` is undone."""
    build = experiment.Simulation
    earlier = collections.deque(maxlen=_KEPT)

    def find_or_build(blueprint, problem, mesh, values, timing, inspects):
        if inspects or _needs_own_programs(blueprint._settings):
            return build(blueprint, problem, mesh, values, timing, inspects=inspects)
        for like in [*earlier]:
            if open_core(like).source.serves(blueprint) and like.fits(problem) and like.takes(values):
                return like.with_problem(problem, values, timing)
        simulation = build(blueprint, problem, mesh, values, timing)
        earlier.appendleft(simulation)
        return simulation

    patch.setattr(experiment, "Simulation", find_or_build)


def _needs_own_programs(settings):
    """Tests edit the user's code between two runs, and `autotune` measures the compilation."""
    has_objects = any(bound_objects(value) for value in settings.values().values())
    return has_objects or settings.include or settings.autotune
