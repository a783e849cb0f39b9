"""NTK-DFL (Thompson, Yue, Wong, Dai, ICML 2025) as a protocol, for classification.

    ddjax train --include=ntk_dfl.py --algorithm=ntk_dfl --models=mlp_16 --examples_per_device=20 --rounds=10

A device averages its model with those of its neighbours, and sends them the result. Each neighbour answers with the
Jacobians, the logits and the labels of its own examples. The device then follows the neural tangent kernel (NTK) of all
these examples for `kernel_steps` steps. As in the authors' configuration, the number of steps is fixed.

A round holds N · d · M · K · P numbers, for N devices with d − 1 neighbours, up to M examples each, K classes and P
parameters. The model runs in evaluation mode, so running statistics keep their initial values.
"""

from functools import partial

import jax
import jax.numpy as jnp
from jax.experimental.ode import odeint

import ddjax
from ddjax.stacked import add, fill_missing, flatten_stacked, unflatten_stacked, without_statistics


def linearize(learner, params, x, labels):
    """Return the Jacobians `[M, K, P]`, the logits `[M, K]` and the labels `[M]` of some examples for one model."""

    def compute_logits(trained, example):
        return learner.outputs(fill_missing(trained, params), example[None])[0]

    jacobians = jax.vmap(jax.jacrev(compute_logits), (None, 0))(without_statistics(params), x)
    return jax.vmap(flatten_stacked)(jacobians), learner.outputs(params, x), labels


def evolve(rate, steps, answers, has_arrived):
    """Return the change `[P]` of one device's parameters, given the answers `[d, M, …]` that it has."""
    jacobians, logits, labels = (jax.lax.collapse(part, 0, 2) for part in answers)
    shares = has_arrived.reshape(-1, 1) / has_arrived.sum()
    targets = jax.nn.one_hot(labels, logits.shape[1])
    kernel = jnp.einsum("ikp,jkp->ij", jacobians, jacobians) / logits.shape[1]

    def weigh_residuals(logits):
        return shares * (jax.nn.softmax(logits) - targets)

    path = odeint(lambda f, time: -kernel @ weigh_residuals(f), logits, rate * jnp.arange(steps), rtol=1e-5, atol=1e-6)
    return -rate * jnp.einsum("ik,ikp->p", weigh_residuals(path).sum(0), jacobians)


@ddjax.protocol(reference="none", graph=True, title="NTK-DFL")
def ntk_dfl(state, net, learning_rate, kernel_steps=100, rate_decay=0.07):
    """One round; the authors' learning rate is 0.01."""
    (group,), data = net.devices, net.problem
    params = net.mix(group.params, name="parameters")
    theirs, weights = net.gather(params, name="averaged parameters")
    has_asked = jax.tree.leaves(weights)[0].reshape(net.neighbors.shape) > 0
    is_example = jnp.arange(data.private_indices.shape[1]) < data.private_counts[:, None]
    linearize_each = jax.vmap(partial(linearize, net.population.groups[0].learner), (0, None, None))
    answers = jax.vmap(linearize_each)(theirs, data.x[data.private_indices], data.y[data.private_indices])
    answers, weights = net.answer(answers, mask=has_asked[:, :, None] & is_example[:, None], name="Jacobians")
    rate = learning_rate * jnp.exp(-rate_decay * state.round)
    changes = jax.vmap(partial(evolve, rate, kernel_steps))(answers, weights[-1] > 0)
    evolved = add(params, unflatten_stacked(changes, without_statistics(params)))
    net.devices = [group._replace(params=fill_missing(evolved, params))]
