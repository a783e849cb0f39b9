"""Scores beside accuracy and squared error equal those of scikit-learn."""

from types import SimpleNamespace

import numpy as np
import pytest
from sklearn import metrics

from ddjax.errors import InputError
from ddjax.extensions.measurements.decisions import confusion_counts, f1_macro, roc_auc
from ddjax.reports.figures.confusion_figure import render_confusion_matrix
from ddjax.settings.measurements import MEASUREMENTS
from ddjax.simulation.metrics import Measures, additional_scores, class_weights

HOLDERS = np.repeat([0, 1, 3, 4], [30, 12, 1, 20])  # device 2 has no examples of its own, and device 4 lies


def measured(score, **more):
    return Measures(np.array(score), 0, 0, np.array(True), **more)


def test_balanced_accuracy():
    """Class 3 is nowhere in the data, and device 1 has examples of one class only."""
    rng = np.random.default_rng(0)
    y = np.where(HOLDERS == 1, 2, rng.choice(5, p=[0.7, 0.1, 0.1, 0, 0.1], size=len(HOLDERS)))
    decided = np.where(rng.random(len(y)) < 0.6, y, rng.choice([0, 1, 2, 4], size=len(y)))
    right = decided == y
    weighted = np.sum(right * class_weights(y))
    np.testing.assert_allclose(weighted, metrics.balanced_accuracy_score(y, decided), rtol=1e-6)
    own = [right[n == HOLDERS].mean() if n not in (2, 4) else np.nan for n in range(5)]
    measures = measured([0.5] * 5, balanced_score=np.full(5, weighted), private_score=own, private_measures=right)
    problem = SimpleNamespace(y_test=y, private_test=(None, y, HOLDERS))
    scores = additional_scores(measures, problem)["balanced_accuracy_private"]
    for n in (0, 1, 3):
        rows = n == HOLDERS
        assert scores[n] == pytest.approx(
            metrics.recall_score(y[rows], decided[rows], labels=np.unique(y[rows]), average="macro")
        )
    assert np.isnan(scores[[2, 4]]).all()


@pytest.mark.parametrize("outputs", [1, 3])
def test_r_squared(outputs):
    """The targets of device 1 are all equal, and device 3 has a single example."""
    rng = np.random.default_rng(0)
    y = 5 + rng.normal(size=(len(HOLDERS), outputs)) * np.arange(1, outputs + 1)
    y[HOLDERS == 1] = 0.1
    predicted = y + rng.normal(size=y.shape)
    errors = np.sum((predicted - y) ** 2, axis=1)
    own = [errors[n == HOLDERS].mean() if n not in (2, 4) else np.nan for n in range(5)]
    problem = SimpleNamespace(y_test=y, private_test=(None, y, HOLDERS))
    scores = additional_scores(measured([errors.mean(), np.nan], private_score=np.array(own)), problem)
    expected = metrics.r2_score(y, predicted, multioutput="variance_weighted")
    np.testing.assert_allclose(scores["r2"], [expected, np.nan])
    rows = HOLDERS == 0
    expected = metrics.r2_score(y[rows], predicted[rows], multioutput="variance_weighted")
    np.testing.assert_allclose(scores["r2_private"], [expected, 0, np.nan, np.nan, np.nan])


def test_scores_of_decisions():
    """Class 3 occurs only among the decisions, and class 4 nowhere."""
    rng = np.random.default_rng(0)
    y, decided, soft = rng.choice(3, size=200), rng.choice(4, size=200), rng.random(200).round(1)
    assert f1_macro(y, decided, 5) == pytest.approx(metrics.f1_score(y, decided, average="macro"))
    np.testing.assert_array_equal(confusion_counts(y, decided, 4), metrics.confusion_matrix(y, decided))
    assert roc_auc(y > 0, soft, 2) == metrics.roc_auc_score(y > 0, soft)
    assert np.isnan(roc_auc(np.zeros(3, int), soft[:3], 2))


@pytest.mark.parametrize(
    ("name", "task", "inputs", "message"),
    [
        ("f1_macro", "regression", {}, "needs a classification task"),
        ("roc_auc", "classification", {}, "have 3"),
        ("confusion", "classification", {"next_token": True}, "use --metrics=perplexity"),
        ("perplexity", "regression", {}, "needs classification or next-token prediction"),
    ],
)
def test_a_score_that_does_not_suit_the_data_is_refused(name, task, inputs, message):
    with pytest.raises(InputError, match=message):
        MEASUREMENTS[name].check(SimpleNamespace(facts={"task": task, "outputs": 3, "inputs": inputs}))


def test_a_confusion_matrix_is_drawn_with_the_names_of_any_classes(tmp_path):
    """The second name would be a damaged formula."""
    path, names = tmp_path / "confusion.csv", ("NA", r"$\frac$")
    rows = [f"{name},{decision},{0.5 if name == 'NA' else 'nan'}" for name in names for decision in names]
    path.write_text("\n".join(["class,decision,share", *rows, ""]), "utf-8")
    assert render_confusion_matrix(path, "png").startswith(b"\x89PNG")
    path.write_text("\n".join(["class,decision,share", *rows[:3], ""]), "utf-8")
    with pytest.raises(InputError, match="is damaged"):
        render_confusion_matrix(path, "png")
