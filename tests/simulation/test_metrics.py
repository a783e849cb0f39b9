"""The evaluation of devices, against NumPy."""

from functools import partial

import jax
import numpy as np
import pytest
from testlib.hardware import use_hardware
from testlib.small import CLASSES, DIMENSIONS, make_learners, small_problem

from ddjax.backend.footprint import matmul_flops
from ddjax.backend.purposes import tracing_for
from ddjax.backend.sharding import make_device_mesh
from ddjax.experiments import build
from ddjax.learning.prediction import GroupModels, find_models, predict_groups
from ddjax.simulation import blocks
from ddjax.simulation.metrics import evaluate_devices, score_local_test_sets


@pytest.mark.second_tier("training")
@pytest.mark.parametrize("rounds", [0, 3], ids=["equal models", "different models"])
def test_one_pass_over_blocks_gives_the_metrics_of_numpy(rounds, monkeypatch):
    use_hardware(monkeypatch, evaluated_decisions=64 * 32)  # neither set is a multiple of the block
    run = build(algorithm="dsgd", models="linear", devices=67, reference_size=512, eval_examples=70)
    simulation, problem, key = run.simulation, run.problem, jax.random.key(0)
    state, _ = simulation.advance(key, simulation.init(key), simulation.zeros(), rounds)
    test, shared = (np.asarray(run.algorithm.predict(state, x[:])) for x in (problem.x_test, problem.reference))
    measures, y = simulation.measure(state), np.asarray(problem.y_test)
    correct = test.argmax(-1) == y
    np.testing.assert_allclose(measures.score, correct.mean(1), 1e-6)
    np.testing.assert_allclose(measures.balanced_score, np.mean([correct[:, y == c].mean(1) for c in set(y)], 0), 1e-5)
    np.testing.assert_allclose(measures.ensemble_score, (test.mean(0).argmax(-1) == y).mean(), 1e-6)
    np.testing.assert_allclose(measures.disagreement, shared[:, ::4].var(0).sum(-1).mean(), 1e-4, 1e-10)
    if not rounds:
        return
    (devices,) = state.devices  # with equal biases, the models still differ
    params = jax.tree.map(lambda leaf: leaf if leaf.ndim > 2 else 0 * leaf, devices.params)
    state = state._replace(devices=(devices._replace(params=params),))
    correct = np.asarray(run.algorithm.predict(state, problem.x_test[:])).argmax(-1) == y
    np.testing.assert_allclose(simulation.measure(state).score, correct.mean(1), 1e-6)


def draw_devices(population):
    rng = np.random.default_rng(0)
    return jax.tree.map(lambda leaf: rng.normal(0, 0.3, leaf.shape).astype(leaf.dtype), population.shapes)


@pytest.mark.second_tier("training")
@pytest.mark.parametrize("kind", ["own models", "a shared model", "only predict"])
def test_blocks_of_devices_give_the_metrics_of_numpy(kind, monkeypatch):
    """Each group has 7 devices, which blocks of 2 or 3 do not divide; a whole block is Byzantine and not finite."""
    monkeypatch.setattr(blocks, "_MANY", 4)
    population = make_learners(("mlp", "linear"), size=14, chunk=2)
    devices = draw_devices(population)
    jax.tree.leaves(devices[0].params)[0][:2] = np.nan
    scored = np.arange(14) > 2
    problem = jax.tree.map(jax.numpy.asarray, small_problem(devices=14, partition="iid"))
    x, y = np.asarray(problem.x_test), np.asarray(problem.y_test)
    holders = np.random.default_rng(1).permutation(np.r_[:14, [6] * 30, [9] * 16])
    problem = problem._replace(private_test=(x, y, holders), extra_test=(x[:25], y[:25]))

    def predict(devices, x):
        if kind == "own models":
            return population.predict(devices, x)
        if kind == "only predict":
            return population.predict(devices, x)[..., ::-1]
        first, second = population.groups
        shared = jax.tree.map(lambda leaf: leaf[0], devices[1])
        return predict_groups([GroupModels(first, devices[0]), GroupModels(second, shared, is_shared=True)], x)

    def evaluate(devices, problem):
        choose = blocks._choose_device_block
        with monkeypatch.context() as patch:
            patch.setattr(blocks, "_choose_device_block", lambda models, x: min(3, choose(models, x)))
            few = blocks.divide_devices(partial(predict, devices), 14, x)
        outputs = few.map(lambda predict: predict(problem.x_test))
        return evaluate_devices(partial(predict, devices), problem, scored=scored), outputs

    assert (find_models(partial(predict, devices)) is None) == (kind == "only predict")
    test, shared = np.split(np.asarray(jax.jit(predict)(devices, np.r_[x, problem.reference])), [len(x)], 1)
    with jax.set_mesh(make_device_mesh()):
        measures, outputs = jax.device_get(jax.jit(evaluate)(devices, problem))
    correct = test.argmax(-1) == y
    np.testing.assert_allclose(outputs, test, atol=1e-5)
    np.testing.assert_array_equal(measures.finite, np.arange(14) > 1)
    np.testing.assert_allclose(measures.score, np.where(scored, correct.mean(1), np.nan), 1e-6)
    np.testing.assert_allclose(measures.extra_score[3:], correct[3:, :25].mean(1), 1e-6)
    np.testing.assert_allclose(
        measures.private_score[3:], [correct[n, holders == n].mean() for n in range(3, 14)], 1e-6
    )
    np.testing.assert_allclose(measures.ensemble_score, (test[3:].mean(0).argmax(-1) == y).mean(), 1e-6)
    np.testing.assert_allclose(measures.disagreement, shared[3:].var(0).sum(-1).mean(), 1e-5)


def test_the_work_on_local_test_sets_is_proportional_to_the_devices():
    def count_flops(size):
        population = make_learners(size=size)
        holders = np.arange(size).repeat(4)
        examples = np.zeros((len(holders), DIMENSIONS), np.float32), holders % CLASSES, holders

        def score(devices, examples):
            return score_local_test_sets(partial(population.predict, devices), size, *examples)

        with tracing_for("differentiation"):  # all loops then have fixed lengths
            return sum(matmul_flops(jax.make_jaxpr(score)(population.shapes, examples)))

    assert count_flops(6400) == 10 * count_flops(640) > 0


def test_a_shared_model_is_scored_on_the_local_test_set_of_each_device():
    metrics = {"labels": lambda logits, y: y.sum()}
    run = build(algorithm="fedavg", models="linear", devices=3, private_test=0.2, metrics=metrics)
    measures = run.simulation.measure(run.simulation.init(jax.random.key(0)))
    _, y, holders = map(np.asarray, run.problem.private_test)
    np.testing.assert_array_equal(measures.own_scores["labels_private"], np.bincount(holders, y))
