"""`--private_test`: who is tested on what, and the scores."""

import csv

import jax
import numpy as np
import pytest
from testlib.commands import FAST, call, cells, rows, settings, summary, sweep

import ddjax
from ddjax.errors import InputError
from ddjax.experiments import build
from ddjax.networks import build_topology

NETWORK = build_topology("ring", 5).network


def prepared(partition="iid", **choices):
    """Examples whose first input is their number, which tells the owner, too."""
    number = np.arange(240)
    x = np.stack([number, number % 7], axis=1).astype(np.float32)
    y = (number % 3).astype(np.int32)
    dataset = ddjax.data.Dataset(x[:200], y[:200], x[200:], y[200:], 3, owner=number[:200] % 5)
    choices = {"reference_size": 30, "standardize": "none", "private_test": 0.25} | choices
    return ddjax.data.prepare_problem(dataset, NETWORK, partition=partition, **choices)


@pytest.mark.parametrize("evaluate_on", ["test", "validation"])
@pytest.mark.parametrize("partition", ["iid", "dirichlet", "shards", "quantity", "natural"])
def test_no_example_is_in_two_sets(partition, evaluate_on):
    problem, facts = prepared(partition, validation_examples=20, evaluate_on=evaluate_on)
    x, y, holders = map(np.asarray, problem.private_test)
    sets = [np.asarray(inputs)[:, 0] for inputs in (problem.x, x, problem.reference, problem.x_test)]
    numbers = np.concatenate(sets)
    assert len(np.unique(numbers)) == len(numbers) == (200 if evaluate_on == "validation" else 220)
    np.testing.assert_array_equal(y, x[:, 0] % 3)
    assert facts["examples"]["private_test"] == len(x)
    for n, kept in enumerate(np.asarray(problem.private_counts)):
        held_out = np.sum(holders == n)
        assert held_out == min(round(0.25 * (kept + held_out)), kept + held_out - 1)
    if partition == "natural":
        np.testing.assert_array_equal(x[:, 0] % 5, holders)


def test_devices_without_a_test_are_named_or_refused():
    _, facts = prepared("quantity", examples_per_device=8, dirichlet_alpha=0.2)
    assert facts["examples"]["private_least"] == 1
    assert any("too few examples for a local test set" in note for note in facts["notes"])
    with pytest.raises(InputError, match="no device has more than 1"):
        prepared(examples_per_device=1)
    with pytest.raises(InputError, match="below 1"):
        prepared(private_test=1.0)


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("dataset", ["synthetic_classification", "synthetic_regression"])
def test_scores_are_those_of_a_loop_over_devices(dataset):
    flags = (*FAST, f"--dataset={dataset}", "--algorithm=local", "--examples_per_device=20", "--private_test=0.3")
    experiment = build(settings(*flags))
    *_, (snapshot, evaluation) = experiment.iterate()
    devices = snapshot.state.devices[0]
    x, y, holders = map(np.asarray, experiment.problem.private_test)
    for n, score in enumerate(evaluation.private_score):
        own = holders == n
        device = jax.tree.map(lambda leaf, n=n: leaf[n], devices)
        decision = np.asarray(experiment.population.groups[0].learner.predict(device, x[own]))
        right = decision.argmax(1) == y[own] if y.ndim == 1 else np.sum((decision - y[own]) ** 2, axis=1)
        assert own.sum() == 6
        np.testing.assert_allclose(score, right.mean(), rtol=1e-5)


@pytest.mark.second_tier("integration")
def test_a_resumed_run_has_the_same_scores(tmp_path, capsys):
    flags = [*FAST, "--algorithm=dsgd", "--private_test=0.01", "--partition=quantity", "--personal_steps=2"]
    flags += ["--new_devices=0.5", "--metrics=f1_macro+confusion"]
    assert call(*flags, f"--output_dir={tmp_path / 'whole'}") == 0
    printed = capsys.readouterr().out
    assert [printed.count(f"\n{name} ") for name in ("local test set", "nine of ten", "new devices")] == [1, 1, 1]
    assert call(*flags, "--rounds=3", "--checkpoint_every=3", f"--output_dir={tmp_path / 'cut'}") == 0
    assert call("--resume", "--rounds=6", f"--output_dir={tmp_path / 'cut'}") == 0
    assert rows(tmp_path / "whole") == rows(tmp_path / "cut")
    tables = [(tmp_path / name / "devices.csv").read_text("utf-8") for name in ("whole", "cut")]
    assert tables[0] == tables[1]
    assert (tmp_path / "whole" / "confusion.csv").read_text("utf-8") == (tmp_path / "cut" / "confusion.csv").read_text(
        "utf-8"
    )
    last = [row["accuracy_private"] for row in csv.DictReader(tables[0].splitlines())][-4:]
    scores = [float(text) for text in last if text]
    assert 0 < len(scores) < 4  # some devices have no test
    row = rows(tmp_path / "whole")[-1]
    f1 = [float(row["f1_macro"]) for row in list(csv.DictReader(tables[0].splitlines()))[-4:]]
    np.testing.assert_allclose([float(row["f1_macro_mean"]), float(row["f1_macro_min"])], [np.mean(f1), min(f1)])
    for kind, value in (("mean", np.mean(scores)), ("min", min(scores)), ("p10", np.quantile(scores, 0.1))):
        np.testing.assert_allclose(float(row[f"accuracy_private_{kind}"]), value)


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_personal_steps_add_scores_to_the_last_row_and_change_no_other_number(tmp_path):
    flags = [*FAST, "--algorithm=fedavg", "--private_test=0.3", "--personal_steps=0,4", "--examples_per_device=20"]
    assert sweep(*flags, "--host_devices=1", f"--output_dir={tmp_path}") == 0
    (plain, personal) = (
        [
            row
            for row in csv.DictReader((tmp_path / "results.csv").open(encoding="utf-8"))
            if row["personal_steps"] == steps
        ]
        for steps in ("0", "4")
    )
    names = [name for name in plain[0] if name != "cell" and "personal" not in name]
    assert [[row[name] for name in names] for row in plain] == [[row[name] for name in names] for row in personal]
    assert [row["accuracy_personal_mean"] for row in (*plain, *personal[:-1])] == [""] * 5
    (folder,) = (tmp_path / "cells" / row["cell"] for row in personal[-1:])
    scores = [
        float(row["accuracy_personal"]) for row in csv.DictReader((folder / "devices.csv").open(encoding="utf-8"))
    ]
    assert float(personal[-1]["accuracy_personal_mean"]) == pytest.approx(np.mean(scores))
    assert summary(folder)["accuracy_personal_min"] == pytest.approx(min(scores))


def test_personal_steps_need_own_tests_and_devices_that_train():
    with pytest.raises(InputError, match="--personal_steps needs --private_test"):
        build(settings(*FAST, "--algorithm=fedavg", "--personal_steps=4"))
    with pytest.raises(InputError, match="each device takes optimizer steps, unlike centralized"):
        build(settings(*FAST, "--algorithm=centralized", "--private_test=0.3", "--personal_steps=4"))
    with pytest.raises(InputError, match="--personal_steps does not go together with --epsilon"):
        build(settings(*FAST, "--private_test=0.3", "--personal_steps=4", "--epsilon=1"))
    assert len(cells("--algorithm=fedavg,centralized", "--private_test=0.3", "--personal_steps=0,4")) == 3
