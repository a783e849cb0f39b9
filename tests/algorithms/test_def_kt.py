"""Def-KT: a plain loop over the pairs in NumPy, and the draw of pairs."""

import jax
import numpy as np
import pytest
from testlib.loops import Drawn, follow, joined, logits, softmax, step_on
from testlib.small import CLASSES, close, jit, make_learners, one_round, small_problem

import ddjax
from ddjax.errors import InputError
from ddjax.extensions.algorithms.def_kt import draw_pairs
from ddjax.networks import build_topology

KEY = jax.random.key(7)


@pytest.mark.slow
def test_def_kt_is_the_paper_pseudocode_in_numpy():
    problem, population = small_problem("complete"), make_learners(local_steps=2)
    algorithm = ddjax.def_kt(population)
    run = jit(algorithm.round)
    state = algorithm.init(jax.random.key(3), problem)
    models = joined(state.devices[0].params)
    x, y = np.asarray(problem.x, float), np.asarray(problem.y)
    pairs = 0
    for t in range(12):
        key = jax.random.fold_in(KEY, t)
        state, info = run(key, state, problem)
        private = Drawn(key, problem, local_steps=2).private
        for receiver, sender in zip(*np.nonzero(info.messages.peer["parameters"]), strict=True):
            pairs += 1
            for rows in private[sender]:  # local update
                models[sender] = step_on(problem)(models[sender], rows)
            theirs, own = models[sender], models[receiver]
            for rows in private[receiver]:  # mutual knowledge transfer
                p, q = (softmax(logits(model, x[rows])) for model in (theirs, own))
                label = np.eye(CLASSES)[y[rows]]
                # The derivatives of −log p(y) and of KL(q ‖ p) by the logits of p are p − y and p − q.
                theirs, own = follow(theirs, x[rows], 2 * p - label - q), follow(own, x[rows], 2 * q - label - p)
            models[receiver] = theirs
        assert info.steps.sum() == 4 * info.messages.peer["parameters"].sum()
    assert pairs > 12
    close(joined(state.devices[0].params), models, 2e-4)


@pytest.mark.parametrize(("spec", "product"), [("barabasi_albert:2", "gather"), ("star", "dense")])
def test_pairs_lie_on_links_and_no_device_is_in_two(spec, product):
    network = one_round(build_topology(spec, 16, product=product).network)
    dense, draw, seen = np.asarray(network.sent.dense()), jax.jit(lambda key: draw_pairs(key, network)), set()
    for number in range(60):
        targets = np.asarray(draw(jax.random.fold_in(KEY, number)))
        senders = np.flatnonzero(targets < 16)
        assert all(dense[targets[n], n] > 0 for n in senders)
        both = [*senders, *targets[senders]]
        assert len(set(both)) == len(both)
        assert len(senders) > 0
        seen |= {(n, targets[n]) for n in senders}
    links = (dense > 0).sum() - 16
    assert len(seen) > 0.5 * links


def test_a_matching_pairs_all_devices():
    network = build_topology("random_matching", 16).network
    draw = jax.jit(lambda key: draw_pairs(key, network.at_round(key, 0)))
    for number in range(5):
        assert (np.asarray(draw(jax.random.fold_in(KEY, number))) < 16).sum() == 8


def test_def_kt_counts_its_bytes_and_refuses_what_it_cannot_do():
    problem, population = small_problem(), make_learners()
    assert ddjax.def_kt(population).message_bytes(problem).peer == {"parameters": 4 * (5 * CLASSES + CLASSES)}
    with pytest.raises(InputError, match="the same architecture"):
        ddjax.def_kt(make_learners(("linear", "mlp")))
    with pytest.raises(InputError, match="def_kt has its own loss"):
        ddjax.def_kt(make_learners(logit_adjustment=1.0)).check(problem)
