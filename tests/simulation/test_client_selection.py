"""The rules by which a server selects its clients."""

import jax
import jax.numpy as jnp
import numpy as np
from testlib.perceptron import KEY, PROBLEM, ROUNDS, STEPS, Model, Y, counted, descend, draws, learner, population, same
from testlib.small import BATCH, DEVICES, close, rounds

import ddjax
from ddjax.simulation.selection import SELECTIONS, Candidates, with_client_selection


def test_selection_by_examples_draws_in_proportion():
    examples = jnp.array([1, 2, 3, 14])
    devices = Candidates(1, 0, examples, None, None)
    draw = jax.vmap(lambda key: SELECTIONS.parse("examples").build().priority(key, devices).argmax())
    close(np.bincount(draw(jax.random.split(KEY, 20_000))) / 20_000, examples / 20, 0.01)


def test_selection_by_loss_takes_the_highest_reports_and_weights_them_equally():
    algorithm = with_client_selection(
        ddjax.fedavg(population(learner()), fraction=0.5), SELECTIONS.parse("loss:2").build(), 0.5
    )
    state, states = rounds(algorithm, PROBLEM, ROUNDS)
    server, losses = Model.of(states[0].params), np.full(DEVICES, np.inf)
    for t, (_, batches, _) in enumerate(draws()):
        clients = np.flatnonzero(states[t + 1].reports[0] == t)
        assert len(clients) == 3
        assert losses[clients].min() >= np.delete(losses, clients).max()
        for n in clients:
            visited = [descend(server, batches[n][:step]) for step in range(STEPS)]
            losses[n] = np.mean(
                [-np.log(1 + m.error(r)[range(BATCH), Y[r]]) for m, r in zip(visited, batches[n], strict=True)]
            )
        server = 1 / 3 * sum(descend(server, batches[n]) for n in clients)
    same([Model.of(state.params)], [server])
    assert counted(algorithm, state) == [0, 3 * (39 + 1) * 4, 3 * 39 * 4]
