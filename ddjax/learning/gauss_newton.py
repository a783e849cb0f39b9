"""Linearization of a model's outputs in its parameters, and a damped Gauss-Newton step toward given outputs."""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from ddjax.learning.tasks import map_positions
from ddjax.stacked import fill_missing
from ddjax.types import Learner, PyTree

STEP_LENGTHS = (1.0, 0.5, 0.25, 0.0625)
_ROUNDING = 4  # error of a product with the Jacobian, in units of the machine precision


class Linearization(NamedTuple):
    """A model's outputs `f` on fixed inputs, and their Jacobian `J` in the trainable parameters.

    Attributes:
      outputs: `[b, K]` outputs in training mode; logits are centred.
      push: `(step) → J step`, `[b, K]`.
      pull: `(residual [b, K]) → Jᵀ residual`.
      change: `(step) → f(θ + step) − f(θ)`, without linearization.
    """

    outputs: jax.Array
    push: Callable[[PyTree], jax.Array]
    pull: Callable[[jax.Array], PyTree]
    change: Callable[[PyTree], jax.Array]


def linearize_outputs(learner: Learner, params: PyTree, x: jax.Array, key: jax.Array) -> Linearization:
    """Linearize ONE model on the inputs `x` `[b, …]`; `key` determines its Dropout."""

    def compute(trained: PyTree) -> jax.Array:
        outputs = learner.training_outputs(fill_missing(trained, params), x, key)
        if not learner.task.has_logits:
            return outputs
        return map_positions(learner.task, lambda f: f - f.mean(-1, keepdims=True), outputs)

    start = learner.trained(params)
    outputs, pull = jax.vjp(compute, start)
    # Reverse mode, applied twice, also works for layers that define only a backward pass.
    _, push = jax.vjp(pull, jnp.zeros_like(outputs))
    return Linearization(
        outputs,
        lambda step: push((step,))[0],
        lambda residual: pull(residual)[0],
        lambda step: compute(optax.tree.add(start, step)) - outputs,
    )


def fit_outputs(model: Linearization, target: jax.Array, key: jax.Array, iterations: int, damping: float) -> PyTree:
    """Return a step `v` of the parameters that changes the outputs by about `target` `[b, K]`.

    LSQR (Paige and Saunders, ACM TOMS 1982) minimizes `‖J v − target‖² + λ ‖v‖²`, starting from 0. `λ` is `damping`
    times a random estimate of the mean eigenvalue of `J Jᵀ`. The step is then shortened if that brings the real outputs
    closer to the target.
    """
    size = _norm(model.pull(jax.random.rademacher(key, target.shape, target.dtype)))  # about J's Frobenius norm
    step = _solve_least_squares(model, target, iterations, damping * size**2 / target.size, size)
    lengths = jnp.asarray(STEP_LENGTHS, target.dtype)
    errors = jax.lax.map(lambda length: _norm(model.change(optax.tree.scale(length, step)) - target), lengths)
    return optax.tree.scale(lengths[errors.argmin()], step)


def _solve_least_squares(
    model: Linearization, target: jax.Array, iterations: int, ridge: jax.Array, size: jax.Array
) -> PyTree:
    """Run LSQR, in the notation of its paper, for a Jacobian with the Frobenius norm `size`.

    In exact arithmetic, the iterates are those of conjugate gradients. Both methods amplify rounding errors once their
    vectors are no longer orthogonal, so each new vector `u` of outputs is orthogonalized against the earlier ones. The
    far larger vectors `v` of parameters then stay orthogonal, too (Simon and Zha, SIAM J. Sci. Comput. 2000).
    """
    start, length = _normalize(target.ravel())
    tolerance = _ROUNDING * jnp.finfo(target.dtype).eps * size * length

    def iterate(number: jax.Array, carry: tuple) -> tuple:
        step, basis, v, w, beta, rho, cosine, sine, phi_bar = carry
        v, alpha = _normalize(optax.tree.add_scale(model.pull(basis[number].reshape(target.shape)), -beta, v))
        # This product is the norm of the gradient. Once it has vanished, further directions are only rounding errors.
        v, alpha, phi_bar = optax.tree.scale(abs(phi_bar * cosine * alpha) > tolerance, (v, alpha, phi_bar))
        w = optax.tree.add_scale(v, -_divide(sine * alpha, rho), w)
        rho_bar = -cosine * alpha
        u = model.push(v).ravel()
        for _ in range(2):  # one pass of Gram-Schmidt leaves an error if most of `u` cancels
            u -= jnp.matmul(jnp.matmul(basis, u, precision="highest"), basis, precision="highest")
        u, beta = _normalize(u)
        damped = _root(rho_bar**2 + ridge)
        rho = _root(damped**2 + beta**2)
        phi_bar = phi_bar * _divide(rho_bar, damped)
        cosine = _divide(damped, rho)
        sine = _divide(beta, rho)
        step = optax.tree.add_scale(step, _divide(cosine * phi_bar, rho), w)
        return step, basis.at[number + 1].set(u), v, w, beta, rho, cosine, sine, sine * phi_bar

    zeros = optax.tree.zeros_like(jax.eval_shape(model.pull, target))
    basis = jnp.zeros((iterations + 1, target.size), target.dtype).at[0].set(start)
    rho, cosine, sine = jnp.array([1, -1, 0], target.dtype)  # these give the first iteration `w = v` and `ρ̄ = α`
    return jax.lax.fori_loop(0, iterations, iterate, (zeros, basis, zeros, zeros, length, rho, cosine, sine, length))[0]


def _normalize(tree: PyTree) -> tuple[PyTree, jax.Array]:
    norm = _norm(tree)
    return optax.tree.scale(_divide(1, norm), tree), norm


def _norm(tree: PyTree) -> jax.Array:
    return _root(optax.tree.norm(tree, squared=True))


def _root(square: jax.Array) -> jax.Array:
    """Return the square root, with a finite derivative at 0."""
    return jnp.sqrt(jnp.where(square == 0, 1, square)) * (square != 0)


def _divide(numerator: jax.Array | float, denominator: jax.Array) -> jax.Array:
    return numerator / jnp.where(denominator > 0, denominator, jnp.inf)
