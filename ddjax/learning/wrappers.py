"""Learners that are derived from another: with further terms in the loss, or with other steps or starts."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.flatten_util import ravel_pytree

from ddjax.errors import InputError, check_number
from ddjax.learning.freezing import freezing
from ddjax.learning.pure_model import optimizer_steps
from ddjax.stacked import add, fill_missing
from ddjax.types import Device, Learner, PyTree, StepInfo

_NOISE_STREAM = 2**30  # far from the numbers that other draws fold into the key of a step


def with_gradient(learner: Learner, gradient: Callable[..., tuple[PyTree, StepInfo]]) -> Learner:
    """Give a learner another `gradient`, which no longer is that of its `device_objective`."""
    return learner._replace(gradient=gradient, device_objective=None)


def with_update(learner: Learner, update: Callable[[Device, PyTree], Device]) -> Learner:
    """Give a learner another step, which works on the state of its own optimizer."""
    return learner._replace(update=update)


def with_optimizer(learner: Learner, optimizer: optax.GradientTransformation) -> Learner:
    """Give a learner another optimizer."""
    restart, update = optimizer_steps(optimizer, learner.trained)
    return learner._replace(init=lambda key: restart(learner.init(key).params), restart=restart, update=update)


def with_initial_parameters(learner: Learner, draw: Callable[[jax.Array], PyTree]) -> Learner:
    """Let a learner's devices start from the parameters `draw(key)`."""
    return learner._replace(init=lambda key: learner.restart(draw(key)))


def with_random_inputs(learner: Learner, augment: Callable[[jax.Array, jax.Array], jax.Array]) -> Learner:
    """Let each step train on `augment(key, x)` in place of the private inputs `x`."""

    def gradient(key: jax.Array, params: PyTree, batch: tuple, *public: Any, **term: Any) -> tuple[PyTree, StepInfo]:
        x, *rest = batch
        return learner.gradient(key, params, (augment(key, x), *rest), *public, **term)

    return with_gradient(learner, gradient)._replace(augment=augment, augments=True, is_random=True)


def with_full_batches(learner: Learner) -> Learner:
    """Wrap a learner so that it ignores the weights of a minibatch, which the caller knows to have no padding."""

    def gradient(key: jax.Array, params: PyTree, batch: tuple, *public: Any, **term: Any) -> tuple[PyTree, StepInfo]:
        x, y, _, *rest = batch
        return learner.gradient(key, params, (x, y, None, *rest), *public, **term)

    return with_gradient(learner, gradient)


def with_trainable_mask(learner: Learner, trains: PyTree) -> Learner:
    """Wrap a learner so that its optimizer changes only the parameters for which the mask `trains` is true."""

    def update(device: Device, gradient: PyTree) -> Device:
        new = learner.update(device, gradient)
        params = jax.tree.map(lambda marked, new, old: new if marked else old, trains, new.params, device.params)
        return new._replace(params=params)

    return with_update(learner, update)


def with_frozen_parameters(learner: Learner, select: Callable[[PyTree], PyTree]) -> Learner:
    """Wrap a learner so that it changes only the parameters that `select` does not replace by `None`.

    The others are constants of the loss, so they count in no norm of DP-SGD, SAM or Optax.
    """

    def gradient(*arguments: Any, **options: Any) -> tuple[PyTree, StepInfo]:
        with freezing(select):
            gradients, info = learner.gradient(*arguments, **options)
        return fill_missing(select(gradients), jax.tree.map(jnp.zeros_like, gradients)), info  # without DP-SGD's noise

    def update(device: Device, gradient: PyTree) -> Device:
        trained = learner.update(device, gradient)
        return trained._replace(params=fill_missing(select(trained.params), device.params))

    return learner._replace(gradient=gradient, update=update)


def with_sharpness_awareness(learner: Learner, radius: float) -> Learner:
    """Wrap a learner so that each step uses the gradient at `θ + ρ g / ‖g‖`, where `g` is the gradient at `θ`.

    This is SAM (Foret et al., ICLR 2021), which FedSAM (Caldarola, Caputo, Ciccone, ECCV 2022) and DFedSAM (Shi et al.,
    ICML 2023) run on each device. Each step computes two gradients on the same minibatch. The reported losses and the
    running statistics come from the first computation, at `θ`.

    Args:
      learner: the learner.
      radius: `ρ ≥ 0`.

    Raises:
      InputError: the radius is negative, or the learner uses DP-SGD.

    Examples:
      >>> device = with_sharpness_awareness(learner, 0.05).init(jax.random.key(0))
    """
    check_number("sam_radius", radius)
    if learner.protected:
        raise InputError(
            "the privacy guarantee epsilon does not cover the second gradient of sharpness-aware steps; leave out "
            "sam_radius"
        )

    def differentiate_twice(
        differentiate: Callable[[PyTree], tuple[PyTree, Any]], params: PyTree
    ) -> tuple[PyTree, Any]:
        first, info = differentiate(params)
        direction = learner.trained(first)
        norm = jnp.sqrt(sum(jnp.square(leaf).sum() for leaf in jax.tree.leaves(direction)))
        ascended = jax.tree.map(lambda p, g: p + radius / (norm + 1e-16) * g, learner.trained(params), direction)
        second, _ = differentiate(fill_missing(ascended, params))
        return fill_missing(learner.trained(second), first), info

    return learner._replace(
        gradient=lambda key, params, *data, **term: differentiate_twice(
            lambda params: learner.gradient(key, params, *data, **term), params
        ),
        follow=lambda compare, params, *data, **options: differentiate_twice(
            lambda params: learner.follow(compare, params, *data, **options), params
        ),
    )


def extend_gradients(learner: Learner, extend: Callable[[jax.Array, PyTree, PyTree], PyTree]) -> Learner:
    """Apply `extend(key, params, gradient)` to every gradient of a learner's private loss."""

    def gradient(key: jax.Array, params: PyTree, *data: Any, **term: Any) -> tuple[PyTree, Any]:
        plain, info = learner.gradient(key, params, *data, **term)
        return extend(key, params, plain), info

    return learner._replace(
        gradient=gradient, complete=lambda key, params, plain: extend(key, params, learner.complete(key, params, plain))
    )


def with_penalty(learner: Learner, l2: Any = None, nonconvex: Any = None) -> Learner:
    """Add `l2/2 ‖θ‖² + nonconvex · Σ θ_i² / (1 + θ_i²)` to the objective and its gradient; `None` omits a term.

    Unlike an optimizer's weight decay, the penalty also reaches what an algorithm computes from gradients. The loss
    that a step reports stays that of the data.
    """

    def penalize(params: PyTree) -> Any:
        squares = [*map(jnp.square, jax.tree.leaves(learner.trained(params)))]
        terms = [l2 / 2 * x for x in squares if l2 is not None]
        terms += [nonconvex * x / (1 + x) for x in squares if nonconvex is not None]
        return sum(term.sum() for term in terms)

    def add_slope(key: jax.Array, params: PyTree, gradient: PyTree) -> PyTree:
        return fill_missing(add(gradient, jax.grad(penalize)(learner.trained(params))), gradient)

    return extend_gradients(learner, add_slope)._replace(
        objective=lambda params, *data, **options: learner.objective(params, *data, **options) + penalize(params),
        example_losses=lambda params, x, y: learner.example_losses(params, x, y) + penalize(params),
        penalty=lambda params: learner.penalty(params) + penalize(params),
    )


def with_gradient_noise(learner: Learner, variance: Any) -> Learner:
    """Add isotropic Gaussian noise with the expected squared norm `variance` to the gradient of each local step."""

    def add_noise(key: jax.Array, params: PyTree, exact: PyTree) -> PyTree:
        flat, unflatten = ravel_pytree(learner.trained(exact))
        noise = jax.random.normal(jax.random.fold_in(key, _NOISE_STREAM), flat.shape, flat.dtype)
        return fill_missing(unflatten(flat + (variance / flat.size) ** 0.5 * noise), exact)

    return extend_gradients(learner, add_noise)._replace(is_random=True)
