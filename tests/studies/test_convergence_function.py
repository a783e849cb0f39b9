"""`ddjax.convergence` against closed forms, NumPy loops and scikit-learn."""

import shutil
from functools import partial

import jax
import numpy as np
import pandas as pd
import pytest
from sklearn.linear_model import LogisticRegression
from testlib.samples import sample
from testlib.tiny_runs import base_settings, distinct_algorithms

import ddjax
from ddjax.algorithms import ALGORITHMS
from ddjax.experiments import build
from ddjax.studies.objectives import extract_model
from ddjax.studies.search import TrialResult, describe_search
from ddjax.studies.settings import has_one_model

study = partial(ddjax.convergence, verbose=False, points=4)
RING = (np.eye(6) + np.roll(np.eye(6), 1, 0) + np.roll(np.eye(6), -1, 0)) / 3
TUNED = {"algorithm": "dsgd", "devices": 6, "rounds": 300, "target_error": 1e-4, "clock": "lan"}
SPECS = ["quadratic:0.1:3:2:0.5:3", "quadratic:1:3:2:0.5:3"]


def read_quadratics(spec):
    """Hessians, offsets and optimum of six devices."""
    dataset = ddjax.load_dataset(spec, devices=6)
    a, b = dataset.x_train.reshape(6, 3, 3), dataset.y_train.reshape(6, 3, 1)
    hessians, offsets = 2 / 3 * a.mT @ a, 2 / 3 * a.mT @ b
    return hessians, offsets, np.linalg.solve(hessians.sum(0), offsets.sum(0))


def count_rounds(spec, rate):
    hessians, offsets, optimum = read_quadratics(spec)
    x, last = np.zeros((6, 3, 1)), 0
    for round in range(1, 301):
        x = np.einsum("nm,mfk->nfk", RING, x - rate * (hessians @ x - offsets))
        off = x.mean(0) - optimum
        last = last if (off.T @ hessians.mean(0) @ off).item() / 2 < 1e-4 else round
    return last + 1


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("study")


@pytest.fixture(scope="module")
def tuned(folder):
    return study(**TUNED, dataset=SPECS, output_dir=folder)


@pytest.mark.second_tier("integration")
def test_a_quadratic_has_the_requested_constants_and_the_study_finds_them(tuned):
    hessians, offsets, optimum = read_quadratics(SPECS[0])
    np.testing.assert_allclose(np.linalg.eigvalsh(hessians)[:, [0, -1]], [[0.5, 2]] * 6)
    assert np.square(hessians @ optimum - offsets).sum() / 6 == pytest.approx(0.1)
    constants = tuned.runs[["heterogeneity", "smoothness", "strong_convexity", "initial_distance"]]
    np.testing.assert_allclose(constants, [[0.1, 2, 0.5, 3], [1, 2, 0.5, 3]])


def test_the_tuned_rounds_are_those_of_a_loop_and_near_its_best(tuned):
    for run in tuned.runs.itertuples():
        assert run.rounds_to_target == count_rounds(run.dataset, run.step_size)
        assert run.rounds_to_target <= 1.1 * min(count_rounds(run.dataset, rate) for rate in np.geomspace(0.01, 1, 40))
        assert run.bytes_to_target == run.rounds_to_target * 12 * 3 * 8
        assert run.gradient_evaluations_to_target == run.rounds_to_target * 6
        assert run.seconds_to_target == pytest.approx(run.rounds_to_target * tuned.curves["seconds"][1])


def test_the_report_has_the_exponent_and_the_table(tuned, folder):
    first, second = tuned.runs["rounds_to_target"]
    assert tuned.exponents()["exponent"].item() == pytest.approx(np.log10(second / first))
    assert rf"D-SGD & {first} & {second} \\" in (folder / "table.tex").read_text("utf-8")
    assert list(tuned.scaling_figure("heterogeneity").axes[0].lines[0].get_ydata()) == [first, second]
    with pytest.raises(ddjax.InputError, match="two values of devices"):
        tuned.scaling_figure()


@pytest.mark.second_tier("integration")
def test_a_study_continues_but_not_with_another_target(tuned, folder, tmp_path):
    shutil.copytree(folder, tmp_path, dirs_exist_ok=True)
    removed, stored = (tmp_path / "cells").iterdir()
    shutil.rmtree(removed)
    before = (stored / "summary.json").read_text("utf-8")
    with pytest.raises(ddjax.InputError, match=r"target_error=0\.0001"):
        study(**TUNED | {"target_error": 0.1}, dataset=SPECS, output_dir=tmp_path)
    continued = study(**TUNED, dataset=SPECS, output_dir=tmp_path)
    pd.testing.assert_frame_equal(continued.runs, tuned.runs)
    assert (stored / "summary.json").read_text("utf-8") == before


@pytest.mark.parametrize(
    ("rounds", "note"),
    [((9, 5, 7), ""), ((9, 5, 5), "upper edge"), ((4, 5, 7), "lower edge"), ([np.inf] * 3, "no step")],
)
def test_a_search_reports_edges_and_misses(rounds, note):
    scores = {(rate,): TrialResult(since, since, 0.0) for rate, since in zip((1, 2, 4), rounds, strict=True)}
    text = describe_search(min(scores, key=scores.get), scores)
    assert note in text
    assert bool(note) == bool(text)


@pytest.mark.second_tier("integration")
def test_the_optimum_of_logistic_regression_is_that_of_scikit_learn_on_all_examples():
    x = np.random.default_rng(0).normal(1, 1, (80, 3))
    y = (x[:, 0] > x[:, 1] ** 2).astype(int)
    settings = {"models": "logistic", "weight_decay": 0.1, "devices": 4, "dirichlet_alpha": 0.1, "local_steps": 10}
    result = study(
        dataset=(x, y), algorithm=["fedavg", "scaffold"], learning_rate=0.2, rounds=200, precision="float64", **settings
    )
    expected = LogisticRegression(alpha=8, fit_intercept=False, tol=1e-12).fit(x, y).coef_
    np.testing.assert_allclose(result.runs["initial_distance"], np.linalg.norm(expected), rtol=1e-6)
    fedavg, scaffold = result.curves.query("round == 200")["distance_to_optimum"]
    assert scaffold < 1e-9 < 1e-2 < fedavg


@pytest.mark.second_tier("integration")
def test_a_users_loss_may_be_negative_and_have_a_pytree_of_parameters():
    def loss(params, data):
        return ((params["w"] - data["center"]) ** 2).sum() / 2 - 7

    data = [{"center": np.array([n, 2.0])} for n in range(3)]
    result = study(
        loss=ddjax.DeviceLoss(loss, data, {"w": np.zeros(2)}, convex=True),
        algorithm="dsgd",
        learning_rate=0.5,
        rounds=8,
    )
    np.testing.assert_allclose(result.curves["distance_to_optimum"], 5**0.5 * 0.5 ** result.curves["round"], rtol=1e-3)
    assert result.runs["minimum"].item() == pytest.approx(1 / 3 - 7)


@pytest.mark.second_tier("integration")
def test_gradient_noise_has_the_stated_variance_and_is_independent_between_devices():
    """With the identity as Hessian and a step size of 1, the distance to the optimum is the mean noise."""
    result = study(
        algorithm="fedavg", dataset="quadratic:0:50:1:1", gradient_noise=8.0, learning_rate=1, rounds=99, points=99
    )
    assert np.square(result.curves["distance_to_optimum"][1:]).mean() == pytest.approx(8 / 16, rel=0.1)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"models": "mlp"}, "may be non-convex; use error='gradient_norm_sq'"),
        ({"dataset": "digits"}, "may have none without weight_decay"),
        ({"algorithm": "local"}, "have no common model"),
        ({"learning_rate": 0.1, "step_sizes": "1:2"}, "used only with target_error and without learning_rate"),
        ({"cost": "seconds"}, "one hardware profile"),
        ({"eval_every": 3}, "no effect on a convergence study"),
    ],
)
def test_what_cannot_be_measured_is_refused(settings, message):
    with pytest.raises(ddjax.InputError, match=message):
        study(**{"algorithm": "dsgd", "devices": 4, "target_error": 0.1} | settings)


@pytest.mark.parametrize("name", sample([name for name in distinct_algorithms() if has_one_model(ALGORITHMS[name])], 1))
def test_the_model_of_every_algorithm_with_one_model_is_found(name):
    experiment = build(**base_settings(name))
    model = jax.eval_shape(extract_model, experiment.simulation.shapes.state)
    expected = jax.tree.map(lambda leaf: leaf.shape[1:], experiment.population.parameters)
    assert jax.tree.map(np.shape, model) == expected


def test_evaluating_on_training_data_withholds_nothing_and_keeps_an_extra_test_set():
    x, y = np.random.default_rng(0).normal(size=(60, 3)), np.arange(60) % 2
    problem = ddjax.make_problem((x, y), RING, evaluate_on="training", extra_test=(x[:7], y[:7]))
    assert (problem.private_counts.sum(), len(problem.extra_test[0])) == (60, 7)
