"""Ditto, FedRep and FedBN: loops over devices, and what they refuse."""

import jax
import numpy as np
import optax
import pytest
from testlib.loops import Drawn, drawn_batches, joined, step_on
from testlib.small import (
    CLASSES,
    DEVICES,
    DIMENSIONS,
    RATE,
    close,
    jit,
    make_learners,
    matrix_of,
    normalized,
    rounds,
    small_problem,
)

import ddjax
from ddjax.errors import InputError
from ddjax.extensions.algorithms import fedrep
from ddjax.learning import calibrate_dp_noise, draw_without_replacement, round_keys
from ddjax.learning.layers import mark_last_layer
from ddjax.models import MODELS, ModelEntry, build_model
from ddjax.types import Traffic

KEY = jax.random.key(7)  # of `rounds`
STEPS, COUNT = 2, 3
HIDDEN = 128


def round_key(t):
    return jax.random.fold_in(KEY, t)


def drawn_devices(t):
    """The half of the devices that a server draws."""
    return np.asarray(draw_without_replacement(round_keys(round_key(t)).mix, DEVICES, DEVICES // 2))


def weighted(shares, models):
    """The sum of some devices' models, each times its share."""
    parts = [jax.tree.map(lambda leaf, share=share: share * leaf, models[n]) for n, share in shares.items()]
    return jax.tree.map(lambda *leaves: sum(leaves), *parts)


@pytest.mark.slow
def test_ditto_is_a_loop_in_which_devices_train_two_models(problem):
    weight = 0.7
    algorithm = ddjax.ditto(make_learners(local_steps=STEPS), fraction=0.5, proximal_weight=weight)
    state, states = rounds(algorithm, problem, COUNT)
    step, sizes = step_on(problem), np.asarray(problem.private_counts)
    personal = joined(states[0].devices[0].params)
    common = personal[0]
    np.testing.assert_array_equal(personal, np.broadcast_to(common, personal.shape))
    for t in range(COUNT):
        batches, sent = Drawn(round_key(t), problem, STEPS).private, {}
        for n in drawn_devices(t):
            sent[n] = common
            for rows in batches[n]:
                pull = RATE * weight * (personal[n] - common)
                personal[n] = step(personal[n], rows) - pull
                sent[n] = step(sent[n], rows)
        common = weighted({n: sizes[n] / sizes[[*sent]].sum() for n in sent}, sent)
    close(joined(state.devices[0].params), personal, 1e-4)
    close(joined(state.common), common, 1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("mixer", [None, ddjax.weighted_average()], ids=["fedrep", "deprl"])
def test_fedrep_is_a_loop_in_which_the_head_learns_first(problem, mixer):
    population, passes = make_learners(("mlp",), local_steps=STEPS), 2
    algorithm = fedrep.fedrep(population, mixer, fraction=1.0 if mixer else 0.5, head_steps=passes)
    state, states = rounds(algorithm, problem, COUNT)
    gradient = jax.jit(population.groups[0].learner.gradient)
    models = [jax.tree.map(lambda leaf, n=n: leaf[n], states[0].devices[0].params) for n in range(DEVICES)]
    sizes = np.asarray(problem.private_counts)

    def train(model, part, batches):
        for rows in batches:
            change = gradient(KEY, model, (problem.x[rows], problem.y[rows], None))[0][part]
            model = model | {part: jax.tree.map(lambda leaf, g: leaf - RATE * g, model[part], change)}
        return model

    for t in range(COUNT):
        key = round_keys(round_key(t)).train
        heads = [drawn_batches(jax.random.fold_in(jax.random.fold_in(key, DEVICES), i), problem, STEPS) for i in (0, 1)]
        bodies = drawn_batches(key, problem, STEPS)
        drawn = range(DEVICES) if mixer else drawn_devices(t)
        for n in drawn:
            models[n] = train(train(models[n], "out", heads[0][n] + heads[1][n]), "hidden", bodies[n])
        sent = [model["hidden"] for model in models]
        for n, weights in enumerate(matrix_of(problem.network)):
            shares = enumerate(weights) if mixer else [(m, sizes[m] / sizes[drawn].sum()) for m in drawn]
            models[n] = models[n] | {"hidden": weighted(dict(shares), sent)}
    close(state.devices[0].params, jax.tree.map(lambda *leaves: np.stack(leaves), *models), 1e-4)
    size = 4 * HIDDEN * (DIMENSIONS + 1)
    messages = algorithm.message_bytes(problem)
    assert messages == (
        Traffic({"value": size}) if mixer else Traffic(up={"parameters": size}, down={"parameters": size})
    )


@pytest.mark.parametrize("name", sorted(set(MODELS) - {"resnet14", "resnet18", "resnet20"}))  # they end like resnet8
def test_the_head_is_the_last_layer_of_every_model(name):
    tokens = MODELS[name].tokens
    x = np.zeros((1, 6), int) if tokens else np.zeros((1, 16, 16))
    learner = ddjax.supervised_learner(build_model(name, x.shape[1:], CLASSES, tokens=tokens), optax.sgd(RATE))
    layers = mark_last_layer(learner, small_problem()._replace(x=x))
    head = {"linear": "dense", "logistic": "kernel", "least_squares": "kernel"}.get(name, "out")
    assert jax.tree.leaves(layers.pop(head)) == [True] * (1 if head == "kernel" else 2)
    assert not any(jax.tree.leaves(layers))


@pytest.mark.second_tier("extensions")
@pytest.mark.slow
def test_fedbn_averages_everything_but_normalization_layers(problem):
    MODELS.add(ModelEntry("normalized", normalized))
    population, sizes = make_learners(("normalized",), local_steps=STEPS), np.asarray(problem.private_counts)
    algorithm = ddjax.fedbn(population, fraction=0.5)
    state, states = rounds(algorithm, problem, 1)
    (start,), drawn = states[0].devices, drawn_devices(0)
    key = round_keys(round_key(0)).train
    trained = jit(population.train)(key, jax.numpy.int32(0), (start,), problem)[0][0].params["layers"]
    former, after = start.params["layers"], state.devices[0].params["layers"]
    for layer, parts in after.items():
        for name, leaf in parts.items():
            sent = np.asarray(trained[layer][name])
            expected = np.broadcast_to(np.average(sent[drawn], axis=0, weights=sizes[drawn]), sent.shape)
            if layer == 1:  # BatchNorm
                expected = np.array(former[layer][name])
                expected[drawn] = sent[drawn]
            np.testing.assert_allclose(leaf, expected, atol=1e-6)
    size = 4 * (4 * (DIMENSIONS + 1) + CLASSES * (4 + 1))
    assert algorithm.message_bytes(problem) == Traffic(up={"parameters": size}, down={"parameters": size})


def test_what_these_refuse(problem):
    with pytest.raises(InputError, match="this model has none; use fedavg"):
        ddjax.fedbn(make_learners()).check(problem)
    with pytest.raises(InputError, match="only one layer that is not frozen, or --head names all"):
        ddjax.fedrep(make_learners()).check(problem)
    protected = make_learners(protected=True)
    with pytest.raises(InputError, match="epsilon does not hold for this algorithm"):
        ddjax.ditto(protected, proximal_weight=1.0).check(calibrate_dp_noise(problem, protected, rounds=1, epsilon=1.0))
    with pytest.raises(InputError, match="a fraction of clients is only for a server"):
        ddjax.ditto(make_learners(), ddjax.weighted_average(), fraction=0.5, proximal_weight=1.0)
