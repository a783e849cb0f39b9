"""Distributed distillation against the paper's pseudocode in NumPy, its limit cases and its invariants."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from testlib.loops import Drawn, distillation_round, joined, logits, sgd_step, softmax
from testlib.small import (
    CLASSES,
    DEVICES,
    STEP,
    close,
    image_problem,
    jit,
    make_distillation,
    make_learners,
    rounds,
    server_distillation,
    small_problem,
)

import ddjax
from ddjax.errors import InputError


@pytest.mark.slow
@pytest.mark.parametrize(
    ("consensus", "local_steps"), [("gradient", 3), ("tracking", 1), ("fresh_tracking", 1), ("neighbors", 3)]
)
@pytest.mark.accelerator
def test_distillation_is_the_paper_pseudocode_in_numpy(consensus, local_steps):
    problem = small_problem("barabasi_albert:2")
    algorithm = make_distillation(make_learners(local_steps=local_steps), consensus)
    count = 20
    state, states = rounds(algorithm, problem, count)

    x, y, w = np.asarray(problem.x, float), np.asarray(problem.y), np.asarray(problem.network.dense(), float)
    reference = np.asarray(problem.reference, float)
    models = list(joined(states[0].devices[0].params))
    z = np.full((DEVICES, len(reference), CLASSES), 1 / CLASSES)
    previous = z.copy()
    seen = np.full(len(reference), consensus != "gradient")

    def step(model, rows, b, target, taught):
        return sgd_step(model, x[rows], y[rows], reference[b], target, taught)

    def predict(model, b):
        return softmax(logits(model, reference[b]))

    for t in range(count):
        drawn = Drawn(jax.random.fold_in(jax.random.key(7), t), problem, local_steps)
        distillation_round(models, z, previous, seen, w, drawn.reference, drawn.private, step, predict, consensus, STEP)

    close(joined(state.devices[0].params), np.array(models), 1e-4)
    if consensus == "fresh_tracking":
        close(state.tables["c"], z - previous, 1e-4)
    elif consensus != "neighbors":
        close(state.estimate, z, 1e-4)


@pytest.mark.parametrize("consensus", ["gradient", "tracking"])
def test_devices_that_know_a_part_of_the_reference_set_are_a_loop_in_which_they_have_no_more(consensus):
    problem = small_problem("barabasi_albert:2", reference_known=0.4)
    holders = np.asarray(problem.known)
    assert (holders.sum(1) == 8).all()
    assert len(np.unique(holders, axis=0)) > 1
    state, states = rounds(make_distillation(make_learners(), consensus), problem, 20)

    x, y, w = np.asarray(problem.x, float), np.asarray(problem.y), np.asarray(problem.network.dense(), float)
    models = joined(states[0].devices[0].params)
    owned = [{i: np.asarray(problem.reference[i], float) for i in np.flatnonzero(holders[n])} for n in range(DEVICES)]
    z = np.full((DEVICES, len(problem.reference), CLASSES), 1 / CLASSES)
    previous = z.copy()
    seen = np.full(len(problem.reference), consensus != "gradient")
    for t in range(20):
        drawn = Drawn(jax.random.fold_in(jax.random.key(7), t), problem)
        change = np.zeros_like(z)
        for n in range(DEVICES):
            rows, b = drawn.private[n][0], [i for i in drawn.reference if i in owned[n]]
            public, targets = (np.array([owned[n][i] for i in b]), np.clip(z[n, b], 0, 1)) if b else (None, None)
            models[n], s = sgd_step(models[n], x[rows], y[rows], public, targets, seen[b])
            if b:
                z[n, b] = np.where(seen[b, None], z[n, b], s)
                shares = DEVICES / holders[:, b].sum(0)[:, None]
                change[n, b] = STEP * (s - z[n, b]) if consensus == "gradient" else shares * (s - previous[n, b])
                previous[n, b] = s
        seen[drawn.reference] = True
        old = z.copy()
        for n in range(DEVICES):
            for i in drawn.reference:
                if consensus == "gradient":
                    z[n, i] = sum(w[n, m] * old[m, i] for m in range(DEVICES)) + change[n, i]
                else:
                    z[n, i] = sum(w[n, m] * (old[m, i] + change[m, i]) for m in range(DEVICES))

    close(joined(state.devices[0].params), models, 1e-4)
    close(state.estimate, z, 1e-4)
    if consensus == "tracking":  # the mean over devices is the mean over those that know the example
        for i in np.flatnonzero(holders.any(0)):
            close(state.estimate[:, i].mean(0), previous[holders[:, i], i].mean(0), 1e-4)


def test_neighbors_and_closed_forms_refuse_a_reference_set_that_devices_know_in_part():
    problem = small_problem(reference_known=0.5)
    with pytest.raises(InputError, match="works only if every device knows all reference examples"):
        make_distillation(make_learners(), "neighbors").check(problem)
    algorithm = ddjax.co_regularization(make_learners(), distillation_weight=1.0)
    with pytest.raises(InputError, match="know the whole reference set"):
        algorithm.extras["start"](algorithm.init(jax.random.key(0), problem), problem)


def one_step(learner):
    """Gradient and update of one device, `(key, device, minibatch, reference, targets) → (device, info)`."""

    def step(key, device, *arguments):
        gradient, info = learner.gradient(key, device.params, *arguments)
        return learner.update(device, gradient), info

    return step


@pytest.mark.slow
@pytest.mark.parametrize(("consensus", "names"), [("tracking", ("linear", "cnn")), ("neighbors", ("linear", "mlp"))])
@pytest.mark.accelerator
def test_mixed_network_is_a_loop_over_single_devices(consensus, names):
    """Stacked groups of several architectures against unstacked devices that only interact when they mix."""
    problem = image_problem(devices=8)
    population = make_learners(names, 8, (8, 8), chunk=1)
    half = problem.reference.shape[0] // 2  # so that rows are drawn again
    state, states = rounds(make_distillation(population, consensus, reference_batch_size=half), problem, 4)

    singles, devices = [], []
    for group, stacked in zip(population.groups, states[0].devices, strict=True):
        step, predict = jax.jit(one_step(group.learner)), jax.jit(group.learner.predict)
        for i in range(group.size):
            singles.append((step, predict))
            devices.append(jax.tree.map(lambda leaf, i=i: leaf[i], stacked))
    w = np.asarray(problem.network.dense())
    z = np.full((8, problem.reference.shape[0], CLASSES), 1 / CLASSES, np.float32)
    previous = z.copy()
    for t in range(4):
        drawn = Drawn(jax.random.fold_in(jax.random.key(7), t), problem, reference_batch_size=half)
        b, reference = drawn.reference, problem.reference[drawn.reference]
        predicted = np.array(
            [predict(device, reference) for (_, predict), device in zip(singles, devices, strict=True)]
        )
        targets = np.einsum("nm,mbk->nbk", w, predicted) if consensus == "neighbors" else z[:, b].clip(0, 1)
        for n, (step, _) in enumerate(singles):
            rows = drawn.private[n][0]
            batch = problem.x[rows], problem.y[rows], None
            devices[n], _info = step(jax.random.key(0), devices[n], batch, reference, jnp.asarray(targets[n]))
        z[:, b] = np.einsum("nm,mbk->nbk", w, z[:, b] + predicted - previous[:, b])
        previous[:, b] = predicted
    trained = [jax.tree.map(lambda leaf, i=i: leaf[i], s.params) for s in state.devices for i in range(8 // len(names))]
    close(trained, [device.params for device in devices], 2e-4)
    if consensus == "tracking":
        close((state.estimate, state.previous), (z, previous), 1e-4)
        assert np.ptp(z, axis=0).max() > 1e-3  # the comparison is not empty


def test_tracking_keeps_the_mean_of_the_last_soft_decisions():
    """mean_n z_n = mean_n s_n^prev, to float precision, over 100 rounds."""
    _, states = rounds(make_distillation(make_learners(), "tracking"), small_problem(), 100)
    for state in states[1::9]:
        np.testing.assert_allclose(np.mean(state.estimate, 0), np.mean(state.previous, 0), atol=2e-6)
    assert not np.allclose(states[-1].estimate, states[-1].previous, atol=1e-2)


def test_gradient_consensus_settles_at_the_closed_form():
    """With constant soft decisions (learning rate 0), z → ζ ((1 + ζ) I − W)⁻¹ s, which is biased unless ζ → 0."""
    problem = small_problem()
    population = make_learners(optimizer=optax.sgd(0.0))
    algorithm = ddjax.distillation(
        population, ddjax.weighted_average(), reference_batch_size=20, consensus="gradient", consensus_step_size=STEP
    )
    state, states = rounds(algorithm, problem, 150)
    s = np.asarray(population.predict(states[0].devices, problem.reference), float)
    w = np.asarray(problem.network.dense(), float)
    expected = np.einsum("nm,mrk->nrk", STEP * np.linalg.inv((1 + STEP) * np.eye(DEVICES) - w), s)
    close(state.estimate, expected, 1e-5)


def test_tracking_and_complete_neighbors_reach_the_exact_mean():
    population = make_learners(optimizer=optax.sgd(0.0))
    kwargs = {"reference_batch_size": 20}
    problem = small_problem()
    tracking = ddjax.distillation(population, ddjax.weighted_average(), consensus="tracking", **kwargs)
    state, states = rounds(tracking, problem, 150)
    s = np.asarray(jax.jit(population.predict)(states[0].devices, problem.reference))
    close(state.estimate, np.broadcast_to(s.mean(0), s.shape), 1e-5)
    problem = small_problem("complete")
    neighbors = ddjax.distillation(population, ddjax.weighted_average(), consensus="neighbors", **kwargs)
    _, info = jit(neighbors.round)(jax.random.key(0), states[0]._replace(estimate=None, previous=None), problem)
    expected = ((s - s.mean(0)) ** 2).sum(-1).mean(1)
    close(info.distillation_loss, expected, 1e-5)


def test_schedules_follow_the_rounds():
    """ζ is 0, then 1 from round 2 on; η is halved each round, for any number of local steps."""
    problem, population = small_problem(), make_learners()
    _, never = rounds(make_distillation(population, step=0.0, reference_batch_size=20), problem, 4)
    _, later = rounds(
        make_distillation(population, step=lambda t: jnp.where(t < 2, 0.0, 1.0), reference_batch_size=20), problem, 4
    )
    close(never[2], later[2], 0)
    assert not np.allclose(never[3].estimate, later[3].estimate)


@pytest.mark.parametrize("size", [0, 21])
def test_reference_batch_must_fit(problem, size):
    algorithm = ddjax.distillation(make_learners(), ddjax.weighted_average(), reference_batch_size=size)
    with pytest.raises(InputError, match="reference_batch_size"):
        algorithm.init(jax.random.key(0), problem)


def test_temperature_softens_what_is_sent(problem):
    device = make_learners().init(jax.random.key(0))
    sharp, soft = (make_learners(temperature=t).predict(device, problem.reference) for t in (1.0, 4.0))
    expected = softmax(np.log(sharp) / 4)
    close(soft, expected, 1e-5)


def test_sent_soft_decisions_are_the_softmax(problem):
    """The server of server_distillation computes the plain average of softmax outputs."""
    population = make_learners(optimizer=optax.sgd(0.0))
    algorithm = server_distillation(population, 20)
    state = jit(algorithm.init)(jax.random.key(0), problem)
    _, info = jit(algorithm.round)(jax.random.key(1), state, problem)
    x = np.asarray(problem.reference, float)
    s = np.array([softmax(logits(model, x)) for model in joined(state.devices[0].params)])
    close(info.distillation_loss, ((s - s.mean(0)) ** 2).sum(-1).mean(1), 1e-5)
