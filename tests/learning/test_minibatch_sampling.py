"""Shuffles of a device's examples, and the steps that it takes."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from testlib.hardware import use_hardware
from testlib.small import CLASSES, DEVICES, close, make_learners, small_problem

import ddjax
from ddjax.learning.draws import argsort_uniform, take_steps


@pytest.mark.second_tier("training")
@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("size", [1, 60, 600])
def test_positions_of_ascending_draws_are_those_of_a_stable_sort(size, dtype):
    """Also if their bits do not fit in one integer, and if draws are equal, as those of padding."""
    with jax.enable_x64(dtype == "float64"):
        draws = np.array(jax.random.uniform(jax.random.key(size), (5, size), dtype))
        draws[2:, size // 2 :] = 1 - np.finfo(dtype).eps
        draws[4] = draws[4, 0]
        np.testing.assert_array_equal(jax.jit(argsort_uniform)(draws), np.argsort(draws, axis=1, kind="stable"))


@pytest.mark.parametrize("platform", ["cpu", "gpu"])
def test_a_device_takes_its_own_number_of_steps(monkeypatch, platform):
    """Devices with 0, 2 and 5 steps, of which each doubles a number and adds its own."""
    use_hardware(monkeypatch, platform)
    counts = [0, 2, 5]

    def device(start, count):
        return take_steps(lambda carry, number: (2 * carry + number, (carry, number)), start, count, 5)

    carry, sums = jax.vmap(device)(jnp.array([7, 7, 7]), jnp.array(counts))
    for n, count in enumerate(counts):
        value, before = 7, []
        for number in range(count):
            before.append(value)
            value = 2 * value + number
        assert (carry[n], sums[0][n], sums[1][n]) == (value, sum(before), sum(range(count)))


@pytest.mark.second_tier("training")
def test_a_small_device_reports_the_soft_decisions_before_its_last_step():
    """It has one minibatch with all its examples, so passes are steps; other devices take at least three per pass."""
    problem = small_problem()
    counts = np.asarray(problem.private_counts)
    smallest, batch = counts.argmin(), int(counts.min())
    assert counts.max() > 2 * batch
    targets = jnp.full((DEVICES, len(problem.reference), CLASSES), 1 / CLASSES)

    @jax.jit
    def decisions(problem):
        results = []
        for epochs in (2, 3):
            population = ddjax.Population(make_learners().groups, batch, local_epochs=epochs)
            start = population.init(jax.random.key(3)), problem, problem.reference, targets
            devices, phase = population.train(jax.random.key(7), jnp.int32(0), *start)
            results.append((population.predict(devices, problem.reference)[smallest], phase.soft_decisions[smallest]))
        return results

    (after_two, _), (_, before_third) = decisions(problem)
    close(before_third, after_two)
