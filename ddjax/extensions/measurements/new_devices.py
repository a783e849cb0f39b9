"""New devices, which join after the last round: how they obtain their models, and how well these models generalize."""

import dataclasses
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.backend import sharding
from ddjax.data.partitioning.holdings import count_new_devices
from ddjax.experiments.construction import factory
from ddjax.experiments.construction.experiment import Experiment
from ddjax.experiments.construction.inputs import device_groups
from ddjax.learning import CLASSIFICATION, Population, draw_without_replacement, infer_task, round_keys
from ddjax.learning.proxy import get_proxies, proxy_population
from ddjax.learning.reference_phase import map_devices, soft_cross_entropy
from ddjax.settings.measurements import MEASUREMENTS, Measure, Measurement
from ddjax.settings.record import Record
from ddjax.simulation import Evaluation, Simulation
from ddjax.simulation.blocks import map_in_blocks
from ddjax.simulation.metrics import score_local_test_sets
from ddjax.simulation.summaries import format_score
from ddjax.types import Device, Learner, Problem

# `([N, …]) → [M, …]`, the means over the neighbours of each of the `M` new devices.
Mean = Callable[[jax.Array], jax.Array]


def score_new_devices(
    settings: Record,
    simulation: Simulation,
    population: Population,
    state: Any,
    steps: int,
    facts: Any = None,
) -> float:
    """Give the new devices their models after the last round; return their mean score on their local data.

    Each new device is attached to a random existing device, its host. Its neighbours are the host and the devices that
    had a link to the host in the last round. If messages go through a server, all devices are its neighbours. The new
    device uses none of its private examples. Its model depends on what the algorithm's devices can share with it
    (`AlgorithmEntry.offers`):

    - `parameters`: the mean of its neighbours' parameters, or the global model if there is one. In Ditto, the mean is
      taken over the shared models, not the personalized ones.
    - `soft_decisions`: a new model with the host's architecture. It learns the mean soft decisions of its neighbours on
      the reference set, as if they were labels, with the optimizer and the learning rates of the run. It takes as many
      steps as a device of the run took on average. Each step uses one reference minibatch.
    - `nothing`: an untrained model with its initial parameters.

    Args:
      settings: settings of the run.
      simulation: simulation of the run.
      population: devices of the run.
      state: state after the last round.
      steps: total number of optimizer steps of all devices.
      facts: metadata of the data, which name the encoders.
    """
    entry = settings.entry
    count = count_new_devices(settings.new_devices, settings.devices)
    hosts = np.sort(np.random.default_rng([settings.seed, 1]).choice(settings.devices, count, replace=False))
    newcomers = _build_new_devices(settings, simulation, population, hosts, facts)

    def score(state: Any, problem: Problem, seed: jax.Array, hosts: jax.Array, steps: jax.Array) -> jax.Array:
        run = jax.random.key(seed)
        mean = _neighbour_averager(simulation, problem, state.round, run, hosts)

        def decisions(x: jax.Array) -> jax.Array:
            s = proxy_population(population).predict(get_proxies(state.devices), x)
            return mean(jax.nn.one_hot(s.argmax(-1), s.shape[-1]) if "labels" in entry.traits else s)

        models = newcomers.init(jax.random.fold_in(run, 2))
        if entry.offers == "parameters":
            if "personal" in entry.traits:
                params = state.common
                single = not entry.mixes
            elif single := not hasattr(state, "devices"):
                params = state.params
            else:
                params = state.devices[0].params
            models = (Device(jax.tree.map(lambda leaf: mean(leaf[None] if single else leaf), params), ()),)
        elif entry.offers == "soft_decisions":
            batch = settings.reference_batch_size
            key = jax.random.fold_in(run, 3)
            models = _distill_new_devices(newcomers, models, problem, decisions, batch, steps, key)
        total, examples, _ = score_local_test_sets(
            partial(newcomers.predict, models), count, *(problem.new_devices or ())
        )
        return jnp.nanmean(total / examples)  # a device may have had only copies of training examples

    replicated = sharding.replicated_sharding(simulation.mesh)
    with jax.set_mesh(simulation.mesh):
        program = jax.jit(score, out_shardings=replicated, compiler_options=dict(simulation.plan.once_options))
        return float(
            program(state, simulation.problem, np.int32(settings.seed), hosts, np.int32(steps // settings.devices))
        )


def _build_new_devices(
    settings: Record, simulation: Simulation, population: Population, hosts: np.ndarray, facts: Any
) -> Population:
    """Build the new devices; each is attached to an existing device in `hosts`, and gets its architecture."""
    groups = device_groups(settings, facts)
    problem = simulation.problem
    numbers = np.repeat(np.arange(len(groups)), [group.size for group in groups])[hosts]
    sizes = np.bincount(numbers, minlength=len(groups)).tolist()
    joined = [group._replace(size=size) for group, size in zip(groups, sizes, strict=True) if size]
    plain = dataclasses.replace(settings, proxy="")
    outputs = population.outputs_count(problem)
    return factory.build_population(plain, problem, outputs, joined, simulation.hyperparameters)


def _neighbour_averager(
    simulation: Simulation, problem: Problem, round: jax.Array, run: jax.Array, hosts: jax.Array
) -> Mean:
    """Return a function that averages per-device values `[N, …]` over the neighbours of each new device.

    `hosts` holds the existing device to which each new device is attached. `round` rounds have been completed,
    and the graph of the last one defines the neighbours. With a server, the mean is over all devices.
    """
    if not simulation.message_bytes.peer:
        return lambda x: jnp.broadcast_to(x.mean(0), (len(hosts), *x.shape[1:]))
    last = jnp.maximum(round - 1, 0)
    keys = round_keys(jax.random.fold_in(jax.random.fold_in(run, 1), last))  # those of the last round
    uniform = problem.network.at_round(keys.graph, last).sent.uniform()
    return lambda x: uniform.product_with(x)[hosts]


def _distill_new_devices(
    newcomers: Population,
    models: tuple[Device, ...],
    problem: Problem,
    decisions: Callable[[jax.Array], jax.Array],
    batch: int,
    steps: jax.Array,
    key: jax.Array,
) -> tuple[Device, ...]:
    """Train the `M` new devices by distillation on the reference set.

    `decisions` maps `B` reference inputs to the soft labels `[M, B, K]` that the new devices learn.
    """
    size = len(problem.reference)
    task = infer_task(problem.y)
    compare = soft_cross_entropy if task is CLASSIFICATION else task.loss
    targets = map_in_blocks(lambda x: decisions(x).swapaxes(1, 2), len(problem.private_counts), problem.reference)

    def learn(learner: Learner, shared: tuple[jax.Array, ...], device: Device, n: jax.Array, z: jax.Array):
        key, reference = shared
        gradient, loss = learner.follow(compare, device.params, reference, z, key=jax.random.fold_in(key, n))
        return learner.update(device, gradient), loss

    def step(number: jax.Array, models: tuple[Device, ...]) -> tuple[Device, ...]:
        step_key = jax.random.fold_in(key, number)
        rows = draw_without_replacement(step_key, size, min(batch or size, size))
        shared = step_key, problem.reference[rows]
        return map_devices(newcomers, learn, shared, models, targets[..., rows].swapaxes(1, 2))[0]

    return jax.lax.fori_loop(0, steps, step, models)


def _measure_new_devices(run: Experiment, state: Any, last: Evaluation) -> float:
    return score_new_devices(run.record, run.simulation, run.population, state, last.steps, run.facts)


def _report_labels(name: str) -> tuple[str, str, str]:
    caption = (
        f"Mean {name} of the devices that did not take part in training, on their local data, after the last round."
    )
    return "new devices", f"new devices' {name}", caption


def _unsupported_reasons(settings: Record) -> Iterator[str]:
    if not settings.entry.offers:
        yield (
            f"has no model for a new device in {settings.algorithm}, whose devices share neither whole models "
            "nor soft decisions on a reference set"
        )
    if "reference_known" in settings.used and settings.reference_known < 1:
        yield "needs devices that know the whole reference set; set --reference_known=1"


MEASUREMENTS.add(
    Measurement(
        "new_devices",
        _measure_new_devices,
        columns=lambda metric, score: {f"{metric}_new_mean": "" if score is None else score},
        lines=lambda run, metric, score: [("new devices", format_score(metric, score), "mean on their local data")],
        reported=lambda metric, name: {"newcomers": Measure(f"{metric}_new_mean", *_report_labels(name))},
        beside={"data", "models", "steps"},
        refuse=_unsupported_reasons,
    )
)
