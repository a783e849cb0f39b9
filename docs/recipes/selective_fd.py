"""Selective-FD (Shao et al., Nature Communications 2024), as in its authors' code.

    ddjax train --include=selective_fd.py --consensus=selective_fd_targets --mixing=server

A device reports only on the examples that resemble its own, by an estimate of a density ratio (KuLSIF). The authors
chose the width of the kernel for standardized images of MNIST; tune --kernel_width for other data. Their code lacks the
paper's selector at the server, and so does this file. Their code never draws an example that no device knows, whereas
this rule draws it and masks it. Their devices take all ten steps on one minibatch of 512 examples, whereas this rule
divides the round's examples into minibatches of --batch_size.
"""

from functools import partial
from typing import Any

import jax
import jax.numpy as jnp

import ddjax

AUXILIARY_EXAMPLES = 250
FITTED_SHARE = 0.05  # of a device's examples; the others determine its threshold


def compute_kernel(x: jax.Array, y: jax.Array, width: float) -> jax.Array:
    """Return the Gaussian kernel `[n, m]` between the rows of `x` and of `y`."""
    squared_distances = jnp.square(x).sum(1)[:, None] - 2 * x @ y.T + jnp.square(y).sum(1)
    return jnp.exp(-squared_distances / (2 * width**2))


def mark_familiar(x: jax.Array, mask: jax.Array, key: jax.Array, reference: jax.Array, width: float) -> jax.Array:
    """Return `[R]` whether each reference example resembles the private examples `x` of one device."""
    shape = AUXILIARY_EXAMPLES, x.shape[1]
    auxiliary = jax.random.uniform(key, shape, minval=reference.min(), maxval=reference.max())
    penalty = AUXILIARY_EXAMPLES**-0.5
    fitted_count = jnp.maximum((FITTED_SHARE * mask.sum()).astype(int), 1)
    is_fitted = jnp.arange(len(x)) < fitted_count

    def compute_similarity(points: jax.Array) -> jax.Array:
        return compute_kernel(points, x, width) @ is_fitted / fitted_count / penalty

    system = compute_kernel(auxiliary, auxiliary, width) / AUXILIARY_EXAMPLES + penalty * jnp.eye(AUXILIARY_EXAMPLES)
    alpha = -system @ compute_similarity(auxiliary) / AUXILIARY_EXAMPLES  # the authors multiply, and do not solve

    def estimate_ratio(points: jax.Array) -> jax.Array:
        return compute_kernel(points, auxiliary, width) @ alpha + compute_similarity(points)

    threshold = jnp.nanquantile(jnp.where(mask & ~is_fitted, estimate_ratio(x), jnp.nan), 0.25)
    return estimate_ratio(reference) > threshold


def select_examples(uniform: jax.Array, data: Any, kernel_width: float) -> dict[str, jax.Array]:
    """Return the table `[N, R, 1]` of the examples on which each device reports."""
    private = data.x.reshape(*data.mask.shape, -1)
    reference = data.reference.reshape(len(data.reference), -1)
    keys = jax.random.split(jax.random.key(0), len(private))
    mark = partial(mark_familiar, reference=reference, width=kernel_width)
    return {"knows": jax.lax.map(lambda device: mark(*device), (private, data.mask, keys))[..., None]}


@ddjax.consensus_rule(state=select_examples)
def selective_fd_targets(s: Any, net: Any, kernel_width: float = 5.0, kd_epochs: int = 10) -> dict[str, jax.Array]:
    """Learn from the mean soft decision of the devices that know an example."""
    net.train()
    theirs, weights = net.gather(net.predict(), mask=s.knows)
    total = weights.sum(1)
    mean = net.answer((weights * theirs).sum(1) / total, mask=total > 0)
    net.distill(mean, epochs=kd_epochs, mask=total > 0)
    return {}
