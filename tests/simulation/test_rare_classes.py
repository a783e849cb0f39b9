"""Scores and partitions if a class is rare, a model is very confident, or clients have their own test files."""

import json

import numpy as np
import pandas as pd
import pytest
from flax import nnx
from sklearn.metrics import roc_auc_score

import ddjax
from ddjax.data import apply_partition

SMALL = {"devices": 4, "host_devices": 1, "verbose": False}


def draw_two_classes(rows, share, distance, seed=0):
    rng = np.random.default_rng(seed)
    y = (rng.random(rows) < share).astype(int)
    return (rng.normal(size=(rows, 4)) + y[:, None] * distance / 2).astype("float32"), y


def make_linear(slope, bias):
    model = nnx.Linear(4, 2, rngs=nnx.Rngs(0))
    model.kernel[...] = np.array([[0, slope]] * 4, "float32")
    model.bias[...] = np.array([0, bias], "float32")
    return model


def test_the_roc_auc_of_saturated_probabilities_is_that_of_the_logits():
    x, y = draw_two_classes(400, 0.5, 2)
    options = SMALL | {"dataset": (x[:200], y[:200], x[200:], y[200:]), "standardize": "none", "rounds": 0}
    run = ddjax.train(**options, models=make_linear(100, 0), algorithm="local", metrics="roc_auc")
    assert run.summary["roc_auc_mean"] == pytest.approx(roc_auc_score(y[200:], x[200:].sum(1)))


def test_a_perfect_balanced_accuracy_is_one():
    y = np.arange(390) % 6
    x = 5 * np.eye(6, dtype="float32")[y]
    options = SMALL | {"dataset": (x[:300], y[:300], x[300:], y[300:]), "partition": "iid", "models": "linear"}
    assert 0.999 < ddjax.train(**options, algorithm="local", rounds=100).summary["balanced_accuracy_mean"] <= 1


def test_a_run_that_finds_none_of_a_rare_class_has_failed():
    options = SMALL | {"dataset": draw_two_classes(3000, 0.1, 8), "partition": "iid", "learning_rate": 1e-5}
    with pytest.warns(UserWarning, match="has failed to learn: its devices have a balanced accuracy of 0.50"):
        ddjax.train(**options, algorithm="fedavg", models=make_linear(0, -3), rounds=300)


@pytest.mark.parametrize("share", [0.05, 0.24])
def test_class_shares_do_not_depend_on_the_names_of_the_classes(share):
    is_rare = np.random.default_rng(0).random(4000) < share
    first, second = (
        apply_partition("class_shares", labels.astype(int), 10, np.random.default_rng(0), 100)
        for labels in (is_rare, ~is_rare)
    )
    assert all(map(np.array_equal, first, second, strict=True))
    assert all(is_rare[part].any() for part in first)


def test_a_narrow_model_is_refused_beside_wide_ones():
    with pytest.raises(ddjax.InputError, match="would pool 64 features to the 4 of the narrowest model"):
        ddjax.train(**SMALL, dataset=draw_two_classes(400, 0.5, 2), algorithm="lg_fedavg", models="mlp_64:3+linear:1")


def write_leaf(folder, clients):
    users = {name: {"x": x.tolist(), "y": y.tolist()} for name, (x, y) in clients.items()}
    (folder / "all.json").write_text(json.dumps({"users": [*users], "user_data": users}), "utf-8")


def write_tables(folder, clients):
    for name, (x, y) in clients.items():
        pd.DataFrame(x).add_prefix("x").assign(label=y).to_csv(folder / f"{name}.csv", index=False)


@pytest.mark.parametrize("write", [write_leaf, write_tables])
def test_each_client_is_tested_on_its_own_test_file(tmp_path, write):
    """Half of the clients swap the classes, so that a pool of their test files can only be guessed."""
    clients = {f"client_{n}": draw_two_classes(100, 0.5, 8, seed=n) for n in range(4)}
    for split, rows in {"train": slice(80), "test": slice(80, None)}.items():
        (tmp_path / split).mkdir()
        write(tmp_path / split, {name: (x[rows], y[rows] ^ int(name[-1]) % 2) for name, (x, y) in clients.items()})
    options = SMALL | ({"target_column": "label"} if write is write_tables else {})
    run = ddjax.train(**options, dataset=tmp_path, partition="natural", models="linear", algorithm="local", rounds=400)
    assert run.summary["accuracy_private_mean"] > 0.95
    assert run.summary["accuracy_mean"] == pytest.approx(0.5, abs=0.05)
