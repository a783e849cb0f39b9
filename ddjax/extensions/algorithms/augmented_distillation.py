"""Augmented distillation: neighbours teach each other on the same random views of the reference set."""

import dataclasses
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from ddjax.algorithms.parameter_exchange import merge_traffic, parameter_exchange
from ddjax.algorithms.registry import ALGORITHMS, MIXING, TRAINING, AlgorithmEntry
from ddjax.algorithms.weaknesses import get_mixer, warn_of_few_bits, warn_of_fixed_compression
from ddjax.errors import InputError, check_number
from ddjax.learning import Population, round_keys
from ddjax.learning.objective import limit_weight
from ddjax.learning.reference_phase import check_reference_batch, compute_teacher_outputs
from ddjax.learning.tasks import average_positions, map_positions
from ddjax.learning.views import VIEWS, choose_views
from ddjax.learning.wrappers import with_gradient
from ddjax.mixing.base import renew_rows
from ddjax.mixing.checks import check_mixing
from ddjax.mixing.predictions import adapt_compression
from ddjax.stacked import fill_missing
from ddjax.types import Algorithm, Device, Info, Learner, Mixer, MixerState, Problem, PyTree, StepInfo, Traffic

_SOFTENING = 2.0  # factor by which the temperature of distillation exceeds that of the predictions


class State(NamedTuple):
    """State of augmented distillation between rounds.

    Attributes:
      round: `[]` number of rounds done.
      devices: a `Device` for each group of devices with one architecture, stacked along a leading device axis.
      mixer: state of the mixer. It has no state per reference example, because the views are new in each round.
      exchange: for each architecture, the state of the mixer that averages parameters; empty if none are sent.
    """

    round: jax.Array
    devices: tuple[Device, ...]
    mixer: PyTree
    exchange: tuple[MixerState, ...] = ()


def augmented_distillation(
    population: Population,
    mixer: Mixer,
    *,
    reference_batch_size: int,
    distillation_weight: float = 10.0,
    learning_rate: optax.ScalarOrSchedule = 0.0,
    temperature: float = 1.0,
    views: str = "",
    parameters_every: int = 0,
    parameter_mixer: Mixer | None = None,
) -> Algorithm:
    """Distributed distillation with consistent teaching (Beyer et al., CVPR 2022) between neighbours.

    Devices of one architecture start from common parameters. In a round, all devices use a shared random key to draw
    the same `b` views `x`, which are randomly augmented reference examples. Device `n`, with the logits `f_n`, sends
    its soft decisions `s_n = softmax(f_n(x) / (2T))`, and then takes its local steps on the loss

        private loss + ρ · cross-entropy of softmax(f_n(x) / (2T)) with the targets Σ_m W[n, m] s_m.

    A device computes `s_n` in training mode, so that teachers and students normalize with the statistics of the same
    minibatch; the views do not update the device's running statistics. In regression, `s_n` are the predictions, and
    the cross-entropy is replaced by the squared error divided by 10.

    The weight `ρ` is adjusted in two ways, so that the same value suits many problems. First, if there are `K > 10`
    classes, `ρ` is multiplied by `√(K / 10)`, because soft decisions over more classes are flatter. Second, to keep a
    step from overshooting the targets, the weight is capped at `D / (η ‖∇D‖²)` (Polyak's step size). Here, `D` is the
    KL divergence from the targets, and `η` is the learning rate. Models of very different curvature, such as a linear
    model and a CNN, can then learn side by side.

    Args:
      population: the devices; their architectures may differ.
      mixer: aggregation rule that takes the place of the weighted sum over `m`.
      reference_batch_size: `b`, number of views in each round.
      distillation_weight: `ρ ≥ 0`.
      learning_rate: `η`, the devices' learning rate, as a number or a schedule over rounds. It is used only to compute
        the cap on `ρ`; with 0, there is no cap.
      temperature: `T`; the soft decisions have twice this temperature.
      views: `images` for random shifts, flips and CutMix, `mixtures` for linear combinations of two examples, or
        `plain` for unchanged examples. If empty, the shape and the dtype of the inputs decide.
      parameters_every: number of rounds from one exchange of parameters to the next, as in `distillation`; 0 for none.
      parameter_mixer: operation that mixes parameters; `None` to use `mixer` for the parameters, too.

    Raises:
      InputError: the devices have proxy models, or the mixer needs the same quantity in every round, as `choco` and
        `push_sum` do. `Algorithm.check` raises this error for an unsuitable graph or reference set.

    Examples:
      >>> algorithm = ddjax.augmented_distillation(population, ddjax.weighted_average(), reference_batch_size=32)
      >>> algorithm.message_bytes(problem).peer  # 32 soft decisions over 10 classes
      {'value': 1280}
    """
    check_number("distillation_weight", distillation_weight)
    check_number("parameters_every", parameters_every)
    if "running" in mixer.needs:
        raise InputError(
            f"the mixer {mixer.name} needs a running value, but augmented_distillation sends new soft decisions in "
            "every round; use average, tree, server or a robust aggregation rule"
        )
    if any(group.learner.proxy for group in population.groups):
        raise InputError("augmented_distillation does not work with proxies; use distillation")
    task = population.groups[0].learner.task
    exchange = parameter_exchange(population, parameter_mixer or mixer, parameters_every) if parameters_every else None
    mixer = adapt_compression(mixer, keeps_mean=False)

    def compare(outputs: jax.Array, targets: jax.Array) -> jax.Array:
        if task.has_logits:
            log_s = map_positions(task, jax.nn.log_softmax, outputs / (_SOFTENING * temperature))
            return average_positions(task, optax.losses.kl_divergence, log_s, targets)
        return task.divergence("squared_euclidean")(outputs, targets) / 10

    def normalize(z: jax.Array) -> jax.Array:
        return z / jnp.maximum(z.sum(-1, keepdims=True), jnp.finfo(z.dtype).tiny)

    def as_student(learner: Learner) -> Learner:
        def gradient(key: jax.Array, params: PyTree, batch: Any, lesson: tuple, targets: jax.Array) -> tuple:
            x, view_key, rate = lesson
            private, info = learner.gradient(key, params, batch)
            public, loss = learner.follow(compare, params, x, targets, None, view_key)
            classes = (task.width or targets.shape[-1]) if task.has_logits else 1
            weight = distillation_weight * max(1, classes / 10) ** 0.5
            weight = limit_weight(weight, loss, learner.trained(public), rate)
            total = optax.tree.add_scale(learner.trained(private), weight, learner.trained(public))
            return fill_missing(total, private), StepInfo(info.loss, loss, targets)

        return with_gradient(learner, gradient)

    students = dataclasses.replace(
        population, groups=[group._replace(learner=as_student(group.learner)) for group in population.groups]
    )

    def message(problem: Problem) -> jax.ShapeDtypeStruct:
        shape = population.size, reference_batch_size, population.outputs_count(problem)
        return jax.ShapeDtypeStruct(shape, jnp.result_type(float))

    def init(key: jax.Array, problem: Problem) -> State:
        devices = population.init(key, common=True)
        mixer_state = mixer.init(jnp.zeros_like(message(problem)), 2)
        return State(jnp.zeros((), jnp.int32), devices, mixer_state.rest, exchange.init(devices) if exchange else ())

    def round(key: jax.Array, state: State, problem: Problem) -> tuple[State, Info]:
        keys = round_keys(key)
        x = VIEWS.parse(views or choose_views(problem)).build()(keys.reference, problem, reference_batch_size)
        outputs = compute_teacher_outputs(population, keys.reference, state.devices, x)
        s = task.decision(outputs, _SOFTENING * temperature)
        network = problem.network.at_round(keys.graph, state.round)
        targets, mixer_state, sent = mixer.mix(keys.mix, s, renew_rows(mixer, s, state.mixer), network)
        if task.has_logits:  # compression and robust rules need not leave probability vectors
            targets = map_positions(task, normalize, jnp.clip(targets, 0, 1))
        rate = jnp.asarray(learning_rate(state.round) if callable(learning_rate) else learning_rate)
        lesson: Any = x, keys.reference, rate
        devices, phase = students.train(keys.train, state.round, state.devices, problem, lesson, targets)
        states = state.exchange
        if exchange:
            devices, states, parameter_messages = exchange.mix(keys, state.round, devices, states, problem.network)
            sent = merge_traffic(sent, parameter_messages)
        info = Info(phase.loss, phase.distillation_loss, phase.steps, sent)
        return State(state.round + 1, devices, mixer_state.rest, states), info

    def check(problem: Problem) -> None:
        population.check(problem)
        check_reference_batch(problem, "augmented_distillation", reference_batch_size)
        check_mixing(mixer, problem.network)
        if exchange:
            exchange.check(problem.network)

    def message_bytes(problem: Problem) -> Traffic:
        decisions = mixer.message_bytes(message(problem), 2)
        return merge_traffic(decisions, exchange.message_bytes()) if exchange else decisions

    def predict(state: State, x: jax.Array) -> jax.Array:
        return population.predict(state.devices, x)

    return Algorithm(init, round, predict, message_bytes, check, {"shared": ("mixer",)})


def _warn_of_few_bits(run: Any) -> str:
    settings = run.record
    if settings.distillation_weight > 2:  # noise that a model cannot fit adds to the loss, and so lifts Polyak's limit
        return warn_of_few_bits(run, 8, ", or --distillation_weight=2")
    return warn_of_few_bits(run, 4 if "relayed" in get_mixer(run).traits else 1)


ALGORITHMS.add(
    AlgorithmEntry(
        "augmented_distillation",
        augmented_distillation,
        settings={
            name: name
            for name in (
                "reference_batch_size",
                "distillation_weight",
                "learning_rate",
                "temperature",
                "views",
                "parameters_every",
            )
        },
        uses=(*TRAINING, *MIXING, "parameter_mixing", "parameter_compressor", "position_mask"),
        refuses={"audit": "its attacker does not model soft decisions on random views"},
        mixes="soft_decisions",
        parameter_mixer="parameter_mixer",
        traits={"new_inputs", "teaches_first"},
        title="Augmented distillation",
        recommended={"optimizer": "adam", "learning_rate": 0.0015, "distillation_weight": 5.0, "mixing": "tree"},
        warnings=(_warn_of_few_bits, warn_of_fixed_compression),
    )
)
