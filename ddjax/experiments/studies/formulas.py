"""Evaluation of the formulas in the settings of a run, which need the constants of its problem."""

import jax

from ddjax.errors import InputError
from ddjax.experiments.construction import execution
from ddjax.experiments.construction.experiment import Experiment, build
from ddjax.experiments.options.fields import Role
from ddjax.experiments.options.parameters import replace_settings
from ddjax.experiments.studies.measure import with_objective
from ddjax.experiments.studies.objectives import solve_objective
from ddjax.experiments.studies.rules import Rule
from ddjax.experiments.studies.settings import StudySettings, has_one_model
from ddjax.experiments.sweeps.plan import SweepRun
from ddjax.mixing import COMPRESSORS, MIXERS
from ddjax.simulation import Simulation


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
    for name in (name for name in rules if fields[name].role is not Role.HYPERPARAMETER):
        raise InputError(f"--{name} takes no formula and no range in {run.settings.algorithm}")
    values = {name: rule.bounds[0] for name, rule in rules.items() if rule.bounds}
    if formulas := {name: rule for name, rule in rules.items() if not rule.bounds}:
        # The constants depend on none of these settings. The default learning rate would cost a pass over the data.
        defaults = {name: 1.0 if fields[name].default is None else fields[name].default for name in formulas}
        defaults |= {} if run.values["learning_rate"] is None else {"learning_rate": 1.0}
        settings = replace_settings(run.settings, values | defaults)
        with execution.precision_scope(settings):
            experiment = build(with_objective(settings, study), mesh, like)
            solved = solve_objective(experiment, study)
            like = experiment.simulation
        gap = experiment.topology.spectral_gap if "topology" in experiment.resolved.used else None
        constants = {
            "devices": settings.devices,
            "spectral_gap": gap,
            **_describe_messages(experiment),
            **(solved.constants if solved else {}),
        }
        values |= {name: rule.evaluate(constants) for name, rule in formulas.items()}
    return run._replace(settings=replace_settings(run.settings, values)) if values else run, like


def _describe_messages(experiment: Experiment) -> dict[str, float]:
    """Return the number of trainable parameters, and the compressor's variance at this size, if they are known."""
    (entry, settings, used), population = experiment.resolved, experiment.population
    if len(population.groups) > 1:
        return {}
    size = sum(leaf.size for leaf in jax.tree.leaves(population.groups[0].learner.trained(population.parameters)))
    constants = {"dimension": size // population.size}
    default = MIXERS.parse(settings.mixing).entry.usual.get(entry.mixes, {}).get("compressor", "")
    if (spec := settings.compressor * ("compressor" in used) or default) in ("", "identity"):
        return constants | {"omega": 0.0}
    variance = has_one_model(entry) and getattr(COMPRESSORS.parse(spec).build(), "variance", None)
    return constants | ({"omega": variance(constants["dimension"])} if variance else {})
