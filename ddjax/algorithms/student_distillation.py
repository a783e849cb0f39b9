"""Student distillation: private data train a temporary teacher, and the kept model learns only from messages."""

import operator
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from ddjax.algorithms.fedavg import replicate_tree
from ddjax.algorithms.registry import ALGORITHMS, TRAINING, AlgorithmEntry
from ddjax.errors import InputError, check_number
from ddjax.learning import CLASSIFICATION, Group, Population, round_keys
from ddjax.learning.gauss_newton import STEP_LENGTHS, fit_outputs, linearize_outputs
from ddjax.learning.projection import add_input_noise
from ddjax.learning.reference_phase import check_reference_batch, draw_reference
from ddjax.learning.views import VIEWS, choose_views
from ddjax.mixing.checks import check_mixing
from ddjax.mixing.compression import COMPRESSORS, shrinks_messages
from ddjax.networks import Faulty
from ddjax.registry import Parameter
from ddjax.stacked import fill_missing
from ddjax.types import Algorithm, Device, Info, Learner, Mixer, Problem, PyTree, Traffic

_WIDENING = 8  # factor by which more devices compose their messages at a time than train at a time
_SAME_MEAN = "all devices must receive the same exact mean in every round"


class State(NamedTuple):
    """State of student distillation between rounds.

    Attributes:
      round: `[]` number of rounds done.
      devices: for each group of devices with one architecture, the students' parameters, which are equal within the
        group, and the teachers' optimizer states; both are stacked along a leading device axis.
      residuals: for each group, the stacked updates of the teachers that the students have not received yet.
    """

    round: jax.Array
    devices: tuple[Device, ...]
    residuals: tuple[PyTree, ...]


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
        m   = mean over all devices of the messages J_n e_n + pull · f_n
        v_n ≈ argmin ‖J_n v − (m − pull · f_n)‖² + λ ‖v‖²
        θ_n ← θ_n + v_n,   e_n ← e_n − v_n.

    The fit is a damped Gauss-Newton step by conjugate gradients (Martens, ICML 2010), which is shortened if that brings
    the real outputs closer to their target. In classification, `m − pull · f_n` is first clipped to a root mean square
    of 1. The teacher's optimizer keeps its state between rounds. A student's running statistics, as in BatchNorm, come
    only from the reference set. The students of a group start equal and stay equal, so they are computed once.

    Args:
      population: the devices; their architectures may differ.
      mixer: `tree()` or `server()`, with or without a compressor.
      reference_batch_size: `b`, number of views in each round.
      fit_iterations: iterations of conjugate gradients; each costs about two backward passes over the views.
      views: as in `augmented_distillation`; `mixtures` also get Gaussian noise, so that they span the input space.
      pull: fraction of their disagreement that different students try to remove in a round, in [0, 1].
      decay: fraction of the residual that is kept from round to round, in [0, 1].
      damping: `λ`, relative to the mean eigenvalue of `J_n J_nᵀ`.

    Raises:
      InputError: the mixer does not give the exact mean, or the devices have proxy models. `Algorithm.check` raises
        this error for a network with faults, and for an unsuitable graph or reference set.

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
            f"student_distillation cannot use the mixer {mixer.name}, because {_SAME_MEAN}; use tree or server"
        )
    if any(group.learner.proxy for group in population.groups):
        raise InputError("student_distillation does not work with proxies; use distillation")
    groups = population.groups

    def init(key: jax.Array, problem: Problem) -> State:
        devices = population.init(key, common=True)
        trained = (group.learner.trained(stacked.params) for group, stacked in zip(groups, devices, strict=True))
        return State(jnp.zeros((), jnp.int32), devices, optax.tree.zeros_like(tuple(trained)))

    def compose(
        key: jax.Array, x: jax.Array, group: Group, student: PyTree, teachers: Device, residuals: PyTree
    ) -> tuple:
        """Return a group's residuals with the teachers' updates added, and its messages `[n, b, K]`."""
        if group.chunk and group.chunk > 1:  # the devices of a chunk share the student's forward pass
            group = group._replace(chunk=_WIDENING * group.chunk)
        return group.map(
            partial(_compose_message, group.learner), (student, x, key, pull, decay), residuals, teachers.params
        )

    def fit(
        key: jax.Array, x: jax.Array, learner: Learner, student: PyTree, mean: jax.Array
    ) -> tuple[PyTree, jax.Array]:
        """Return a student's step, and the mean square of the change that the mean message asks of its outputs."""
        model = linearize_outputs(learner, student, x, key)
        target = mean - pull * model.outputs
        distance = jnp.square(target).mean()
        if learner.task is CLASSIFICATION:
            target *= jax.lax.rsqrt(jnp.maximum(distance, 1))
        return fit_outputs(model, target, jax.random.fold_in(key, 3), fit_iterations, damping), distance

    def round(key: jax.Array, state: State, problem: Problem) -> tuple[State, Info]:
        keys, kind = round_keys(key), views or choose_views(problem)
        x = VIEWS.parse(kind).build()(keys.reference, problem, reference_batch_size)
        if kind == "mixtures" and jnp.issubdtype(x.dtype, jnp.floating):
            x = add_input_noise(keys.reference, x)
        teachers, phase = population.train(keys.train, state.round, state.devices, problem)
        students = [_first(stacked.params) for stacked in state.devices]
        residuals, parts = zip(
            *map(partial(compose, keys.reference, x), groups, students, teachers, state.residuals), strict=True
        )
        messages, network = jnp.concatenate(parts), problem.network.at_round(keys.graph, state.round)
        means, _, sent = mixer.mix(keys.mix, messages, mixer.init(messages, 2), network)
        examples, devices, steps, distances = draw_reference(keys.reference, problem, reference_batch_size), [], [], []
        for group, student, stacked in zip(groups, students, teachers, strict=True):
            step, distance = fit(keys.reference, x, group.learner, student, means[0])
            student = fill_missing(optax.tree.add(group.learner.trained(student), step), student)
            student = _calibrate_statistics(group.learner, student, examples, keys.reference)
            devices.append(stacked._replace(params=replicate_tree(student, group.size)))
            steps.append(step)
            distances.append(jnp.full(group.size, distance))
        info = Info(phase.loss, jnp.concatenate(distances) * phase.steps, phase.steps, sent)
        return State(state.round + 1, tuple(devices), optax.tree.sub(residuals, tuple(steps))), info

    def predict(state: State, x: jax.Array) -> jax.Array:
        pairs = zip(groups, state.devices, strict=True)
        return jnp.concatenate(
            [replicate_tree(group.learner.predict(_first(stacked), x), group.size) for group, stacked in pairs]
        )

    def message_bytes(problem: Problem) -> Traffic:
        shape = population.size, reference_batch_size, population.outputs_count(problem)
        return mixer.message_bytes(jax.ShapeDtypeStruct(shape, jnp.result_type(float)), 2)

    def check(problem: Problem) -> None:
        population.check(problem)
        check_reference_batch(problem, "student_distillation", reference_batch_size)
        if isinstance(problem.network, Faulty):
            raise InputError(
                f"in student_distillation, {_SAME_MEAN}; with partial participation, churn or lost messages, use "
                "augmented_distillation"
            )
        check_mixing(mixer, problem.network)

    return Algorithm(init, round, predict, message_bytes, check)


def _first(stacked: PyTree) -> PyTree:
    return jax.tree.map(operator.itemgetter(0), stacked)


def _compose_message(learner: Learner, shared: tuple, residual: PyTree, teacher: PyTree) -> tuple[PyTree, jax.Array]:
    """Return ONE device's residual with its teacher's update added, and its message `[b, K]`."""
    student, x, key, pull, decay = shared
    residual = optax.tree.add_scale(optax.tree.sub(learner.trained(teacher), learner.trained(student)), decay, residual)
    model = linearize_outputs(learner, student, x, key)
    return residual, model.push(residual) + pull * model.outputs


def _calibrate_statistics(learner: Learner, params: PyTree, x: jax.Array, key: jax.Array) -> PyTree:
    """Move a model's running statistics halfway to those of the minibatch `x`, whatever the momentum of its layers.

    A student sees one minibatch per round, for which the usual momentum is far too slow. The update of a moving average
    is affine in its old value, so the slope of this update is the momentum. Any other statistic gets its own update.
    """
    trained = learner.trained(params)
    if len(jax.tree.leaves(trained)) == len(jax.tree.leaves(params)):
        return params

    def compute_changes(shift: int) -> PyTree:
        shifted = fill_missing(trained, jax.tree.map(lambda old: old + shift * (1 + abs(old)), params))
        return learner.follow(lambda outputs, _: outputs[:, 0], shifted, x, x, None, key)[0]

    def move(old: jax.Array, change: jax.Array, once: jax.Array, twice: jax.Array) -> jax.Array:
        slope, further = (once - change) / (1 + abs(old)), (twice - once) / (1 + abs(old))
        is_average = (abs(further - slope) < slope / 100).all()
        return (old - change / jnp.where(is_average, 2 * slope, 1)).astype(old.dtype)

    return fill_missing(trained, jax.tree.map(move, params, *map(compute_changes, range(3))))


def _warn_of_bias(run: Any) -> str:
    if not ((spec := run.settings.compressor) and shrinks_messages(COMPRESSORS.parse(spec).build())):
        return ""
    return (
        f"the compressor {spec.partition(':')[0]} shrinks messages, and student_distillation cannot correct that, "
        "because its views are new in each round; use uint8 or bits:4"
    )


def _count_reference_flops(settings: Any, forward: Any, backward: Any) -> tuple[Any, Any]:
    """Count each product with the Jacobian or with its transpose as a backward pass."""
    return forward + backward, (2 * settings.fit_iterations + 1) * backward + len(STEP_LENGTHS) * forward


ALGORITHMS.add(
    AlgorithmEntry(
        "student_distillation",
        student_distillation,
        settings={name: name for name in ("reference_batch_size", "fit_iterations", "views")},
        parameters={
            "pull": Parameter("Fraction of their disagreement that different students try to remove in a round.", 0, 1),
            "decay": Parameter("Fraction of a teacher's residual that is kept from round to round.", 0, 1),
            "damping": Parameter("λ: damping of a student's fit, relative to the mean eigenvalue of J Jᵀ.", 0),
        },
        uses=(*TRAINING, "mixing", "compressor"),
        refuses={
            "audit": "its attacker does not model messages that are projections of updates",
            "message_delay": _SAME_MEAN,
        },
        mixes="logits",
        contents={"value": "{batch} {logits}"},
        traits={"exact_mean", "new_inputs"},
        reference_flops=_count_reference_flops,
        warnings=(_warn_of_bias,),
        title="Student distillation",
        recommended={
            "local_steps": 4,
            "reference_batch_size": 128,
            "compressor": "uint8",
            "learning_rate_schedule": "cosine",
        },
    )
)
