"""Whether an optimizer is SGD or adaptive. Optax does not say so, but an optimizer's state and steps show it.

The learning rate of a complete Optax optimizer is measured from its first step. Optax does not expose it, and some
algorithms have it in their formulas.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from ddjax.learning.optimizers import (
    OPTIMIZERS,
    build_optimizer,
    find_sgd_momentum,
    find_states,
    is_schedule_state,
    probe_steps,
)

_ADAPTIVE_RATE = 1e-3
# By the type of the state, which a user's chain of transformations also has.
_CUSTOMARY_RATES = {
    optax.ScaleByAdaDeltaState: 1.0,
    optax.ScaleByRssState: 1e-2,
    optax.FactoredState: 1e-2,
    optax.ScaleByNovogradState: 1e-2,
    optax.ScaleByLionState: 1e-4,
    optax.ScaleByAdamState: _ADAPTIVE_RATE,
}
_SGD_STATES = tuple, optax.EmptyState, optax.TraceState, optax.InjectStatefulHyperparamsState


def is_sgd(name: str) -> bool:
    """Return whether an optimizer is SGD, with any momentum, schedule and weight decay; this starts no backend."""
    if find_sgd_momentum(name) is not None:
        return True
    return name in OPTIMIZERS and not OPTIMIZERS.is_builtin(name) and _is_linear(OPTIMIZERS[name].build)


@functools.lru_cache(maxsize=64)
def _is_linear(build: Callable[..., optax.GradientTransformation]) -> bool:
    """Return whether an optimizer has only the states of SGD, and a step that is linear in the gradient."""

    def transpose_step(params: jax.Array) -> Any:
        optimizer = build(optax.constant_schedule(1.0))
        state = optimizer.init(params)
        jax.linear_transpose(lambda gradient: optimizer.update(gradient, state, params)[0], params)(params)
        return state

    try:
        state = jax.eval_shape(transpose_step, jax.ShapeDtypeStruct((1,), "float32"))
    except Exception:  # JAX raises errors of many types for operations that are not linear
        return False
    return all(type(part) in _SGD_STATES or is_schedule_state(part) for part in find_states(state, tuple))


def measure_sgd(optimizer: optax.GradientTransformation, count: Any) -> tuple[jax.Array, jax.Array]:
    """Return the learning rate and the momentum of SGD at a step count, from its response to a single gradient."""
    first, second, third = probe_steps(optimizer, (1.0, 0.0, 0.0), count)
    momentum = third / jnp.where(second != 0, second, 1)
    # With Nesterov's momentum too, the steps add up to η / (1 − β), and decay by β from the second on.
    return first * (1 - momentum) + second, momentum


def measure_momentum(name: str) -> float:
    """Return the momentum of a non-adaptive optimizer that takes a learning rate; 0 if it cannot be measured."""
    if (momentum := find_sgd_momentum(name)) is not None:
        return momentum
    optimizer = build_optimizer(name, optax.constant_schedule(1.0))
    try:
        momentum = float(jax.jit(lambda: measure_sgd(optimizer, 0)[1])())
    except Exception:  # a mask needs the parameters of its model
        return 0.0
    return round(momentum, 4) if 0 < momentum < 1 else 0.0


def find_customary_rate(name: str, make_state: Callable[[], Any]) -> float | None:
    """Return the usual learning rate of an adaptive optimizer, whose state `make_state` returns; else `None`."""
    if is_sgd(name):
        return None
    if OPTIMIZERS.parse(name).entry.build is optax.fromage:  # which has no state
        return 1e-2
    state = make_state()
    for kind, rate in _CUSTOMARY_RATES.items():
        if find_states(state, kind):
            return rate
    optimizer = build_optimizer(name, optax.constant_schedule(1.0))
    step = jax.jit(lambda gradient: probe_steps(optimizer, [gradient], 0)[0])
    try:
        ignores_scale = step(1e-2) < 3 * step(1e-3)
    except Exception:  # a mask needs the parameters of its model
        return None
    return _ADAPTIVE_RATE if ignores_scale else None
