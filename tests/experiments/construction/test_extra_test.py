"""`--extra_test`: further examples on which all devices are tested at every evaluation."""

import csv

import numpy as np
import pytest
from testlib.commands import FAST, call, one_line, rows, settings

import ddjax
from ddjax.errors import InputError
from ddjax.experiments import build
from ddjax.simulation.summaries import mean_and_worst

RNG = np.random.default_rng(0)
X, Y = RNG.normal(size=(90, 4)), RNG.integers(3, size=90)
NUMBERS = RNG.normal(5, 3, size=(90, 2))


@pytest.mark.second_tier("integration")
def test_scores_are_those_of_the_first_test_set_and_of_a_count_by_hand(tmp_path, capsys):
    path, extra, output = tmp_path / "a.npz", tmp_path / "extra.npz", tmp_path / "run"
    np.savez(path, x_train=X[:60], y_train=Y[:60], x_test=X[60:], y_test=Y[60:])
    np.savez(extra, x=X[60:], y=Y[60:])
    flags = [*FAST, f"--dataset={path}", "--algorithm=dsgd", f"--extra_test={extra}"]
    assert call(*flags, "--checkpoint_every=6", f"--output_dir={output}") == 0
    for row in (evaluations := rows(output)):
        for kind in ("mean", "min"):
            assert row[f"accuracy_extra_{kind}"] == row[f"accuracy_{kind}"]
    assert len(evaluations) == 3
    devices = [*csv.DictReader((output / "devices.csv").open(encoding="utf-8"))]
    assert [row["accuracy_extra"] for row in devices] == [row["accuracy"] for row in devices]
    np.savez(extra, x=X[60:], y=(Y[60:] + 1) % 3)
    assert call("--resume", "--rounds=9", f"--output_dir={output}") == 2
    assert f"{extra} has changed since the run began" in one_line(capsys)
    assert call("--resume", "--rounds=9", f"--output_dir={output}", f"--extra_test={path}") == 2
    assert f"{path} is not {extra}, with which the run began" in one_line(capsys)
    experiment = build(settings(*flags))
    *_, (snapshot, last) = experiment.iterate()
    decisions = np.asarray(experiment.algorithm.predict(snapshot.state, X[60:].astype(np.float32))).argmax(-1)
    np.testing.assert_allclose(
        last.further_scores["accuracy_extra"], (decisions == (Y[60:] + 1) % 3).mean(1), rtol=1e-6
    )


def test_numbers_get_the_scale_of_the_training_targets():
    data = X[:60], 100 * NUMBERS[:60], X[60:], 100 * NUMBERS[60:]
    problem = ddjax.make_problem(data, np.eye(2), extra_test=(X[60:], 100 * NUMBERS[60:]))
    (x, y), targets = map(np.asarray, problem.extra_test), np.asarray(problem.y_test)
    assert len(x) == 30
    np.testing.assert_array_equal(np.sort(y, axis=0), np.sort(targets, axis=0))
    assert mean_and_worst("mse_extra", np.array([1.0, 3.0, np.nan])) == {"mse_extra_mean": 2, "mse_extra_max": 3}


@pytest.mark.parametrize(
    ("extra", "choices", "message"),
    [
        ((X[:, :3], Y), {}, r"inputs \[examples, 4\], but got \[90, 3\]"),
        (
            (X, Y + 1),
            {},
            r"holds the label 3 \(row .*, which is missing from the training set; the labels .* 0, 1, 2",
        ),
        ((X, Y + 0.5), {}, r"holds the label [012]\.5"),
        ((X, Y[:9]), {}, "the same number of examples, got 90 and 9"),
        ((X, NUMBERS), {}, r"must have shape \[examples\]"),
        ((X, Y), {"feature_shift": "noise:1"}, "leave out --feature_shift"),
        (X, {}, "got a ndarray; pass the inputs with their targets"),
        ((X[:0], Y[:0]), {}, "there are no examples"),
    ],
)
def test_examples_that_do_not_fit_are_refused(extra, choices, message):
    with pytest.raises(InputError, match=message):
        ddjax.make_problem((X, Y), np.eye(2), extra_test=extra, **choices)
