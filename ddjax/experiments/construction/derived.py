"""Rules for the values that need the divided data, the graph or the models, and so are decided while a run is built."""

import dataclasses
import functools
from collections.abc import Callable, Mapping
from typing import Any

import jax
import numpy as np

from ddjax.algorithms.registry import MethodSize
from ddjax.data import Metadata
from ddjax.data.dataset import INPUT_FIELDS
from ddjax.data.labels import NEXT_TOKEN
from ddjax.experiments.construction import inputs
from ddjax.experiments.construction.choco_steps import choose_choco_steps
from ddjax.experiments.construction.implied import derive
from ddjax.experiments.construction.learning_rates import DefaultRate, choose_learning_rate
from ddjax.learning import Population
from ddjax.learning.views import choose_views
from ddjax.mixing import COMPRESSORS
from ddjax.mixing.base import compute_variance
from ddjax.mixing.checks import largest_step_size
from ddjax.models import MODELS
from ddjax.networks import MIXING_WEIGHTS, Topology
from ddjax.settings.record import Decisions, Record
from ddjax.text import format_count
from ddjax.types import Mixer, Problem


@dataclasses.dataclass
class Parts:
    """The parts of an experiment that exist before its algorithm does; `training_inputs` are those of all devices."""

    settings: Record
    mixer: Mixer | None
    topology: Topology
    problem: Problem
    training_inputs: Any
    facts: Metadata
    groups: list[inputs.DeviceGroup]
    build_population: Callable[[], Population]

    @functools.cached_property
    def default_rate(self) -> DefaultRate | None:
        """The default learning rate; `None` if the run needs none."""
        if self.settings.learning_rate or "learning_rate" not in self.settings.used:
            return None
        arguments = self.problem, self.training_inputs, self.facts, self.groups[0].customization
        return choose_learning_rate(self.settings, *arguments, self.build_population)


def _lacks(settings: Record, name: str) -> bool:
    return name in settings.used and not getattr(settings, name)


def _name_graph(settings: Record) -> str:
    return f"the graph {settings.topology} of {format_count(settings.devices, 'device')}"


def describe_data(settings: Record, parts: Parts) -> Decisions:
    """Yield what the readers and the division of the data have chosen."""
    facts = parts.facts
    examples = facts["examples"]
    source = facts["inputs"]
    task = facts["task"]
    if "own_loss" in facts:
        task = "classification" if facts["own_loss"]["outputs"] == "logits" else "regression"
    if _lacks(settings, "task"):
        yield "task", derive(task, f"the targets are {'numbers' if task == 'regression' else 'class labels'}")
    if _lacks(settings, "partition"):
        yield "partition", derive(examples["partition"], f"this is the default for {facts['task']}")
    if _lacks(settings, "reference_size") and examples["reference"]:
        yield (
            "reference_size",
            derive(examples["reference"], "the default is a quarter of the training set, at most 2,000"),
        )
    if _lacks(settings, "reference_dataset") and not examples["reference"]:
        yield "reference_dataset", derive("none", "no example is left for a reference set")
    if _lacks(settings, "sample_rate") and "sample_rate" in source:
        yield "sample_rate", derive(source["sample_rate"], "the recordings have this rate")
    are_texts = source["tokens"] and "vocabulary_size" not in source and settings.task != NEXT_TOKEN
    if _lacks(settings, "max_length") and are_texts and len(inputs.tokenizer_names(settings)) == 1:
        yield "max_length", derive(source["shape"][0], "it suits the texts and the models")
    how = facts["standardized"]["inputs"]["how"]
    # `none` would also leave the targets unscaled, and loaded weights may bring a scaling that no value names.
    has_name = not settings.weights and (how != "none" or facts["standardized"]["targets"]["how"] == "none")
    if _lacks(settings, "standardize") and has_name and not (source["tokens"] or INPUT_FIELDS in source):
        yield "standardize", derive(how, "this is the default for such inputs and models")


def fit_to_graph(settings: Record, parts: Parts) -> Decisions:
    """Yield the mixing weights and the consensus step size `ζ`, which is ¾ of the largest stable one, at most 0.5."""
    mixer = parts.mixer
    topology = parts.topology
    if _lacks(settings, "mixing_weights") and topology.weights in MIXING_WEIGHTS:
        yield "mixing_weights", derive(topology.weights, "they are the default for this kind of graph and mixer")
    if _lacks(settings, "consensus_step_size"):
        limit = largest_step_size(mixer, topology.network, topology.matrices) if mixer else 1.0
        if mixer and "copies" in mixer.traits:  # CHOCO-Gossip is at least as stable as plain gossip
            limit = topology.largest_consensus_step_size()
        step = min(0.5, 0.75 * limit)
        reason = "it is stable" if step == 0.5 else f"steps above {limit:.3g} are unstable"
        yield "consensus_step_size", derive(step, f"{reason} on {_name_graph(settings)}")


def fit_choco_steps(settings: Record, parts: Parts) -> Decisions:
    """Yield the step sizes of compressed gossip."""
    reason = f"it is stable with this compressor on {_name_graph(settings)}"
    for name, step in choose_choco_steps(settings, parts.problem, parts.topology, parts.build_population):
        yield name, derive(min(1.0, float(f"{step:.2g}")), reason)


def fit_to_models(settings: Record, parts: Parts) -> Decisions:
    """Yield the learning rate, the views, and the numbers for which a method's paper has formulas."""
    if rate := parts.default_rate:
        yield "learning_rate", derive(rate.rate, rate.reason)
    if "views" in settings.entry.taken and not settings.views:
        are_convolutional = all(MODELS[group.model].convolutional for group in parts.groups)
        are_signals = parts.facts["inputs"].keys() & {"sample_rate", "signals"} or inputs.find_signal_model(settings)
        views = choose_views(parts.problem, are_convolutional and not are_signals)
        yield "views", derive(views, "they suit the inputs and the models")
    for name, (compute, reason) in settings.entry.formulas.items():
        if not getattr(settings, name):
            yield name, derive(compute(settings, _measure_method(settings, parts)), reason)


def _measure_method(settings: Record, parts: Parts) -> MethodSize:
    population = parts.build_population()
    variance = None
    if settings.compressor:
        trained = jax.eval_shape(population.groups[0].learner.trained, population.parameters)
        variance = compute_variance(COMPRESSORS.parse(settings.compressor).build(), trained)
    return MethodSize(variance or 0.0, float(np.mean(parts.problem.private_counts)))


def record_strategies(settings: Record, strategies: Mapping[str, Any]) -> Record:
    """Return the record with the execution strategies that `autotune` has picked."""
    return settings.update({name: derive(value, "--autotune found it fastest") for name, value in strategies.items()})
