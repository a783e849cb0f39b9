"""FedNova against a loop over devices in NumPy."""

import jax.numpy as jnp
import optax
from testlib.perceptron import HELD, PROBLEM, SIZES, Model, average, learner, population, same
from testlib.small import BATCH, DEVICES, rounds

import ddjax


def test_fednova_normalizes_by_the_weights_of_the_gradients():
    """With one example on repeat, the order of an epoch does not matter, and devices take unequal numbers of steps."""
    problem = PROBLEM._replace(
        private_indices=jnp.broadcast_to(PROBLEM.private_indices[:, :1], PROBLEM.private_indices.shape)
    )
    devices = population(learner(optimizer=optax.sgd(0.02, 0.9)), local_steps=1, local_epochs=1)
    state, states = rounds(ddjax.fednova(devices, local_momentum=0.9), problem, 2)
    server = Model.of(states[0].params)
    for _ in range(2):
        updates, works = [], []
        for n in range(DEVICES):
            model, velocity, weight, work = server, 0 * server, 0, 0
            for _ in range(-(-SIZES[n] // BATCH)):
                velocity, weight = 0.9 * velocity + model.gradient(HELD[n][:1]), 0.9 * weight + 1
                model, work = model - 0.02 * velocity, work + weight
            updates.append(1 / work * (model - server))
            works.append(work)
        server = server + average(works) * average(updates)
    assert len(set(works)) > 2
    same([Model.of(state.params)], [server])
