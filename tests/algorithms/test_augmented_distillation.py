"""Augmented distillation beside a loop in NumPy, and teachers that normalize as their students do."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from testlib.loops import Drawn, follow, joined, logits, softmax, step_on, with_bias
from testlib.small import (
    CLASSES,
    DEVICES,
    DIMENSIONS,
    RATE,
    REFERENCE_BATCH,
    close,
    jit,
    make_learners,
    matrix_of,
    rounds,
    small_problem,
)
from testlib.tiny_runs import base_settings

import ddjax
from ddjax.errors import InputError
from ddjax.experiments import Settings, build
from ddjax.learning import round_keys
from ddjax.learning.views import VIEWS
from ddjax.mixing.base import renew_rows

PROBLEM = small_problem()


def augmented(population, mixer=None, **options):
    return ddjax.augmented_distillation(
        population, mixer or ddjax.weighted_average(), **{"reference_batch_size": REFERENCE_BATCH} | options
    )


@pytest.mark.parametrize(("weight", "limited"), [(1.0, False), (300.0, True)])
def test_rounds_are_those_of_a_loop(weight, limited):
    algorithm = augmented(make_learners(local_steps=2), distillation_weight=weight, learning_rate=RATE)
    state, states = rounds(algorithm, PROBLEM, 4)
    models, W, step = joined(states[0].devices[0].params), matrix_of(PROBLEM.network), step_on(PROBLEM)
    np.testing.assert_array_equal(models[0], models[1])
    weights = []
    for t in range(4):
        key = jax.random.fold_in(jax.random.key(7), t)
        x = np.asarray(VIEWS["mixtures"].build()(round_keys(key).reference, PROBLEM, REFERENCE_BATCH), float)
        targets = np.tensordot(W, [softmax(logits(model, x) / 2) for model in models], 1)
        for n, batches in enumerate(Drawn(key, PROBLEM, 2).private):
            for rows in batches:
                s = softmax(logits(models[n], x) / 2)
                error, divergence = (s - targets[n]) / 2, (targets[n] * np.log(targets[n] / s)).sum(-1).mean()
                slope = np.square(error.T @ with_bias(x) / len(x)).sum()
                weights.append(min(weight, divergence / (RATE * slope)) if slope > 1e-20 else 0)
                models[n] = step(models[n], rows) + follow(models[n], x, weights[-1] * error) - models[n]
    assert (np.median(weights) < weight) == limited
    np.testing.assert_allclose(joined(state.devices[0].params), models, atol=2e-3 if limited else 1e-5)


def normalizing(rngs):
    layers = nnx.Linear(DIMENSIONS, 4, rngs=rngs), nnx.BatchNorm(4, rngs=rngs), nnx.Linear(4, CLASSES, rngs=rngs)
    return nnx.Sequential(*layers)


@pytest.mark.second_tier("extensions")
@pytest.mark.parametrize("name", ["augmented", "neighbors"])
def test_copies_of_one_model_with_batch_norm_have_nothing_to_teach_each_other(name):
    """The running statistics are far from those of the reference minibatch, so evaluation mode would disagree."""
    learner = ddjax.supervised_learner(normalizing, optax.sgd(RATE), distillation_weight=1.0)
    population = ddjax.Population([ddjax.Group(learner, DEVICES)], 4, 1)
    options = {"reference_batch_size": REFERENCE_BATCH, "consensus": "neighbors"}
    algorithm = (
        augmented(population)
        if name == "augmented"
        else ddjax.distillation(population, ddjax.weighted_average(), **options)
    )
    state = algorithm.init(jax.random.key(0), PROBLEM)
    state = state._replace(devices=jax.tree.map(lambda leaf: jnp.broadcast_to(leaf[0], leaf.shape), state.devices))
    _, info = jit(algorithm.round)(jax.random.key(1), state, PROBLEM)
    close(info.distillation_loss, 0, 1e-6)


@pytest.mark.second_tier("extensions")
def test_image_views_move_pixels_and_invent_none():
    images = jnp.arange(1.0, 1 + 6 * 64).reshape(6, 8, 8, 1)
    views = VIEWS["images"].build()(jax.random.key(0), PROBLEM._replace(reference=images), 6)
    assert views.shape == images.shape
    assert np.isin(views, images).all()
    sources = (np.asarray(views).reshape(6, -1) - 1) // 64
    assert max(len({*row} - {0}) for row in sources) == 2  # a patch of one other image, and the padding


@pytest.mark.second_tier("extensions")
@pytest.mark.parametrize(("models", "views"), [("cnn", "images"), ("cnn:2+mlp:2", "mixtures"), ("linear", "mixtures")])
def test_only_convolutional_models_get_shifted_images(models, views):
    experiment = build(Settings(algorithm="augmented_distillation", dataset="digits", devices=4, models=models))
    assert experiment.settings.views == views


def test_a_mixer_that_needs_a_running_value_is_refused():
    with pytest.raises(InputError, match="needs a running value"):
        augmented(make_learners(), ddjax.push_sum())


@pytest.mark.second_tier("extensions")
def test_the_weight_grows_with_the_root_of_the_number_of_classes():
    """With 40 classes, a round is the private step plus twice the weight times the gradient of the divergence."""
    data = ddjax.load_dataset("synthetic_classification:40:3", devices=2, train=400)
    problem = ddjax.make_problem(data, ddjax.build_topology("complete", 2).network)
    learner = ddjax.supervised_learner(ddjax.build_model("linear", (3,), 40), optax.sgd(RATE))
    population = ddjax.Population([ddjax.Group(learner, 2)], batch_size=8)
    taught, alone = (rounds(augmented(population, distillation_weight=weight), problem, 2) for weight in (1.0, 0.0))
    models = joined(alone[1][1].devices[0].params)
    key = round_keys(jax.random.fold_in(jax.random.key(7), 1)).reference
    x = np.asarray(VIEWS["mixtures"].build()(key, problem, REFERENCE_BATCH), float)
    s = np.array([softmax(logits(model, x) / 2) for model in models])
    expected = -RATE * 2 * ((s[0] - s.mean(0)) / 2).T @ with_bias(x) / len(x)
    difference = joined(taught[0].devices[0].params)[0] - joined(alone[0].devices[0].params)[0]
    np.testing.assert_allclose(difference, expected, atol=0.02 * np.abs(expected).max())


@pytest.mark.second_tier("extensions")
def test_adaptive_mixing_weighs_neighbours_by_their_distance_on_new_inputs():
    mixer, x = ddjax.adaptive(forgetting=1.0), np.array([0.0, 1.0, 3.0], np.float32).reshape(3, 1, 1)
    network = ddjax.build_topology("complete", 3).network.at_round(jax.random.key(0), 0)
    mixed, *_ = mixer.mix(None, x, renew_rows(mixer, x, mixer.init(x, 2).rest), network)
    assert mixed[0].item() == pytest.approx(2 / 3 * (1 / 1 + 3 / 9) / (1 / 1 + 1 / 9))


@pytest.mark.second_tier("extensions")
@pytest.mark.parametrize("algorithm", ["augmented_distillation", "dual_distillation"])
def test_adaptive_mixing_learns_the_distances_of_all_links(algorithm):
    simulation, key = build(**base_settings(algorithm, mixing="adaptive")).simulation, jax.random.key(0)
    state, _ = simulation.advance(key, simulation.init(key), simulation.zeros(), 2)
    assert (np.asarray(state.mixer) != 1).sum() == 8
