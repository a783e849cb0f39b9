"""FedMD, FedCT and DS-FL: plain loops over devices in NumPy that read like the papers' pseudocode, and limit cases."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from testlib.loops import Drawn, fedmd_round, follow, joined, logits, sgd_step, softmax, step_on
from testlib.small import (
    BATCH,
    CLASSES,
    DEVICES,
    DIMENSIONS,
    RATE,
    REFERENCE_BATCH,
    close,
    jit,
    make_learners,
    rounds,
    small_problem,
)

import ddjax
from ddjax.algorithms import ALGORITHMS
from ddjax.data.synthetic import synthetic_classification
from ddjax.errors import InputError
from ddjax.learning import round_keys

KEY, ROUNDS = jax.random.key(7), 12


def shuffled(key, n, size, epochs):
    """The minibatches of passes over `size` examples, by the documented rule."""
    drawn = jax.random.uniform(jax.random.split(jax.random.fold_in(key, n))[0], (epochs, size))
    orders = np.argsort(np.asarray(drawn), axis=1)
    return [order[start : start + BATCH] for order in orders for start in range(0, size, BATCH)]


def one_draw(key, number, n, size):
    """The rows of step `number` of device `n`, among `size`, by the documented rule."""
    step = jax.random.fold_in(jax.random.fold_in(jax.random.fold_in(key, number), n), 0)
    return np.asarray(jax.random.randint(jax.random.split(step)[0], (BATCH,), 0, size))


def arrays(problem):
    return np.asarray(problem.x, float), np.asarray(problem.y), np.asarray(problem.reference, float)


@pytest.mark.slow
def test_fedmd_is_the_paper_pseudocode_in_numpy():
    epochs, pretraining, warmup = 2, 4, 3
    problem = small_problem(reference_labels=True)
    falling = optax.sgd(lambda count: RATE / (1 + count // 1000))  # falls by rounds: not before the first exchange
    algorithm = ddjax.fedmd(
        make_learners(optimizer=falling),
        reference_batch_size=REFERENCE_BATCH,
        distillation_epochs=epochs,
        pretraining_steps=pretraining,
        warmup_steps=warmup,
    )
    state, states = rounds(algorithm, problem, ROUNDS)

    public = arrays(problem)[2]
    labels = np.asarray(problem.reference_labels)
    models = joined(states[0].devices[0].params)
    first = jax.random.fold_in(round_keys(jax.random.fold_in(KEY, 0)).train, DEVICES)
    on_public, on_private = jax.random.split(first)
    held = np.asarray(problem.private_indices)
    for n, size in enumerate(np.asarray(problem.private_counts)):
        for number in range(pretraining):  # transfer learning: public data, then private
            rows = one_draw(on_public, number, n, len(public))
            models[n] = sgd_step(models[n], public[rows], labels[rows])[0]
        for number in range(warmup):
            rows = held[n, one_draw(on_private, number, n, size)]
            models[n] = step_on(problem)(models[n], rows)

    def digest(model, inputs, mean):  # of the mean absolute error
        return follow(model, inputs, np.sign(logits(model, inputs) - mean) / CLASSES)

    for t in range(ROUNDS):
        key = jax.random.fold_in(KEY, t)
        drawn = Drawn(key, problem)
        passes = [shuffled(round_keys(key).mix, n, REFERENCE_BATCH, epochs) for n in range(DEVICES)]
        fedmd_round(models, public[drawn.reference], passes, drawn.private, logits, digest, step_on(problem))
    close(joined(state.devices[0].params), models, 2e-4)


def test_ds_fl_is_the_paper_pseudocode_in_numpy():
    problem = small_problem()
    algorithm = ddjax.ds_fl(
        make_learners(), reference_batch_size=REFERENCE_BATCH, distillation_epochs=2, sharpening_temperature=0.1
    )
    state, states = rounds(algorithm, problem, ROUNDS)

    public, step, models = arrays(problem)[2], step_on(problem), joined(states[0].devices[0].params)
    for t in range(ROUNDS):
        key = jax.random.fold_in(KEY, t)
        drawn = Drawn(key, problem)
        subset = public[drawn.reference]
        for n, rows in enumerate(drawn.private):  # update
            models[n] = step(models[n], rows[0])
        mean = np.mean([softmax(logits(model, subset)) for model in models], axis=0)  # predict, upload
        sharpened = softmax(mean / 0.1)  # aggregate by ERA, broadcast
        for n in range(DEVICES):
            for rows in shuffled(round_keys(key).mix, n, REFERENCE_BATCH, 2):  # distill
                error = softmax(logits(models[n], subset[rows])) - sharpened[rows]
                models[n] = follow(models[n], subset[rows], error)
    close(joined(state.devices[0].params), models, 2e-4)


@pytest.mark.slow
def test_kt_pfl_is_the_paper_pseudocode_in_numpy():
    problem, step_size, penalty = small_problem(), 0.3, 0.2
    algorithm = ddjax.kt_pfl(
        make_learners(),
        reference_batch_size=REFERENCE_BATCH,
        knowledge_step_size=step_size,
        knowledge_penalty=penalty,
    )
    state, states = rounds(algorithm, problem, ROUNDS)

    public, step, models = arrays(problem)[2], step_on(problem), joined(states[0].devices[0].params)
    c = np.full((DEVICES, DEVICES), 1 / DEVICES)
    for t in range(ROUNDS):
        key = jax.random.fold_in(KEY, t)
        drawn = Drawn(key, problem)
        subset = public[drawn.reference]
        for n, rows in enumerate(drawn.private):  # local update
            models[n] = step(models[n], rows[0])
        s = [softmax(logits(model, subset)) for model in models]
        for n in range(DEVICES):  # the server's step, device by device
            mixture = sum(c[n, m] * s[m] for m in range(DEVICES))
            slope = [2 * ((mixture - s[n]) * s[m]).sum(1).mean() for m in range(DEVICES)]
            c[n] = np.maximum(c[n] - step_size * (slope + 2 * penalty * (c[n] - 1 / DEVICES)), 0)
            c[n] /= c[n].sum()
        for n in range(DEVICES):
            target = sum(c[n, m] * s[m] for m in range(DEVICES))
            for rows in shuffled(round_keys(key).mix, n, REFERENCE_BATCH, 1):  # distill
                error = softmax(logits(models[n], subset[rows])) - target[rows]
                models[n] = follow(models[n], subset[rows], error)
    close(joined(state.devices[0].params), models, 2e-4)
    close(state.coefficients, c, 1e-4)
    assert np.abs(c - 1 / DEVICES).max() > 0.02


@pytest.mark.slow
@pytest.mark.parametrize("name", ["fedct", "fedct_neighbors"])
def test_fedct_is_the_paper_pseudocode_in_numpy(name):
    problem = small_problem("barabasi_albert:2")
    algorithm = ALGORITHMS[name].build(make_learners(local_steps=3))
    state, states = rounds(algorithm, problem, ROUNDS)

    x, y, public = arrays(problem)
    w = np.asarray(problem.network.dense())
    voters = [range(DEVICES) if name == "fedct" else np.flatnonzero(w[n]) for n in range(DEVICES)]
    models, pseudo = joined(states[0].devices[0].params), None
    for t in range(ROUNDS):
        key = jax.random.fold_in(KEY, t)
        for n, drawn in enumerate(Drawn(key, problem, local_steps=3).private):
            for number, rows in enumerate(drawn):
                inputs, labels = x[rows], y[rows]
                if pseudo is not None:  # equally many examples of P and of D
                    step = jax.random.fold_in(jax.random.fold_in(round_keys(key).train, n), number)
                    at = np.asarray(jax.random.randint(jax.random.split(step)[1], (BATCH,), 0, len(public)))
                    inputs = np.concatenate([inputs, public[at]])
                    labels = np.concatenate([labels, np.take(pseudo[n], at)])
                models[n] = sgd_step(models[n], inputs, labels)[0]
        said = np.array([logits(model, public).argmax(1) for model in models])
        pseudo = [[np.bincount(said[voters[n], i]).argmax() for i in range(len(public))] for n in range(DEVICES)]
    close(joined(state.devices[0].params), models, 2e-4)
    np.testing.assert_array_equal(state.labels, pseudo)
    messages = jit(algorithm.round)(KEY, state, problem)[1].messages
    if name == "fedct":
        assert messages.up["labels"].tolist() == messages.down["consensus"].tolist() == [1] * DEVICES
    else:
        assert len(np.unique(pseudo, axis=0)) > 1
        np.testing.assert_array_equal(messages.peer["labels"], problem.network.links())


@pytest.mark.parametrize(("batch", "epochs"), [(BATCH, 1), (0, 0)])
def test_of_all_private_examples_fedct_takes_as_many_public_ones(batch, epochs):
    """If all pseudo-labelled examples are the same example, the loss before the step is known."""
    problem = small_problem()
    problem = problem._replace(reference=jnp.broadcast_to(problem.reference[:1], problem.reference.shape))
    population = ddjax.Population(make_learners(optimizer=optax.sgd(0.0)).groups, batch, local_epochs=epochs)
    algorithm = ddjax.fedct(population)
    state, first = jit(algorithm.round)(KEY, algorithm.init(KEY, problem), problem)
    _, info = jit(algorithm.round)(KEY, state, problem)
    counts = np.asarray(problem.private_counts)
    np.testing.assert_array_equal(info.steps, np.ceil(counts / (batch or counts)))
    public = arrays(problem)[2][:1]
    s = np.array([softmax(logits(model, public)[0]) for model in joined(state.devices[0].params)])
    said = -np.log(s[np.arange(DEVICES), np.asarray(state.labels)[:, 0]])
    close(info.loss, (first.loss + info.steps * said) / 2, 1e-4)


def test_ds_fl_sharpens_the_mean():
    """The learned soft decisions do not depend on the temperature of the measured ones."""
    population, problem = make_learners(optimizer=optax.sgd(0.0), temperature=3.0), small_problem()
    algorithm = ddjax.ds_fl(population, reference_batch_size=20, sharpening_temperature=0.1)
    start = algorithm.init(KEY, problem)
    _, info = jit(algorithm.round)(KEY, start, problem)
    public = arrays(problem)[2]
    s = np.array([softmax(logits(model, public)) for model in joined(start.devices[0].params)])
    close(info.distillation_loss, -(softmax(s.mean(0) / 0.1) * np.log(s)).sum(-1).mean(1), 1e-4)


def test_pretraining_counts_as_steps_and_sends_nothing():
    """With learning rate 0, all losses are those of the initial models."""
    problem = small_problem(reference_labels=True)
    learners = make_learners(optimizer=optax.sgd(0.0), batch_size=0)
    algorithm = ddjax.fedmd(learners, reference_batch_size=5, pretraining_steps=3, warmup_steps=2)
    state, first = jit(algorithm.round)(KEY, algorithm.init(KEY, problem), problem)
    _, second = jit(algorithm.round)(KEY, state, problem)
    assert first.steps.tolist() == [6] * DEVICES
    assert second.steps.tolist() == [1] * DEVICES
    jax.tree.map(np.testing.assert_array_equal, first.messages, second.messages)
    public, labels = arrays(problem)[2], np.asarray(problem.reference_labels)
    s = np.array([softmax(logits(model, public)) for model in joined(state.devices[0].params)])
    on_public = -np.log(s[:, np.arange(len(labels)), labels]).mean(1)
    close(first.loss, 3 * on_public + 3 * second.loss, 1e-4)
    close(first.distillation_loss, 6 * second.distillation_loss, 1e-4)


def test_the_labels_of_the_reference_set_are_those_of_its_examples():
    """Reference labels exist only on request, and only for training data."""
    dataset = synthetic_classification(0, DEVICES, 120, 60, CLASSES, DIMENSIONS)
    problem = ddjax.make_problem(dataset, np.full((DEVICES, DEVICES), 1 / DEVICES), reference_labels=True)
    x, y = np.asarray(dataset.x_train), np.asarray(dataset.y_train)
    for example, label in zip(problem.reference, problem.reference_labels, strict=True):
        assert label == y[np.abs(x - np.asarray(example)).sum(1).argmin()]
    assert small_problem().reference_labels is None
    noise = small_problem(reference_labels=True, reference_source="noise")
    assert noise.reference_labels is None
    with pytest.raises(InputError, match="needs the labels of the reference set"):
        ddjax.fedmd(make_learners(), reference_batch_size=5, pretraining_steps=1).check(noise)
    ddjax.fedmd(make_learners(), reference_batch_size=5, warmup_steps=1).check(noise)
    with pytest.raises(InputError, match="pretraining_steps must be at least 0"):
        ddjax.fedmd(make_learners(), reference_batch_size=5, pretraining_steps=-1)


def test_bytes_are_those_counted_by_hand():
    problem, population = small_problem(), make_learners()
    for algorithm, up, down in (
        (ddjax.fedmd(population, reference_batch_size=5), {"logits": 5 * CLASSES * 4}, {"mean": 60}),
        (ddjax.ds_fl(population, reference_batch_size=5), {"soft decisions": 60}, {"sharpened mean": 60}),
        (ddjax.kt_pfl(population, reference_batch_size=5), {"soft decisions": 60}, {"mixture": 60}),
        (ddjax.fedct(population), {"labels": 20}, {"consensus": 20}),
    ):
        sizes = algorithm.message_bytes(problem)
        assert (sizes.peer, sizes.up, sizes.down) == ({}, up, down)
    assert ddjax.fedct_neighbors(population).message_bytes(problem).peer == {"labels": 20}


def test_what_they_cannot_do_with_is_refused():
    partly = small_problem(reference_known=0.5)
    for make in (ddjax.fedct, lambda population: ddjax.fedmd(population, reference_batch_size=5)):
        with pytest.raises(InputError, match="know the whole reference set"):
            make(make_learners()).check(partly)
    for make in (ddjax.fedct, ddjax.fedct_neighbors):
        with pytest.raises(InputError, match=f"{make.__name__} has its own loss"):
            make(make_learners(logit_adjustment=1.0)).check(small_problem())
    with pytest.raises(InputError, match="must be between 1 and 20"):
        ddjax.ds_fl(make_learners(), reference_batch_size=21).check(small_problem())
    with pytest.raises(InputError, match="sharpening_temperature"):
        ddjax.ds_fl(make_learners(), reference_batch_size=5, sharpening_temperature=0.0)
