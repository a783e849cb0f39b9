"""Dual distillation: each device moves its parameters so that its logits approach those of its neighbours.

Dual variables remove the bias that local steps on non-IID data cause.

With `choco`, dual distillation keeps its public copies as linear maps of the inputs. The inputs are new in every round,
so a copy per example would never be used again. For neural networks, a linear map predicts too poorly.

Dual distillation keeps Polyak's step size. It is a safeguard for models whose curvature grows during training, and does
not change the accuracy in the flag file `ablation`.
"""

import dataclasses
import math
from collections.abc import Callable, Collection
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from ddjax.algorithms.registry import ALGORITHMS, MIXING, TRAINING, AlgorithmEntry
from ddjax.algorithms.weaknesses import warn_of_few_bits, warn_of_fixed_compression
from ddjax.errors import InputError, unknown_name_error
from ddjax.learning import Population, round_keys
from ddjax.learning.augmentation import augment_reference
from ddjax.learning.projection import (
    LinearMaps,
    add_input_noise,
    center_logits,
    class_weights,
    draw_mixtures,
    is_linear_in_inputs,
    is_linear_in_parameters,
    measure_curvature,
    pull_back,
    whitening_matrix,
)
from ddjax.learning.reference_phase import check_reference_batch, draw_reference
from ddjax.learning.tasks import map_positions
from ddjax.mixing.base import renew_rows
from ddjax.mixing.checks import check_mixing
from ddjax.mixing.predictions import adapt_compression, find_unbiased_compressor, measure_relative_error
from ddjax.networks import NetworkRound
from ddjax.settings.fields import distillation_setting
from ddjax.stacked import expand_like, fill_missing
from ddjax.theory.convergence import measure_averaging
from ddjax.types import Algorithm, Device, Info, Learner, Mixer, MixerState, Problem, PyTree, Traffic, working_dtype

INGREDIENTS = ("duals", "whitening", "mixup", "polyak_step", "common_start")
_DIVERGENCES = ("squared_euclidean", "kl", "cross_entropy")
# The eigenvalues of I − W are at most 2, so half a projection never overshoots.
_RELAXATION = 0.5
# Limit on Polyak's step, relative to that of the initial model, for a disagreement that the model cannot express.
_LONGEST_STEP = 10.0
_NEGLIGIBLE_ERROR = 0.005  # relative error of a compressed message; eight bits stay below it
# Both the gain and the leak of duals that cannot be exact. They then at most double a projection, which is stable.
_LEAK = 0.03


class State(NamedTuple):
    """State of dual distillation between rounds.

    Attributes:
      round: `[]` number of rounds done.
      devices: a `Device` for each group of devices with one architecture, stacked along a leading device axis.
      duals: the dual variables `μ` of each group, with the same shapes as the group's stacked parameters; `None` for
        each group if dual variables are switched off.
      curvature: `q₀` `[G]`, the curvature of the distillation loss at each group's initial model. It limits the size of
        the consensus step.
      peak_rate: `[]` the largest learning rate so far.
      mixer: state of the mixer that averages the logits. It has no state per reference example, because the inputs are
        new in each round. With `choco`, it includes the `LinearMaps` that predict each device's logits.
    """

    round: jax.Array
    devices: tuple[Device, ...]
    duals: PyTree
    curvature: jax.Array
    peak_rate: jax.Array
    mixer: PyTree


def dual_distillation(
    population: Population,
    mixer: Mixer,
    *,
    reference_batch_size: int,
    learning_rate: optax.ScalarOrSchedule = 1.0,
    divergence: str = "squared_euclidean",
    temperature: float = 1.0,
    ablate: str | Collection[str] = (),
) -> Algorithm:
    """Distributed distillation with dual variables, in which a projection step makes neighbours' logits agree.

    Devices of one architecture start from common parameters. In a round, all devices use a shared random key to draw
    the same `b` inputs. Each input is a mixture of two reference examples, similar to mixup, and is augmented if the
    private images are. Device `n` takes its local steps on private examples alone. It then updates its parameters `θ_n`
    and its dual variables `μ_n`:

        θ_n ← θ_n − μ_n                     f_n = centred logits of θ_n on the mixtures, the only message
        d_n = f_n − Σ_m W[n, m] f_m         g_n = J_nᵀ P d_n
        θ_n ← θ_n − g_n / (2 q_n)           q_n = ‖g_n‖² / ⟨d_n, P d_n⟩
        μ_n ← (1 − ℓ) (μ_n + γ g_n / (2 q_n))

    `W` is the mixing matrix, and `J_n` is the Jacobian of `f_n` with respect to `θ_n`. `P` is the regularized inverse
    of the Gram matrix of the `b` inputs. The step along `g_n` is a relaxed projection, as in the block Kaczmarz method:
    it moves toward the parameters whose logits agree with the neighbours' logits. The size of this step is Polyak's
    step size, computed from the curvature `q_n` along the disagreement `d_n`. It therefore needs no tuning, and it
    bypasses the optimizer. If the inputs are token ids, plain reference examples replace the mixtures, and `P` is a
    constant matrix. In regression, `f_n` are the predictions.

    The updates form an augmented Lagrangian method for the constraint that all devices agree. `μ_n` is `J_nᵀ` times the
    Lagrange multipliers, `γ` is the step size of `μ_n`, and `ℓ` is its rate of decay. Taya, Nishiyama and Sezaki (arXiv
    2605.09356) also apply an augmented Lagrangian method in function space.

    The dual variables are exact under three conditions: all devices have the same architecture, the model is linear in
    its parameters, and the mixer preserves the mean over devices. In this case, `ℓ = 0`, and the update of `μ_n` uses
    the initial curvature `q₀` in place of `q_n`, so `Σ_n μ_n` stays 0. If, in addition, each round has one local SGD
    step and the reference set spans the inputs, the fixed point minimizes the mean private loss. If any of the three
    conditions fails, `γ = ℓ = 0.03`: `μ_n` must decay, because it is built from old Jacobians. Whether or not the
    conditions hold, `γ` is set to 0 when the mixer applies an asymmetric `W`, as on a directed graph.

    Some architectures, such as a linear model and a CNN, cannot reproduce each other's logits, and every projection
    then erases some of what they have learned. `divergence="kl"` requires less agreement. It weights each logit's error
    by the probability of that logit's class, and so approximates the KL divergence to second order. With `kl`, `q_n` is
    never below the initial curvature, and the projection step shrinks in proportion to the learning rate. There are
    then no dual variables, because the devices need not agree.

    With `choco`, or another mixer that has the trait `copies`, linear models send compressed differences instead of
    logits. A device and its neighbours keep a linear map `h_n`, which predicts the device's logits on new inputs. The
    device sends `Q(f_n − h_n)`, where `Q` is the compressor. The decoded logits `h_n + Q(f_n − h_n)` replace `f_n` in
    the formula for `d_n`, and a ridge regression moves `h_n` toward them. In this mode, the mixtures get Gaussian noise
    from the shared key. Without noise, `h_n` would lag far behind in directions in which the inputs hardly vary, and
    `μ_n` would diverge there. The noise also lets a reference set of a few hundred examples span all inputs.

    With any other mixer and a coarse unbiased compressor, `d_n` is damped, and `q_n` is never below `q₀`.

    Args:
      population: the devices; their architectures may differ.
      mixer: aggregation rule that takes the place of the weighted sum `Σ_m W[n, m] f_m`.
      reference_batch_size: `b`, number of inputs drawn in each round. Inverting the Gram matrix takes about `b³`
        operations per round.
      learning_rate: the learning rate that the devices use in their local steps, as a number or a schedule over rounds.
        `μ` is rescaled when the learning rate changes.
      divergence: how disagreement is measured: `squared_euclidean` (the squared distance between logits), `kl` or
        `cross_entropy`. The last two have the same gradient.
      temperature: softmax temperature of the class probabilities that `kl` uses.
      ablate: components of the method to switch off for an ablation study. Give names from `INGREDIENTS`, either as a
        collection or as one string joined by `+`.

    Raises:
      InputError: a name in `ablate` or the divergence is unknown, the devices have proxy models, or the mixer needs the
        same quantity in every round, as `push_sum` does. `Algorithm.check` raises this error for an unsuitable graph
        or reference set, and for `choco` with models that are not linear.

    Examples:
      >>> algorithm = ddjax.dual_distillation(population, ddjax.weighted_average(), reference_batch_size=32)
      >>> algorithm.message_bytes(problem).peer  # 32 times 10 logits
      {'value': 1280}
    """
    omitted = set(filter(None, ablate.split("+")) if isinstance(ablate, str) else ablate)
    for name in sorted(omitted.difference(INGREDIENTS)):
        raise unknown_name_error("ingredient", name, INGREDIENTS)
    if divergence not in _DIVERGENCES:
        raise InputError(f"dual_distillation supports the divergences {', '.join(_DIVERGENCES)}, got {divergence!r}")
    population.groups[0].learner.task.divergence(divergence)  # refuses `kl` in regression
    match_logits = divergence == "squared_euclidean"
    if not match_logits:
        omitted.add("duals")
    sends_differences = "copies" in mixer.traits
    if "running" in mixer.needs and not sends_differences:
        raise InputError(
            f"the mixer {mixer.name} needs a running value, but dual_distillation sends new logits in every round; "
            "use average, choco, tree, server or a robust aggregation rule"
        )
    if any(group.learner.proxy for group in population.groups):
        raise InputError("dual_distillation does not work with proxies; use distillation")
    keeps_mean = "biased" not in mixer.traits and ("linear" in mixer.traits or "compressed" not in mixer.traits)
    noisy = find_unbiased_compressor(mixer)
    mixer = adapt_compression(mixer, keeps_mean=True)

    def input_shapes(problem: Problem) -> jax.ShapeDtypeStruct:
        return jax.ShapeDtypeStruct((reference_batch_size, *problem.reference.shape[1:]), problem.reference.dtype)

    def message(problem: Problem) -> jax.ShapeDtypeStruct:
        return jax.eval_shape(population.outputs, population.shapes, input_shapes(problem))

    def draw_inputs(key: jax.Array, problem: Problem) -> tuple[jax.Array, jax.Array]:
        x = (draw_reference if "mixup" in omitted else draw_mixtures)(key, problem, reference_batch_size)
        x = augment_reference(population, key, x)
        x = add_input_noise(key, x) if sends_differences else x
        return x, jnp.eye(len(x)) if "whitening" in omitted else whitening_matrix(x)

    def limit_step(shape: tuple[int, ...]) -> Any:
        # A model cannot express all of a compression error, and Polyak's step would take that for a low curvature.
        if sends_differences or not match_logits:
            return 1.0
        if not noisy:
            return _LONGEST_STEP
        return jnp.where(measure_relative_error(noisy, shape) > _NEGLIGIBLE_ERROR, 1.0, _LONGEST_STEP)

    def init(key: jax.Array, problem: Problem) -> State:
        devices = population.init(key, common="common_start" not in omitted)
        inputs = draw_inputs(key, problem)
        duals, curvature = [], []
        for (learner, *_), (params, _) in zip(population.groups, devices, strict=True):
            duals.append(None if "duals" in omitted else jax.tree.map(jnp.zeros_like, learner.trained(params)))
            curvature.append(measure_curvature(learner, key, jax.tree.map(lambda leaf: leaf[0], params), *inputs))
        mixer_state = mixer.init(jnp.zeros_like(message(problem)), 2).rest
        if sends_differences:
            size, _, outputs = message(problem).shape
            maps = LinearMaps(jnp.zeros((size, outputs, inputs[0][0].size)), jnp.zeros((size, 1, outputs)))
            mixer_state = maps, mixer_state
        zero = jnp.zeros((), working_dtype())
        return State(jnp.zeros((), jnp.int32), devices, tuple(duals), jnp.stack(curvature), zero, mixer_state)

    def mix_logits(key: jax.Array, x: jax.Array, f: jax.Array, memory: PyTree, network: NetworkRound) -> tuple:
        # The inputs are new in every round, so a mixer cannot keep a state for each of them.
        if not sends_differences:
            mixed, state, sent = mixer.mix(key, f, renew_rows(mixer, f, memory), network)
            return mixed, state.rest, sent
        maps, rest = memory
        expected = maps.predict(x)
        mixed, state, sent = mixer.mix(key, f, MixerState(expected, rest), network)
        return mixed, (maps.fit_change(x, state.rows - expected), state.rest), sent

    def round(key: jax.Array, state: State, problem: Problem) -> tuple[State, Info]:
        keys = round_keys(key)
        groups = population.members()
        network = problem.network.at_round(keys.graph, state.round)
        x, whitening = draw_inputs(keys.reference, problem)
        devices, phase = population.train(keys.train, state.round, state.devices, problem)
        devices = tuple(
            _subtract_duals(group.learner, stacked, duals, phase.steps[rows] > 0)
            for (group, rows), stacked, duals in zip(groups, devices, state.duals, strict=True)
        )
        f = jnp.concatenate(
            [
                group.map(partial(_compute_logits, group.learner), (keys.reference, x), (), stacked.params)[1]
                for (group, _), stacked in zip(groups, devices, strict=True)
            ]
        )
        mixed, mixer_state, sent = mix_logits(keys.mix, x, f, state.mixer, network)

        learner = population.groups[0].learner
        exact = keeps_mean and len(groups) == 1 and is_linear_in_parameters(learner, input_shapes(problem))
        exact_gain = _exact_gain(problem, reference_batch_size, sends_differences)
        symmetric = "linear" not in mixer.traits or _is_symmetric(network, population.size)
        gain = jnp.where(symmetric, exact_gain if exact else _LEAK, 0)
        rate, next_rate = (learning_rate(state.round + t) if callable(learning_rate) else 1.0 for t in (0, 1))
        decay = jnp.where(rate > 0, next_rate / rate, 1.0) * (1 if exact else 1 - _LEAK)
        peak_rate = jnp.maximum(state.peak_rate, rate).astype(state.peak_rate.dtype)
        relaxation = _RELAXATION * (1 if match_logits else jnp.where(peak_rate > 0, rate / peak_rate, 1))
        least_curvature = state.curvature / limit_step(f.shape[1:])
        weights = jnp.ones((len(f), 1, 1))
        if not match_logits:
            weights = map_positions(learner.task, class_weights, f / temperature, mixed / temperature)

        def project(learner: Learner, shared: tuple, carried: tuple, disagreement: jax.Array, weights: jax.Array):
            (key, x, whitening, initial, least, relaxation, gain, decay), (device, duals) = shared, carried
            gradient, curvature = pull_back(learner, key, device.params, x, whitening, disagreement, weights)
            curvature = initial if "polyak_step" in omitted else jnp.maximum(curvature, least)
            step = jax.tree.map(lambda g: relaxation / curvature * g, learner.trained(gradient))
            if duals is not None:
                gain *= curvature / initial if exact else 1  # the sum stays 0 only with a common step size
                duals = jax.tree.map(lambda dual, change: decay * (dual + gain * change), duals, step)
            params = jax.tree.map(jnp.subtract, device.params, fill_missing(step, gradient))
            return (device._replace(params=params), duals), ()

        def project_group(number: int) -> tuple[Device, PyTree]:
            group, rows = groups[number]
            shared = (
                keys.reference,
                x,
                whitening,
                state.curvature[number],
                least_curvature[number],
                relaxation,
                gain,
                decay,
            )
            carried = devices[number], state.duals[number]
            return group.map(partial(project, group.learner), shared, carried, (f - mixed)[rows], weights[rows])[0]

        devices, duals = zip(*map(project_group, range(len(groups))), strict=True)
        distance = jnp.square(f - mixed).sum(-1).mean(-1)
        new_state = State(state.round + 1, devices, duals, state.curvature, peak_rate, mixer_state)
        return new_state, Info(phase.loss, distance * phase.steps, phase.steps, sent)

    def check(problem: Problem) -> None:
        population.check(problem)
        check_reference_batch(problem, "dual_distillation", reference_batch_size)
        check_mixing(mixer, problem.network)
        if sends_differences and reference_batch_size < 2:
            raise InputError("dual_distillation with --mixing=choco needs a --reference_batch_size of at least 2")
        if sends_differences and not _all_models(is_linear_in_inputs, population, problem):
            raise InputError(
                "dual_distillation with --mixing=choco needs linear models; use --mixing=average --compressor=uint8"
            )

    def message_bytes(problem: Problem) -> Traffic:
        return mixer.message_bytes(message(problem), 2)

    def predict(state: State, x: jax.Array) -> jax.Array:
        return population.predict(state.devices, x)

    # A device that does not participate has no disagreement, but its duals must be rescaled like all others.
    shared = "duals", "curvature", "peak_rate", "mixer"
    return Algorithm(init, round, predict, message_bytes, check, {"shared": shared})


def _subtract_duals(learner: Learner, devices: Device, duals: PyTree, active: jax.Array) -> Device:
    """Subtract the dual variables, which cancel the bias of local steps, from the `active` devices of a group.

    This is not part of `_compute_logits`, because XLA would then copy all devices' parameters once for each chunk.
    """
    if duals is None:
        return devices
    corrected = jax.tree.map(lambda p, dual: p - expand_like(active, p) * dual, learner.trained(devices.params), duals)
    return devices._replace(params=fill_missing(corrected, devices.params))


def _compute_logits(
    learner: Learner, shared: tuple[jax.Array, jax.Array], carried: tuple, params: PyTree
) -> tuple[tuple, jax.Array]:
    key, x = shared
    return carried, center_logits(learner, learner.training_outputs(params, x, key))


def _exact_gain(problem: Problem, batch: int, sends_differences: bool) -> float:
    """Return the step size `γ` of the dual variables for models that are linear in their parameters.

    `batch` inputs span only a fraction of the reference set's input directions. Setting `γ` to this fraction is
    unstable, so `γ` is a quarter of the estimated fraction. If the devices send differences, the decoded logits lag
    behind the true ones, and `γ` must be smaller still.
    """
    size, *shape = problem.reference.shape
    if sends_differences:
        return 0.1 * batch / (batch + math.prod(shape))
    directions = size if jnp.issubdtype(problem.reference.dtype, jnp.integer) else min(size, math.prod(shape))
    return 0.25 * batch / (batch + directions)


def _all_models(holds: Callable[..., bool], population: Population, problem: Problem) -> bool:
    inputs = jax.ShapeDtypeStruct((2, *problem.reference.shape[1:]), problem.reference.dtype)
    return all(holds(group.learner, inputs) for group in population.groups)


def _is_symmetric(network: NetworkRound, devices: int) -> jax.Array:
    """Test whether the mixing matrix `W` is symmetric, by comparing `uᵀ W v` with `vᵀ W u` for two fixed vectors.

    An asymmetric `W` can have complex eigenvalues, which would make the dual variables diverge.
    """
    vectors = jax.random.normal(jax.random.key(0), (devices, 2), working_dtype())
    products = network.received.product(vectors)
    return jnp.abs(jnp.sum(vectors[:, 0] * products[:, 1] - vectors[:, 1] * products[:, 0])) < 1e-5 * devices**0.5


def _warn_of_adam(run: Any) -> str:
    if "adam" not in run.record.optimizer or _all_models(is_linear_in_parameters, run.population, run.problem):
        return ""
    return (
        "with Adam, dual_distillation trains models with hidden layers poorly; use --optimizer=sgd or "
        "--algorithm=augmented_distillation"
    )


def _drop_idle_temperature(entry: AlgorithmEntry, settings: Any) -> AlgorithmEntry:
    if settings.divergence == "kl":
        return entry
    return dataclasses.replace(entry, settings={key: x for key, x in entry.settings.items() if key != "temperature"})


SETTINGS = {
    "ablate": distillation_setting(
        "",
        "Components of dual distillation to leave out in an ablation, joined by +: duals, whitening, mixup, "
        "polyak_step, common_start.",
        separator="+",
    ),
}
ALGORITHMS.add(
    AlgorithmEntry(
        "dual_distillation",
        dual_distillation,
        settings={
            name: name for name in ("reference_batch_size", "learning_rate", "divergence", "temperature", "ablate")
        },
        uses=(*TRAINING, *MIXING),
        traits={"new_inputs", "digests"},
        refuses={"audit": "its attacker does not model logits on mixtures of reference examples"},
        mixes="logits",
        contents={"value": "{batch} {logits}"},
        measure=measure_averaging,
        specialize=_drop_idle_temperature,
        title="Dual distillation",
        # More devices hold more data, and need closer agreement to learn as much from it as D-SGD does.
        recommended={"reference_batch_size": lambda settings: 128 if settings.devices > 32 else 64},
        warnings=(
            _warn_of_adam,
            partial(warn_of_few_bits, bits=4, alternative=", or --mixing=choco for linear models"),
            warn_of_fixed_compression,
        ),
    )
)
