"""Privacy audit of a run: a membership-inference attack on the messages of the devices."""

import dataclasses
from collections.abc import Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ddjax.algorithms.fedavg import replicate_tree
from ddjax.backend import sharding
from ddjax.backend.offsets import list_positions, list_rows
from ddjax.data.labels import NEXT_TOKEN
from ddjax.experiments.construction.experiment import Experiment
from ddjax.extensions.measurements.canaries import canary_epsilon_bound, count_canaries
from ddjax.learning import CLASSIFICATION, Population, Task, infer_task
from ddjax.learning.proxy import get_proxies, proxy_population
from ddjax.learning.reference_phase import distill_on_reference, soft_cross_entropy
from ddjax.learning.wrappers import with_optimizer
from ddjax.settings.measurements import MEASUREMENTS, Measure, Measurement
from ddjax.settings.record import Record
from ddjax.simulation import Evaluation, Simulation
from ddjax.simulation.blocks import map_in_blocks
from ddjax.theory.membership import Audit, evaluate_attack, largest_epsilon
from ddjax.types import Device, Problem, PyTree

_PASSES, _BATCH = 20, 32  # epochs on the reference set and batch size of the student models
_ADAM = optax.adam(1e-3)


def run_membership_audit(settings: Record, simulation: Simulation, population: Population, state: PyTree) -> Audit:
    """Run a membership-inference attack as an attacker who sees all messages of the devices.

    The attacker knows each device's soft decisions on the reference set, and distills them into a student, a freshly
    initialized model of the same architecture. The student thereby also learns about the device's training examples
    (Jagielski et al., NeurIPS 2023, "Students parrot their teachers"). If devices send parameters in every round, the
    attacker also sees two models per device: the averaged model in `state`, and the model that the device sends after
    one more round of local training. If `parameters_every` is above 1, a copy of the run continues until just before
    the next parameter exchange, and the attacker sees one model per device, from that round.

    The attack scores an example by the log-odds of its label (in regression, by a function of the squared error). The
    log-odds are computed with the model of the device that holds the example or, if no parameters are sent, with that
    device's student. As in the likelihood-ratio attack (Carlini et al., S&P 2022), the score is standardized by the
    mean and standard deviation of the log-odds under shadow models, which never saw the example. The shadow models are
    the students of all devices, as in Ye et al. (CCS 2022). The other devices' own models cannot serve as shadow
    models, because they also learn the example through parameter averaging. If the attacker sees two models per device,
    it adds a second score with equal weight: the increase of the log-odds from the first model to the second, relative
    to other examples with the same device and label.

    For classification with DP-SGD, the result's lower bound on `ε` comes from `canary_epsilon_bound`.

    Args:
      settings: settings of the run.
      simulation: simulation of the run.
      population: devices of the run.
      state: state after the last round; it does not change.

    Raises:
      DivergedError: a device diverges in the additional training rounds that the audit runs.
    """
    problem = simulation.problem
    every = settings.parameters_every
    rounds = int(state.round)
    exchanges = 0 < every <= rounds
    open_models = exchanges or settings.entry.offers != "soft_decisions"
    mixed = every == 1 or (open_models and not exchanges)  # whether `state` has models that were just mixed
    if exchanges:  # continue up to the round before the next exchange of parameters
        copy = jax.tree.map(jnp.copy, state)
        until = (rounds // every + 1) * every - 1
        state, _ = simulation.advance(jax.random.key(settings.seed), copy, simulation.zeros(), until)
    senders = proxy_population(population)
    groups = [group._replace(learner=with_optimizer(group.learner, _ADAM)) for group in senders.groups]
    students = dataclasses.replace(senders, groups=groups, batch_size=_BATCH)

    def score(
        state: PyTree, problem: Problem, rows: jax.Array, tests: jax.Array, holders: jax.Array, key: jax.Array
    ) -> tuple[jax.Array, ...]:
        task = infer_task(problem.y)
        reference = problem.reference[:]
        compare = soft_cross_entropy if task is CLASSIFICATION else task.loss
        devices = _devices_at_round_start(population, state)
        sender_models = get_proxies(devices)
        targets = senders.predict(sender_models, reference)
        if "labels" in settings.entry.traits:
            targets = jax.nn.one_hot(targets.argmax(-1), targets.shape[-1])
        start = students.init(key)
        models, _ = distill_on_reference(
            students, key, jnp.int32(0), start, problem, reference, targets, compare, _PASSES
        )
        if mixed:
            last = jnp.maximum(state.round - 1, 0)  # the devices reuse the learning rate of this round
            sent = get_proxies(population.train(key, last, devices, problem)[0])

        def block(x: jax.Array, y: jax.Array, holder: jax.Array) -> tuple[jax.Array, ...]:
            log_odds = shadows = _log_odds(task, students.outputs(models, x), y)
            growth = jnp.zeros_like(log_odds)
            if open_models:
                log_odds = _log_odds(task, senders.outputs(sender_models, x), y)
            if mixed:
                growth = _log_odds(task, senders.outputs(sent, x), y) - log_odds
            place = holder, jnp.arange(len(holder))
            return log_odds[place] - shadows.mean(0), shadows.std(0), growth[place]

        held_out: Any = problem.private_test
        x = jnp.concatenate([problem.x[rows], held_out[0][tests]])
        y = jnp.concatenate([problem.y[rows], held_out[1][tests]])
        excess, deviation, growth = map_in_blocks(block, students.size, x, y, holders)
        # A standard deviation over a few students is noisy, so the mean over all examples is added to it.
        return excess / (deviation + deviation.mean() + 1e-6), growth, y if task is CLASSIFICATION else holders

    rng = np.random.default_rng([settings.seed, 2])  # independent of the random stream that built the problem
    rows, tests, holders = _draw_audit_examples(problem, settings.private_test, rng)
    with jax.set_mesh(simulation.mesh):
        program = jax.jit(score, out_shardings=sharding.replicated_sharding(simulation.mesh))
        results = program(state, problem, rows, tests, holders, jax.random.key(settings.seed))
    scores, growth, labels = map(np.asarray, results)
    if mixed:
        scores = _scale_to_unit_variance(scores) + _scale_to_unit_variance(_center_by_group(growth, holders, labels))
    order = rng.permutation(len(holders))
    result = evaluate_attack(scores[order], order < len(rows), settings.delta)
    if settings.epsilon and infer_task(problem.y) is CLASSIFICATION:
        result = result._replace(epsilon=canary_epsilon_bound(settings, simulation, population))
    return result


def _devices_at_round_start(population: Population, state: PyTree) -> tuple[Device, ...]:
    """Return the devices as they begin the next round; if `state` holds only a global model, each gets a copy."""
    if hasattr(state, "devices"):
        return state.devices
    restart = population.groups[0].learner.restart  # the server holds the model
    return (jax.vmap(restart)(replicate_tree(state.params, population.size)),)


def _center_by_group(values: np.ndarray, holders: np.ndarray, labels: np.ndarray) -> np.ndarray:
    """Subtract from each example's value the mean over all examples with the same device and label."""
    group = np.unique(np.stack([holders, labels], 1), axis=0, return_inverse=True)[1].ravel()
    return values - (np.bincount(group, values) / np.bincount(group))[group]


def _scale_to_unit_variance(values: np.ndarray) -> np.ndarray:
    return values / (values.std() + 1e-9)


def _log_odds(task: Task, outputs: jax.Array, y: jax.Array) -> jax.Array:
    """Compute `log(p / (1 − p))` for each example, where `p = exp(−loss)` is the likelihood of its target."""
    loss = jnp.maximum(task.loss(outputs, y), 1e-7)  # smaller losses are rounding errors
    return -loss - jnp.log(-jnp.expm1(-loss))


def _draw_audit_examples(
    problem: Problem, share: float, rng: np.random.Generator
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Subsample the training and held-out examples so that members and non-members are equally likely.

    Each example in the sample is a held-out example with probability ½, independently of the others.

    Args:
      problem: problem in which each example was held out independently with probability `share`.
      share: probability with which an example was held out.
      rng: source of all randomness.

    Returns:
      The drawn rows of `Problem.x`, the drawn rows of `Problem.private_test`, and the device that holds each drawn
      example (training examples first).
    """
    held_out: Any = problem.private_test
    counts, testers = map(sharding.to_host, (problem.private_counts, held_out[2]))
    owners, _ = list_positions(counts)
    rows = list_rows(problem.private_indices, counts)
    larger = max(share, 1 - share)
    learned = rng.random(len(owners)) < share / larger
    tests = np.flatnonzero(rng.random(len(testers)) < (1 - share) / larger)
    return rows[learned], tests, np.concatenate([owners[learned], testers[tests]])


def _describe_audit_power(run: Experiment) -> Iterator[str]:
    """If the run uses DP-SGD, yield a line that tells the user whether the audit is strong enough to refute `ε`."""
    settings, problem = run.record, run.problem
    if not settings.epsilon:
        return
    if infer_task(problem.y) is not CLASSIFICATION:
        yield "audit      can hardly test the guarantee: canaries need class labels, and this is a regression task"
        return
    count = int(count_canaries(sharding.to_host(problem.private_counts), run.population).sum())
    limit = largest_epsilon(count, settings.delta)
    weak = f", too small to refute ε = {settings.epsilon:g}" if limit <= settings.epsilon else ""
    again = f"after the run, the devices are retrained on {count:,} canaries"
    yield f"audit      the lower bound on ε can reach at most {limit:.2g}{weak}; {again}"


def _unsupported_reasons(settings: Record) -> Iterator[str]:
    if "personal" in settings.entry.traits:
        yield f"does not work with {settings.algorithm}, because models stay on their devices"
    if settings.task == NEXT_TOKEN:
        yield "does not work with --task=next_token"
    if not settings.private_test:
        yield "needs held-out examples as non-members, but there are none; set --private_test=0.2"


_ADVANTAGE = Measure(
    "audit_advantage",
    "audit",
    "membership-inference advantage",
    "Advantage of a membership-inference attacker who sees all messages: 0 for random guessing, 1 for a perfect "
    "attack.",
    logarithmic=False,
)


def _measure_audit(run: Experiment, state: PyTree, last: Evaluation) -> Audit:
    return run_membership_audit(run.record, run.simulation, run.population, state)


def _result_columns(metric: str, result: Audit | None) -> dict[str, Any]:
    values = result or [""] * len(Audit._fields)
    return {f"audit_{name}": value for name, value in zip(Audit._fields, values, strict=True)}


def _summary_lines(run: Experiment, metric: str, result: Audit) -> Iterator[tuple[str, str, str]]:
    interval = f"95 % interval {result.advantage_low:.3f} to {result.advantage_high:.3f}"
    yield "audit", f"{result.advantage:.3f}", f"advantage of a membership-inference attack, {interval}"
    if run.record.epsilon or result.epsilon:
        yield "", f"{result.epsilon:.2g}", "empirical lower bound on ε"
    if 0 < run.record.epsilon < result.epsilon:
        yield "", "", f"so the guarantee of --epsilon={run.record.epsilon:g} is violated"


MEASUREMENTS.add(
    Measurement(
        "audit",
        _measure_audit,
        columns=_result_columns,
        opening=_describe_audit_power,
        lines=_summary_lines,
        reported=lambda metric, name: {"audit_advantage": _ADVANTAGE},
        beside={"data", "models", "steps"},
        refuse=_unsupported_reasons,
    )
)
