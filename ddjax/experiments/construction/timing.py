"""Speeds of the devices of an experiment, from its hardware profiles and the FLOPs of a round."""

import itertools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.algorithms import CONSENSUS
from ddjax.algorithms.consensus.dry_runs import DryRuns, RuleOutline
from ddjax.algorithms.consensus.rule import STEP_SIZE, find_rule
from ddjax.algorithms.stages import Transfer, Work
from ddjax.backend.footprint import matmul_flops
from ddjax.backend.mistakes import explain_mistakes
from ddjax.experiments.construction.factory import build_mixer, collect_hyperparameters
from ddjax.experiments.construction.inputs import device_groups
from ddjax.experiments.construction.profiles import Profile
from ddjax.learning import Population
from ddjax.models import MODELS
from ddjax.settings.record import Record
from ddjax.settings.usage import select_entry
from ddjax.simulation.timing import COMMUNICATION_FIRST, LOCAL_STEPS_FIRST, SERVER_FIRST, Timing
from ddjax.types import Algorithm, Problem, working_dtype


def build_timing(
    settings: Record,
    problem: Problem,
    population: Population,
    profiles: Mapping[str, Profile],
    stages: Sequence[Work | Transfer] = (),
) -> Timing:
    """Build the `Timing` that simulates how long each device computes and communicates on the hardware `profiles`.

    The models of `population` must use the convolution strategy `native`, so that their FLOPs are counted correctly.
    The `stages` of a protocol replace what the algorithm's entry says about its work and its order.
    """
    work: list[np.ndarray | None] = []
    parts: tuple[tuple[int, ...], ...] = ()
    if stages:
        work = _count_stage_flops(settings, problem, stages)
        step, phase, digest = _sum_stage_flops(stages, work, population.size)
        # Consecutive messages in one direction travel together.
        groups = itertools.groupby(enumerate(stages), lambda item: (item[1].stage, type(item[1])))
        runs = [(stage, [*items]) for (stage, _), items in groups]
        order = tuple(stage for stage, _ in runs)
        parts = tuple(tuple(number for number, _ in items) for _, items in runs)
    else:
        step, phase, digest = count_device_flops(settings, problem, population)
        rule = _outline_consensus(settings, problem, population)
        order = stage_order(settings, rule)
        if rule and rule.epochs:
            work = [digest]
            parts = tuple((0,) if stage == "digest" else () for stage in order)

    def table(values: Callable[[Profile], Any]) -> np.ndarray:
        return np.stack([np.broadcast_to(values(p), population.size) for p in profiles.values()], 1).astype(
            working_dtype()
        )

    def seconds(flops: np.ndarray) -> np.ndarray:
        return table(lambda profile: flops / profile.gflops / 1e9)

    network = problem.network
    links = jax.eval_shape(lambda key: network.at_round(key, jnp.int32(0)).sent.broadcasts(), jax.random.key(0))
    has_fixed_list = links.ndim == 1 and not network.draws
    return Timing(
        names=tuple(profiles),
        step=seconds(step),
        phase=seconds(phase),
        send=table(lambda profile: 8e-6 / profile.upload_mbps),
        receive=table(lambda profile: 8e-6 / profile.download_mbps),
        latency=table(lambda profile: profile.latency_ms / 1e3),
        compute_watts=table(lambda profile: profile.compute_watts),
        radio_watts=table(lambda profile: profile.radio_watts),
        links=network.ends(np.ones(links.shape)) if has_fixed_list else None,
        digest=seconds(digest),
        order=order,
        parts=parts,
        work=tuple(None if flops is None else seconds(flops) for flops in work),
        jitter=table(lambda profile: profile.jitter) if any(np.any(p.jitter) for p in profiles.values()) else None,
    )


def _count_stage_flops(
    settings: Record, problem: Problem, stages: Sequence[Work | Transfer]
) -> list[np.ndarray | None]:
    """Return each device's FLOPs for each `Work` of a protocol, and `None` for each message."""
    populations = {id(item.models): item.models for item in stages if isinstance(item, Work)}
    passes = {key: _count_pass_flops(settings, problem, models) for key, models in populations.items()}
    return [_count_work_flops(x, problem, *passes[id(x.models)]) if isinstance(x, Work) else None for x in stages]


def _sum_stage_flops(stages: Sequence[Work | Transfer], work: Sequence[Any], devices: int) -> tuple[np.ndarray, ...]:
    """Return the FLOPs of a protocol as `count_device_flops` does, for a round without masks."""
    steps, phase, digest = (
        [flops for item, flops in zip(stages, work, strict=True) if item.stage == stage] or [np.zeros(devices)]
        for stage in ("steps", "phase", "digest")
    )
    return np.mean(steps, 0), np.sum(phase, 0), np.sum(digest, 0)


def _count_work_flops(work: Work, problem: Problem, forward: np.ndarray, training: np.ndarray) -> np.ndarray:
    """Return each device's FLOPs for one local step or for any other work, given those of its passes."""
    if work.stage == "steps":
        return _count_examples_per_step(work.models, problem) * training
    examples = work.examples + work.passes_over_private * np.asarray(problem.private_counts)
    takes_part = np.zeros(len(forward))
    takes_part[slice(None) if work.group is None else work.models.members()[work.group][1]] = 1
    return takes_part * examples * (forward if work.stage == "phase" else training)


def _count_examples_per_step(population: Population, problem: Problem) -> np.ndarray:
    steps = np.array([population.steps_per_round(int(count)) for count in problem.private_counts])
    return np.asarray(population.examples_per_round(problem)) / steps


def _count_pass_flops(settings: Record, problem: Problem, population: Population) -> np.ndarray:
    """Return the FLOPs `[2, N]` per example: of the forward pass that computes messages, and of a training step."""
    example = jax.ShapeDtypeStruct((1, *problem.x.shape[1:]), problem.x.dtype)
    passes: list[tuple[float, float]] = []
    models = [group.model for group in device_groups(settings) for _ in range(group.size)]
    for learner, count, _ in population.groups:
        step_flops = 0.0
        for part in filter(None, (learner, learner.proxy)):  # a proxy model, if any, computes the messages
            device = jax.eval_shape(part.init, jax.random.key(0))
            layers = list(matmul_flops(jax.make_jaxpr(part.predict)(device, example)))
            # A layer needs the gradients of its weights and of its inputs; the first layer needs no input gradient.
            step_flops += 3 * sum(layers) - (0 if MODELS[models[len(passes)]].tokens else sum(layers[:1]))
        if "head_steps" in settings.used:  # these steps end at the last layer
            step_flops = (step_flops + settings.head_steps * (sum(layers) + layers[-1])) / (1 + settings.head_steps)
        passes += count * [(sum(layers), step_flops * (2 if settings.sam_radius else 1))]
    return np.array(passes).T


def describe_work(settings: Record, algorithm: Algorithm, problem: Problem) -> list[Any]:
    """List what simulated time reads from a user's algorithm or rule, and what the trace of a round may not show."""
    stages = algorithm.list_stages(problem) if algorithm.list_stages else ()
    work = [
        (item.stage, item.models.parameter_counts(), *item[2:]) if isinstance(item, Work) else item for item in stages
    ]
    rule = algorithm.rule and algorithm.rule.outline(problem)
    return [work, rule, stage_order(settings, rule)]


def _outline_consensus(settings: Record, problem: Problem, population: Population) -> RuleOutline | None:
    """Trace the run's consensus rule; return `None` if its algorithm has none."""
    if "consensus" not in settings.entry.names:
        return None
    rule = find_rule(select_entry(settings.consensus, CONSENSUS))
    parameters = {argument: getattr(settings, name) for argument, name in rule.settings.items()}
    parameters[STEP_SIZE] = settings.consensus_step_size or 0.5  # a schedule has no single step size
    size = len(problem.reference)
    count = min(settings.reference_batch_size or size, size)
    mixer = build_mixer(settings.entry.mixes, settings, collect_hyperparameters(settings))
    with explain_mistakes():
        return DryRuns(rule, population, count, mixer is not None and "central" in mixer.traits).outline(
            parameters, problem
        )


def stage_order(settings: Record, rule: RuleOutline | None = None) -> tuple[str, ...]:
    """Return the order in which devices train and communicate within a round, as the value for `Timing.order`."""
    entry = settings.entry
    if entry.samples_clients or entry.traits & {"reference_at_server", "server_first"}:
        return SERVER_FIRST
    # Steps before the first exchange are an option only where the exchange precedes the local steps.
    first = "warmup_steps" in entry.names or (rule and rule.mixes_first)
    return COMMUNICATION_FIRST if first or "teaches_first" in entry.traits else LOCAL_STEPS_FIRST


def count_device_flops(
    settings: Record, problem: Problem, population: Population
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return three `[N]` arrays with the FLOPs that each device spends on the parts of a round.

    The parts are one optimizer step, computing the messages to send, and any separate training on the received reply.

    The counts cover the matrix multiplications and convolutions of forward and backward passes, without elementwise
    work, mixing and the optimizer. Work that devices do only once, such as labelling the reference set in the algorithm
    `idkd`, is not counted.
    """
    entry = settings.entry
    size = len(problem.reference)
    batch = 0  # reference examples on which a device computes in a round
    if "reference_batch_size" in settings.used and "reference_at_server" not in entry.traits:
        batch = min(settings.reference_batch_size or size, size)
    examples = _count_examples_per_step(population, problem)
    forward, step_flops = _count_pass_flops(settings, problem, population)
    if entry.reference_flops:
        backward = step_flops / (2 if settings.sam_radius else 1) - forward
        before, after = entry.reference_flops(settings, forward, backward)
        return examples * step_flops, batch * before, batch * after
    if "labels" in entry.traits:
        return 2 * examples * step_flops, size * forward, 0 * forward
    distills_apart_from_steps = "distillation_epochs" in settings.used or "digests" in entry.traits
    if distills_apart_from_steps:
        return examples * step_flops, batch * forward, batch * settings.distillation_epochs * step_flops
    rule = _outline_consensus(settings, problem, population)
    predictions = max(rule.predictions if rule else 0, int("teaches_first" in entry.traits))
    if not rule or rule.trains_on_targets:
        examples = examples + batch
    epochs = rule.epochs if rule else 0
    return examples * step_flops, predictions * batch * forward, epochs * batch * step_flops
