"""Adaptive mixing weights against a loop over devices in NumPy."""

import jax
import numpy as np
from testlib.small import CLASSES, DEVICES, jit, make_learners, one_round, rounds, small_problem

import ddjax


def test_adaptive_weights_are_the_rule_in_numpy(problem):
    forgetting = 0.2
    mixer, w = ddjax.adaptive(forgetting), np.asarray(problem.network.dense(), float)
    x = jax.random.normal(jax.random.key(0), (DEVICES, 4, CLASSES))
    state, mix, last, spread = mixer.init(x, 2), jit(mixer.mix), None, np.ones((DEVICES, DEVICES))
    for t in range(6):
        x = x + jax.random.normal(jax.random.key(10 + t), x.shape)
        values = np.asarray(x, float)
        expected = np.zeros_like(values)
        for n in range(DEVICES):
            neighbours = [m for m in range(DEVICES) if m != n and w[n, m]]
            for m in neighbours:
                if last is not None:
                    spread[n, m] *= 1 - forgetting
                    spread[n, m] += forgetting * ((values[m] - last[n]) ** 2).mean()
            total = sum(1 / spread[n, m] for m in neighbours)
            heard = sum(values[m] / spread[n, m] for m in neighbours) / total
            expected[n] = w[n, n] * values[n] + (1 - w[n, n]) * heard
        x, state, _ = mix(None, x, state, one_round(problem.network))
        np.testing.assert_allclose(x, expected, atol=1e-5)
        last = expected


def test_adaptive_weights_turn_away_from_a_device_that_talks_nonsense():
    problem = small_problem("complete")
    algorithm = ddjax.distillation(make_learners(), ddjax.adaptive(), reference_batch_size=20, consensus="neighbors")
    random_labels = jax.random.randint(jax.random.key(0), problem.y.shape, 0, CLASSES)
    liar = problem.private_indices[2, : problem.private_counts[2]]
    state, _ = rounds(algorithm, problem._replace(y=problem.y.at[liar].set(random_labels[liar])), 150)
    spread = np.asarray(state.mixer.rest)
    others = [n for n in range(DEVICES) if n != 2]
    for n in others:
        assert spread[n, 2] > np.median([spread[n, m] for m in others if m != n])
