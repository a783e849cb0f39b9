"""CHOCO-SGD against a loop over devices in NumPy.

The loop follows the pseudocode of the paper; the authors' code did not run beside it.
"""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from testlib.loops import Drawn, joined, step_on
from testlib.small import (
    DEVICES,
    REFERENCE_BATCH,
    close,
    compressor,
    jit,
    make_learners,
    matrix_of,
    one_round,
    rounds,
    small_problem,
)

import ddjax

KEY = jax.random.key(7)  # of `rounds`


@pytest.mark.accelerator
def test_choco_is_the_algorithm_box_in_numpy():
    problem, step_size, k = small_problem(), 0.3, 4
    algorithm = ddjax.dsgd(make_learners(), ddjax.choco(compressor(f"top_k:{k}"), step_size))
    state, states = rounds(algorithm, problem, 20)
    w, step, own = matrix_of(problem.network), step_on(problem), joined(states[0].devices[0].params)
    public = np.zeros_like(own)
    for t in range(20):
        drawn = Drawn(jax.random.fold_in(KEY, t), problem)
        half = [step(own[n], drawn.private[n][0]) for n in range(DEVICES)]
        for n in range(DEVICES):
            difference = half[n] - public[n]
            kept = np.argsort(-np.abs(difference), axis=None)[:k]
            public[n].flat[kept] += difference.flat[kept]
        own = [
            half[n] + step_size * sum(w[n, m] * (public[m] - public[n]) for m in range(DEVICES)) for n in range(DEVICES)
        ]
    close(joined(state.devices[0].params), np.array(own), 1e-4)


@pytest.mark.second_tier("training")
@pytest.mark.slow
def test_choco_without_compression_is_the_plain_average(problem):
    population = make_learners()
    exact, plain = (
        rounds(
            ddjax.distillation(population, mixer, reference_batch_size=REFERENCE_BATCH, consensus="tracking"),
            problem,
            20,
        )[0]
        for mixer in (ddjax.choco(compressor("identity"), 1.0), ddjax.weighted_average())
    )
    close(exact.devices, plain.devices)
    close(exact.estimate, plain.estimate)


@pytest.mark.parametrize("spec", ["top_k:3", "random_k:3", "qsgd:2", "sign"])
def test_choco_gossip_reaches_the_average(spec):
    """Any contraction with a small enough γ converges linearly and keeps the mean."""
    x = {
        "a": jax.random.normal(jax.random.key(0), (DEVICES, 4, 3)),
        "b": jax.random.normal(jax.random.key(1), (DEVICES,)),
    }
    mixer, network = ddjax.choco(compressor(spec), 0.1), one_round(small_problem().network)
    state, mean = mixer.init(x, 1), jax.tree.map(lambda leaf: leaf.mean(0), x)
    step = jit(mixer.mix)
    for t in range(600):
        x, state, sent = step(jax.random.key(t), x, state, network)
    close(jax.tree.map(lambda leaf: leaf.mean(0), x), mean, 1e-4)
    assert max(float(jnp.ptp(leaf, axis=0).max()) for leaf in x.values()) < 0.05
    assert sent.peer["difference"].sum() == 2 * DEVICES
