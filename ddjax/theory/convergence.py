"""Exact values of the quantities in convergence theory: joint objective, full-batch gradients and consensus errors."""

import operator
from functools import partial, reduce
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ddjax.errors import InputError
from ddjax.learning import Population
from ddjax.learning.draws import pad_with_own_example
from ddjax.learning.supervised import with_separate_passes
from ddjax.learning.teaching import finish_targets
from ddjax.types import Algorithm, Device, Mixer, MixerState, Problem, PyTree


class Quantities(NamedTuple):
    """Convergence metrics after one round; `z̄` is the average soft decision and `θ̄` the average of the parameters.

    Attributes:
      objective: `[]`. For distillation, the mean over devices of `L_n(θ_n; z̄)`, where `L_n` is the loss of device `n`
        and `z̄` is its target. If the distillation loss is the squared distance, the gradient of this mean with respect
        to `θ_n` is `∇L_n(θ_n; z̄) / N`. For algorithms that average parameters, `F(θ̄)`, where `F` is the mean of the
        devices' private losses. For devices that train without communication, their mean private loss.
      gradient_norm_sq: `[N]`. For distillation, `‖∇L_n(θ_n; z̄)‖²`, which converges to 0 according to Bistritz, Mann
        and Bambos (NeurIPS 2020). For averaging, `‖∇F(θ̄)‖²`, the same for all devices. For devices that train without
        communication, the squared gradient norm of their private loss.
      own_gradient_norm_sq: `[N]`. For distillation, `‖∇L_n(θ_n; z_n)‖²` at the device's own distillation target `z_n`.
        As in training, that target is clipped to the valid range of soft decisions. Without distillation, the squared
        gradient norm of the private loss at `θ_n`. This norm need not go to 0 if the devices average their parameters.
      consensus_error: `[N]`. For distillation, the mean over the reference set of `‖z_n − z̄‖²`. For averaging,
        `‖θ_n − θ̄‖²`. NaN for devices that train without communication.
      disagreement: `[N]`. For distillation, the mean over the reference set of `‖s_n − z̄‖²`, where `s_n` are a device's
        soft decisions. The estimates `z_n` can agree although these do not. `None` for other algorithms.
    """

    objective: jax.Array
    gradient_norm_sq: jax.Array
    own_gradient_norm_sq: jax.Array
    consensus_error: jax.Array
    disagreement: jax.Array | None = None


def measure_distillation(
    population: Population,
    state: Any,
    problem: Problem,
    mixer: Mixer | None = None,
    *,
    algorithm: Algorithm | None = None,
) -> Quantities:
    """Compute the convergence metrics for a state of the algorithm `distillation` or `server_distillation`.

    Args:
      population: the devices' models and loss functions, as used in training.
      state: state after any round.
      problem: problem from which the devices learn.
      mixer: stateless mixer, needed only for a consensus rule that mixes to get its targets `z_n`, such as `neighbors`.
        Without it, the quantities that depend on these targets are NaN.
      algorithm: the algorithm, needed for the targets of `fresh_tracking` and of your own rule.

    Raises:
      InputError: if some devices hold only a part of the reference set, or if `algorithm` is needed.

    Examples:
      >>> algorithm = ddjax.distillation(population, ddjax.weighted_average(), reference_batch_size=50)
      >>> state = algorithm.init(jax.random.key(0), problem)
      >>> convergence.measure_distillation(population, state, problem).gradient_norm_sq.shape
      (4,)
    """
    if problem.known is not None:
        raise InputError(
            "convergence can be measured only if all devices know the whole reference set; leave out --reference_known"
        )
    s = population.predict(state.devices, problem.reference[:])
    mean = s.mean(0)

    def mix(x: jax.Array) -> jax.Array:
        if mixer is None:
            return jnp.full_like(x, jnp.nan)
        key = jax.random.key(0)
        return mixer.mix(key, x, MixerState(), problem.network.at_round(key, state.round))[0]

    if algorithm and algorithm.rule and hasattr(state, "tables"):
        estimates = algorithm.rule.find_targets(state, problem, s, mix)
        predicts_first = algorithm.rule.outline(problem).predicts_first
    elif getattr(state, "other_tables", None):
        raise InputError("measure_distillation needs the argument `algorithm` for this consensus rule")
    else:
        predicts_first = state.estimate is None
        estimates = mix(s) if predicts_first else state.estimate
    if predicts_first:
        population = with_separate_passes(population)
    values, common = full_batch_gradients(population, state.devices, problem, jnp.broadcast_to(mean, s.shape))
    _, separate = full_batch_gradients(population, state.devices, problem, finish_targets(population, estimates))
    error = ((estimates - mean) ** 2).sum(-1).mean(-1)
    disagreement = ((s - mean) ** 2).sum(-1).mean(-1)
    return Quantities(values.mean(), _squared_norms(common), _squared_norms(separate), error, disagreement)


def measure_averaging(population: Population, state: Any, problem: Problem) -> Quantities:
    """Compute the convergence metrics for a state of `dsgd`, or of another algorithm that averages parameters.

    Raises:
      InputError: if the devices have several architectures.

    Examples:
      >>> algorithm = ddjax.dsgd(population, ddjax.weighted_average())
      >>> state = algorithm.init(jax.random.key(0), problem)  # all devices have the same initialization
      >>> convergence.measure_averaging(population, state, problem).consensus_error.tolist()
      [0.0, 0.0, 0.0, 0.0]
    """
    if len(state.devices) > 1:
        raise InputError(
            "the convergence of this algorithm is measured at the mean model, which needs one architecture"
        )
    (devices,) = state.devices
    mean = jax.tree.map(lambda leaf: jnp.broadcast_to(leaf.mean(0), leaf.shape), devices.params)
    values, common = full_batch_gradients(population, (devices._replace(params=mean),), problem)
    _, separate = full_batch_gradients(population, state.devices, problem)
    mean_gradient = jax.tree.map(lambda leaf: jnp.broadcast_to(leaf.mean(0), leaf.shape), common)
    error = _squared_norms((jax.tree.map(jnp.subtract, devices.params, mean),))
    return Quantities(values.mean(), _squared_norms(mean_gradient), _squared_norms(separate), error)


def measure_local_training(population: Population, state: Any, problem: Problem) -> Quantities:
    """Compute the convergence metrics for a state of the algorithm `local` or `centralized`.

    The consensus error is NaN.

    Examples:
      >>> state = ddjax.local(population).init(jax.random.key(0), problem)
      >>> quantities = convergence.measure_local_training(population, state, problem)
      >>> quantities.gradient_norm_sq.shape, bool(np.isnan(quantities.consensus_error).all())
      ((4,), True)
    """
    values, separate = full_batch_gradients(population, state.devices, problem)
    norms = _squared_norms(separate)
    unknown = jnp.full(population.size, jnp.nan)
    return Quantities(values.mean(), norms, norms, unknown)


def full_batch_gradients(
    population: Population, devices: tuple[Device, ...], problem: Problem, targets: jax.Array | None = None
) -> tuple[jax.Array, tuple[PyTree, ...]]:
    """Compute the loss and the gradient of each device on all of its private data and all reference data.

    Args:
      population: the devices' models and loss functions, as used in training.
      devices: the devices' states, as one stacked `Device` for each group of devices with the same architecture.
      problem: problem from which the devices learn.
      targets: `[N, R, K]`, each device's distillation targets on the reference set; `None` to use the private loss
        alone.

    Returns:
      Losses `[N]`, and one stacked gradient per group.

    Examples:
      >>> devices = population.init(jax.random.key(0))
      >>> losses, (grads,) = convergence.full_batch_gradients(population, devices, problem)
      >>> losses.shape, grads["dense"]["kernel"].shape
      ((4,), (4, 1, 3))
    """

    def device_gradient(
        learner: Any, shared: PyTree, carry: tuple, device: Device, indices: jax.Array, mask: jax.Array, target: Any
    ):
        x, y, reference = shared
        indices = pad_with_own_example(indices, mask.sum(dtype=int))
        batch = x[indices], y[indices], mask, (y[indices], mask)
        return carry, jax.value_and_grad(learner.objective)(device.params, batch, reference, target)

    reference = None if targets is None else problem.reference[:]
    shared = problem.x, problem.y, reference
    weights = private_example_mask(problem)
    values = []
    group_gradients = []
    start = 0
    for group, stacked in zip(population.groups, devices, strict=True):
        members = slice(start, start + group.size)
        start += group.size
        target = None if targets is None else targets[members]
        arguments = stacked, problem.private_indices[members], weights[members], target
        _, (value, gradient) = group.map(partial(device_gradient, group.learner), shared, (), *arguments)
        values.append(value)
        group_gradients.append(gradient)
    return jnp.concatenate(values), tuple(group_gradients)


def _squared_norms(stacked: tuple[PyTree, ...]) -> jax.Array:
    """Compute each device's squared norm `[N]`, given one stacked pytree for each model architecture."""

    def squared_norms(group: PyTree) -> jax.Array:
        return reduce(operator.add, [(leaf**2).reshape(len(leaf), -1).sum(1) for leaf in jax.tree.leaves(group)])

    return jnp.concatenate([squared_norms(group) for group in stacked])


def private_example_mask(problem: Problem) -> jax.Array:
    """Return a mask `[N, n_max]` for `problem.private_indices`: 1 for the index of an example, 0 for padding.

    Examples:
      >>> bool((convergence.private_example_mask(problem).sum(1) == problem.private_counts).all())
      True
    """
    return (jnp.arange(problem.private_indices.shape[1]) < problem.private_counts[:, None]).astype(problem.x.dtype)


def linear_coefficients(devices: tuple[Device, ...]) -> jax.Array:
    """Return the coefficients `[N, P + 1, K]` of devices with linear models; the last row is the bias.

    Examples:
      >>> convergence.linear_coefficients(population.init(jax.random.key(0))).shape
      (4, 4, 1)
    """
    layers = [device.params["dense"] for device in devices]
    parts = [jnp.concatenate([layer["kernel"], layer["bias"][..., None]], axis=-1) for layer in layers]
    return jnp.concatenate(parts).swapaxes(1, 2)
