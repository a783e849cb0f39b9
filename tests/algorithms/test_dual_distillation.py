"""Dual distillation beside a loop with explicit Jacobians, and its fixed points beside centralized solutions."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.flatten_util import ravel_pytree
from scipy.special import softmax
from sklearn.linear_model import LogisticRegression, Ridge
from testlib.small import DEVICES, close, compressor, jit, make_learners, matrix_of, rounds, small_problem

import ddjax
from ddjax.data.synthetic import synthetic_regression
from ddjax.errors import InputError
from ddjax.experiments import Settings, build
from ddjax.learning import REGRESSION, round_keys
from ddjax.learning.projection import LinearMaps, draw_mixtures, is_linear_in_parameters
from ddjax.theory import least_squares
from ddjax.theory.convergence import linear_coefficients

BATCH = 8


def dual(population, mixer=None, **options):
    return ddjax.dual_distillation(population, mixer or ddjax.weighted_average(), reference_batch_size=BATCH, **options)


def last_state(algorithm, problem, count):
    def step(number, state):
        return algorithm.round(jax.random.fold_in(jax.random.key(1), number), state, problem)[0]

    return jax.jit(lambda: jax.lax.fori_loop(0, count, step, algorithm.init(jax.random.key(0), problem)))()


def rows(stacked_groups):
    """One flat vector for each device."""
    return [row for group in stacked_groups for row in np.asarray(jax.vmap(lambda p: ravel_pytree(p)[0])(group), float)]


@pytest.mark.parametrize(
    ("names", "divergence"),
    [
        (("linear",), "squared_euclidean"),
        (("linear",), "kl"),
        pytest.param(("linear", "mlp_4"), "squared_euclidean", marks=pytest.mark.slow),
    ],
)
@pytest.mark.accelerator
def test_a_round_is_the_documented_projection(names, divergence):
    problem, population = small_problem(), make_learners(names)
    schedule = optax.linear_schedule(1.0, 0.5, 5)
    algorithm = dual(population, learning_rate=schedule, divergence=divergence, temperature=2.0)
    after, (*_, before, _) = rounds(algorithm, problem, 3)
    keys = round_keys(jax.random.fold_in(jax.random.key(7), 2))
    x = np.asarray(draw_mixtures(keys.reference, problem, BATCH), float)
    gram = (x - x.mean(0)) @ (x - x.mean(0)).T
    whitening = np.linalg.inv(1 + gram / gram.diagonal().mean() + 0.3 * np.eye(BATCH))
    trained, _ = jit(population.train)(keys.train, before.round, before.devices, problem)
    kl = divergence == "kl"
    assert not kl or after.duals == (None,)
    duals, new_duals = ([0] * DEVICES if kl else rows(state.duals) for state in (before, after))
    thetas = [theta - mu for theta, mu in zip(rows(d.params for d in trained), duals, strict=True)]
    logits, jacobians, initial = [], [], []
    for (group, members), stacked, curvature in zip(population.members(), trained, before.curvature, strict=True):
        unflatten = ravel_pytree(jax.tree.map(lambda leaf: leaf[0], stacked.params))[1]

        def centered(theta, group=group, unflatten=unflatten):
            f = group.learner.outputs(unflatten(theta), jnp.asarray(x))
            return f - f.mean(-1, keepdims=True)

        stack = jnp.asarray(np.stack(thetas[members]))
        logits += list(jax.jit(jax.vmap(centered))(stack))
        jacobians += list(jax.jit(jax.vmap(jax.jacobian(centered)))(stack))
        initial += [float(curvature)] * group.size
    disagreement = np.array(logits) - np.tensordot(matrix_of(problem.network), np.array(logits), 1)
    for n, (theta, mu) in enumerate(zip(rows(d.params for d in after.devices), new_duals, strict=True)):
        d, jacobian, relaxation = disagreement[n], jacobians[n], 0.5
        if kl:
            p = (softmax(logits[n] / 2, -1) + softmax((logits[n] - d) / 2, -1)) / 2
            root = np.sqrt(p * p.shape[1])[:, :, None] * (np.eye(p.shape[1]) - p[:, None, :])  # of the Fisher matrix
            d, jacobian, relaxation = np.einsum("bkl,bl->bk", root, d), root @ jacobian, 0.5 * 0.8
        g = np.einsum("bkp,bk->p", jacobian, whitening @ d)
        step = relaxation * g / max(g @ g / np.sum(d * (whitening @ d)), initial[n] / (1 if kl else 10))
        close(theta, thetas[n] - step, 1e-4)
        exact = duals[n] + 0.25 * BATCH / (BATCH + 5) * g / (2 * initial[n])
        if not kl:
            close(mu, 0.7 / 0.8 * (exact if len(names) == 1 else 0.97 * (duals[n] + 0.03 * step)), 1e-5)


def test_linear_devices_reach_pooled_least_squares_where_tracking_keeps_its_bias(float64):
    dataset = synthetic_regression(0, DEVICES, 120, 20, dimensions=4, heterogeneity=1.0)
    ring = ddjax.build_topology("ring", DEVICES).network
    problem = ddjax.make_problem(dataset, ring, partition="natural", reference_size=20)
    learner = ddjax.supervised_learner(
        ddjax.build_model("linear", (4,), 1), optax.sgd(0.03), task=REGRESSION, distillation_weight=1.0
    )
    population = ddjax.Population([ddjax.Group(learner, DEVICES)], batch_size=0)
    x, y, weights = pooled_examples(problem)
    pooled = np.linalg.lstsq(x * weights[:, None] ** 0.5, y * weights[:, None] ** 0.5)[0]
    reached = linear_coefficients(last_state(dual(population), problem, 8000).devices)
    close(reached, np.broadcast_to(pooled, reached.shape), 1e-9)
    tracking = ddjax.distillation(population, ddjax.weighted_average(), reference_batch_size=20, consensus="tracking")
    biased = linear_coefficients(last_state(tracking, problem, 10_000).devices)
    close(biased, least_squares.co_regularized(least_squares.normal_equations(problem, 1), 1.0), 1e-8)
    assert np.abs(biased - pooled).max() > 0.1


def pooled_examples(problem):
    """Inputs with a column of ones, targets, and weights with which every device counts equally."""
    counts = np.asarray(problem.private_counts)
    held = np.concatenate([np.asarray(row)[:count] for row, count in zip(problem.private_indices, counts, strict=True)])
    x = np.asarray(problem.x)[held]
    return np.c_[x, np.ones(len(x))], np.asarray(problem.y)[held], np.repeat(1 / counts / DEVICES, counts)


def test_linear_devices_reach_the_logistic_regression_of_scikit_learn(float64):
    problem = small_problem(partition="class_shares")
    population = make_learners(batch_size=0, optimizer=optax.chain(optax.add_decayed_weights(0.05), optax.sgd(0.2)))
    reached = linear_coefficients(last_state(dual(population), problem, 4000).devices)
    x, y, weights = pooled_examples(problem)
    expected = LogisticRegression(alpha=0.05, fit_intercept=False, tol=1e-12, solver="newton-cg").fit(x, y, weights)
    close(reached, np.broadcast_to(expected.coef_.T, reached.shape), 1e-7)


@pytest.mark.second_tier("extensions")
@pytest.mark.parametrize("size", [4, 40], ids=["fewer reference examples than inputs", "many more"])
def test_one_bit_per_logit_reaches_the_same_logistic_regression(size, float64):
    problem = small_problem(partition="class_shares")
    problem = problem._replace(reference=problem.x[:size])
    population = make_learners(batch_size=0, optimizer=optax.chain(optax.add_decayed_weights(0.05), optax.sgd(0.2)))
    algorithm = ddjax.dual_distillation(population, ddjax.choco(compressor("sign"), 1.0), reference_batch_size=size)
    algorithm.check(problem)
    reached = linear_coefficients(last_state(algorithm, problem, 60_000 // min(size, 15)).devices)
    x, y, weights = pooled_examples(problem)
    expected = LogisticRegression(alpha=0.05, fit_intercept=False, tol=1e-12, solver="newton-cg").fit(x, y, weights)
    close(reached, np.broadcast_to(expected.coef_.T, reached.shape), 1e-7)
    assert algorithm.message_bytes(problem).peer == {"difference": 8 + np.ceil(size * 3 / 8)}  # a scale, and the signs


def test_a_linear_map_changes_by_a_ridge_regression():
    rng = np.random.default_rng(0)
    x, new, change = 2 + rng.normal(size=(6, 5)), rng.normal(size=(4, 5)), rng.normal(size=(6, 3))

    def features(rows):
        return np.c_[(rows - x.mean(0)) / x.var(0).sum() ** 0.5, np.ones(len(rows))]

    expected = Ridge(0.3, fit_intercept=False).fit(features(x), change).predict(features(new))
    maps = jax.jit(LinearMaps.fit_change)(LinearMaps(np.zeros((1, 3, 5)), np.ones((1, 1, 3))), x, change[None])
    close(maps.predict(new)[0], 1 + expected, 1e-4)


def test_only_linear_models_send_differences():
    with pytest.raises(InputError, match="needs linear models"):
        dual(make_learners(("linear", "mlp_4")), ddjax.choco(compressor("sign"), 1.0)).check(small_problem())


SMALL = {"algorithm": "dual_distillation", "dataset": "synthetic_classification", "devices": 8, "rounds": 40}


@pytest.mark.second_tier("extensions")
@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"participation": 0.5, "learning_rate_schedule": "inverse_time"},
        {"compressor": "uint8", "message_loss": 0.3},
        {"topology": "random_matching", "optimizer": "adam", "learning_rate": 0.01},
        {"mixing": "tree"},
    ],
)
def test_the_duals_of_linear_devices_add_up_to_zero(options):
    *_, (snapshot, _) = build(Settings(**SMALL, models="linear", **options)).iterate()
    duals = np.array(rows(snapshot.state.duals))
    assert np.abs(duals.sum(0)).max() < 1e-4 * np.abs(duals).max()


@pytest.mark.second_tier("training")
def test_an_attack_reaches_devices_that_send_differences():
    honest, attacked = (
        ddjax.train(**SMALL, models="linear", mixing="choco", verbose=False, **attack).summary["accuracy_mean"]
        for attack in ({}, {"byzantine": "flip:0.25"})
    )
    assert attacked < honest


@pytest.mark.second_tier("extensions")
def test_duals_stay_zero_on_a_directed_graph_and_devices_still_agree():
    problem, population = small_problem("directed_ring"), make_learners(optimizer=optax.sgd(0.002))
    state = last_state(dual(population), problem, 1000)
    coefficients = linear_coefficients(state.devices)
    assert not np.any(rows(state.duals))
    assert np.abs(coefficients - coefficients.mean(0)).max() < 0.05 * np.abs(coefficients).max()


@pytest.mark.second_tier("training")
def test_a_chunked_round_does_not_copy_the_parameters_of_all_devices(optimized):
    """A copy in the loop over chunks makes the time of a round quadratic in the number of devices."""
    experiment = build(Settings(**SMALL | {"devices": 24}, models="linear", device_chunk=4))
    algorithm, problem = experiment.algorithm, experiment.problem
    state = jax.eval_shape(algorithm.init, jax.random.key(0), problem)
    program = jax.jit(algorithm.round, donate_argnums=1).lower(jax.random.key(0), state, problem).compile().as_text()
    stacked = r"f32\[24,(10,60|60,10)\]\S* "
    assert re.search(stacked + "dynamic-update-slice", program)
    assert not re.search(stacked + "copy", program)


def test_only_models_without_hidden_layers_are_linear_in_their_parameters():
    x = jax.ShapeDtypeStruct((2, 5), jnp.float32)
    learners = [group.learner for group in make_learners(("linear", "mlp_4")).groups]
    assert [is_linear_in_parameters(learner, x) for learner in learners] == [True, False]


@pytest.mark.second_tier("extensions")
def test_mixtures_have_the_mean_and_the_covariance_of_the_reference_set():
    inputs = 3 + np.random.default_rng(0).exponential(size=(4000, 2)) @ np.array([[1, 0.5], [0, 1]])
    mixtures = draw_mixtures(jax.random.key(0), small_problem()._replace(reference=jnp.asarray(inputs)), 4000)
    close(mixtures.mean(0), inputs.mean(0), 0.01)
    close(np.cov(mixtures.T), np.cov(inputs.T), 0.06)
    assert np.isin(mixtures[:, 0], np.float32(inputs[:, 0])).mean() < 0.05


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda population: dual(population, ablate="duals+mixtures"), "mixup"),
        (lambda population: dual(population, divergence="jensen_shannon"), "supports the divergences"),
        (lambda population: dual(population, ddjax.push_sum()), "needs a running value"),
    ],
)
def test_mistakes_are_refused(make, message):
    with pytest.raises(InputError, match=message):
        make(make_learners())
