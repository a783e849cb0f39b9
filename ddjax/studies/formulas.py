"""Evaluation of the formulas in the settings of a run, which need the constants of its problem.

The constants for a formula come from a build in which the formula's setting has its default. The constants need the
data, the graph and the model, but none of the algorithm's numbers.
"""

from typing import Any

import jax

from ddjax.errors import InputError
from ddjax.experiments.construction import execution
from ddjax.experiments.construction.experiment import Experiment, build_experiment
from ddjax.mixing import COMPRESSORS, MIXERS
from ddjax.mixing.base import compute_variance
from ddjax.settings.fields import ADDED_SECTION, Role
from ddjax.settings.parameters import replace_settings
from ddjax.simulation import Simulation
from ddjax.studies.measure import with_objective
from ddjax.studies.objectives import solve_objective
from ddjax.studies.rules import Rule
from ddjax.studies.settings import StudySettings, has_one_model
from ddjax.sweeps.plan import SweepRun


def apply_rules(
    run: SweepRun, study: StudySettings, mesh: jax.sharding.Mesh, like: Simulation | None = None
) -> tuple[SweepRun, Simulation | None]:
    """Return a run whose settings have the values of its formulas, and a simulation whose programs it can reuse.

    A range gets its lower bound, which each trial of the search replaces. `SweepRun.values` keeps the rules.

    Raises:
      InputError: a formula needs an unknown constant, or gives a value that the setting does not take.
    """
    rules = {name: x for name, x in run.settings.values().items() if isinstance(x, Rule)}
    fields = run.fields
    for name in rules:
        if fields[name].role is not Role.HYPERPARAMETER:
            raise InputError(f"--{name} takes no formula and no range in {run.settings.algorithm}")
    values = {name: rule.bounds[0] for name, rule in rules.items() if rule.bounds}
    formulas = {name: rule for name, rule in rules.items() if not rule.bounds}
    if formulas:
        # The constants depend on none of these settings. The default learning rate would cost a pass over the data.
        defaults = {name: 1.0 if fields[name].default is None else fields[name].default for name in formulas}
        if run.values["learning_rate"] is not None:
            defaults["learning_rate"] = 1.0
        settings = replace_settings(run.settings, values | defaults)
        with execution.precision_scope(settings):
            experiment = build_experiment(with_objective(settings, study), mesh, like)
            constants = _compute_constants(experiment, study)
        like = experiment.simulation
        for name, rule in formulas.items():
            # In ddjax's own settings, 0 often stands for a default, and a formula must not select that one silently.
            is_own_parameter = fields[name].section == ADDED_SECTION and name not in experiment.record.entry.defaults
            values[name] = rule.evaluate(constants, positive=not is_own_parameter)
    if values:
        run = run._replace(settings=replace_settings(run.settings, values))
    return run, like


def _compute_constants(experiment: Experiment, study: StudySettings) -> dict[str, Any]:
    """Return the constants that formulas may use; one that is unknown is missing or `None`."""
    constants: dict[str, Any] = {"devices": experiment.record.devices}
    if "topology" in experiment.record.used:
        constants["spectral_gap"] = experiment.topology.spectral_gap
    population = experiment.population
    if len(population.groups) == 1:
        trained = population.groups[0].learner.trained(population.parameters)
        constants["dimension"] = sum(leaf.size for leaf in jax.tree.leaves(trained)) // population.size
        constants["omega"] = _compute_omega(experiment, trained)
    if solved := solve_objective(experiment, study):
        constants |= solved.constants
    return constants


def _compute_omega(experiment: Experiment, params: Any) -> float | None:
    """Return the variance of a run's compressor; `None` if it is biased, or if there are several."""
    specs = _list_compressors(experiment)
    if not specs:
        return 0.0
    if len(specs) > 1 or not has_one_model(experiment.record.entry):
        return None
    return compute_variance(COMPRESSORS.parse(specs[0]).build(), params)


def _list_compressors(experiment: Experiment) -> list[str]:
    """List the compressor that a run's settings or its mixer select, or else those that its method names."""
    settings = experiment.record
    find_outline = experiment.simulation.algorithm.outline_method
    outline = find_outline(experiment.problem) if find_outline else None
    if outline and outline.plan.compressors:
        return sorted(outline.plan.compressors)
    if "compressor" in settings.used and settings.compressor:
        spec = settings.compressor
    else:
        spec = MIXERS.parse(settings.mixing).entry.usual.get(settings.entry.mixes, {}).get("compressor", "")
    return [] if spec in ("", "identity") else [spec]
