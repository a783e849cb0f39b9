"""Three published methods as protocols: ddjax train --include=protocols.py --algorithm=fed_et

They follow the descriptions in the papers, and were not compared with the authors' code.
"""

import jax
import jax.numpy as jnp
import optax

import ddjax
from ddjax.learning import LossTerm
from ddjax.stacked import expand_like, select_devices, weighted_sum


@ddjax.protocol(reference="server", server_model="mlp_256", predicts="server", title="Fed-ET")
def fed_et(state, net, epochs=1, diversity=0.05):
    """Fed-ET (Cho et al., IJCAI 2022), without the last layers that its small and large models share."""
    net.train()
    received = []
    for group, devices in enumerate(net.devices):
        params, _ = net.gather(devices.params, group=group)
        received.append(devices._replace(params=jax.tree.map(lambda leaf: leaf[0], params)))
    theirs = net.predict(devices=received) * net.participants[:, None, None]
    weighted = theirs * theirs.var(-1, keepdims=True)  # confident devices count more
    labels = weighted.sum(0).argmax(-1)
    dissent = (weighted * (theirs.argmax(-1) != labels)[..., None]).sum(0)
    dissent /= jnp.maximum(dissent.sum(-1, keepdims=True), 1e-12)
    targets = jax.nn.one_hot(labels, theirs.shape[-1]) + diversity * dissent
    net.distill(targets, optax.softmax_cross_entropy, epochs, server=True)
    arrived = [net.participants[members] for _, members in net.population.members()]
    for group, (devices, mask) in enumerate(zip(received, arrived, strict=True)):
        mean = weighted_sum(mask / jnp.maximum(mask.sum(), 1), devices.params)
        copies = select_devices(mask, net.broadcast(mean, group=group), net.devices[group].params)
        received[group] = devices._replace(params=copies)
    net.devices = received


def start_store(net):
    classes = net.population.outputs_count(net.problem)
    return {"total": jnp.zeros((classes, classes)), "count": jnp.zeros((classes, 1))}


@ddjax.protocol(reference="none", state=start_store, title="FedHe")
def fedhe(state, net, weight=0.1):
    """FedHe (Chan and Ngai, MSN 2021): the server averages all the mean logits of a class that it has received."""
    is_stored = state.count[None, :, 0] > 0
    means = net.answer((state.total / jnp.maximum(state.count, 1))[None], mask=is_stored)
    known = is_stored & net.participants[:, None]

    def pull(seen, arrays):
        means, known = arrays
        return weight * known[seen.labels] * jnp.square(seen.outputs - means[seen.labels]).mean(-1)

    def collect(seen, weights):
        members = jax.nn.one_hot(seen.labels, len(state.count), axis=0) * weights
        return members @ seen.outputs, members.sum(1, keepdims=True)

    sums, counts = net.train(term=LossTerm(pull, collect), arrays=(means, known))
    logits, shares = net.gather(sums / (counts + 1), mask=counts[..., 0] > 0)
    return {"total": state.total + logits[0].sum(0), "count": state.count + (shares[0] > 0).sum(0)}


@ddjax.protocol(reference="none", graph=True, title="PENS")
def pens(state, net, best=1):
    """The first phase of PENS (Onoszko et al., 2021): a device merges with the models that fit its data best."""
    net.train()
    (devices,), problem = net.devices, net.problem
    models, weights = net.gather(devices.params)
    has_arrived = jax.tree.leaves(weights)[0].reshape(net.population.size, -1) > 0

    def measure_loss(params, rows, count):
        losses = net.population.groups[0].learner.example_losses(params, problem.x[rows], problem.y[rows])
        return losses.mean(where=jnp.arange(len(rows)) < count)

    losses = jax.vmap(jax.vmap(measure_loss, (0, None, None)))(models, problem.private_indices, problem.private_counts)
    losses = jnp.where(has_arrived, losses, jnp.inf).at[:, 0].set(-jnp.inf)  # a device's own model comes first
    chosen = has_arrived & (losses.argsort(1).argsort(1) <= best)
    shares = chosen / chosen.sum(1, keepdims=True)
    net.devices = [devices._replace(params=jax.tree.map(lambda x: (expand_like(shares, x) * x).sum(1), models))]
