"""`ddjax.sweep`: the command as a function that returns its table."""

import os

import numpy as np
import pandas as pd
import pytest
from flax import nnx
from testlib.commands import sweep as call

import ddjax

pytestmark = pytest.mark.usefixtures("reused_programs")

SMALL = {"rounds": 4, "eval_every": 2, "devices": 4, "models": "linear", "verbose": False}


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.second_tier("integration")
def test_python_returns_the_table_of_the_command(capsys):
    results = ddjax.sweep(**SMALL, algorithm=["local", "dsgd"], learning_rate=np.array([0.05, 0.1]), seeds=2)
    assert (os.listdir(), *capsys.readouterr()) == ([], "", "")
    flags = [f"--{name}={value}" for name, value in SMALL.items() if name != "verbose"]
    assert call(*flags, "--algorithm=local,dsgd", "--learning_rate=0.05,0.1", "--seeds=2", "--output_dir=command") == 0
    pd.testing.assert_frame_equal(results, pd.read_parquet("command/results.parquet"), check_exact=True)


@pytest.mark.second_tier("integration")
def test_a_sweep_of_objects_grows_but_does_not_mix_changed_ones(capsys):
    def model(width):
        def Net(num_classes, rngs):
            return nnx.Sequential(nnx.Linear(3, width, rngs=rngs), nnx.Linear(width, num_classes, rngs=rngs))

        return Net

    x = np.random.default_rng(0).normal(size=(100, 3))
    settings = SMALL | {"dataset": (x, x[:, 0] > 0), "algorithm": "local", "output_dir": "sweep"}
    ddjax.sweep(**settings | {"models": model(2)})
    results = ddjax.sweep(**settings | {"models": [model(2), "linear"], "verbose": True})
    assert "1 done already" in capsys.readouterr().out
    assert results["models"].unique().tolist() == ["Net", "linear"]
    with pytest.raises(ddjax.InputError, match=r"model Net.* has changed"):
        ddjax.sweep(**settings | {"models": [model(5), "linear"]})


@pytest.mark.second_tier("integration")
def test_runs_that_diverge_cause_a_warning():
    settings = SMALL | {"algorithm": "local", "dataset": "synthetic_regression", "learning_rate": [0.01, 1e9]}
    with pytest.warns(UserWarning, match="1 of 2 runs diverged"):
        results = ddjax.sweep(**settings)
    assert results.groupby("status")["round"].max().to_dict() == {"diverged": 0, "done": 4}


@pytest.mark.parametrize(
    ("keywords", "message"),
    [
        ({"devices": []}, "devices is an empty list"),
        ({"resume": True}, "resume is a keyword of ddjax.train only"),
        ({"callbacks": [int]}, "callbacks takes a list of functions"),
        ({"callbacks": [print], "scheduler": "local"}, "cannot call callbacks"),
        ({"model_megabytes": 5}, "model_megabytes needs a folder"),
        ({"all_accelerators": True, "runs_at_once": 2}, "one at a time"),
        ({"algorithm": "local", "compressor": ["sign"]}, "uses compressor"),
        ({"seed": [1, 2], "rounds": [1, 2, 3], "zip": [("devices", "rounds")]}, "lists of the same length"),
    ],
)
def test_a_mistake_is_named_in_keywords(keywords, message):
    with pytest.raises(ddjax.InputError, match=message):
        ddjax.sweep(**SMALL | keywords)
    assert os.listdir() == []


def test_a_sweep_in_which_every_run_fails_is_an_error(monkeypatch):
    monkeypatch.setattr(ddjax.Simulation, "init", lambda *arguments: 1 / 0)
    with pytest.raises(ddjax.InputError, match="every run failed, the first because division by zero"):
        ddjax.sweep(algorithm="local", models="linear", devices=2, rounds=1, verbose=False)
