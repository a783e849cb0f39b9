"""Student distillation: private data train a temporary teacher, and the kept model learns only from messages.

Students take BatchNorm's running statistics from the reference set, and warn if it has another source. Private
statistics gain 8 to 12 points with CIFAR-10 beside Fashion-MNIST, but lose 1.7 points with a matching set under label
skew (three seeds), and students would differ.

Student distillation sends the linearized change of the logits, not the real one. The residual is too large a step for a
CNN, whose real logits there are useless.

In student distillation, the residual of a non-participating device decays, and its optimizer keeps its state. A frozen
residual is stale when its device returns, and harms all students. A restart of the momentum costs accuracy, too.
"""

import dataclasses
import operator
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from ddjax.algorithms.fedavg import replicate_tree
from ddjax.algorithms.registry import ALGORITHMS, TRAINING, AlgorithmEntry
from ddjax.algorithms.weaknesses import warn_of_few_bits, warn_of_public_statistics
from ddjax.errors import InputError, check_number
from ddjax.extensions.algorithms.exact_mean import (
    SAME_MEAN,
    average_messages,
    check_exact_mean,
    count_sampled,
    size_messages,
)
from ddjax.learning import Population, round_keys
from ddjax.learning.calibration import calibrate_statistics
from ddjax.learning.draws import RoundKeys
from ddjax.learning.gauss_newton import STEP_LENGTHS, fit_outputs, linearize_outputs
from ddjax.learning.prediction import GroupModels, predict_groups
from ddjax.learning.projection import add_input_noise
from ddjax.learning.reference_phase import check_reference_batch
from ddjax.learning.sampling import update_sampled
from ddjax.learning.views import VIEWS, choose_views
from ddjax.mixing.compression import COMPRESSORS
from ddjax.networks import Faulty
from ddjax.registry import Parameter
from ddjax.settings.fields import distillation_setting
from ddjax.stacked import fill_missing, select_devices
from ddjax.types import Algorithm, Device, Info, Learner, Mixer, Problem, PyTree, Traffic

_WIDENING = 8  # factor by which more devices compose their messages at a time than train at a time
# Error feedback helps only if devices take part often. Up to this participation, the students' momentum is as accurate
# as a residual on each device.
_STATELESS = 0.25
_MOMENTUM = 0.5  # 0.8 amplifies the noise of a dozen senders


class State(NamedTuple):
    """State of student distillation between rounds.

    Attributes:
      round: `[]` number of rounds done.
      devices: for each group of devices with one architecture, the students' parameters, which are equal within the
        group, and the teachers' optimizer states; both are stacked along a leading device axis.
      residuals: for each group, the stacked updates of the teachers that the students have not received yet. With a
        participation of at most a quarter, each group has `None` instead.
      missed: `[N]` number of means that each device has yet to fetch; `None` on a network without faults.
      momenta: for each group, the last step of its students, not stacked, if it has no residuals; otherwise `None`.
    """

    round: jax.Array
    devices: tuple[Device, ...]
    residuals: tuple[PyTree, ...]
    missed: Any = None
    momenta: Any = None


class _Teachers(NamedTuple):
    """What the teachers of a group keep and send in a round, stacked; `loss` and `steps` are as in `Info`."""

    optimizer: PyTree
    residuals: PyTree
    messages: jax.Array
    loss: jax.Array
    steps: jax.Array


def student_distillation(
    population: Population,
    mixer: Mixer,
    *,
    reference_batch_size: int,
    fit_iterations: int = 20,
    views: str = "",
    pull: float = 0.2,
    decay: float = 0.9,
    damping: float = 0.01,
) -> Algorithm:
    """Distillation in which the kept model, the student, learns only from the mean message of all devices.

    This variant is ddjax's own. Device `n` has a student `θ_n` and an error-feedback residual `e_n`, which starts at 0.
    `f_n` are the student's centred logits (in regression, its predictions) on the round's `b` shared views, and `J_n`
    is their Jacobian in `θ_n`. In a round, a copy of the student, the teacher, takes the local steps. Then

        e_n ← decay · e_n + teacher − θ_n
        m   = mean over the devices that take part of the messages J_n e_n + pull · f_n
        v_n ≈ argmin ‖J_n v − (m − pull · f_n)‖² + λ ‖v‖²
        θ_n ← θ_n + v_n,   e_n ← e_n − v_n.

    The fit is a damped Gauss-Newton step (Martens, ICML 2010) by LSQR, which is shortened if that brings the real
    outputs closer to their target. In classification, `m − pull · f_n` is first clipped to a root mean square of 1. The
    teacher's optimizer keeps its state between rounds. A student's running statistics, as in BatchNorm, come only from
    the reference set. The students of a group start equal and stay equal, so they are computed once.

    A device that does not take part in a round only multiplies its residual by `decay`. It still has to fit the mean:
    at once over a tree, or, with a server, before it next takes part. If the participation is at most a quarter,
    devices keep no residuals, so `decay` does not apply. Instead, `v_n` also includes half of the previous `v_n`, as in
    the heavy-ball method.

    Args:
      population: the devices; their architectures may differ.
      mixer: `tree()` or `server()`, with or without a compressor.
      reference_batch_size: `b`, number of views in each round.
      fit_iterations: iterations of LSQR; each costs about two backward passes over the views.
      views: as in `augmented_distillation`; `mixtures` also get Gaussian noise, so that they span the input space.
      pull: fraction of their disagreement that different students try to remove in a round, in [0, 1].
      decay: fraction of the residual that is kept from round to round, in [0, 1].
      damping: `λ`, relative to the mean eigenvalue of `J_n J_nᵀ`.

    Raises:
      InputError: the mixer does not give the exact mean, or the devices have proxy models. `Algorithm.check` raises
        this error for an unsuitable graph or reference set, for sporadic training, and for a tree with churn or lost
        messages.

    Examples:
      >>> algorithm = ddjax.student_distillation(population, ddjax.server(), reference_batch_size=32)
      >>> algorithm.message_bytes(problem).up  # 32 views and 10 classes
      {'value': 1280}
    """
    check_number("fit_iterations", fit_iterations, positive=True)
    check_number("pull", pull, 0, 1)
    check_number("decay", decay, 0, 1)
    check_number("damping", damping)
    if not mixer.traits & {"central", "relayed"}:
        raise InputError(
            f"student_distillation cannot use the mixer {mixer.name}, because {SAME_MEAN}; use tree or server"
        )
    if any(group.learner.proxy for group in population.groups):
        raise InputError("student_distillation does not work with proxies; use distillation")
    groups = population.groups

    def init(key: jax.Array, problem: Problem) -> State:
        devices = population.init(key, common=True)
        network = problem.network
        trained = (group.learner.trained(stacked.params) for group, stacked in zip(groups, devices, strict=True))
        residuals = optax.tree.zeros_like(tuple(trained))
        missed = None
        momenta = None
        if isinstance(network, Faulty):
            missed = jnp.zeros(population.size, jnp.int32)
            if network.participation <= _STATELESS:
                momenta = _first(residuals)
                residuals = (None,) * len(groups)
        return State(jnp.zeros((), jnp.int32), devices, residuals, missed, momenta)

    def teach(
        keys: RoundKeys, x: jax.Array, state: State, problem: Problem, reached: jax.Array | None, number: int
    ) -> _Teachers:
        """Train the teachers of the group with this `number`, and compose their messages `[n, b, K]`."""
        group, members = population.members()[number]
        devices = state.devices[number]
        residuals = state.residuals[number]
        learner = group.learner
        student = _first(devices.params)
        # The devices of a chunk share the student's forward pass.
        composers = group._replace(chunk=_WIDENING * group.chunk) if group.chunk and group.chunk > 1 else group

        def train(problem: Problem, ids: Any, stacked: Device, residuals: PyTree) -> _Teachers:
            teachers, phase = population.train_group(group, keys.train, state.round, stacked, problem, ids)
            shared = student, x, keys.reference, pull, decay
            residuals, messages = composers.map(partial(_compose_message, learner), shared, residuals, teachers.params)
            return _Teachers(teachers.optimizer, residuals, messages, phase.loss, phase.steps)

        if reached is None:
            return train(problem, members, devices, residuals)

        def train_rows(rows: jax.Array, last: _Teachers) -> _Teachers:
            stacked = Device(replicate_tree(student, len(rows)), last.optimizer)
            faultless = problem._replace(network=problem.network.inner)
            return train(faultless, members.start + rows, stacked, last.residuals)

        messages = jnp.zeros((group.size, reference_batch_size, population.outputs_count(problem)))
        idle = _Teachers(
            devices.optimizer, residuals, messages, jnp.zeros(group.size), jnp.zeros(group.size, jnp.int32)
        )
        most = count_sampled(problem.network)
        return update_sampled(train_rows, group, reached[members], idle, most, most / population.size)

    def fit(
        key: jax.Array, x: jax.Array, learner: Learner, student: PyTree, mean: jax.Array
    ) -> tuple[PyTree, jax.Array]:
        """Return a student's step, and the mean square of the change that the mean message asks of its outputs."""
        model = linearize_outputs(learner, student, x, key)
        target = mean - pull * model.outputs
        distance = jnp.square(target).mean()
        if learner.task.has_logits:
            target *= jax.lax.rsqrt(jnp.maximum(distance, 1))
        return fit_outputs(model, target, jax.random.fold_in(key, 3), fit_iterations, damping), distance

    def round(key: jax.Array, state: State, problem: Problem) -> tuple[State, Info]:
        keys = round_keys(key)
        kind = views or choose_views(problem)
        x = VIEWS.parse(kind).build()(keys.reference, problem, reference_batch_size)
        if kind == "mixtures" and jnp.issubdtype(x.dtype, jnp.floating):
            x = add_input_noise(keys.reference, x)
        reached = problem.network.at_round(keys.graph, state.round).reached
        taught = [teach(keys, x, state, problem, reached, number) for number in range(len(groups))]
        messages, loss, steps = map(jnp.concatenate, zip(*(teachers[2:] for teachers in taught), strict=True))
        mean, sent, missed = average_messages(mixer, keys, state.round, messages, problem.network, state.missed)
        devices, residuals, distances, changes = [], [], [], []
        for number, ((group, members), teachers) in enumerate(zip(population.members(), taught, strict=True)):
            learner = group.learner
            before = _first(state.devices[number].params)
            step, distance = fit(keys.reference, x, learner, before, mean)
            if state.momenta:
                step = optax.tree.add_scale(step, _MOMENTUM, state.momenta[number])
            changes.append(step)
            student = fill_missing(optax.tree.add(learner.trained(before), step), before)
            student = calibrate_statistics(learner, student, keys.reference, problem, reference_batch_size)
            residual = None if teachers.residuals is None else optax.tree.sub(teachers.residuals, step)
            if reached is not None:
                student = optax.tree.where(reached.any(), student, before)
                residual = select_devices(reached[members], residual, optax.tree.scale(decay, teachers.residuals))
            devices.append(Device(replicate_tree(student, group.size), teachers.optimizer))
            residuals.append(residual)
            distances.append(jnp.full(group.size, distance))
        info = Info(loss, jnp.concatenate(distances) * steps, steps, sent)
        momenta = state.momenta and optax.tree.where(jnp.any(reached), tuple(changes), state.momenta)
        return State(state.round + 1, tuple(devices), tuple(residuals), missed, momenta), info

    def predict(state: State, x: jax.Array) -> jax.Array:
        pairs = zip(groups, state.devices, strict=True)
        return predict_groups([GroupModels(group, _first(stacked), is_shared=True) for group, stacked in pairs], x)

    def message_bytes(problem: Problem) -> Traffic:
        shape = population.size, reference_batch_size, population.outputs_count(problem)
        return size_messages(mixer, jax.ShapeDtypeStruct(shape, jnp.result_type(float)), problem.network)

    def check(problem: Problem) -> None:
        population.check(problem)
        check_reference_batch(problem, "student_distillation", reference_batch_size)
        check_exact_mean(mixer, problem.network, "student_distillation")

    return Algorithm(init, round, predict, message_bytes, check, {"shared": State._fields[1:]})


def _first(stacked: PyTree) -> PyTree:
    return jax.tree.map(operator.itemgetter(0), stacked)


def _compose_message(learner: Learner, shared: tuple, residual: PyTree, teacher: PyTree) -> tuple[PyTree, jax.Array]:
    """Return ONE device's residual with its teacher's update added, or `None` for `None`, and its message `[b, K]`."""
    student, x, key, pull, decay = shared
    update = optax.tree.sub(learner.trained(teacher), learner.trained(student))
    if residual is not None:
        update = residual = optax.tree.add_scale(update, decay, residual)
    model = linearize_outputs(learner, student, x, key)
    return residual, model.push(update) + pull * model.outputs


def _drop_idle_decay(entry: AlgorithmEntry, settings: Any) -> AlgorithmEntry:
    if settings.participation > _STATELESS:
        return entry
    return dataclasses.replace(entry, parameters={name: x for name, x in entry.parameters.items() if name != "decay"})


def _warn_of_compressor(run: Any) -> str:
    if not ((spec := run.record.compressor) and COMPRESSORS.parse(spec).build().shrinks):
        return warn_of_few_bits(run, 4)
    return (
        f"the compressor {spec.partition(':')[0]} shrinks messages, and student_distillation cannot correct that, "
        "because its views are new in each round; use uint8 or bits:4"
    )


def _count_reference_flops(settings: Any, forward: Any, backward: Any) -> tuple[Any, Any]:
    """Count each product with the Jacobian or with its transpose as a backward pass."""
    return forward + backward, (2 * settings.fit_iterations + 1) * backward + len(STEP_LENGTHS) * forward


SETTINGS = {
    "fit_iterations": distillation_setting(
        20,
        "Iterations of LSQR (conjugate gradients) with which a student fits the mean message of a round.",
        minimum=0,
        positive=True,
    ),
}
ALGORITHMS.add(
    AlgorithmEntry(
        "student_distillation",
        student_distillation,
        settings={name: name for name in ("reference_batch_size", "fit_iterations", "views")},
        parameters={
            "pull": Parameter("Fraction of their disagreement that different students try to remove in a round.", 0, 1),
            "decay": Parameter(
                "Fraction of a teacher's residual that is kept from round to round. With a --participation of "
                "at most 0.25, there are no residuals.",
                0,
                1,
            ),
            "damping": Parameter("λ: damping of a student's fit, relative to the mean eigenvalue of J Jᵀ.", 0),
        },
        uses=(*TRAINING, "mixing", "compressor", "position_mask"),
        refuses={
            "audit": "its attacker does not model messages that are projections of updates",
            "message_delay": SAME_MEAN,
        },
        mixes="logits",
        contents={"value": "{batch} {logits}"},
        traits={"exact_mean", "new_inputs"},
        reference_flops=_count_reference_flops,
        specialize=_drop_idle_decay,
        warnings=(_warn_of_compressor, warn_of_public_statistics),
        title="Student distillation",
        recommended={
            "local_steps": 4,
            "reference_batch_size": 128,
            "compressor": "uint8",
            "learning_rate_schedule": "cosine",
        },
    )
)
