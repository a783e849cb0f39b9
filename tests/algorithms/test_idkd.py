"""IDKD: a plain loop over devices in NumPy, and its detectors."""

import jax
import numpy as np
import pytest
from sklearn.metrics import roc_curve
from testlib.loops import follow, joined, logits, softmax
from testlib.small import BATCH, CLASSES, DEVICES, close, jit, make_learners, rounds, small_problem

import ddjax
from ddjax.errors import InputError
from ddjax.experiments import Settings, build
from ddjax.extensions.algorithms.idkd import roc_threshold
from ddjax.learning import round_keys

KEY, AFTER, THRESHOLD = jax.random.key(7), 5, 0.6


def make(after=AFTER, threshold=THRESHOLD, detector="msp", **kwargs):
    return ddjax.idkd(
        make_learners(**kwargs),
        ddjax.weighted_average(),
        homogenize_after=after,
        detector=detector,
        confidence_threshold=threshold,
    )


def detected(detector, own, public):
    """`[R]` whether a device takes a reference example for one of its own kind, from the logits of both."""
    if detector == "msp":
        return softmax(public).max(1) > THRESHOLD
    score = {"msp_roc": lambda f: softmax(f).max(1), "energy_roc": lambda f: np.log(np.exp(f).sum(1))}[detector]
    scores = np.concatenate([score(own), score(public)])
    false, true, thresholds = roc_curve(np.arange(len(scores)) < len(own), scores, drop_intermediate=False)
    return score(public) >= thresholds[np.argmax(true - false > (true - false).max() - 1e-9)] - 1e-6


@pytest.mark.slow
@pytest.mark.parametrize(("product", "detector"), [("gather", "msp"), ("dense", "msp_roc"), ("dense", "energy_roc")])
def test_idkd_is_the_paper_pseudocode_in_numpy(product, detector):
    problem = small_problem("barabasi_albert:2", product=product)
    algorithm = make(detector=detector)
    state, states = rounds(algorithm, problem, 12)
    x, y, public = np.asarray(problem.x, float), np.asarray(problem.y), np.asarray(problem.reference, float)
    w, held = np.asarray(problem.network.dense(), float), np.asarray(problem.private_indices)
    models = joined(states[0].devices[0].params)
    learned = [{} for _ in range(DEVICES)]
    for t in range(12):
        train = round_keys(jax.random.fold_in(KEY, t)).train
        half = []
        for n, size in enumerate(np.asarray(problem.private_counts)):
            own = held[n, :size]
            inputs = np.array([*x[own], *(public[i] for i in learned[n])])
            labels = np.array([*np.eye(CLASSES)[y[own]], *learned[n].values()])
            key = jax.random.split(jax.random.fold_in(jax.random.fold_in(train, n), 0))[0]
            rows = np.asarray(jax.random.randint(key, (BATCH,), 0, len(inputs)))
            error = softmax(logits(models[n], inputs[rows])) - labels[rows]
            half.append(follow(models[n], inputs[rows], error))
        models = [sum(w[n, m] * half[m] for m in range(DEVICES)) for n in range(DEVICES)]
        if t + 1 == AFTER:
            said = [softmax(logits(model, public)) for model in models]
            own = [x[held[n, :size]] for n, size in enumerate(np.asarray(problem.private_counts))]
            sures = [
                detected(detector, logits(model, mine), logits(model, public))
                for model, mine in zip(models, own, strict=True)
            ]
            for n in range(DEVICES):
                for i in range(len(public)):
                    sure = [said[m][i] for m in np.flatnonzero(w[n]) if sures[m][i]]
                    if sure:
                        learned[n][i] = np.mean(sure, axis=0)
    close(joined(state.devices[0].params), np.array(models), 2e-4)
    assert [len(labels) for labels in learned] == state.taken.sum(1).tolist()
    assert 0 < state.taken.sum() < state.taken.size

    _, info = jit(algorithm.round)(jax.random.fold_in(KEY, AFTER - 1), states[AFTER - 1], problem)
    sent = problem.network.sent_by_device(np.asarray(info.messages.peer["soft label"]))
    degree = (w != 0).sum(0) - 1
    assert sent.tolist() == [degree[n] * sures[n].sum() for n in range(DEVICES)]
    assert algorithm.message_bytes(problem).peer["soft label"] == 4 * CLASSES + 4
    assert info.messages.peer["value"].sum() == degree.sum()


@pytest.mark.second_tier("extensions")
def test_a_device_that_cannot_tell_its_own_examples_labels_none():
    """Then no threshold beats the one above all scores; padding has no effect."""
    public = np.array([0.2, 0.9, 0.8])
    for private, count, expected in (
        ([0.1, 0.15, 5.0], 2, np.inf),
        ([0.85, 0.1, 0.0], 1, 0.85),
        ([0.95, 0.85, 0.1], 3, 0.95),
        ([0.95, 0.92, 0.0], 2, 0.92),
    ):
        assert float(roc_threshold(np.array(private), np.int32(count), public)) == pytest.approx(expected)


def test_what_idkd_cannot_do_with_is_refused():
    with pytest.raises(InputError, match="confidence_threshold"):
        make(threshold=1.5)
    with pytest.raises(InputError, match="homogenize_after must be at least 1"):
        make(after=0)
    with pytest.raises(InputError, match="did you mean 'energy_roc'"):
        make(detector="energy_rock")
    with pytest.raises(InputError, match="homogenize_after 5 lies beyond the last round, 4"):
        build(Settings(algorithm="idkd", devices=4, models="linear", rounds=4, homogenize_after=5))
    with pytest.raises(InputError, match="know the whole reference set"):
        make().check(small_problem(reference_known=0.5))
    with pytest.raises(InputError, match="idkd has its own loss"):
        make(logit_adjustment=1.0).check(small_problem())
