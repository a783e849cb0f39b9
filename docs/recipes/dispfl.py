"""DisPFL (Dai, Shen, He, Tian, Tao, ICML 2022) as a protocol: each device trains a sparse model of its own.

    ddjax train --include=dispfl.py --algorithm=dispfl --local_epochs=5 --private_test=0.2 --rounds=100

A device averages each weight over the neighbours that have it, and trains the weights of its own mask. It then drops
its smallest weights, and adds those with the largest gradients. A message has the weights of the mask, and a bit for
each parameter. As in the authors' code, a device sends the mask with which it has trained, `earlier_masks`, and applies
its new mask after averaging. The dense gradient comes from one further step, which is counted and then discarded.

The mean is uniform, whatever the mixing weights are. Running statistics stay on their device. Unlike the authors' code,
this recipe does not clip gradients to the norm 10.
"""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
from jax.scipy.stats import rankdata

import ddjax
from ddjax.stacked import fill_missing, flatten_stacked, unflatten_stacked, without_statistics


def draw_masks(net, density):
    """Draw one mask for all devices; an array keeps weights in proportion to the sum of its dimensions (ERK)."""
    params = without_statistics(net.devices[0].params)
    sizes, widths = np.array([(leaf[0].size, sum(leaf.shape[1:]) or 1) for leaf in jax.tree.leaves(params)]).T
    corners = np.sort([0, *sizes / widths])  # the factors at which another array becomes dense
    factor = jnp.interp(density * sizes.sum(), np.minimum(corners[:, None] * widths, sizes).sum(1), corners)
    arrays = [jax.random.permutation(net.key(), n) < jnp.rint(factor * w) for n, w in zip(sizes, widths, strict=True)]
    masks = unflatten_stacked(jnp.tile(jnp.concatenate(arrays), (net.population.size, 1)), params)
    return {"masks": masks, "earlier_masks": masks}


def search_mask(fraction, mask, weights, gradient):
    """Move a fraction of the mask of one array of one device."""
    count = jnp.ceil(fraction * mask.sum())
    kept = mask.ravel() & (rankdata(jnp.where(mask, abs(weights), jnp.inf), "ordinal") > count)
    grown = rankdata(jnp.where(kept, jnp.inf, -abs(gradient.ravel())), "ordinal") <= count
    return (kept | grown).reshape(mask.shape)


def apply_mask(key, gradient, params, mask):
    """Let only the weights of the mask change."""
    return jax.tree.map(jnp.multiply, without_statistics(gradient), mask)


@ddjax.protocol(reference="none", graph=True, state=draw_masks, title="DisPFL")
def dispfl(state, net, density=0.5, prune_rate=0.5, anneal_rounds=500):
    """One round; the moved fraction of a mask falls from `prune_rate` to 0 along a cosine."""
    (group,) = net.devices
    flat = flatten_stacked(without_statistics(group.params))
    values, weights = net.gather(flat, mask=flatten_stacked(state.earlier_masks), name="sparse parameters")
    means = flatten_stacked(state.masks) * values.sum(1) / jnp.maximum((weights > 0).sum(1), 1)
    params = fill_missing(unflatten_stacked(means, state.masks), group.params)
    net.devices = [jax.vmap(net.population.groups[0].learner.restart)(params)]  # without earlier momentum
    net.train(correct=apply_mask, corrections=[state.masks])
    one_step = dataclasses.replace(net.population, local_steps=1, local_epochs=0)
    _, probe = one_step.train(net.key(), state.round, net.devices, net.problem, correct=lambda key, g, *_: g)
    fraction = prune_rate * (1 + jnp.cos(jnp.pi * jnp.minimum(state.round / anneal_rounds, 1))) / 2
    trained = without_statistics((net.devices[0].params, probe.gradients[0]))
    masks = jax.tree.map(jax.vmap(lambda *arrays: search_mask(fraction, *arrays)), state.masks, *trained)
    return {"masks": masks, "earlier_masks": state.masks}
