"""Student distillation and its rivals that average each architecture, beside loops in NumPy and limit cases."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from testlib.loops import Drawn, joined, step_on, with_bias
from testlib.small import CLASSES, DEVICES, DIMENSIONS, close, compressor, make_learners, rounds, small_problem

import ddjax
from ddjax.experiments import build
from ddjax.extensions.algorithms.per_architecture import average_per_architecture
from ddjax.learning import round_keys
from ddjax.learning.gauss_newton import Linearization, fit_outputs
from ddjax.learning.reference_phase import draw_reference

PROBLEM = small_problem()


def students(population, mixer=None, **options):
    return ddjax.student_distillation(population, mixer or ddjax.tree(), **{"reference_batch_size": 3} | options)


def all_parameters(state):
    return np.concatenate([ddjax.stacked.flatten_stacked(stacked.params) for stacked in state.devices])


def one_group_per_device(population):
    return ddjax.Population([population.groups[0]._replace(size=1)] * DEVICES, population.batch_size)


@pytest.mark.accelerator
def test_rounds_are_those_of_a_loop_with_exact_least_squares():
    """Three views leave a residual, and two groups start far apart, so that the first targets are clipped."""
    algorithm = students(make_learners(("linear", "linear"), local_steps=2), views="plain", damping=0.0)
    state = algorithm.init(jax.random.key(3), PROBLEM)
    state = state._replace(devices=(state.devices[0], optax.tree.scale(-20, state.devices[1])))
    models = np.concatenate([joined(stacked.params) for stacked in state.devices])
    residuals, step, sizes = 0 * models, step_on(PROBLEM), []
    for t in range(6):
        key = jax.random.fold_in(jax.random.key(7), t)
        x = with_bias(np.asarray(draw_reference(round_keys(key).reference, PROBLEM, 3), float))
        for n, (first, second) in enumerate(Drawn(key, PROBLEM, 2).private):
            residuals[n] = 0.9 * residuals[n] + step(step(models[n], first), second) - models[n]
        mean = (residuals + 0.2 * models).mean(0) @ x.T
        for n in range(DEVICES):
            target = mean - 0.2 * models[n] @ x.T
            target -= target.mean(0)
            sizes.append(np.square(target).mean() ** 0.5)
            change = np.linalg.lstsq(x, target.T / max(sizes[-1], 1))[0].T
            models[n], residuals[n] = models[n] + change, residuals[n] - change
    state, _ = rounds(algorithm, PROBLEM, 6, state)
    assert min(sizes) < 1 < max(sizes)
    np.testing.assert_allclose(np.concatenate([joined(stacked.params) for stacked in state.devices]), models, atol=2e-4)


@pytest.mark.second_tier("extensions")
def test_the_fit_is_ridge_regression_and_a_step_that_overshoots_is_shortened():
    scales, target = jnp.array([3.0, 1.0, 0.1]), jnp.array([1.0, -2.0, 0.5])
    linear = Linearization(0 * target, *[lambda v: scales * v] * 3)
    ridge = scales * target / (scales**2 + 0.1 * np.square(scales).mean())
    for model, length in ((linear, 1), (linear._replace(change=lambda v: 4 * scales * v), 0.25)):
        np.testing.assert_allclose(fit_outputs(model, target, jax.random.key(0), 20, 0.1), length * ridge, 1e-4)


@pytest.mark.second_tier("training")
@pytest.mark.parametrize(("outputs", "parameters", "rank"), [(30, 3, 3), (3, 30, 3), (30, 20, 5)])
def test_the_fit_survives_more_iterations_than_the_rank_and_a_target_of_zero(outputs, parameters, rank):
    rng = np.random.default_rng(0)
    jacobian = rng.normal(size=(outputs, rank)) @ rng.normal(size=(rank, parameters))

    @jax.jit
    def fit(target):
        model = Linearization(0 * target, lambda v: jacobian @ v, lambda r: r @ jacobian, lambda v: jacobian @ v)
        return fit_outputs(model, target, jax.random.key(0), 20, 0.0)

    for target in (*rng.normal(size=(5, outputs)), jacobian[:, 0], np.zeros(outputs)):
        np.testing.assert_allclose(fit(target), np.linalg.pinv(jacobian, 1e-9) @ target, atol=1e-5)
    assert np.isfinite(jax.grad(lambda target: fit(target).sum())(jnp.zeros(outputs))).all()


@pytest.mark.second_tier("extensions")
def test_the_fit_does_not_amplify_rounding_errors():
    """With these singular values, 20 iterations of plain conjugate gradients change by several percent."""
    scales, target = jnp.geomspace(1, 1e-3, 50), jax.random.normal(jax.random.key(0), (50,))
    fit = jax.jit(lambda s: fit_outputs(Linearization(0 * s, *[lambda v: s * v] * 3), target, jax.random.key(1), 20, 0))
    first, *others = (fit(scales * (1 + 2e-7 * number)) for number in range(5))
    assert np.linalg.norm(np.array(others) - first, axis=1).max() < 1e-4 * np.linalg.norm(first)


@pytest.mark.second_tier("extensions")
@pytest.mark.slow
def test_one_student_per_group_equals_simulating_all_and_rounding_errors_stay_small():
    population, mixer = make_learners(("mlp_8",)), ddjax.server(compressor("identity"))
    separate = students(one_group_per_device(population), mixer)
    _, once = rounds(students(population, mixer), PROBLEM, 30)
    _, all_of_them = rounds(separate, PROBLEM, 30)
    np.testing.assert_allclose(all_parameters(once[-1]), all_parameters(all_of_them[-1]), atol=1e-3)
    assert not np.ptp(all_parameters(all_of_them[-1]), axis=0).any()
    start = all_of_them[0]
    noise = optax.tree.random_like(jax.random.key(0), start.devices)
    state, _ = rounds(separate, PROBLEM, 30, start._replace(devices=optax.tree.add_scale(start.devices, 1e-6, noise)))
    assert 0 < np.ptp(all_parameters(state), axis=0).max() < 1e-3


@pytest.mark.second_tier("training")
@pytest.mark.parametrize("batch", [20, 5])
def test_running_statistics_come_from_the_whole_reference_set_whatever_their_momentum(batch):
    def model(rngs):
        return nnx.Sequential(
            nnx.BatchNorm(DIMENSIONS, momentum=0.99, rngs=rngs), nnx.Linear(DIMENSIONS, CLASSES, rngs=rngs)
        )

    population = ddjax.Population([ddjax.Group(ddjax.supervised_learner(model, optax.adam(0.01)), DEVICES)], 4)
    reference = 3 * np.asarray(PROBLEM.reference) + 5
    state, _ = rounds(students(population, reference_batch_size=batch), PROBLEM._replace(reference=reference), 14)
    statistics = ddjax.models.by_name(state.devices[0].params)
    np.testing.assert_allclose(statistics["layers.0.mean"][-1], reference.mean(0), 1e-3)
    if batch == len(reference):  # otherwise, it is the mean variance within random minibatches
        np.testing.assert_allclose(statistics["layers.0.var"][-1], reference.var(0), 1e-3)


@pytest.mark.second_tier("extensions")
@pytest.mark.slow
def test_linear_regression_with_enough_views_follows_the_all_reduce_of_parameters():
    settings = {"dataset": "synthetic_regression", "models": "linear", "devices": 4, "rounds": 200, "eval_every": 200}
    ours, theirs = (build(**settings, algorithm=name).run()[-1].score for name in ("student_distillation", "tree_dsgd"))
    np.testing.assert_allclose(ours, theirs, 0.02)


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        ({"mixing": "gossip"}, "the same exact mean"),
        ({"mixing": "tree", "churn": "3:1"}, "a tree breaks"),
        ({"mixing": "tree", "message_loss": 0.1}, "a tree breaks"),
        ({"link_rates": "1:1"}, "a tree breaks"),
        ({"training_rates": "1:1"}, "every sending device to train"),
    ],
)
def test_anything_but_the_exact_mean_is_refused(change, cause):
    with pytest.raises(ddjax.InputError, match=cause):
        build(algorithm="student_distillation", devices=4, models="linear", **change)


def test_averaging_each_architecture_with_one_bit_follows_a_loop():
    def send(change, residual):
        sent = np.abs(total := change + residual).mean() * np.where(total < 0, -1, 1)
        residual[:] = total - sent
        return sent

    algorithm = average_per_architecture(make_learners(("linear", "linear")), compressor("sign"))
    state, states = rounds(algorithm, PROBLEM, 4)
    for group, members in enumerate(([0, 1, 2], [3, 4, 5])):
        model, step = joined(states[0].devices[group].params)[0], step_on(PROBLEM)
        residuals, weights = np.zeros((DEVICES + 1, *model.shape)), np.asarray(PROBLEM.private_counts)[members]
        for t in range(4):
            batches = Drawn(jax.random.fold_in(jax.random.key(7), t), PROBLEM, 1).private
            uploads = [send(step(model, batches[n][0]) - model, residuals[n]) for n in members]
            model = model + send(np.average(uploads, 0, weights), residuals[-1])
        np.testing.assert_allclose(joined(state.devices[group].params), [model] * 3, atol=1e-5)
    assert [*algorithm.message_bytes(PROBLEM).up.values()] == [4 + 3] * 2  # a scale, and 18 bits


@pytest.mark.second_tier("extensions")
def test_all_messages_of_a_round_hold_the_same_random_parameters():
    state, (start, _) = rounds(average_per_architecture(make_learners(), compressor("random_k:5")), PROBLEM, 1)
    dense, _ = rounds(average_per_architecture(make_learners()), PROBLEM, 1)
    changed = all_parameters(state) != all_parameters(start)
    assert changed.sum(1).tolist() == [5] * DEVICES
    close(all_parameters(state)[changed], all_parameters(dense)[changed])


@pytest.mark.second_tier("training")
@pytest.mark.parametrize("spec", ["sign", "top_classes:3"])
def test_equal_students_are_the_average_model_and_a_biased_compressor_gets_a_warning(spec):
    with pytest.warns(UserWarning, match=f"{spec.partition(':')[0]} shrinks messages"):
        run = ddjax.train(algorithm="student_distillation", devices=4, models="linear", rounds=2, compressor=spec)
    np.testing.assert_equal(run.models.weights("average"), run.models.weights(3))
